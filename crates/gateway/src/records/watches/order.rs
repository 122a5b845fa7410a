//! Which partitions a watch follows, and from when, while keys move from parents to children. Pure.
//!
//! A child is announced at its first position before its parent passes the seal, so that a cursor names it from then
//! on. It is held until the parent has passed the seal and released it, which keeps each key's changes in order. A
//! parent never waits, because it has no change of the moving keys after a seal that lasts.

use std::collections::BTreeMap;

use evenkeel_cluster::Owners;
use evenkeel_cluster::map::Refounding;
use evenkeel_protocol::internal::v1::SplitState;
use evenkeel_protocol::v2::{WatchEvent, WatchResponse};
use evenkeel_protocol::{Cursor, PartitionId, has_bug};

use crate::refusals::Refusal;

/// The partitions of a request, and the position after which each begins. `None` is its newest change.
pub(super) type Starts = BTreeMap<PartitionId, Option<u64>>;

/// Which children a watch follows when a partition splits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    All,
    /// Only the partitions that the request names.
    Named,
    /// The child that gets the key with this hash. It replaces its parent.
    Key(u64),
    /// The child that gets the co-located group with this hash. It replaces its parent.
    Group(u64),
}

impl Scope {
    /// The hash that all watched keys share.
    pub(super) fn shared_hash(self) -> Option<u64> {
        match self {
            Self::Key(hash) | Self::Group(hash) => Some(hash),
            Self::All | Self::Named => None,
        }
    }
}

/// Where a child's log begins, according to the cluster map.
#[derive(Clone, Copy, Debug)]
pub(super) struct FirstPosition {
    pub(super) position: u64,
    /// Whether the log begins here because of an accepted loss, so that earlier changes are gone.
    pub(super) is_loss: bool,
}

impl FirstPosition {
    /// The position that precedes every change that the child ever had.
    fn before_all(self, partition: PartitionId) -> Result<u64, Refusal> {
        if self.is_loss {
            return Err(Refusal::OutOfRange { partition, first_available_position: self.position + 1 });
        }
        Ok(self.position)
    }
}

/// The actions that the caller must perform after a request or a message.
#[derive(Debug, Default)]
pub(super) struct Effects {
    /// Children and their first positions, to be sent to the client.
    pub(super) announce: Vec<(PartitionId, u64)>,
    /// Whether this is the partition's first message. It must then be sent before the announcements, because a
    /// client may take the first message of a key's watch as its whole cursor.
    pub(super) is_first_message: bool,
    /// The watched keys have left the only partition that is followed.
    pub(super) leaves_parent: bool,
    /// The partitions to start following, each with the position after which it begins.
    pub(super) start: Vec<(PartitionId, Option<u64>)>,
    /// Ends the watch after the message.
    pub(super) end: Option<Refusal>,
}

/// Where a parent stopped taking writes for a child's keys.
#[derive(Clone, Copy, Debug)]
struct Seal {
    child: PartitionId,
    /// The number of partitions after this doubling.
    count: u32,
    /// The seal's position in the parent's log. It is 0 after an accepted loss, when every valid position is past
    /// the seal.
    at: u64,
    /// Whether the parent has released the keys. Until then the seal may be lifted, so the child must not be
    /// started.
    is_released: bool,
    /// How many rules of co-location there were, if known.
    rules: Option<u32>,
}

/// The seals of a parent's finished splits and of its running one, oldest first.
fn seals_of(parent: PartitionId, state: &SplitState) -> Vec<Seal> {
    let doublings = state.doublings.min(u32::BITS - 1) + u32::from(state.is_sealed());
    let seal = |earlier: u32| {
        let half = state.first_count.checked_mul(1 << earlier).filter(|half| parent.0 <= *half)?;
        let count = half.checked_mul(2)?;
        let (child, is_released) = (PartitionId(parent.0 + half), earlier < state.doublings);
        let handover = state.handovers.iter().find(|handover| handover.child == child.0);
        let at =
            if is_released { handover.map_or(0, |handover| handover.sealed_at) } else { state.sealed_at };
        Some(Seal { child, count, at, is_released, rules: handover.map(|handover| handover.rules) })
    };
    (0..doublings).filter_map(seal).collect()
}

