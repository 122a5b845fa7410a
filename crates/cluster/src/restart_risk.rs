//! Judges what restarting one broker would cost now. Brokers and gateways apply the same rules, so that their
//! `/actuator/restart-risk` endpoints agree.
//!
//! A restarting broker is down for a while and returns with its disk intact. The restart is safe if, in each
//! of its groups:
//!
//! - The other active replicas are a quorum. Otherwise the group is unavailable.
//! - Those of them that have caught up are a quorum. Otherwise acknowledged writes are on fewer running
//!   brokers
//!   than a majority, and new writes wait for the catch-up.
//! - Their disks have space for writes. This does not apply to a group that is out of space already, because
//!   disks are enlarged one after another.
//!
//! Groups that the broker leads always pause for a failover; that is no reason against a restart.

use std::collections::BTreeSet;
use std::time::SystemTime;

use evenkeel_api::restart_risk::{GroupRisk, RestartRisk, RiskReason};
use evenkeel_protocol::internal::v1::BrokerStatus;
use evenkeel_protocol::{NodeId, PartitionId, SYSTEM_GROUP};

use crate::advice::{Action, Advice, Brokers, Goal, advise};
use crate::group_health::{GroupHealth, ReplicaHealth};
use crate::health::credentials::{RestartConcern, restart_concern};
use crate::health::why_unable_to_return;
use crate::health_of_groups;
use crate::quorum::Quorum;
use crate::words::{PARTITIONS_NAMED_MAX, shortened};

/// How many different remedies a verdict lists. Each group has its own.
const DETAILS_NAMED_MAX: usize = 4;

/// Judges a restart of `node`. Groups without a replica on it are ignored.
#[must_use]
pub fn restart_risk(node: NodeId, groups: &[GroupHealth]) -> RestartRisk {
    judge(node, groups, &Brokers::of(groups))
}

fn judge(node: NodeId, groups: &[GroupHealth], brokers: &Brokers) -> RestartRisk {
    let partitions: Vec<GroupRisk> =
        groups.iter().filter_map(|group| group_risk(node, group, brokers)).collect();
    let safe = partitions.iter().all(|group| group.reason.is_none());
    let behind = partitions.iter().filter(|group| !group.recovered).count();
    let silent = format!("broker {node} does not answer: if it is down, just start it");
    let verdict = match (brokers.down.contains(&node), safe) {
        (false, _) => verdict(node, &partitions),
        (true, true) => format!("{silent}; all {} groups have a majority without it", partitions.len()),
        // A slow broker looks the same, so this is no reason to call a restart safe.
        (true, false) => format!("{}; {silent}", verdict(node, &partitions)),
    };
    let recovery = (behind > 0).then(|| {
        format!(
            "broker {node} has not recovered: {behind} of its {} replicas have not caught up; {}",
            partitions.len(),
            advise(groups, brokers, Goal::Recovery(&[node]))
        )
    });
    RestartRisk { node_id: node.0, safe, recovered: behind == 0, verdict, recovery, partitions }
}

/// [`restart_risk`] from the statuses of the brokers that respond. A restart is not safe either if the broker could
/// not return, if its clients would be refused elsewhere, or if it runs and cannot be seen.
#[must_use]
pub fn restart_risk_among(
    node: NodeId,
    statuses: &[BrokerStatus],
    lag_bytes_max: u64,
    now: SystemTime,
) -> RestartRisk {
    let groups = health_of_groups(statuses, lag_bytes_max);
    let undetermined =
        statuses.iter().filter(|status| status.replicas.iter().any(|replica| replica.undetermined));
    let undetermined = undetermined.map(|status| NodeId(status.node_id)).collect();
    let mut risk = judge(node, &groups, &Brokers { undetermined, ..Brokers::of(&groups) });
    let mut heard = statuses.iter().flat_map(|status| &status.vitals).flat_map(|vitals| &vitals.peers);
    let objection = match statuses.iter().find(|status| status.node_id == node.0) {
        Some(own) => own.vitals.as_ref().and_then(|vitals| why_unable_to_return(vitals, now)),
        None => heard
            .any(|peer| peer.node_id == node.0)
            .then(|| "it does not answer, although other brokers reach it: see `evenkeel health`".to_owned()),
    };
    let concern = objection.map(RestartConcern::Objection).or_else(|| restart_concern(node, statuses));
    match concern.filter(|_| risk.safe) {
        Some(RestartConcern::Objection(why)) => {
            (risk.safe, risk.verdict) = (false, format!("broker {node} is not safe to restart: {why}"));
        }
        Some(RestartConcern::Remark(what)) => risk.verdict.push_str(&format!("; note that {what}")),
        None => {}
    }
    risk
}

