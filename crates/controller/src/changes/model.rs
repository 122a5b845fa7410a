//! A change as it is stored. Field names are fixed.
//!
//! The plan never changes, and there is no journal: the map shows how far each group is.

use std::collections::{BTreeMap, BTreeSet};

use evenkeel_cluster::Member;
use evenkeel_cluster::map::{ClusterMap, GroupEntry, MemberState};
use evenkeel_cluster::placement::{GroupPlan, Plan};
use evenkeel_protocol::{NodeId, PartitionId, Priority};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::stored_request::StoredRequest;
use crate::jobs::Summary;

/// A change's summary.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct ChangeHead {
    pub(super) id: u64,
    pub(super) request: StoredRequest,
    pub(super) requested_by: String,
    /// RFC 3339. `None` for a plan that is not stored.
    pub(super) started_at: Option<String>,
    /// Brokers that become active at the start, and what they were before.
    pub(super) admit: BTreeMap<NodeId, MemberState>,
    /// Brokers that have left at the end.
    pub(super) retire: Vec<NodeId>,
    /// Set at the end, like `leader_zones` and `hand_ranked`.
    pub(super) replication_factor: Option<u32>,
    pub(super) leader_zones: Option<Vec<String>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) hand_ranked: Option<BTreeSet<PartitionId>>,
    pub(super) copies: usize,
    pub(super) bytes: u64,
    pub(super) warnings: Vec<String>,
    pub(super) end: Option<End>,
    /// It has no plan yet, because brokers that it adds have not joined, or its splits come first.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_deferred: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) splits: Option<Splits>,
}

/// What a change does to double the partitions.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Splits {
    /// The number of partitions afterwards.
    pub(super) count: u32,
    pub(super) break_batches: bool,
    pub(super) warnings: Vec<String>,
    pub(super) pairs: Vec<Split>,
}

/// One split. Its end is stored in the same write as the map that shows it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Split {
    pub(super) child: PartitionId,
    /// The estimated size of the records that move to the child.
    pub(super) bytes: u64,
    pub(super) done: bool,
    /// How long the moving keys were unavailable, if the parent's leader has reported it.
    pub(super) pause_us: Option<u64>,
}

/// How a change ended.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct End {
    /// RFC 3339.
    pub(super) at: String,
    pub(super) completed: bool,
    /// If it was cancelled, how many swaps each group of the plan had made. Later changes alter the map.
    pub(super) swaps_done: Vec<usize>,
    pub(super) copies_done: usize,
    pub(super) bytes_done: u64,
    pub(super) rebalance_id: Option<u64>,
}

impl ChangeHead {
    /// The same request, with what [`from_plan`] has returned.
    pub(super) fn with_plan(self, planned: Self) -> Self {
        let Self { id, request, requested_by, started_at, splits, .. } = self;
        Self { id, request, requested_by, started_at, splits, ..planned }
    }

    pub(super) fn pairs(&self) -> impl Iterator<Item = &Split> {
        self.splits.iter().flat_map(|splits| &splits.pairs)
    }

    /// Whether it has splits left.
    pub(super) fn is_splitting(&self) -> bool {
        self.pairs().any(|split| !split.done)
    }
}

impl Summary for ChangeHead {
    type Transition = ();

    fn sealed(self, _: bool) -> Self {
        assert!(self.end.is_some(), "a finished change has an end");
        self
    }
}

/// What a change does to one group.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct GroupSteps {
    pub(super) id: PartitionId,
    /// In order. No broker appears twice.
    pub(super) swaps: Vec<SwapStep>,
    /// New priorities of the replicas that stay.
    pub(super) priorities: Vec<(NodeId, Priority)>,
    /// The estimated size of one copy.
    pub(super) bytes: u64,
}

/// One move.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct SwapStep {
    pub(super) add: Option<NodeId>,
    pub(super) remove: Option<NodeId>,
    /// The priorities after it.
    pub(super) ranks: Vec<(NodeId, Priority)>,
}

/// Why a change makes no progress, as its owner last found.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Stalls {
    /// Set if no move makes any.
    pub(super) change: Option<String>,
    /// Also of splits, by parent.
    pub(super) moves: BTreeMap<PartitionId, String>,
}

