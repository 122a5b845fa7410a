//! Judges what restarting one broker would cost now. Pure: brokers and gateways build the groups from what
//! they know and judge them by the same rules, so that a broker's `/actuator/restart-risk` and its gateway's
//! agree.
//!
//! A broker that restarts is away for a while and comes back with its disk intact. Meanwhile, each of its
//! groups has to manage with the other replicas. So a restart is safe if this holds in every group: *the
//! other working replicas* must form a majority by themselves, or nothing could be read or written. *Those of
//! them that have caught up* must form one too, or acknowledged writes would be on fewer running brokers than
//! a majority, and new writes would wait for the others to catch up. And *their disks* must have room for
//! writes. Groups that the broker leads always pause for a failover; that is no reason against a restart.
//!
//! Room does not matter where nothing can be written anyway: disks are enlarged one after another.

use std::collections::BTreeSet;

use serde::Serialize;

use evenkeel_protocol::{NodeId, PartitionId, SYSTEM_GROUP};

use crate::LagVerdict;

/// How many partitions a sentence lists before it only says how many more there are.
const PARTITIONS_NAMED_MAX: usize = 8;

/// The state of one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// Its broker does not answer.
    Away,
    /// Its broker is stopping.
    Stopping,
    /// Its broker answers, but the replica takes no part: it has stopped, its disk hangs, or it is being
    /// rebuilt and does not count yet.
    Inactive,
    /// It votes, with this lag, but its disk has no room even for what leaders send.
    Full(LagVerdict),
    /// It saves what leaders send, with this lag, but its disk has too little room for it to lead writes.
    Filling(LagVerdict),
    /// It takes part, with this lag. A leader lacks nothing.
    Working(LagVerdict),
}

impl Standing {
    /// What it lacks, if it works.
    fn lag(self) -> Option<LagVerdict> {
        match self {
            Self::Away | Self::Stopping | Self::Inactive => None,
            Self::Full(lag) | Self::Filling(lag) | Self::Working(lag) => Some(lag),
        }
    }

    fn works(self) -> bool {
        self.lag().is_some()
    }

    fn has_caught_up(self) -> bool {
        self.lag() == Some(LagVerdict::WithinLimit)
    }
}

/// What is known about one group: a partition, or the system group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupStanding {
    /// Its id.
    pub id: PartitionId,
    /// Its leader, if there is one.
    pub leader: Option<NodeId>,
    /// Its whole replica set.
    pub replicas: Vec<(NodeId, Standing)>,
    /// Brokers of replicas whose disks have damaged something. They stop by themselves as soon as the others
    /// can do without them.
    pub damaged: BTreeSet<NodeId>,
}

/// Why a group would suffer from a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum RiskReason {
    /// There is no other replica.
    OnlyReplica,
    /// There is only one other replica, and a majority needs both.
    TwoReplicas,
    /// The other working replicas do not form a majority.
    NoMajority,
    /// There is no leader, so nobody knows what each replica lacks.
    NoLeader,
    /// The disks of the other replicas have too little room for writes.
    OthersFull,
    /// The other replicas that have caught up do not form a majority.
    OthersLag,
}

/// What a restart would do to one group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct GroupRisk {
    /// 0 is the system group.
    pub partition_id: PartitionId,
    /// Whether the broker leads it.
    pub leads: bool,
    /// Whether it would pause for a failover, or for the transfer that an orderly stop turns it into.
    pub pauses: bool,
    /// Whether it could not be written until the broker is back, nor read except with stale reads. If others
    /// only lack room, it can still be read.
    pub loses_availability: bool,
    /// Whether acknowledged writes would be on fewer running brokers than a majority.
    pub loses_durability: bool,
    /// Whether the broker's own replica takes part and has caught up.
    pub recovered: bool,
    /// How many replicas form a majority.
    pub majority: usize,
    /// How many replicas on other brokers work.
    pub working_elsewhere: usize,
    /// How many replicas on other brokers work and have caught up.
    pub caught_up_elsewhere: usize,
    /// Why the group would suffer. Absent if it would not.
    pub reason: Option<RiskReason>,
    /// The same in a sentence, with what to do about it.
    pub detail: Option<String>,
}

/// What a restart of a broker would cost now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct RestartRisk {
    /// The broker in question.
    pub node_id: NodeId,
    /// Whether no group would suffer.
    pub safe: bool,
    /// Whether all its replicas take part and have caught up. After a restart this means that the next broker
    /// may follow, if that is safe.
    pub recovered: bool,
    /// One sentence for people to read.
    pub verdict: String,
    /// All groups in which the broker has a replica, in order.
    pub partitions: Vec<GroupRisk>,
}

/// Judges a restart of `node`. Groups without a replica on it are ignored.
#[must_use]
pub fn restart_risk(node: NodeId, groups: &[GroupStanding]) -> RestartRisk {
    let partitions: Vec<GroupRisk> = groups.iter().filter_map(|group| group_risk(node, group)).collect();
    let safe = partitions.iter().all(|group| group.reason.is_none());
    let mut verdict = verdict(node, &partitions);
    if !safe && groups.iter().any(|group| group.replicas.contains(&(node, Standing::Away))) {
        // A broker that answers too late looks the same, so this is no reason to call a restart safe.
        verdict.push_str(&format!("; broker {node} does not answer: if it is down, just start it"));
    }
    RestartRisk {
        node_id: node,
        safe,
        recovered: partitions.iter().all(|group| group.recovered),
        verdict,
        partitions,
    }
}

