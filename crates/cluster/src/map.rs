//! The cluster map: which brokers there are, and which replicas they should hold.
//!
//! The system group stores the map, and only gateways write it. Brokers and gateways cache it. The map says what
//! is wanted. Each group's own log says who votes, so no quorum is ever computed from the map.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use evenkeel_protocol::internal::v1::EncodedMap;
use evenkeel_protocol::{ClusterUuid, NodeId, PartitionId, Priority, SYSTEM_GROUP};
use serde::{Deserialize, Serialize};

use crate::Member;

/// One version of the map. Its JSON form is stored, so field names are fixed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterMap {
    /// What applies to the whole cluster.
    pub head: Head,
    /// Every broker that has ever joined.
    pub brokers: BTreeMap<NodeId, BrokerEntry>,
    /// The system group, and then the partitions in order.
    pub groups: Vec<GroupEntry>,
}

/// The part of the map that applies to the whole cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Head {
    /// Rises with every write. 0 for a map that was made from the configuration, and is not stored.
    pub version: u64,
    /// `None` only at version 0.
    pub cluster_uuid: Option<ClusterUuid>,
    /// `cluster.id`.
    pub cluster_id: String,
    /// Identifies the layout that the cluster began with. Brokers name it in their calls.
    pub layout: String,
    /// How many replicas a partition should have.
    pub replication_factor: u32,
    /// The zones that should lead, best first. Empty if all are equal.
    pub leader_zones: Vec<String>,
    /// Whether exporters run. `None` until an operator has paused or resumed them.
    pub exporting: Option<Exporting>,
    /// Set by the first doubling of the partitions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub growth: Option<Growth>,
    /// The partitions whose priorities an operator has chosen. `None` if a release before 0.7.0 wrote the map.
    ///
    /// Such a release drops this field. It is in the head because every write replaces that, so the record is either
    /// missing or true, and never outdated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hand_ranked: Option<BTreeSet<PartitionId>>,
}

/// The progress of doubling the partitions. Like the rest of the map it states intent: only the logs of a parent
/// and its child decide which of them owns a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Growth {
    /// How many partitions the cluster began with.
    pub first_count: u32,
    /// Children of the last doubling that are waiting, or whose parents have not swept their records yet.
    pub unfinished: BTreeSet<PartitionId>,
    /// The subset of `unfinished` whose parents may copy and seal now.
    pub admitted: BTreeSet<PartitionId>,
}

/// Whether exporters run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Exporting {
    /// They export, and record their positions.
    Running,
    /// They export nothing.
    Paused,
    /// They export, and do not record their positions.
    SoftPaused,
}

/// One broker in the map.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BrokerEntry {
    /// The UUID of its data directory. Empty while unknown.
    pub uuid: String,
    /// `HOST:PORT`.
    pub address: String,
    /// Empty if it has none.
    pub zone: String,
    /// Whether it may hold replicas.
    pub state: MemberState,
}

/// A broker's place in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MemberState {
    /// It has joined, and holds nothing until an operator adds it.
    Waiting,
    /// It may hold replicas.
    Active,
    /// Its replicas are being moved away.
    Leaving,
    /// It was removed. It can be added again.
    Left,
}

impl MemberState {
    /// Whether the broker counts towards the cluster's size and health.
    #[must_use]
    pub fn is_member(self) -> bool {
        matches!(self, Self::Active | Self::Leaving)
    }
}

/// The replicas of one Raft group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupEntry {
    /// Highest priority first.
    pub replicas: Vec<Placed>,
    /// During a move, what `replicas` will be. It adds at most one broker, and removes at most one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<Vec<Placed>>,
    /// Set for the child of a split, and once an operator has accepted the loss of all replicas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refounding: Option<Refounding>,
}

/// How a group last began, empty, after the cluster did.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refounding {
    /// Its era: each accepted loss adds one, and a child begins one above its parent.
    pub losses: u16,
    /// The map version that placed the new replicas.
    pub version: u64,
    /// The first voters, and the UUIDs of their data directories. No other directory founds the group, so a later
    /// loss needs an operator again.
    pub founders: BTreeMap<NodeId, String>,
    /// The partition serves no key until a gateway has given it the rules of co-location. A gateway of release 0.4.0
    /// does not set this, because it sends nothing if there are no rules.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_routing: bool,
    /// The keys that a partition of a grown cluster begins with.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keys: Option<FirstKeys>,
}

