//! The rankings that an operator has made, and how a change keeps them.
//!
//! The map records them. Only for a map that lacks the record are they guessed, and the next change stores that guess.

use std::collections::BTreeSet;

use evenkeel_api::changes::ChangeRequest;
use evenkeel_protocol::{PartitionId, SYSTEM_GROUP};

use super::draft::{Draft, brokers_of};
use super::facts::Facts;
use super::leaders::Leaders;
use super::level::level;
use super::request::Goal;
use crate::map::{ClusterMap, GroupEntry};
use crate::words;

/// The partitions whose priorities an operator has chosen: the map's record, or else a guess.
///
/// The planner numbers a group's replicas down from the replication factor, and leaves the preferred leaders even. The
/// guess attributes any other ranking to an operator, and all rankings if the configuration has a fixed layout.
#[must_use]
pub fn hand_ranked(map: &ClusterMap, has_fixed_layout: bool) -> BTreeSet<PartitionId> {
    if let Some(recorded) = &map.head.hand_ranked {
        return recorded.clone();
    }
    let ranked = || map.groups().skip(1).filter(|(_, entry)| entry.preferred_leader().is_some());
    let mut found: BTreeSet<PartitionId> =
        ranked().filter(|(_, entry)| is_pinned(map, entry)).map(|(id, _)| id).collect();
    // Which partitions have made the leaders uneven is unknown, unless their numbers show it.
    if has_fixed_layout || is_uneven_by_hand(map, &found) {
        found.extend(ranked().filter(|(_, entry)| entry.replicas.len() > 1).map(|(id, _)| id));
    }
    found
}

/// The partitions in which the request chooses a priority. In a move, 0 only asks for the lowest.
pub(super) fn ranked_by(request: &ChangeRequest) -> impl Iterator<Item = PartitionId> {
    let moved = request.moves.iter().filter(|moved| moved.priority > Some(0)).map(|moved| moved.partition_id);
    let ranked = request.priorities.iter().map(|change| change.partition_id);
    ranked.chain(moved).map(PartitionId).filter(|id| *id != SYSTEM_GROUP)
}

/// Whether the preferred leader has a higher priority than any that the planner gives.
pub(super) fn is_pinned(map: &ClusterMap, entry: &GroupEntry) -> bool {
    let planned_max = map.head.replication_factor.max(entry.replicas.len() as u32);
    entry.preferred_leader().is_some() && entry.replicas[0].priority.0 > planned_max
}

/// Whether the preferred leaders are uneven, and neither the pinned partitions nor an unfinished change explain that.
fn is_uneven_by_hand(map: &ClusterMap, pinned: &BTreeSet<PartitionId>) -> bool {
    let factor = map.head.replication_factor as usize;
    let all_up = Facts::reachable(map.brokers.keys().copied());
    let Ok(present) = Goal::of(map, &ChangeRequest::default(), &all_up) else { return false };
    let mut draft = Draft::new(brokers_of(map, &present, &all_up), map.groups().skip(1), &all_up);
    for (broker, load) in draft.brokers.iter_mut().zip(&draft.loads) {
        broker.stays &= *load > 0;
    }
    let mut even = draft.clone();
    even.even_out(true);
    // A cancelled change leaves the replicas uneven too. So does the round-robin layout, but by less.
    let is_unfinished = even.groups.iter().filter(|group| group.has_moved()).count() >= factor;
    if is_unfinished || draft.groups.iter().any(|group| group.now.len() != factor) {
        return false;
    }
    let is_even_around_pins = draft.has_leaders_of(&draft.levelled(|id| !pinned.contains(&id)));
    !is_even_around_pins && draft.levelled(|id| pinned.contains(&id)).has_uneven_leaders()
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
                "the priorities of {} count as hand-made, so their order is kept and the preferred leaders stay uneven; \
                 change them with `evenkeel cluster set-priority`, or discard them with `evenkeel cluster even-out`",
                words::groups(&kept)
            )
        })
    }
}