fn group_risk(node: NodeId, group: &GroupStanding) -> Option<GroupRisk> {
    let (_, own) = group.replicas.iter().find(|(replica, _)| *replica == node)?;
    // Nobody else may rely on a broker that may stop at the same moment.
    let relied_on = |(replica, standing): &(NodeId, Standing)| {
        (*replica, if group.damaged.contains(replica) { Standing::Inactive } else { *standing })
    };
    let others: Vec<(NodeId, Standing)> =
        group.replicas.iter().filter(|(replica, _)| *replica != node).map(relied_on).collect();
    let majority = group.replicas.len() / 2 + 1;
    let working_elsewhere = others.iter().filter(|(_, standing)| standing.works()).count();
    let caught_up_elsewhere = others.iter().filter(|(_, standing)| standing.has_caught_up()).count();
    let reason = if others.is_empty() {
        Some(RiskReason::OnlyReplica)
    } else if others.len() == 1 {
        Some(RiskReason::TwoReplicas)
    } else if working_elsewhere < majority {
        Some(RiskReason::NoMajority)
    } else if group.leader.is_none() {
        Some(RiskReason::NoLeader)
    } else if have_room(&group.replicas, majority) && !have_room(&others, majority) {
        Some(RiskReason::OthersFull)
    } else if caught_up_elsewhere < majority {
        Some(RiskReason::OthersLag)
    } else {
        None
    };
    let leads = group.leader == Some(node);
    Some(GroupRisk {
        partition_id: group.id,
        leads,
        pauses: leads,
        loses_availability: reason.is_some_and(|reason| reason != RiskReason::OthersLag),
        loses_durability: reason.is_some() && caught_up_elsewhere < majority,
        recovered: group.leader.is_some() && own.has_caught_up(),
        majority,
        working_elsewhere,
        caught_up_elsewhere,
        reason,
        detail: reason.map(|reason| detail(reason, node, &others, group.replicas.len())),
    })
}

/// Whether writes find room on these replicas: on a majority, and on one that can lead them.
fn have_room(replicas: &[(NodeId, Standing)], majority: usize) -> bool {
    let leading = replicas.iter().filter(|(_, standing)| matches!(standing, Standing::Working(_))).count();
    let following = replicas.iter().filter(|(_, standing)| matches!(standing, Standing::Filling(_))).count();
    leading > 0 && leading + following >= majority
}

fn detail(reason: RiskReason, node: NodeId, others: &[(NodeId, Standing)], replicas: usize) -> String {
    let nodes = |wanted: fn(Standing) -> bool| -> Vec<String> {
        let found = others.iter().filter(|(_, standing)| wanted(*standing));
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
            let away = nodes(|standing| matches!(standing, Standing::Away | Standing::Stopping));
            let inactive = nodes(|standing| standing == Standing::Inactive);
            let mut remedies = Vec::new();
            if !away.is_empty() {
                remedies.push(format!("start broker {} first", away.join(", ")));
            }
            if !inactive.is_empty() {
                remedies.push(format!(
                    "wait until the replica on broker {} takes part, or see that broker's log",
                    inactive.join(", ")
                ));
            }
            format!("no majority of its {replicas} replicas would be left: {}", remedies.join(" and "))
        }
        RiskReason::NoLeader => "nobody leads it: wait for its election, it takes half a second".to_owned(),
        RiskReason::OthersFull => {
            let full = nodes(|standing| matches!(standing, Standing::Full(_) | Standing::Filling(_)));
            format!(
                "its other replicas have too little room for writes: make room on broker {} first",
                full.join(", ")
            )
        }
        RiskReason::OthersLag => {
            let lagging = nodes(|standing| standing.works() && !standing.has_caught_up());
            let first = match lagging.is_empty() {
                true => format!("start broker {} first", nodes(|standing| !standing.works()).join(", ")),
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
    let against: Vec<&GroupRisk> = partitions.iter().filter(|group| group.reason.is_some()).collect();
    if against.is_empty() {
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
    let details: BTreeSet<&str> = against.iter().filter_map(|group| group.detail.as_deref()).collect();
    let losing = |loses: fn(&GroupRisk) -> bool| against.iter().filter(|group| loses(group)).count();
    let lost = match (losing(|group| group.loses_availability), losing(|group| group.loses_durability)) {
        (_, 0) => "availability".to_owned(),
        (0, _) => "durability".to_owned(),
        (_, _) if against.iter().all(|group| group.loses_availability && group.loses_durability) => {
            "availability and durability".to_owned()
        }
        (stopped, forgetful) => format!("availability ({stopped}) or durability ({forgetful})"),
    };
    format!(
        "broker {node} is not safe to restart: {} of {} groups ({}) would lose {lost}; {}",
        against.len(),
        partitions.len(),
        named(&against),
        details.into_iter().collect::<Vec<_>>().join("; ")
    )
}

fn named(groups: &[&GroupRisk]) -> String {
    let name = |group: &&GroupRisk| match group.partition_id {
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
