//! What each entry of a split does to a partition's [`SplitState`]. Pure.
//!
//! ```text
//! parent   serving ──Seal──► sealed ──Release──► serving, unswept ──last Sweep──► serving
//!             ▲─────Unseal─────┘
//! child    waiting ──Begin, Import, ...──► waiting ──Import that activates──► serving
//! ```
//!
//! Any entry may arrive late or twice, because proposals are retried and a deposed leader may still be sending.
//! Each entry therefore names its *attempt*, which fences earlier attempts as a Raft term fences earlier leaders.
//! An entry that does not fit the state is a no-op.

use std::cmp::Ordering;

use evenkeel_protocol::has_bug;
use evenkeel_protocol::internal::v1::split_entry::Step;
use evenkeel_protocol::internal::v1::split_state::Phase;
use evenkeel_protocol::internal::v1::{Handover, Import, Routing, SplitEntry, SplitState};

/// The partition and log position at which an entry is applied, and the co-location rules in effect there.
#[derive(Clone, Copy)]
pub(super) struct Place<'a> {
    pub partition: u32,
    pub position: u64,
    pub routing: Option<&'a Routing>,
}

/// The state after an entry; `None` if the entry does nothing.
pub(super) fn next(state: &SplitState, entry: &SplitEntry, at: Place<'_>) -> Option<SplitState> {
    let modulus = entry.first_count.checked_mul(1u32.checked_shl(entry.doublings)?)?;
    if modulus == 0 || entry.doublings == 0 || ![0, entry.first_count].contains(&state.first_count) {
        return None;
    }
    let is_child = state.is_waiting() && state.doublings == entry.doublings;
    // A parent must finish its sweep before it splits again, because it hides only the keys of its last child.
    let is_parent = !state.is_waiting() && state.doublings + 1 == entry.doublings && state.unswept.is_none();
    let attempt = entry.attempt.cmp(&state.attempt);
    let rules = at.routing.map_or(0, |routing| routing.rules.len() as u32);
    let mut next = SplitState { first_count: entry.first_count, ..state.clone() };
    match entry.step.as_ref()? {
        Step::Begin(_) if is_child && attempt.is_gt() => (next.attempt, next.imports) = (entry.attempt, 0),
        Step::Import(import) if is_child && is_next(import, attempt, state.imports) => {
            next.imports += u64::from(attempt.is_eq() && import.number == state.imports);
            if let Some(activate) = import.activate {
                let (parent, child) = (at.partition.checked_sub(modulus / 2)?, at.partition);
                // An activation without a seal follows a loss of writes, so the child may have had earlier changes.
                let activated_at = if activate.sealed_at > 0 { at.position } else { 0 };
                next = SplitState { activated_at, ..serving(next) };
                next.origin =
                    Some(Handover { parent, child, sealed_at: activate.sealed_at, records: 0, rules });
            }
        }
        // Only a higher attempt may lift a seal. Its `Begin` has made the child reject the sealing attempt's
        // imports.
        Step::Unseal(_) if is_parent && (attempt.is_gt() || has_bug!(LateUnseal)) => {
            next = SplitState { attempt: entry.attempt.max(state.attempt), ..serving(next) };
        }
        Step::Seal(seal) if is_parent && attempt.is_eq() && !state.is_sealed() => {
            // If the co-location rules have changed, the keys that were copied are not the keys that would move.
            if at.routing.map_or(0, |routing| routing.version) != seal.routing_version {
                return None;
            }
            (next.phase, next.sealed_at) = (Phase::Sealed.into(), at.position);
        }
        // Any attempt may release, because activation is irreversible. The parent is sealed here unless it has lost
        // writes.
        Step::Release(release) if is_parent => {
            let sealed_at = if state.is_sealed() { state.sealed_at } else { at.position };
            let (parent, child) = (at.partition, at.partition.checked_add(modulus / 2)?);
            next = SplitState { doublings: entry.doublings, unswept: Some(release.records), ..serving(next) };
            next.handovers.push(Handover { parent, child, sealed_at, records: release.records, rules });
        }
        Step::Sweep(sweep) if state.doublings == entry.doublings => {
            let left = state.unswept?.saturating_sub(sweep.keys.len() as u64);
            next.unswept = (!sweep.last).then_some(left);
        }
        _ => return None,
    }
    assert_transition(state, &next);
    Some(next)
}