/// The partition of a hash among `count`.
pub(super) fn partition_among(hash: u64, count: u32) -> PartitionId {
    PartitionId((hash % u64::from(count.max(1))) as u32 + 1)
}

/// The partition that has a hash once all children serve, then its parent, and so on.
pub(super) fn lineage(hash: u64, owners: &Owners) -> impl Iterator<Item = PartitionId> {
    std::iter::successors(Some(partition_among(hash, owners.count())), |id| owners.parent_of(*id))
}

/// Whether a child's position is past its first, which begins an era.
pub(super) fn has_begun(position: u64) -> bool {
    !position.is_multiple_of(Refounding::INDEX_STEP)
}

fn position_of(event: &WatchEvent) -> u64 {
    event.record.as_ref().map_or(0, |record| record.position)
}

#[derive(Debug, Default)]
struct Part {
    /// The position up to which changes have been delivered. `None` until the first message of a watch from the
    /// newest change.
    position: Option<u64>,
    /// Whether this child is announced but not yet followed. It delivers no change until its parent has passed the
    /// seal and released the keys. Once cleared, this is never set again.
    is_held: bool,
    /// The parent's position in the request, if the request resumes this child past its first position. It must not
    /// precede the seal, or a key's changes would be skipped or reordered.
    parent_after: Option<u64>,
    /// The seals in the leader's last reported state that have not been handled yet, oldest first.
    seals: Vec<Seal>,
}

/// The partitions of one watch.
#[derive(Debug)]
pub(super) struct WatchOrder {
    scope: Scope,
    /// The index of the rule that co-locates the watched key.
    pub(super) key_rule: Option<u32>,
    parts: BTreeMap<PartitionId, Part>,
}

impl WatchOrder {
    /// The `starts` of a key or a group must lie in its [`lineage`].
    pub(super) fn begin(
        scope: Scope,
        starts: &Starts,
        owners: &Owners,
        first_of: impl Fn(PartitionId) -> Result<FirstPosition, Refusal>,
    ) -> Result<(Self, Effects), Refusal> {
        let (mut parts, mut effects) = (BTreeMap::<PartitionId, Part>::new(), Effects::default());
        // Follow one partition only. The cursor of a key or group also names ancestors that the keys have left,
        // whose changes may no longer be retained.
        let only = scope.shared_hash().and_then(|_| {
            let youngest = starts.iter().rfind(|(_, after)| after.is_some_and(has_begun));
            youngest.or(starts.first_key_value()).map(|(id, _)| *id)
        });
        // A parent's id is lower than its child's, so the parent is already in `parts`.
        for (&id, &after) in starts.iter().filter(|(id, _)| only.is_none_or(|only| only == **id)) {
            let parent = owners.parent_of(id);
            let followed_parent = parent.and_then(|parent| parts.get(&parent));
            let parent_after =
                followed_parent.and_then(|parent| parent.position).or_else(|| *starts.get(&parent?)?);
            let is_newest = parent.is_some() && after == Some(Cursor::NEWEST);
            let after = after.filter(|_| !is_newest);
            let first = match after {
                _ if parent.is_none() => None,
                Some(0) => Some(first_of(id)?.before_all(id)?),
                Some(after) => (!has_begun(after)).then_some(after),
                None if parent_after.is_some() && !is_newest => Some(first_of(id)?.before_all(id)?),
                None if owners.is_waiting(id) => Some(first_of(id)?.position),
                None => None,
            };
            let is_early = has_bug!(ChildEventsFirst) && !owners.is_waiting(id);
            let held_at = first.filter(|_| followed_parent.is_some() && !is_early);
            let position = first.or(after);
            match held_at {
                Some(first) => effects.announce.push((id, first)),
                None => effects.start.push((id, position)),
            }
            let parent_after = parent_after.filter(|_| first.is_none());
            parts.insert(id, Part { position, is_held: held_at.is_some(), parent_after, seals: Vec::new() });
        }
        Ok((Self { scope, key_rule: None, parts }, effects))
    }

    /// The partitions that are followed or held.
    pub(super) fn partitions(&self) -> impl ExactSizeIterator<Item = PartitionId> {
        self.parts.keys().copied()
    }

