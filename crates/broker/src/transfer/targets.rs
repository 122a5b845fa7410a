//! Chooses the targets of a leader transfer. Pure.
//!
//! [`among`] keeps the order of the controller's plan. [`successor`] is for a shutdown: the leader leaves in
//! any case, so it takes the best of all others, and a drained one only if no other can lead. The caller
//! moves penalized targets to the end (`replica::penalties`).

use std::fmt::Write as _;

use evenkeel_cluster::{LagVerdict, judge_lag};
use evenkeel_protocol::internal::v1::step_down_response::Result as Code;
use evenkeel_protocol::{NodeId, PartitionId, Priority};

/// What a leader knows about one replica of its partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaView {
    /// The broker that holds it.
    pub node: NodeId,
    /// From the distribution.
    pub priority: Priority,
    /// Whether it responds.
    pub reachable: bool,
    /// Whether it should lead only if nobody else can: its broker is drained, or has a full or damaged disk.
    pub deprioritized: bool,
    /// Its lag in entries; `None` if it has not responded to this leader yet.
    pub lag_entries: Option<u64>,
    /// Its lag in bytes; `None` if unknown, or if part of it has been purged from the log.
    pub lag_bytes: Option<u64>,
}

/// The rules for choosing a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Policy {
    /// Whether priorities decide who leads.
    pub priority_election: bool,
    /// Maximum lag of a target before it catches up, in bytes.
    pub lag_bytes_max: u64,
}

/// The candidates, best first and never empty. Otherwise a code for the caller, and a message that names the
/// partition, each broker's problem and the remedy.
pub type Choice = Result<Vec<NodeId>, (Code, String)>;

/// The candidates to succeed `me`, the stopping leader of `partition`. With priority election off, the
/// replica with the least lag comes first.
pub fn successor(partition: PartitionId, me: NodeId, replicas: &[ReplicaView], policy: &Policy) -> Choice {
    let others: Vec<&ReplicaView> = replicas.iter().filter(|r| r.node != me).collect();
    if others.is_empty() {
        let detail = format!(
            "partition {partition}: broker {me} holds the only replica, so it is unavailable until this broker is back"
        );
        return Err((Code::Unreachable, detail));
    }
    candidates(partition, &others, policy)
}

/// The replicas of `planned` that can take over, in that order.
pub fn among(
    partition: PartitionId,
    planned: &[NodeId],
    replicas: &[ReplicaView],
    policy: &Policy,
) -> Choice {
    let find = |node: &NodeId| replicas.iter().find(|r| r.node == *node);
    let ordered: Vec<&ReplicaView> = planned.iter().filter_map(find).collect();
    eligible(partition, &ordered, policy)
}

/// Why a replica cannot take over now.
enum Obstacle {
    Unreachable,
    Unknown,
    Lag { entries: Option<u64>, bytes: Option<u64> },
}

fn candidates(partition: PartitionId, wanted: &[&ReplicaView], policy: &Policy) -> Choice {
    let mut ordered = wanted.to_vec();
    ordered.sort_by_key(|r| {
        let priority = if policy.priority_election { r.priority } else { Priority(0) };
        (r.deprioritized, std::cmp::Reverse(priority), r.lag_entries.unwrap_or(u64::MAX), r.node)
    });
    eligible(partition, &ordered, policy)
}

fn eligible(partition: PartitionId, ordered: &[&ReplicaView], policy: &Policy) -> Choice {
    let eligible: Vec<NodeId> =
        ordered.iter().filter(|r| obstacle(r, policy).is_none()).map(|r| r.node).collect();
    if eligible.is_empty() { Err(refuse(partition, ordered, policy)) } else { Ok(eligible) }
}

fn obstacle(replica: &ReplicaView, policy: &Policy) -> Option<Obstacle> {
    if !replica.reachable {
        return Some(Obstacle::Unreachable);
    }
    let (entries, bytes) = (replica.lag_entries, replica.lag_bytes);
    match judge_lag(entries, bytes, policy.lag_bytes_max) {
        LagVerdict::WithinLimit => None,
        LagVerdict::TooHigh => Some(Obstacle::Lag { entries, bytes }),
        LagVerdict::NotReplicating => Some(Obstacle::Unknown),
    }
}

fn refuse(partition: PartitionId, ordered: &[&ReplicaView], policy: &Policy) -> (Code, String) {
    let mut lagging = false;
    let mut not_replicating = false;
    let mut detail = format!("partition {partition}: ");
    for (i, replica) in ordered.iter().enumerate() {
        let separator = if i == 0 { "" } else { "; " };
        let _ = write!(detail, "{separator}broker {} (priority {}) ", replica.node, replica.priority);
        let _ = match obstacle(replica, policy) {
            Some(Obstacle::Lag { entries, bytes }) => {
                lagging = true;
                let number =
                    |known: Option<u64>| known.map_or_else(|| "unknown".to_owned(), |n| n.to_string());
                let (entries, bytes) = (number(entries), number(bytes));
                write!(detail, "lags by {entries} entries, {bytes} bytes (at most {})", policy.lag_bytes_max)
            }
            Some(Obstacle::Unknown) => {
                not_replicating = true;
                write!(detail, "has not responded to this leader yet")
            }
            Some(Obstacle::Unreachable) | None => write!(detail, "is unreachable"),
        };
    }
    let (reason, remedy) = if lagging {
        let remedy = "wait until atomix_non_replicated_entries falls, or raise the limit: replicationLagThreshold of a \
                      rebalance, transfer.lag_bytes_max of a broker that stops";
        (Code::LagTooHigh, remedy)
    } else if not_replicating {
        (Code::NotReplicating, "wait until it accepts entries from the leader, then retry")
    } else {
        (Code::Unreachable, "`evenkeel health` names the remedy")
    };
    let _ = write!(detail, "; {remedy}");
    (reason, detail)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const POLICY: Policy = Policy { priority_election: true, lag_bytes_max: 1 << 20 };

    fn replicas() -> impl Strategy<Value = Vec<ReplicaView>> {
        let one = (any::<bool>(), proptest::option::of(0u64..2000), 0u64..(2 << 20));
        proptest::collection::vec(one, 1..6).prop_map(|views| {
            let view =
                |(i, (reachable, lag_entries, lag_bytes)): (usize, (bool, Option<u64>, u64))| ReplicaView {
                    node: NodeId(i as u64),
                    priority: Priority(i as u32 + 1),
                    reachable,
                    deprioritized: false,
                    lag_entries,
                    lag_bytes: Some(lag_bytes),
                };
            views.into_iter().enumerate().map(view).collect()
        })
    }

    proptest! {
        #[test]
        fn a_successor_is_never_the_leader_itself(views in replicas(), me in 0usize..6) {
            let me = views[me % views.len()].node;
            if let Ok(nodes) = successor(PartitionId(1), me, &views, &POLICY) {
                prop_assert!(!nodes.is_empty() && !nodes.contains(&me));
            }
        }
    }
}
