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

use evenkeel_api::restart_risk::{GroupRisk, RestartRisk, RiskReason};
use evenkeel_protocol::{NodeId, PartitionId, SYSTEM_GROUP};

use crate::lag::LagVerdict;
use crate::quorum::Quorum;

/// How many partitions a sentence lists before it only says how many more there are.
const PARTITIONS_NAMED_MAX: usize = 8;

/// The health of one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaHealth {
    /// Its broker does not respond.
    Unreachable,
    /// Its broker is stopping.
    Stopping,
    /// Its broker responds, but the replica has stopped, is recovering, or its disk hangs.
    Inactive,
    /// It votes, with this lag, but its disk has no space even for replicated entries.
    DiskFull(LagVerdict),
    /// It stores replicated entries, with this lag, but has too little disk space to accept writes as leader.
    DiskLow(LagVerdict),
    /// It is fully active, with this lag. A leader has none.
    Active(LagVerdict),
}

impl ReplicaHealth {
    /// Its lag, if it is active.
    fn lag(self) -> Option<LagVerdict> {
        match self {
            Self::Unreachable | Self::Stopping | Self::Inactive => None,
            Self::DiskFull(lag) | Self::DiskLow(lag) | Self::Active(lag) => Some(lag),
        }
    }

    fn is_active(self) -> bool {
        self.lag().is_some()
    }

    fn has_caught_up(self) -> bool {
        self.lag() == Some(LagVerdict::WithinLimit)
    }
}

/// What is known about one group: a partition, or the system group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupHealth {
    /// Its id.
    pub id: PartitionId,
    /// Its leader, if there is one.
    pub leader: Option<NodeId>,
    /// Its whole replica set.
    pub replicas: Vec<(NodeId, ReplicaHealth)>,
    /// Brokers with a corrupt state database. They stop by themselves as soon as the others can do without
    /// them.
    pub damaged: BTreeSet<NodeId>,
}

/// Judges a restart of `node`. Groups without a replica on it are ignored.
#[must_use]
pub fn restart_risk(node: NodeId, groups: &[GroupHealth]) -> RestartRisk {
    let partitions: Vec<GroupRisk> = groups.iter().filter_map(|group| group_risk(node, group)).collect();
    let safe = partitions.iter().all(|group| group.reason.is_none());
    let mut verdict = verdict(node, &partitions);
    if !safe && groups.iter().any(|group| group.replicas.contains(&(node, ReplicaHealth::Unreachable))) {
        // A slow broker looks the same, so this is no reason to call a restart safe.
        verdict.push_str(&format!("; broker {node} does not answer: if it is down, just start it"));
    }
    RestartRisk {
        node_id: node.0,
        safe,
        recovered: partitions.iter().all(|group| group.recovered),
        verdict,
        partitions,
    }
}

fn group_risk(node: NodeId, group: &GroupHealth) -> Option<GroupRisk> {
    let (_, own) = group.replicas.iter().find(|(replica, _)| *replica == node)?;
    // Nobody else may rely on a broker that may stop at the same moment.
    let relied_on = |(replica, health): &(NodeId, ReplicaHealth)| {
        (*replica, if group.damaged.contains(replica) { ReplicaHealth::Inactive } else { *health })
    };
    let others: Vec<(NodeId, ReplicaHealth)> =
        group.replicas.iter().filter(|(replica, _)| *replica != node).map(relied_on).collect();
    let quorum = Quorum::of(group.replicas.iter().map(|(replica, _)| *replica));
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
        detail: reason.map(|reason| detail(reason, node, &others, group.replicas.len())),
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

fn detail(reason: RiskReason, node: NodeId, others: &[(NodeId, ReplicaHealth)], replicas: usize) -> String {
    let nodes = |wanted: fn(ReplicaHealth) -> bool| -> Vec<String> {
        let found = others.iter().filter(|(_, health)| wanted(*health));
        found.map(|(node, _)| node.to_string()).collect()
    };
    match reason {
        RiskReason::OnlyReplica => {
            format!("broker {node} has the only replica; only a replication factor of 3 or more avoids that")
        }
        RiskReason::TwoReplicas => {
            "a majority takes both of its two replicas; only a replication factor of 3 or more avoids that"
                .to_owned()
        }
        RiskReason::NoMajority => {
            let down = nodes(|health| matches!(health, ReplicaHealth::Unreachable | ReplicaHealth::Stopping));
            let inactive = nodes(|health| health == ReplicaHealth::Inactive);
            let mut remedies = Vec::new();
            if !down.is_empty() {
                remedies.push(format!("start broker {} first", down.join(", ")));
            }
            if !inactive.is_empty() {
                remedies.push(format!(
                    "wait until the replica on broker {} is active, or see that broker's log",
                    inactive.join(", ")
                ));
            }
            format!("no majority of its {replicas} replicas would be left: {}", remedies.join(" and "))
        }
        RiskReason::NoLeader => {
            "it has no leader: wait for its election, which takes half a second".to_owned()
        }
        RiskReason::OthersFull => {
            let full =
                nodes(|health| matches!(health, ReplicaHealth::DiskFull(_) | ReplicaHealth::DiskLow(_)));
            format!(
                "its other replicas have too little disk space for writes: free space on broker {} first",
                full.join(", ")
            )
        }
        RiskReason::OthersLag => {
            let lagging = nodes(|health| health.is_active() && !health.has_caught_up());
            let first = match lagging.is_empty() {
                true => format!("start broker {} first", nodes(|health| !health.is_active()).join(", ")),
                false => format!("wait until broker {} has caught up", lagging.join(", ")),
            };
            format!("too few of its other replicas hold what was acknowledged: {first}")
        }
    }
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
    format!(
        "broker {node} is not safe to restart: {} of {} groups ({}) would lose {lost}; {}",
        at_risk.len(),
        partitions.len(),
        named(&at_risk),
        details.into_iter().collect::<Vec<_>>().join("; ")
    )
}

fn named(groups: &[&GroupRisk]) -> String {
    let name = |group: &&GroupRisk| match PartitionId(group.partition_id) {
        SYSTEM_GROUP => "the system group".to_owned(),
        id => id.to_string(),
    };
    let mut names: Vec<String> = groups.iter().take(PARTITIONS_NAMED_MAX).map(name).collect();
    if groups.len() > PARTITIONS_NAMED_MAX {
        names.push(format!("{} more", groups.len() - PARTITIONS_NAMED_MAX));
    }
    names.join(", ")
}

#[cfg(test)]
#[path = "restart_risk_tests.rs"]
mod tests;