    /// Takes the state that a leader sends ahead of its changes.
    pub(super) fn learn(&mut self, partition: PartitionId, state: &SplitState) -> Result<(), Refusal> {
        let Some(part) = self.parts.get_mut(&partition) else { return Ok(()) };
        part.seals = seals_of(partition, state);
        match (&state.origin, part.parent_after) {
            // No list or watch issues such a cursor. It would skip the changes between the two positions.
            (Some(origin), Some(after)) if after < origin.sealed_at => {
                Err(Refusal::KeysMoved { partition: PartitionId(origin.parent), child: partition })
            }
            _ => Ok(()),
        }
    }

    /// Takes a partition's next message, and shortens it if the watch ends at a seal within it.
    pub(super) fn advance(
        &mut self,
        changes: &mut WatchResponse,
        first_of: impl Fn(PartitionId) -> Result<FirstPosition, Refusal>,
    ) -> Result<Effects, Refusal> {
        let partition = PartitionId(changes.partition_id);
        let part = self.parts.get_mut(&partition).expect("only followed partitions send changes");
        assert!(!part.is_held, "partition {partition} sent changes before its parent had released it");
        let mut effects = Effects { is_first_message: part.position.is_none(), ..Effects::default() };
        let began =
            changes.events.first().map_or(changes.position, |first| position_of(first).saturating_sub(1));
        let before = part.position.replace(changes.position).unwrap_or(began);
        // A leader sends its state again when a seal is released, so each is handled once.
        let is_reached = |seal: &&Seal| seal.at <= changes.position || has_bug!(ChildEventsFirst);
        let reached = part.seals.iter().take_while(is_reached).count();
        let reached: Vec<Seal> = part.seals.drain(..reached).collect();
        for seal in reached {
            let (child, crosses) =
                (seal.child, (before.saturating_add(1)..=changes.position).contains(&seal.at));
            let moves =
                self.scope.shared_hash().is_none_or(|hash| partition_among(hash, seal.count) == child);
            // The key's co-location rule was declared after this split, so its present hash does not say where it
            // went.
            if (moves || crosses) && self.key_rule.zip(seal.rules).is_some_and(|(rule, then)| rule >= then) {
                return Err(Refusal::KeysMoved { partition, child });
            }
            if matches!(self.scope, Scope::Group(_)) && seal.count == 2 && (moves || crosses) {
                // With one partition, a group's cursor looks like one from before its rule, when keys were anywhere.
                self.scope = Scope::All;
            } else if !moves {
                continue;
            }
            let would_miss = match self.parts.get(&child) {
                Some(child) => !(child.is_held || has_bug!(ChildEventsFirst)),
                None => self.scope == Scope::Named,
            };
            if !would_miss {
                self.hand_over(seal, &first_of, &mut effects)?;
            } else if crosses {
                changes.events.retain(|event| position_of(event) < seal.at);
                changes.position = seal.at - 1;
                effects.end = Some(Refusal::KeysMoved { partition, child });
                break;
            }
        }
        if effects.leaves_parent {
            self.parts.remove(&partition);
        }
        Ok(effects)
    }

