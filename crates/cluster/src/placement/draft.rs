//! A layout while it is being planned. Brokers and groups are indexes into its two lists.

use evenkeel_protocol::{NodeId, PartitionId};

use super::dice::Dice;
use super::facts::Facts;
use super::request::Goal;
use crate::map::{ClusterMap, GroupEntry, MemberState};

#[derive(Clone)]
pub(super) struct Broker {
    pub node: NodeId,
    /// Equal for brokers of one zone. A broker without a zone is a zone of its own.
    pub zone: usize,
    /// Its zone's place among the leader zones; lower is better.
    pub rank: usize,
    /// Whether it is a member after the change.
    pub stays: bool,
    pub is_up: bool,
    /// The bytes that may still be copied to it. `None` if it gets no new replica.
    pub capacity: Option<u64>,
    /// The broker that replaces it.
    pub successor: Option<usize>,
}

#[derive(Clone)]
pub(super) struct Group {
    pub id: PartitionId,
    pub bytes: u64,
    /// Its brokers in the map, highest priority first.
    pub before: Vec<usize>,
    /// Those of `before` that do not vote.
    pub inactive: Vec<usize>,
    /// Its brokers in the draft, highest priority first.
    pub now: Vec<usize>,
    /// A broker in a better zone that could not take a replica.
    pub passed_over: Option<usize>,
    /// Whether an operator has chosen the order of `before`, which the change then keeps.
    pub is_hand_ranked: bool,
}

impl Group {
    /// Whether a replica on `broker` has to be copied.
    pub(super) fn is_new(&self, broker: usize) -> bool {
        !self.before.contains(&broker)
    }

    /// How many more copies the group needs once `to` takes the place of `from`.
    pub(super) fn extra_copies(&self, from: usize, to: usize) -> i32 {
        i32::from(self.is_new(to)) - i32::from(self.is_new(from))
    }

    pub(super) fn has_moved(&self) -> bool {
        self.now.len() != self.before.len() || self.now.iter().any(|broker| self.is_new(*broker))
    }

    /// Whether `broker` is the preferred leader that an operator has chosen.
    pub(super) fn is_chosen_leader(&self, broker: usize) -> bool {
        self.is_hand_ranked && self.before[0] == broker
    }

    pub(super) fn slot_of(&self, broker: usize) -> Option<usize> {
        self.now.iter().position(|holder| *holder == broker)
    }
}

#[derive(Clone)]
pub(super) struct Draft {
    pub brokers: Vec<Broker>,
    pub groups: Vec<Group>,
    /// How many replicas each broker holds.
    pub loads: Vec<usize>,
    pub dice: Dice,
}

/// The map's brokers, in order of their ids.
pub(super) fn brokers_of(map: &ClusterMap, goal: &Goal, facts: &Facts) -> Vec<Broker> {
    let index_of = |node: &NodeId| map.brokers.keys().position(|known| known == node);
    let brokers = map.brokers.iter().enumerate().map(|(index, (node, entry))| {
        let first_of_zone = map.brokers.values().position(|other| other.zone == entry.zone);
        let stays = goal.members.contains(node);
        let receives = stays && (entry.state != MemberState::Leaving || goal.admit.contains(node));
        Broker {
            node: *node,
            zone: first_of_zone.filter(|_| !entry.zone.is_empty()).unwrap_or(index),
            rank: goal.leader_zones.iter().position(|zone| *zone == entry.zone).unwrap_or(usize::MAX),
            stays,
            is_up: facts.is_up(*node),
            capacity: facts.capacity(*node).filter(|_| receives),
            successor: goal.successors.get(node).and_then(index_of),
        }
    });
    brokers.collect()
}

impl Draft {
    pub(super) fn new<'a>(
        brokers: Vec<Broker>,
        entries: impl Iterator<Item = (PartitionId, &'a GroupEntry)>,
        facts: &Facts,
    ) -> Self {
        let index_of = |node| brokers.binary_search_by_key(&node, |broker| broker.node).ok();
        let group = |(id, entry): (PartitionId, &GroupEntry)| {
            let before: Vec<usize> =
                entry.replicas.iter().filter_map(|placed| index_of(placed.node)).collect();
            let inactive = before.iter().copied().filter(|at| !facts.votes(id, brokers[*at].node)).collect();
            Group {
                id,
                bytes: facts.bytes(id),
                now: before.clone(),
                before,
                inactive,
                passed_over: None,
                is_hand_ranked: false,
            }
        };
        let groups: Vec<Group> = entries.map(group).collect();
        let mut loads = vec![0; brokers.len()];
        groups.iter().flat_map(|group| &group.now).for_each(|broker| loads[*broker] += 1);
        Self { brokers, groups, loads, dice: Dice::default() }
    }

    /// The brokers that are members after the change.
    pub(super) fn members(&self) -> impl Iterator<Item = usize> + '_ {
        (0..self.brokers.len()).filter(|broker| self.brokers[*broker].stays)
    }

    pub(super) fn can_take(&self, group: usize, broker: usize) -> bool {
        let (group, candidate) = (&self.groups[group], &self.brokers[broker]);
        if !candidate.stays || group.now.contains(&broker) {
            return false;
        }
        if group.is_new(broker) {
            candidate.capacity.is_some_and(|capacity| capacity >= group.bytes)
        } else {
            !group.inactive.contains(&broker)
        }
    }

    /// How many of the group's lasting replicas are in the zone of `broker`.
    pub(super) fn crowd(&self, group: usize, broker: usize) -> usize {
        let zone = self.brokers[broker].zone;
        let holders = self.groups[group].now.iter().map(|holder| &self.brokers[*holder]);
        holders.filter(|holder| holder.stays && holder.zone == zone).count()
    }

    /// Whether `to` can take the replica of `from`, with the group spread over zones at least as well.
    pub(super) fn can_move(&self, group: usize, from: usize, to: usize) -> bool {
        self.can_take(group, to)
            && (self.brokers[from].zone == self.brokers[to].zone
                || self.crowd(group, to) < self.crowd(group, from))
    }

    pub(super) fn insert(&mut self, group: usize, slot: usize, broker: usize) {
        let group = &mut self.groups[group];
        group.now.insert(slot, broker);
        self.loads[broker] += 1;
        if let Some(capacity) = self.brokers[broker].capacity.as_mut().filter(|_| group.is_new(broker)) {
            *capacity -= group.bytes;
        }
    }

    pub(super) fn remove(&mut self, group: usize, slot: usize) {
        let group = &mut self.groups[group];
        let broker = group.now.remove(slot);
        self.loads[broker] -= 1;
        // The space of an existing replica is not counted: it is freed only after other copies have arrived.
        if let Some(capacity) = self.brokers[broker].capacity.as_mut().filter(|_| group.is_new(broker)) {
            *capacity += group.bytes;
        }
    }

    pub(super) fn replace(&mut self, group: usize, slot: usize, broker: usize) {
        self.remove(group, slot);
        self.insert(group, slot, broker);
    }

    /// Gives the replicas in the leader zones the highest priorities, unless an operator has overruled the zones.
    pub(super) fn rank_by_zone(&mut self) {
        let rank = |broker: &usize| self.brokers[*broker].rank;
        for group in &mut self.groups {
            if !group.is_hand_ranked || group.before.iter().is_sorted_by_key(rank) {
                group.now.sort_by_key(rank);
            }
        }
    }
}