/// The stored form of a plan.
pub(super) fn from_plan(plan: Plan, map: &ClusterMap) -> (ChangeHead, Vec<GroupSteps>) {
    let head = ChangeHead {
        admit: plan.admit.iter().filter_map(|node| Some((*node, map.brokers.get(node)?.state))).collect(),
        retire: plan.retire,
        replication_factor: plan.replication_factor,
        leader_zones: plan.leader_zones,
        hand_ranked: plan.hand_ranked,
        copies: plan.copies,
        bytes: plan.bytes,
        warnings: plan.warnings,
        ..ChangeHead::default()
    };
    (head, plan.groups.iter().map(|group| GroupSteps::new(group, map)).collect())
}

/// Hashes what a change would do to brokers, replicas and partitions, into 16 hexadecimal digits. Sizes and warnings
/// are left out, because they change with every write.
pub(super) fn fingerprint(head: &ChangeHead, plan: &[GroupSteps]) -> String {
    let groups: Vec<_> = plan.iter().map(|group| (group.id, &group.swaps, &group.priorities)).collect();
    let children: Vec<_> = head.pairs().map(|split| split.child).collect();
    let effects = (&head.admit, &head.retire, head.replication_factor, &head.leader_zones, groups, children);
    let bytes = serde_json::to_vec(&effects).expect("these are stored as JSON too");
    format!("{:016x}", xxh3_64(&bytes))
}

impl GroupSteps {
    fn new(plan: &GroupPlan, map: &ClusterMap) -> Self {
        let rank = |member: &Member| (member.node, member.priority);
        let is_reranked = |member: &&Member| {
            let now = map.group(plan.id).and_then(|entry| entry.on(member.node));
            now.is_some_and(|now| now.priority != member.priority)
        };
        let swaps = plan.swaps.iter().map(|swap| SwapStep {
            add: swap.add,
            remove: swap.remove,
            ranks: swap.replicas.iter().map(rank).collect(),
        });
        let priorities = plan.replicas.iter().filter(is_reranked).map(rank).collect();
        Self { id: plan.id, swaps: swaps.collect(), priorities, bytes: plan.bytes }
    }

    /// How many swaps the map shows as made.
    pub(super) fn swaps_done(&self, map: &ClusterMap) -> usize {
        let Some(entry) = map.group(self.id) else { return self.swaps.len() };
        self.swaps.iter().take_while(|swap| swap.is_done(entry)).count()
    }
}

impl SwapStep {
    fn is_done(&self, entry: &GroupEntry) -> bool {
        let holds = |node| entry.replicas.iter().any(|placed| placed.node == node);
        self.add.is_none_or(holds) && !self.remove.is_some_and(holds)
    }

    pub(super) fn priority_of(&self, node: NodeId) -> Option<Priority> {
        self.ranks.iter().find(|(ranked, _)| *ranked == node).map(|(_, priority)| *priority)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_forms_are_fixed() {
        fn round_trip<T: Serialize + serde::de::DeserializeOwned>(json: &str) {
            assert_eq!(serde_json::to_string(&serde_json::from_str::<T>(json).unwrap()).unwrap(), json);
        }
        round_trip::<GroupSteps>(
            r#"{"id":1,"swaps":[{"add":3,"remove":null,"ranks":[[3,2]]}],"priorities":[[0,1]],"bytes":9}"#,
        );
        let head = concat!(
            r#"{"id":1,"request":{"add":[3],"remove":[0],"replicationFactor":3,"leaderZones":["a"],"evenOut":true,"#,
            r#""keepReplicas":false,"force":false,"moves":[{"partitionId":1,"from":0,"to":null,"priority":2}],"#,
            r#""priorities":[{"partitionId":1,"nodeId":2,"priority":3}],"partitions":null},"requested_by":"me","#,
            r#""started_at":"t","admit":{"3":"waiting"},"retire":[0],"replication_factor":3,"leader_zones":null,"#,
            r#""copies":1,"bytes":9,"warnings":[],"end":null}"#,
        );
        round_trip::<ChangeHead>(head);
        let later =
            head.replace(r#""add""#, r#""new":1,"add""#).replace(r#""priority""#, r#""new":1,"priority""#);
        assert_eq!(serde_json::from_str::<ChangeHead>(&later).unwrap(), serde_json::from_str(head).unwrap());
        round_trip::<Splits>(
            r#"{"count":2,"break_batches":false,"warnings":[],"pairs":[{"child":2,"bytes":9,"done":true,"pause_us":7}]}"#,
        );
        round_trip::<Stalls>(r#"{"change":"why","moves":{"1":"why"}}"#);
        round_trip::<End>(
            r#"{"at":"t","completed":false,"swaps_done":[1],"copies_done":1,"bytes_done":9,"rebalance_id":null}"#,
        );
    }
}