/// The keys of a partition that begins empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FirstKeys {
    /// As in [`Growth`].
    pub first_count: u32,
    /// How often the partitions had been doubled by then.
    pub doublings: u32,
    /// Whether the partition owns no key until its parent has handed them over.
    pub waiting: bool,
    /// Whether a doubling added the partition. Otherwise it is empty because its loss was accepted.
    pub is_new: bool,
}

impl Refounding {
    /// Only a group that has begun again reaches this index.
    pub const INDEX_STEP: u64 = 1 << 46;

    /// Whether an earlier history of the group was lost.
    #[must_use]
    pub fn is_loss(&self) -> bool {
        !self.keys.is_some_and(|keys| keys.is_new)
    }

    /// The index of its first entry. It is beyond the lost log, so no position or revision repeats: 2^46 entries
    /// take 22 years at 100,000 a second.
    #[must_use]
    pub fn first_index(&self) -> u64 {
        u64::from(self.losses) * Self::INDEX_STEP
    }

    /// The term of its first entry, so that no epoch repeats either.
    #[must_use]
    pub fn first_term(&self) -> u64 {
        u64::from(self.losses) << 32
    }
}

/// One replica in the map.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placed {
    /// The broker that holds it.
    pub node: NodeId,
    /// The replica with the highest priority is the preferred leader.
    pub priority: Priority,
    /// The map version that placed it; 0 for the layout that the cluster began with. It tells a replica from an
    /// earlier one of the same group on the same broker.
    pub since: u64,
}

impl From<Placed> for Member {
    fn from(placed: Placed) -> Self {
        Self { node: placed.node, priority: placed.priority }
    }
}

impl GroupEntry {
    /// The replicas that a group begins with.
    pub fn seeded(members: impl IntoIterator<Item = Member>) -> Self {
        let placed = |member: Member| Placed { node: member.node, priority: member.priority, since: 0 };
        let mut replicas: Vec<Placed> = members.into_iter().map(placed).collect();
        replicas.sort_by_key(|placed| Reverse(placed.priority));
        Self { replicas, ..Self::default() }
    }

    /// The same group on these replicas, without a move.
    #[must_use]
    pub fn settled_on(&self, replicas: Vec<Placed>) -> Self {
        Self { replicas, target: None, refounding: self.refounding.clone() }
    }

    /// The replica with the single highest priority.
    #[must_use]
    pub fn preferred_leader(&self) -> Option<NodeId> {
        let (first, others) = self.replicas.split_first()?;
        others.iter().all(|other| other.priority < first.priority).then_some(first.node)
    }

    /// Positions below this belong to a history that was lost.
    #[must_use]
    pub fn first_index(&self) -> u64 {
        self.refounding.as_ref().map_or(0, Refounding::first_index)
    }

    /// Every replica that should exist now: the present ones, and then the one that a move adds.
    pub fn placed(&self) -> impl Iterator<Item = Placed> + '_ {
        self.replicas.iter().copied().chain(self.incoming())
    }

    /// The replica that `node` should hold now.
    #[must_use]
    pub fn on(&self, node: NodeId) -> Option<Placed> {
        self.placed().find(|placed| placed.node == node)
    }

    /// The replica that the running move adds.
    #[must_use]
    pub fn incoming(&self) -> Option<Placed> {
        only_in(self.target.as_ref()?, &self.replicas)
    }

    /// The replica that the running move removes.
    #[must_use]
    pub fn outgoing(&self) -> Option<Placed> {
        only_in(&self.replicas, self.target.as_ref()?)
    }
}

fn only_in(these: &[Placed], others: &[Placed]) -> Option<Placed> {
    these.iter().copied().find(|placed| others.iter().all(|other| other.node != placed.node))
}

/// Why a map cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the cluster map is not valid: {0}")]
pub struct InvalidMap(String);

impl ClusterMap {
    /// How many partitions there are.
    #[must_use]
    pub fn partitions_count(&self) -> u32 {
        self.groups.len().saturating_sub(1) as u32
    }

    /// How many partitions the cluster began with.
    #[must_use]
    pub fn first_count(&self) -> u32 {
        self.head.growth.as_ref().map_or(self.partitions_count(), |growth| growth.first_count)
    }

    /// How often the partitions were doubled, with a doubling that is unfinished.
    #[must_use]
    pub fn doublings(&self) -> u32 {
        self.partitions_count().checked_div(self.first_count()).and_then(u32::checked_ilog2).unwrap_or(0)
    }

    /// Whether the cluster began with so many partitions, or gets them by doubling.
    #[must_use]
    pub fn can_have(&self, count: u32) -> bool {
        let first = self.first_count();
        first > 0 && count.is_multiple_of(first) && (count / first).is_power_of_two()
    }