fn group_risk(node: NodeId, group: &GroupHealth, brokers: &Brokers) -> Option<GroupRisk> {
    let own = group.health_of(node)?;
    // Nobody else may rely on a broker that may stop at the same moment.
    let relied_on = |(replica, health): &(NodeId, ReplicaHealth)| {
        (*replica, if group.damaged.contains(replica) { ReplicaHealth::Inactive } else { *health })
    };
    let others: Vec<(NodeId, ReplicaHealth)> =
        group.replicas.iter().filter(|(replica, _)| *replica != node).map(relied_on).collect();
    let quorum = group.quorum();
    let has_caught_up_quorum = is_quorum(&quorum, &others, ReplicaHealth::has_caught_up);
    let count = |holds: fn(ReplicaHealth) -> bool| others.iter().filter(|(_, health)| holds(*health)).count();
    let reason = if others.is_empty() {
        Some(RiskReason::OnlyReplica)
    } else if others.len() == 1 {
        Some(RiskReason::TwoReplicas)
    } else if !is_quorum(&quorum, &others, ReplicaHealth::is_active) {
        Some(RiskReason::NoMajority)
    } else if group.leader.is_none() {
        Some(RiskReason::NoLeader)
    } else if have_disk_space(&quorum, &group.replicas) && !have_disk_space(&quorum, &others) {
        Some(RiskReason::OthersFull)
    } else if !has_caught_up_quorum {
        Some(RiskReason::OthersLag)
    } else {
        None
    };
    let leads = group.leader == Some(node);
    Some(GroupRisk {
        partition_id: group.id.0,
        leads,
        pauses: leads,
        loses_availability: reason.is_some_and(|reason| reason != RiskReason::OthersLag),
        loses_durability: reason.is_some() && !has_caught_up_quorum,
        recovered: group.leader.is_some() && own.has_caught_up(),
        majority: Quorum::majority_of(group.replicas.len()),
        working_elsewhere: count(ReplicaHealth::is_active),
        caught_up_elsewhere: count(ReplicaHealth::has_caught_up),
        reason: reason.map(Into::into),
        detail: reason.map(|reason| detail(reason, node, group, brokers)),
    })
}

/// Whether those of `replicas` for which `holds` is true are a quorum.
fn is_quorum(
    quorum: &Quorum,
    replicas: &[(NodeId, ReplicaHealth)],
    holds: fn(ReplicaHealth) -> bool,
) -> bool {
    quorum.is_met(|voter| replicas.iter().any(|(node, health)| *node == voter && holds(*health)))
}

/// Whether these replicas have disk space for writes: a quorum to store them, and one to lead.
fn have_disk_space(quorum: &Quorum, replicas: &[(NodeId, ReplicaHealth)]) -> bool {
    replicas.iter().any(|(_, health)| matches!(health, ReplicaHealth::Active(_)))
        && is_quorum(quorum, replicas, |health| {
            matches!(health, ReplicaHealth::Active(_) | ReplicaHealth::DiskLow(_))
        })
}

const FIXED: &str = "with three brokers, `evenkeel cluster set-replication-factor 3` avoids that";

fn detail(reason: RiskReason, node: NodeId, group: &GroupHealth, brokers: &Brokers) -> String {
    let what = match reason {
        RiskReason::OnlyReplica => return format!("broker {node} has the only replica; {FIXED}"),
        RiskReason::TwoReplicas => return format!("a majority takes both of its two replicas; {FIXED}"),
        RiskReason::NoMajority => {
            format!("no majority of its {} replicas would be left", group.replicas.len())
        }
        RiskReason::NoLeader => "it has no leader".to_owned(),
        RiskReason::OthersFull => "its other replicas have too little disk space for writes".to_owned(),
        RiskReason::OthersLag => "too few of its other replicas hold what was acknowledged".to_owned(),
    };
    let advice = advise([group], brokers, Goal::Restart(node));
    format!("{what}: {advice}{}", if ends_with_an_action(&advice) { " first" } else { "" })
}

/// Whether "first" can follow the advice.
fn ends_with_an_action(advice: &Advice) -> bool {
    let is_short = matches!(advice.actions.keys().last(), Some(Action::Start | Action::FreeSpace));
    is_short && *advice == Advice { actions: advice.actions.clone(), ..Advice::default() }
}

fn verdict(node: NodeId, partitions: &[GroupRisk]) -> String {
    if partitions.is_empty() {
        return format!("broker {node} is safe to restart: it has no replica");
    }
    let at_risk: Vec<&GroupRisk> = partitions.iter().filter(|group| group.reason.is_some()).collect();
    if at_risk.is_empty() {
        let pausing: Vec<&GroupRisk> = partitions.iter().filter(|group| group.pauses).collect();
        let pauses = match pausing.len() {
            0 => "it leads nothing".to_owned(),
            count => format!(
                "{count} that it leads ({}) {} for a failover",
                named(&pausing),
                if count == 1 { "pauses" } else { "pause" }
            ),
        };
        return format!(
            "broker {node} is safe to restart: all {} groups keep a majority that has caught up; {pauses}",
            partitions.len()
        );
    }
    let details: BTreeSet<&str> = at_risk.iter().filter_map(|group| group.detail.as_deref()).collect();
    let losing = |loses: fn(&GroupRisk) -> bool| at_risk.iter().filter(|group| loses(group)).count();
    let lost = match (losing(|group| group.loses_availability), losing(|group| group.loses_durability)) {
        (_, 0) => "availability".to_owned(),
        (0, _) => "durability".to_owned(),
        (_, _) if at_risk.iter().all(|group| group.loses_availability && group.loses_durability) => {
            "availability and durability".to_owned()
        }
        (unavailable, at_risk) => format!("availability ({unavailable}) or durability ({at_risk})"),
    };
    let details = details.into_iter().take(DETAILS_NAMED_MAX).collect::<Vec<_>>().join("; ");
    // Two brokers have partitions of two replicas and a system group of one, with the same remedy.
    let details =
        details.replacen(&format!("{FIXED}; "), "", details.matches(FIXED).count().saturating_sub(1));
    format!(
        "broker {node} is not safe to restart: {} of {} groups ({}) would lose {lost}; {details}",
        at_risk.len(),
        partitions.len(),
        named(&at_risk),
    )
}

fn named(groups: &[&GroupRisk]) -> String {
    let name = |group: &&GroupRisk| match PartitionId(group.partition_id) {
        SYSTEM_GROUP => "the system group".to_owned(),
        id => id.to_string(),
    };
    shortened(groups.iter().map(name), PARTITIONS_NAMED_MAX)
}

#[cfg(test)]
#[path = "restart_risk_tests.rs"]
mod tests;
