//! Findings from what brokers and the gateway measure about themselves.

use std::time::{SystemTime, UNIX_EPOCH};

use evenkeel_api::health::{Finding, FindingKind, State};
use evenkeel_protocol::PartitionId;
use evenkeel_protocol::internal::v1::Vitals;

use crate::topology::{BrokerView, Topology};
use crate::words::{self, PARTITIONS_NAMED_MAX};

const DAY_SECONDS: u64 = 24 * 3600;
/// These two limits are those of the alerts.
const CERTIFICATE_DAYS_MIN: u64 = 14;
const FREE_PERCENT_MIN: u64 = 10;

pub(super) fn findings(topology: &Topology, gateway: &Vitals, now: SystemTime) -> Vec<Finding> {
    let mut found = of_process("this gateway", gateway, now);
    for broker in topology.brokers.iter().filter(|broker| broker.reachable) {
        found.extend(of_process(&format!("broker {}", broker.node), &broker.vitals, now));
        found.extend(of_storage(topology, broker));
        found.extend(broker.route.via.map(|via| {
            let what = format!("this gateway reaches broker {} only through broker {via}", broker.node);
            Finding::warning(
                FindingKind::Relayed,
                what,
                format!("check its address and the network ({})", broker.route.error),
            )
        }));
    }
    found
}

/// Why the process could not rejoin after a restart, with the remedy; `None` if it could.
pub fn why_unable_to_return(vitals: &Vitals, now: SystemTime) -> Option<String> {
    let prevents = |found: &Finding| {
        found.kind == FindingKind::UnusableFile
            || found.kind == FindingKind::Certificate && found.state > State::Healthy
    };
    of_process("it", vitals, now)
        .into_iter()
        .find(prevents)
        .map(|found| format!("{}: {}", found.what, found.fix))
}

/// Why the brokers that are down could not be reached, in parentheses.
pub(super) fn connection_errors(topology: &Topology) -> String {
    let down = topology.brokers.iter().filter(|broker| {
        !broker.reachable && broker.integrity.refused.is_none() && !broker.route.error.is_empty()
    });
    down.take(PARTITIONS_NAMED_MAX)
        .map(|broker| format!(" (broker {}: {})", broker.node, broker.route.error))
        .collect()
}

fn of_process(who: &str, vitals: &Vitals, now: SystemTime) -> Vec<Finding> {
    const RENEW: &str = "renew it as docs/runbooks/EvenkeelCertificateExpiring.md describes";
    let now = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let mut found = Vec::new();
    match vitals.certificates_expire_at.map(|at| at.saturating_sub(now).div_ceil(DAY_SECONDS)) {
        Some(0) => found.push(Finding::new(
            FindingKind::Certificate,
            State::Degraded,
            format!("{who} has an expired certificate, and can make no new connection"),
            RENEW,
        )),
        Some(days @ ..=CERTIFICATE_DAYS_MIN) => found.push(Finding::warning(
            FindingKind::Certificate,
            format!("{who} has a certificate that expires within {}", words::counted(days, "day")),
            RENEW,
        )),
        _ => {}
    }
    if !vitals.unusable_file.is_empty() {
        found.push(Finding::warning(
            FindingKind::UnusableFile,
            format!("{who} cannot load a changed file, and would not start with it"),
            &vitals.unusable_file,
        ));
    }
    if vitals.out_of_descriptors {
        found.push(Finding::new(
            FindingKind::Descriptors,
            State::Degraded,
            format!("{who} has run out of file descriptors"),
            "raise its limit of open files, or see who holds so many connections",
        ));
    }
    found
}

fn of_storage(topology: &Topology, BrokerView { node, vitals, facts, .. }: &BrokerView) -> Vec<Finding> {
    let mut found = Vec::new();
    let late: Vec<PartitionId> = vitals.unapplied.iter().copied().map(PartitionId).collect();
    if !late.is_empty() {
        let leads =
            late.iter().any(|id| topology.partition(*id).is_some_and(|view| view.leader == Some(*node)));
        let what = format!("broker {node} is late to apply committed writes of {}", words::groups(&late));
        found.push(Finding::new(
            FindingKind::ApplyLag,
            if leads { State::Unhealthy } else { State::Degraded },
            what,
            "check its disk, its CPU and its log",
        ));
    }
    if vitals.slow_sync_ms > 0 || vitals.storage_lags {
        let syncs = if vitals.slow_sync_ms > 0 {
            format!(" ({} ms or more for an fsync)", vitals.slow_sync_ms)
        } else {
            String::new()
        };
        let effect = if vitals.storage_lags { ", so other brokers lead" } else { "" };
        found.push(Finding::warning(
            FindingKind::SlowDisk,
            format!("the disk of broker {node} is slow{syncs}{effect}"),
            "see docs/runbooks/EvenkeelSlowFsync.md",
        ));
    }
    if vitals.throttles {
        found.push(Finding::warning(
            FindingKind::Throttled,
            format!("broker {node} slows writes to the rate that compaction sustains"),
            "unless a bulk load is running, add brokers or CPU, or use faster disks",
        ));
    }
    if !facts.disk_full
        && facts
            .disk_free_bytes
            .zip(facts.disk_size_bytes)
            .is_some_and(|(free, size)| free < size / 100 * FREE_PERCENT_MIN)
    {
        found.push(Finding::warning(
            FindingKind::DiskFilling,
            format!("less than {FREE_PERCENT_MIN} % of the disk of broker {node} is free"),
            "see docs/runbooks/EvenkeelDiskFilling.md",
        ));
    }
    found
}