    /// Announces the child of a seal that was passed, and starts it once it is released.
    fn hand_over(
        &mut self,
        Seal { child, is_released, .. }: Seal,
        first_of: &impl Fn(PartitionId) -> Result<FirstPosition, Refusal>,
        effects: &mut Effects,
    ) -> Result<(), Refusal> {
        let part = self.parts.entry(child).or_insert_with(|| Part { is_held: true, ..Part::default() });
        if part.is_held && part.position.is_none() {
            let first = first_of(child)?.before_all(child)?;
            part.position = Some(first);
            effects.announce.push((child, first));
        }
        if part.is_held && is_released {
            part.is_held = false;
            effects.start.push((child, part.position.filter(|_| !has_bug!(WatchChildFromNewest))));
            effects.leaves_parent = self.scope.shared_hash().is_some();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::internal::v1::Handover;
    use evenkeel_protocol::internal::v1::split_state::Phase;
    use evenkeel_protocol::v2::Record;

    use super::*;

    const ERA: u64 = Refounding::INDEX_STEP;
    const LOST: u32 = 5;

    fn first_of(child: PartitionId) -> Result<FirstPosition, Refusal> {
        Ok(FirstPosition { position: ERA, is_loss: child.0 == LOST })
    }

    fn describe(effects: Effects) -> String {
        let announced = effects.announce.iter().map(|(id, _)| format!("announce {id}"));
        let started = effects.start.iter().map(|(id, after)| match after {
            None => format!("start {id} now"),
            Some(ERA) => format!("start {id} at first"),
            Some(after) => format!("start {id} at {}", after % ERA),
        });
        let left = effects.leaves_parent.then(|| "leave".to_owned());
        let ended = effects.end.as_ref().map(|_| "end".to_owned());
        announced.chain(left).chain(started).chain(ended).collect::<Vec<_>>().join(", ")
    }

    #[track_caller]
    fn begin(scope: Scope, owners: Owners, starts: &[(u32, Option<u64>)], expected: &str) -> WatchOrder {
        let starts = starts.iter().map(|(id, after)| (PartitionId(*id), *after)).collect();
        let (order, effects) = WatchOrder::begin(scope, &starts, &owners, first_of).unwrap();
        assert_eq!(describe(effects), expected);
        order
    }

    fn sealed(first_count: u32, sealed_at: u64) -> SplitState {
        SplitState { phase: Phase::Sealed.into(), first_count, sealed_at, ..SplitState::default() }
    }

    fn released(first_count: u32, doublings: u32, seals: &[(u32, u64)]) -> SplitState {
        let handovers = seals
            .iter()
            .map(|&(child, sealed_at)| Handover { child, sealed_at, ..Handover::default() })
            .collect();
        SplitState { first_count, doublings, handovers, ..SplitState::default() }
    }

    fn progress(partition_id: u32, position: u64) -> WatchResponse {
        WatchResponse { partition_id, position, ..WatchResponse::default() }
    }

    fn reach(order: &mut WatchOrder, partition: u32, state: &SplitState, position: u64) -> String {
        order.learn(PartitionId(partition), state).unwrap();
        describe(order.advance(&mut progress(partition, position), first_of).unwrap())
    }

    #[test]
    fn a_child_is_announced_at_the_seal_and_started_after_the_release() {
        let order = &mut begin(Scope::All, Owners::fixed(1), &[(1, Some(3))], "start 1 at 3");
        assert_eq!(reach(order, 1, &sealed(1, 10), 9), "");
        assert_eq!(reach(order, 1, &sealed(1, 10), 10), "announce 2");
        // That seal is lifted, and the next one lasts.
        assert_eq!(reach(order, 1, &released(1, 0, &[]), 15), "");
        let state = released(1, 1, &[(2, 20)]);
        assert_eq!([19, 20, 21].map(|at| reach(order, 1, &state, at)), ["", "start 2 at first", ""]);
    }

    #[test]
    fn a_grandchild_waits_for_its_own_parent() {
        let starts = [(1, Some(3)), (2, None), (3, Some(0)), (4, None)];
        let expected = "announce 2, announce 3, announce 4, start 1 at 3";
        let order = &mut begin(Scope::All, Owners::new(1, 4, []), &starts, expected);
        assert_eq!(
            reach(order, 1, &released(1, 2, &[(2, 10), (3, 20)]), 25),
            "start 2 at first, start 3 at first"
        );
        let state = released(1, 2, &[(4, ERA + 7)]);
        assert_eq!([6, 7].map(|at| reach(order, 2, &state, ERA + at)), ["", "start 4 at first"]);
    }

    #[test]
    fn a_new_watch_holds_only_children_that_it_has_not_seen_serving() {
        let starts = [(1, None), (2, None)];
        begin(Scope::All, Owners::new(1, 2, []), &starts, "start 1 now, start 2 now");
        let order =
            &mut begin(Scope::All, Owners::new(1, 2, [PartitionId(2)]), &starts, "announce 2, start 1 now");
        assert_eq!(reach(order, 1, &released(1, 1, &[(2, 10)]), 12), "start 2 at first");
    }

    #[test]
    fn both_of_a_pair_refuse_a_child_that_is_ahead_of_its_parent() {
        let origin = Some(Handover { parent: 1, child: 2, sealed_at: 10, ..Handover::default() });
        for (after, at_parent) in [(9, "end"), (10, "")] {
            let (starts, expected) =
                ([(1, Some(after)), (2, Some(ERA + 5))], format!("start 1 at {after}, start 2 at 5"));
            let order = &mut begin(Scope::All, Owners::new(1, 2, []), &starts, &expected);
            let at_child = order.learn(PartitionId(2), &SplitState { origin, ..released(1, 1, &[]) });
            assert_eq!(at_child.is_err(), after == 9);
            assert_eq!(reach(order, 1, &released(1, 1, &[(2, 10)]), 12), at_parent);
        }
    }

    #[test]
    fn a_named_parent_ends_just_before_the_seal() {
        let order = &mut begin(Scope::Named, Owners::fixed(3), &[(1, Some(3))], "start 1 at 3");
        let event = |position| WatchEvent {
            record: Some(Record { position, ..Record::default() }),
            ..WatchEvent::default()
        };
        let mut changes = WatchResponse { events: vec![event(5), event(11)], ..progress(1, 11) };
        order.learn(PartitionId(1), &sealed(3, 10)).unwrap();
        assert_eq!(describe(order.advance(&mut changes, first_of).unwrap()), "end");
        assert_eq!(changes, WatchResponse { events: vec![event(5)], ..progress(1, 9) });

        let later = &mut begin(Scope::Named, Owners::fixed(3), &[(1, None)], "start 1 now");
        assert_eq!(reach(later, 1, &sealed(3, 10), 10), "");
    }

    #[test]
    fn a_key_is_followed_only_where_it_is() {
        let (state, owners) = (released(3, 2, &[(4, 10), (7, 20)]), || Owners::new(3, 12, []));
        for (hash, expected) in
            [(0, ""), (9, "announce 4, leave, start 4 at first"), (6, "announce 7, leave, start 7 at first")]
        {
            let order = &mut begin(Scope::Key(hash), owners(), &[(1, Some(3))], "start 1 at 3");
            assert_eq!(reach(order, 1, &state, 25), expected);
            assert_eq!(order.partitions().len(), 1);
        }
        begin(Scope::Key(9), owners(), &[(1, Some(25)), (4, Some(ERA + 2)), (10, Some(ERA))], "start 4 at 2");
    }

    #[test]
    fn a_key_passes_only_splits_that_knew_its_rule() {
        for (hash, after, rules, passes) in
            [(0, 3, 0, false), (3, 11, 0, false), (0, 11, 0, true), (3, 3, 1, true)]
        {
            let (owners, expected) = (Owners::new(3, 6, []), format!("start 1 at {after}"));
            let mut order = begin(Scope::Key(hash), owners, &[(1, Some(after))], &expected);
            let mut state = released(3, 1, &[(4, 10)]);
            (order.key_rule, state.handovers[0].rules) = (Some(0), rules);
            order.learn(PartitionId(1), &state).unwrap();
            assert_eq!(
                order.advance(&mut progress(1, 12), first_of).is_ok(),
                passes,
                "{hash} {after} {rules}"
            );
        }
    }

    #[test]
    fn a_child_begins_at_its_newest_change_on_request() {
        let starts = [(1, Some(12)), (2, Some(Cursor::NEWEST))];
        begin(Scope::All, Owners::new(1, 2, []), &starts, "start 1 at 12, start 2 now");
        begin(Scope::All, Owners::new(1, 2, [PartitionId(2)]), &starts, "announce 2, start 1 at 12");
    }

    #[test]
    fn a_cursor_of_the_only_partition_may_be_older_than_the_group() {
        for (after, expected) in [(9, "announce 2, start 2 at first"), (10, "")] {
            let order = &mut begin(
                Scope::Group(0),
                Owners::new(1, 2, []),
                &[(1, Some(after))],
                &format!("start 1 at {after}"),
            );
            assert_eq!(reach(order, 1, &released(1, 1, &[(2, 10)]), 12), expected);
        }
    }

    #[test]
    fn a_lost_child_is_never_skipped() {
        let lost =
            Some(Refusal::OutOfRange { partition: PartitionId(LOST), first_available_position: ERA + 1 });
        let starts = [(PartitionId(2), Some(3)), (PartitionId(LOST), None)].into();
        assert_eq!(WatchOrder::begin(Scope::All, &starts, &Owners::new(3, 6, []), first_of).err(), lost);

        let open = &mut begin(Scope::All, Owners::fixed(3), &[(2, Some(3))], "start 2 at 3");
        open.learn(PartitionId(2), &released(3, 1, &[(LOST, 10)])).unwrap();
        assert_eq!(open.advance(&mut progress(2, 12), first_of).err(), lost);
    }
}
