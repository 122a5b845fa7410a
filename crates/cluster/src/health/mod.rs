//! The one verdict on a cluster's health. Gateways call [`judge`]; the CLI, the console and the metrics show its
//! result. Pure.

pub mod assessment;
pub mod credentials;
#[doc(hidden)]
pub mod example;
mod exports;
pub mod findings;
mod history;
mod imbalance;
mod intent;
mod links;
mod operations;
pub mod outcomes;
pub mod overload;
mod processes;
pub mod queries;
mod splits;
pub mod summary;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::SystemTime;

pub use evenkeel_api::health::{Assessment, Finding, FindingKind, State};
use evenkeel_protocol::internal::v1::Vitals;
use evenkeel_protocol::{NodeId, PartitionId};

pub use self::history::{History, Trends};
pub use self::operations::{ContinuousBackup, Operations};
pub use self::processes::why_unable_to_return;
pub use self::splits::Ownership;
use self::summary::Intent;
use crate::Balance;
use crate::topology::Topology;
use crate::topology::published::to_v1;

/// What a gateway has measured itself.
#[derive(Clone, Debug, Default)]
pub struct Observations {
    /// About its process.
    pub vitals: Vitals,
    /// From the topologies before this one.
    pub trends: Trends,
    /// The partitions whose requests keep timing out, and their leaders.
    pub failing: BTreeMap<PartitionId, NodeId>,
    /// Whether it keeps refusing requests for overload.
    pub is_shedding: bool,
    /// One for each of its limits that is reached.
    pub limits: Vec<Finding>,
    /// Whether it runs in Kubernetes.
    pub in_kubernetes: bool,
}

/// Judges the cluster as one gateway sees it. A brief change of leader is no problem if nothing else is wrong.
pub fn judge(
    topology: &Topology,
    balance: &Balance,
    operations: &Operations,
    gateway: &Observations,
    now: SystemTime,
) -> Assessment {
    let found = judge_instant(topology, balance, operations, gateway, now);
    if found.healthy || gateway.trends.settling.is_empty() {
        return found;
    }
    let Assessment { healthy, state, verdict, problems, .. } =
        judge_instant(&gateway.trends.settled(topology), balance, operations, gateway, now);
    // The numbers stay as they were reported.
    if healthy { Assessment { healthy, state, verdict, problems, ..found } } else { found }
}

fn judge_instant(
    topology: &Topology,
    balance: &Balance,
    operations: &Operations,
    gateway: &Observations,
    now: SystemTime,
) -> Assessment {
    let intent = Intent {
        joint: topology.joint_quorums(),
        old_copies: topology.newest_old_copies(),
        undetermined: topology.undetermined().collect(),
        keyless: splits::keyless(topology),
        cut_off: links::cut_off(topology).collect(),
        slow: topology.slow_brokers(),
        in_kubernetes: gateway.in_kubernetes,
        ..operations.intent.clone()
    };
    let mut others = processes::findings(topology, &gateway.vitals, now);
    others.extend(links::cut(topology, &gateway.trends.cut_links).into_iter().chain(links::slow(topology)));
    others.extend(credentials::findings(topology));
    others.extend(exports::findings(topology));
    others.extend(outcomes::finding(&gateway.failing));
    others.extend(gateway.is_shedding.then(overload::finding));
    others.extend_from_slice(&gateway.limits);
    others.extend(operations.findings(topology, balance, now));
    others.extend(splits::stuck(topology, &gateway.trends.stuck_splits));
    let founding = &gateway.trends.founding;
    let mut found =
        assessment::assess_with(&splits::without(to_v1(topology), founding), &intent, Some(balance), others);
    found.partitions = topology.partitions_count as usize;
    found.cluster_name.clone_from(&topology.cluster_name);
    let founded = topology.partitions.iter().filter(|partition| !founding.contains(&partition.id));
    let groups = founded.filter_map(|partition| topology.group(partition.id));
    found.quorum_margin_min = groups.map(|group| group.quorum_margin()).min().unwrap_or(0);
    for finding in found.problems.iter_mut().filter(|finding| finding.kind == FindingKind::Unreachable) {
        finding.fix.push_str(&processes::connection_errors(topology));
    }
    // Behind a load balancer, the reader does not know which gateway speaks.
    if topology.is_isolated() && topology.is_reachable() {
        found.verdict.push_str("; if they run, this gateway is cut off: ask another");
    }
    found
}

/// The worst condition, as the gauge `evenkeel_verdict` numbers it.
pub fn severity(found: &Assessment) -> u8 {
    let of = |finding: &Finding| match (finding.state, finding.kind.known()) {
        (State::Unhealthy, Some(FindingKind::Down)) => 8,
        (State::Unhealthy, Some(FindingKind::Leaderless)) => 6,
        (State::Unhealthy, _) => 7,
        (State::Degraded, Some(FindingKind::Unreachable | FindingKind::Refused | FindingKind::LinkCut))
            if found.quorum_margin_min <= 0 =>
        {
            5
        }
        (State::Degraded, Some(FindingKind::ReplicaLag | FindingKind::ApplyLag)) => 3,
        (State::Degraded, _) => 4,
        (State::Healthy, Some(FindingKind::Unbalanced)) => 2,
        (State::Healthy, Some(FindingKind::Maintenance)) => 1,
        (State::Healthy, _) => 0,
    };
    found.findings().map(of).max().unwrap_or(0)
}
