//! Recognises the rankings that an operator has made, and keeps them through a change.
//!
//! The map does not record who chose a priority. But the planner numbers a group's replicas down from the
//! replication factor, and leaves the preferred leaders even. Any other ranking is attributed to an operator.

use std::collections::BTreeSet;

use evenkeel_api::changes::ChangeRequest;
use evenkeel_protocol::{NodeId, PartitionId, Priority};

use super::draft::{Draft, brokers_of};
use super::facts::Facts;
use super::leaders::Leaders;
use super::level::level;
use super::request::Goal;
use crate::map::{ClusterMap, GroupEntry};
use crate::words;

/// The partitions whose ranking a change must keep.
pub(super) fn find(map: &ClusterMap, request: &ChangeRequest, facts: &Facts) -> BTreeSet<PartitionId> {
    let has_ranking = |entry: &GroupEntry| {
        entry.replicas.len() > 1 && entry.preferred_leader().is_some() || pin(map, entry).is_some()
    };
    let ranked = || map.groups().skip(1).filter(|(_, entry)| has_ranking(entry));
    let pinned: BTreeSet<PartitionId> =
        ranked().filter(|(_, entry)| pin(map, entry).is_some()).map(|(id, _)| id).collect();
    // Which partitions have made the leaders uneven is unknown, unless their numbers show it.
    if facts.has_fixed_layout || is_uneven_by_hand(map, request, &pinned) {
        ranked().map(|(id, _)| id).collect()
    } else {
        pinned
    }
}

/// The priority of the preferred leader, if it is higher than any that the planner gives.
pub(super) fn pin(map: &ClusterMap, entry: &GroupEntry) -> Option<Priority> {
    entry.preferred_leader()?;
    let planned_max = map.head.replication_factor.max(entry.replicas.len() as u32);
    Some(entry.replicas.first()?.priority).filter(|highest| highest.0 > planned_max)
}

/// Whether the preferred leaders are uneven, and neither the pinned partitions nor an unfinished change explain that.
fn is_uneven_by_hand(map: &ClusterMap, request: &ChangeRequest, pinned: &BTreeSet<PartitionId>) -> bool {
    let factor = map.head.replication_factor as usize;
    let all_up = Facts::reachable(map.brokers.keys().copied());
    let Ok(present) = Goal::of(map, &ChangeRequest::default(), &all_up) else { return false };
    let partitions = map.groups().skip(1).take(original_count(map));
    let mut draft = Draft::new(brokers_of(map, &present, &all_up), partitions, &all_up);
    for (broker, load) in draft.brokers.iter_mut().zip(&draft.loads) {
        broker.stays &= *load > 0;
    }
    let mut even = draft.clone();
    even.even_out(true);
    let copies = even.groups.iter().filter(|group| group.has_moved()).count();
    let is_repeated = request.add.iter().any(|node| map.placed_on(NodeId(*node)).next().is_some());
    // A cancelled change leaves the replicas uneven too. So does the round-robin layout, but by less.
    let is_unfinished = copies >= factor || is_repeated && copies > 0;
    if is_unfinished || draft.groups.iter().any(|group| group.now.len() != factor) {
        return false;
    }
    let is_even_around_pins = draft.has_leaders_of(&draft.levelled(|id| !pinned.contains(&id)));
    let is_even_without_pins = !draft.levelled(|id| pinned.contains(&id)).has_uneven_leaders();
    !is_even_around_pins && !is_even_without_pins
}

/// A doubling copies each parent's ranking to its child, which doubles the differences. Then only the parents count.
fn original_count(map: &ClusterMap) -> usize {
    let (parents, children) = map.groups[1..].split_at(map.partitions_count() as usize / 2);
    let nodes = |entry: &GroupEntry| entry.replicas.iter().map(|placed| placed.node).collect::<Vec<_>>();
    let is_copied = map.head.growth.is_some() && parents.iter().map(nodes).eq(children.iter().map(nodes));
    parents.len() + if is_copied { 0 } else { children.len() }
}

impl Draft {
    /// Whether the preferred leaders could be more even, whoever has ranked them.
    fn has_uneven_leaders(&self) -> bool {
        !self.has_leaders_of(&self.levelled(|_| true))
    }

    fn has_leaders_of(&self, other: &Self) -> bool {
        self.groups.iter().zip(&other.groups).all(|(ours, theirs)| ours.now[0] == theirs.now[0])
    }

    /// A copy whose preferred leaders are as even as they get if only some partitions may change theirs.
    fn levelled(&self, may_change: impl Fn(PartitionId) -> bool) -> Self {
        let mut even = self.clone();
        even.groups.iter_mut().for_each(|group| group.is_hand_ranked = !may_change(group.id));
        let members = even.members().collect();
        level(&mut Leaders::of(&mut even), members);
        even
    }

    /// Restores the order of the replicas that stay in each hand-ranked group. A new replica follows them, but a
    /// broker that was nobody's preferred leader remains last.
    pub(super) fn keep_hand_rankings(&mut self) {
        let holders: BTreeSet<usize> = self.groups.iter().flat_map(|group| &group.before).copied().collect();
        let preferred: BTreeSet<usize> = self.groups.iter().map(|group| group.before[0]).collect();
        let never_leads = |broker: &usize| holders.contains(broker) && !preferred.contains(broker);
        for group in self.groups.iter_mut().filter(|group| group.is_hand_ranked) {
            let mut order: Vec<usize> =
                group.before.iter().copied().filter(|at| group.now.contains(at)).collect();
            let (last, others): (Vec<usize>, Vec<usize>) =
                group.now.iter().copied().filter(|broker| group.is_new(*broker)).partition(never_leads);
            let tail =
                order.split_off(order.iter().rposition(|broker| !never_leads(broker)).map_or(0, |at| at + 1));
            let order = [order, others, tail, last].concat();
            debug_assert_eq!(order.len(), group.now.len(), "only the order changes");
            group.now = order;
        }
    }

    /// The warning if hand-made rankings leave the preferred leaders uneven.
    pub(super) fn hand_ranking_note(&self) -> Option<String> {
        let kept: Vec<PartitionId> =
            self.groups.iter().filter(|group| group.is_hand_ranked).map(|group| group.id).collect();
        (!kept.is_empty() && self.has_uneven_leaders()).then(|| {
            format!(
                "the priorities of {} look hand-made, so their order is kept and the preferred leaders stay uneven; \
                 change them with `evenkeel cluster set-priority`, or discard them with `evenkeel cluster even-out`",
                words::groups(&kept)
            )
        })
    }
}