    /// Begins a doubling with one child for each partition, in order. A child of a hand-ranked parent is hand-ranked.
    pub fn double(&mut self, children: Vec<GroupEntry>) {
        let count = self.partitions_count();
        let first_count = self.first_count();
        self.groups.extend(children);
        let unfinished = (count + 1..=2 * count).map(PartitionId).collect();
        self.head.growth = Some(Growth { first_count, unfinished, admitted: BTreeSet::new() });
        if let Some(ranked) = &mut self.head.hand_ranked {
            *ranked = ranked.iter().flat_map(|parent| [*parent, PartitionId(parent.0 + count)]).collect();
        }
    }

    /// Adds the children that only `grown` has. It repairs a map that derives from one before their doubling,
    /// because partitions never merge.
    pub fn restore_children(&mut self, grown: &Self) {
        self.groups.extend(grown.groups.iter().skip(self.groups.len()).cloned());
        self.head.growth.clone_from(&grown.head.growth);
        self.head.hand_ranked.clone_from(&grown.head.hand_ranked);
        for (node, entry) in &grown.brokers {
            self.brokers.entry(*node).or_insert_with(|| entry.clone());
        }
    }

    /// A partition, or the system group.
    #[must_use]
    pub fn group(&self, id: PartitionId) -> Option<&GroupEntry> {
        self.groups.get(id.0 as usize)
    }

    /// The system group, and then the partitions.
    pub fn groups(&self) -> impl Iterator<Item = (PartitionId, &GroupEntry)> {
        (SYSTEM_GROUP.0..).map(PartitionId).zip(&self.groups)
    }

    /// The brokers that are active or leaving.
    pub fn members(&self) -> impl Iterator<Item = (NodeId, &BrokerEntry)> {
        self.brokers.iter().filter(|(_, broker)| broker.state.is_member()).map(|(node, entry)| (*node, entry))
    }

    /// The replicas that `node` should hold now.
    pub fn placed_on(&self, node: NodeId) -> impl Iterator<Item = (PartitionId, Placed)> {
        self.groups().filter_map(move |(id, group)| Some((id, group.on(node)?)))
    }

    /// Checks what all users of a map rely on.
    ///
    /// # Errors
    /// If a group has no replica, or names a broker twice, or names an unknown one. If the growth does not fit the groups.
    pub fn check(&self) -> Result<(), InvalidMap> {
        if self.partitions_count() == 0 {
            return Err(InvalidMap("it has no partition".into()));
        }
        for (id, group) in self.groups() {
            for set in std::iter::once(&group.replicas).chain(&group.target) {
                let is_sound = |(at, placed): (usize, &Placed)| {
                    self.brokers.contains_key(&placed.node)
                        && set[..at].iter().all(|earlier| earlier.node != placed.node)
                };
                if set.is_empty() || !set.iter().enumerate().all(is_sound) {
                    return Err(InvalidMap(format!("group {id} needs replicas on distinct, known brokers")));
                }
            }
        }
        self.head.growth.as_ref().map_or(Ok(()), |growth| self.check_growth(growth))
    }

    fn check_growth(&self, Growth { first_count, unfinished, admitted }: &Growth) -> Result<(), InvalidMap> {
        let count = self.partitions_count();
        if count == *first_count || !self.can_have(count) {
            return Err(InvalidMap(format!("no doubling leads from {first_count} partitions to {count}")));
        }
        if let Some(id) = unfinished.iter().find(|id| !(count / 2 + 1..=count).contains(&id.0)) {
            return Err(InvalidMap(format!("partition {id} is no child of the last doubling")));
        }
        match admitted.difference(unfinished).next() {
            Some(id) => Err(InvalidMap(format!("partition {id} is admitted to a split that has finished"))),
            None => Ok(()),
        }
    }

    /// The form in which it is sent.
    #[must_use]
    pub fn encode(&self) -> EncodedMap {
        EncodedMap { json: serde_json::to_vec(self).expect("every map has a JSON form").into() }
    }

    /// The inverse of [`Self::encode`]; `None` for a message without a map.
    ///
    /// # Errors
    /// If the JSON is malformed, or [`Self::check`] fails.
    pub fn decode(encoded: &EncodedMap) -> Result<Option<Self>, InvalidMap> {
        if encoded.json.is_empty() {
            return Ok(None);
        }
        let map: Self =
            serde_json::from_slice(&encoded.json).map_err(|error| InvalidMap(error.to_string()))?;
        map.check().map(|()| Some(map))
    }
}

#[cfg(test)]
#[path = "map_tests.rs"]
mod tests;