/// Asserts the invariants of one transition. They assume nothing about `before`, which comes from the disk or a snapshot.
fn assert_transition(before: &SplitState, after: &SplitState) {
    assert!(
        after.doublings >= before.doublings && (before.is_waiting() || !after.is_waiting()),
        "keys never return"
    );
    let is_release = after.doublings > before.doublings;
    let is_activation = before.is_waiting() && !after.is_waiting();
    assert!(
        after.attempt >= before.attempt || is_release || is_activation,
        "the attempt never decreases during a split"
    );
    assert_eq!(
        after.handovers.len(),
        before.handovers.len() + usize::from(is_release),
        "exactly the releases are recorded as handovers"
    );
    if is_release {
        assert!(after.unswept.is_some(), "released records stay hidden until they are swept");
    } else if before.is_sealed() && !after.is_sealed() {
        assert!(after.attempt > before.attempt || has_bug!(LateUnseal), "only a higher attempt lifts a seal");
    }
    if after.is_sealed() && !before.is_sealed() {
        assert!(before.is_settled(), "a partition takes part in one split at a time");
    }
}

/// Whether the child expects this import. Imports apply exactly once and in order, because a repeated one could
/// overwrite a newer row. `attempt` compares the entry's attempt with the child's.
fn is_next(import: &Import, attempt: Ordering, imports: u64) -> bool {
    match attempt {
        Ordering::Equal => import.number == imports || has_bug!(RepeatImport) && import.number < imports,
        Ordering::Less => has_bug!(AcceptOldAttempt),
        Ordering::Greater => false,
    }
}

/// Enters the serving phase, and clears the fields of the running split. The attempt is reset too: attempts are
/// positions in the parent's log, and a child is itself the parent in its next split.
fn serving(state: SplitState) -> SplitState {
    SplitState {
        phase: Phase::Serving.into(),
        attempt: 0,
        imports: 0,
        requests_through: 0,
        sealed_at: 0,
        ..state
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use evenkeel_protocol::internal::v1::import::Activate;
    use prost::Message;

    use super::*;

    /// Three leaders propose what their last answers allow, and every proposal may be applied at any later time, again
    /// and again.
    #[test]
    fn no_order_of_entries_gives_a_key_two_owners() {
        let waiting =
            SplitState { phase: Phase::Waiting.into(), first_count: 1, doublings: 1, ..Default::default() };
        let steps = [
            (1, Step::Begin(Default::default())),
            (0, Step::Unseal(Default::default())),
            (1, Step::Import(Import::default())),
            (0, Step::Seal(Default::default())),
            (1, Step::Import(Import { number: 1, activate: Some(Activate::default()), ..Import::default() })),
        ];
        let (mut open, mut seen, mut released) =
            (vec![([SplitState::default(), waiting], [1; 3])], BTreeSet::new(), 0);
        while let Some((pair, proposed)) = open.pop() {
            if !seen.insert((pair.each_ref().map(Message::encode_to_vec), proposed)) {
                continue;
            }
            assert!(!(pair[0].serves(0) && pair[1].serves(1)), "{pair:?}");
            released += pair[0].doublings;
            let release = pair[1].serves(1).then_some((0, Step::Release(Default::default())));
            for (leader, count) in proposed.into_iter().enumerate() {
                for (number, (log, step)) in steps[..count].iter().cloned().chain(release.clone()).enumerate()
                {
                    let entry = SplitEntry {
                        first_count: 1,
                        doublings: 1,
                        attempt: leader as u64 + 1,
                        step: Some(step),
                    };
                    let at = Place { partition: log as u32 + 1, position: 1, routing: None };
                    let Some(after) = next(&pair[log], &entry, at) else { continue };
                    let (mut pair, mut proposed) = (pair.clone(), proposed);
                    pair[log] = after;
                    proposed[leader] = (count + usize::from(number + 1 == count)).min(steps.len());
                    open.push((pair, proposed));
                }
            }
        }
        assert!(released > 0 && seen.len() > 100, "{released} of {}", seen.len());
    }
}
