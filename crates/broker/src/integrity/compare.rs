//! Whether two replicas applied the same entries, and which one diverged if not. Pure.

use std::collections::{BTreeMap, BTreeSet};

use evenkeel_cluster::Quorum;
use evenkeel_protocol::NodeId;
use evenkeel_protocol::internal::v1 as pb;
use evenkeel_raft_storage::type_config::raft::LogId;

/// What a replica knows about an entry that it has applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Point {
    pub log_id: LogId,
    /// The running checksum; `None` if the entry is too old to compute it. `since` is the index of the entry that
    /// restarted it, or 0. It has no `value` if some entries were applied without a checksum.
    pub sum: Option<pb::Checksum>,
}

/// How another replica's history differs. Replicas that differ in the same way agree with each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Difference {
    /// It applied an entry of this leader, as (term, node), where this replica did not.
    Leader(u64, u64),
    /// Its checksum is this much higher. Since checksums are sums, that holds at every later index.
    Offset(u64),
    /// Its checksum was restarted at this index.
    Since(u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Comparison {
    Same,
    Differs(Difference),
    /// One of the two has no checksum. The leader has to restart it.
    NeedsRestart,
    Unknown,
}

/// Compares another replica's point with this replica's at the same index, which is at most `applied`.
pub fn compare(applied: LogId, ours: Option<Point>, theirs: Point) -> Comparison {
    let leader = theirs.log_id.leader_id;
    // Within one history, leaders only grow along the log.
    if leader > applied.leader_id || ours.is_some_and(|ours| ours.log_id != theirs.log_id) {
        return Comparison::Differs(Difference::Leader(leader.term, leader.node_id));
    }
    let (Some(ours), Some(theirs)) = (ours.and_then(|ours| ours.sum), theirs.sum) else {
        return Comparison::Unknown;
    };
    match (ours.value, theirs.value) {
        _ if ours.since != theirs.since => Comparison::Differs(Difference::Since(theirs.since)),
        (Some(ours), Some(theirs)) if ours == theirs => Comparison::Same,
        (Some(ours), Some(theirs)) => Comparison::Differs(Difference::Offset(theirs.wrapping_sub(ours))),
        _ => Comparison::NeedsRestart,
    }
}

/// What one round of comparisons says about this replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Judgement {
    /// Nobody differs, or a majority agrees with it.
    Sound,
    /// These brokers are a majority, agree with each other, and differ from it.
    Outvoted(BTreeSet<NodeId>),
    /// These brokers differ from it, and no majority decides.
    Disputed(BTreeSet<NodeId>),
}

/// Judges the replica on broker `me`.
pub fn judge(quorum: &Quorum, me: NodeId, comparisons: &BTreeMap<NodeId, Comparison>) -> Judgement {
    let mut camps: BTreeMap<Difference, BTreeSet<NodeId>> = BTreeMap::new();
    for (node, comparison) in comparisons {
        if let Comparison::Differs(difference) = comparison {
            camps.entry(*difference).or_default().insert(*node);
        }
    }
    let agrees = |node: NodeId| node == me || comparisons.get(&node) == Some(&Comparison::Same);
    match camps.values().find(|camp| quorum.is_met(|node| camp.contains(&node))) {
        Some(majority) => Judgement::Outvoted(majority.clone()),
        None if camps.is_empty() || quorum.is_met(agrees) => Judgement::Sound,
        None => Judgement::Disputed(camps.into_values().flatten().collect()),
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_raft_storage::type_config::raft::CommittedLeaderId;

    use super::Comparison::{Differs, NeedsRestart, Same, Unknown};
    use super::*;

    fn id(term: u64, index: u64) -> LogId {
        LogId::new(CommittedLeaderId { term, node_id: 1 }, index)
    }

    fn point(term: u64, since: u64, value: Option<u64>) -> Point {
        Point { log_id: id(term, 10), sum: Some(pb::Checksum { since, value }) }
    }

    #[test]
    fn points_compare_by_log_id_and_checksum() {
        let ours = point(3, 0, Some(7));
        let table = [
            (Some(ours), ours, Same),
            (Some(ours), point(3, 0, Some(9)), Differs(Difference::Offset(2))),
            (Some(ours), point(2, 0, Some(7)), Differs(Difference::Leader(2, 1))),
            (Some(ours), point(3, 5, Some(7)), Differs(Difference::Since(5))),
            (Some(ours), point(3, 0, None), NeedsRestart),
            (Some(ours), Point { sum: None, ..ours }, Unknown),
            (None, point(4, 0, Some(9)), Unknown),
            (None, point(5, 0, Some(9)), Differs(Difference::Leader(5, 1))),
        ];
        for (ours, theirs, expected) in table {
            assert_eq!(compare(id(4, 20), ours, theirs), expected, "{ours:?} and {theirs:?}");
        }
    }

    #[test]
    fn only_a_united_majority_outvotes() {
        let (one, other) = (Differs(Difference::Offset(1)), Differs(Difference::Offset(2)));
        let nodes = |nodes: &[u64]| nodes.iter().copied().map(NodeId).collect();
        let table = [
            (3, vec![Same, Unknown], Judgement::Sound),
            (3, vec![Same, one], Judgement::Sound),
            (3, vec![one, one], Judgement::Outvoted(nodes(&[1, 2]))),
            (3, vec![one, other], Judgement::Disputed(nodes(&[1, 2]))),
            (3, vec![one], Judgement::Disputed(nodes(&[1]))),
            (2, vec![one], Judgement::Disputed(nodes(&[1]))),
            (4, vec![Same, one, one], Judgement::Disputed(nodes(&[2, 3]))),
            (5, vec![Same, one, one, one], Judgement::Outvoted(nodes(&[2, 3, 4]))),
        ];
        for (replicas, comparisons, expected) in table {
            let by_node = (1..).map(NodeId).zip(comparisons).collect();
            let quorum = Quorum::of((0..replicas).map(NodeId));
            assert_eq!(judge(&quorum, NodeId(0), &by_node), expected, "{by_node:?} of {replicas}");
        }
    }
}
