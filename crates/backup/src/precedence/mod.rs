//! Which of several backups, saved disks or replicas has the latest state of a partition. Pure.
//!
//! One state takes precedence over another only if it is known to have all its writes. [`crate::lineage`] supplies the
//! relations. Where they do not say, all candidates remain, and the caller shows the difference.

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use evenkeel_raft_storage::timelines::{TIMELINES_MAX, of_last_write};

use crate::format::Summary;
use crate::lineage::{Relation, Survivor, holder_in, relate};

/// The indexes of the states that may be the latest for the keys of this partition, the most likely first. There is one
/// if that is known, and none if no state has those keys.
pub fn latest(states: &[&Summary], partition: u32) -> Vec<usize> {
    let mut remaining: Vec<usize> =
        (0..states.len()).filter(|at| states[*at].header.has(partition)).collect();
    remaining.sort_by_key(|at| Reverse(rank(states[*at], partition)));
    // From the end, so that the first of several equal states remains.
    for place in (0..remaining.len()).rev() {
        let at = remaining[place];
        if remaining.iter().any(|other| *other != at && includes(states[*other], states[at], partition)) {
            remaining.remove(place);
        }
    }
    remaining
}

/// Whether the partition has lost data between these states.
pub fn is_before_loss(earlier: &Summary, later: &Summary, partition: u32) -> bool {
    matches!(relation(earlier, later, partition), Relation::Forked(_))
}

/// What `backup` is to each partition of `state` whose keys it has.
pub fn relate_held(backup: &Summary, state: &Summary) -> BTreeMap<u32, Relation> {
    if backup.header.only.is_empty() {
        return relate(backup, state);
    }
    // Such a file counts the children of an unfinished doubling, although their keys may be in their parents.
    let mut undoubled = backup.clone();
    undoubled.header.partitions = odd_part(backup.header.partitions);
    let mut relations = relate(&undoubled, state);
    relations.retain(|id, _| backup.header.has(*id));
    relations
}

/// Doublings leave this part of a count as it is.
pub fn odd_part(count: u32) -> u32 {
    count.checked_shr(count.trailing_zeros()).unwrap_or(1)
}

/// A backup of a running cluster has only committed writes, so it goes before a disk that is no later.
fn rank(state: &Summary, partition: u32) -> impl Ord {
    let id = holder(state, partition);
    let ending = state.ending.as_ref();
    let log = ending.map(|it| (it.epochs.get(&id).copied(), it.positions.get(&id).copied()));
    (!is_diverged(state, partition), state.header.only.is_empty(), log)
}

/// The partition that has the keys of this one in that state. 0 if the state does not say.
fn holder(state: &Summary, partition: u32) -> u32 {
    let count = odd_part(state.header.partitions);
    state.positions().and_then(|positions| holder_in(positions, partition, count)).unwrap_or(0)
}

/// Whether the state has these keys from a replica whose position says nothing about its records.
pub fn is_diverged(state: &Summary, partition: u32) -> bool {
    state.ending.as_ref().is_some_and(|ending| ending.diverged.contains(&holder(state, partition)))
}

fn relation(backup: &Summary, state: &Summary, partition: u32) -> Relation {
    let id = holder(state, partition);
    // The log of a parent says nothing about the writes that its child has had.
    let is_comparable = id >= holder(backup, partition);
    let relation = is_comparable.then(|| relate_held(backup, state).remove(&id));
    relation.flatten().unwrap_or(Relation::Unknown)
}

/// Whether `later` is known to have every write that `earlier` has of this partition.
fn includes(later: &Summary, earlier: &Summary, partition: u32) -> bool {
    if is_diverged(later, partition) || is_diverged(earlier, partition) {
        return false;
    }
    match (relation(earlier, later, partition), relation(later, earlier, partition)) {
        (Relation::Ancestor | Relation::Forked(Survivor::Ahead), _)
            if continues_split(earlier, later, partition) =>
        {
            true
        }
        (Relation::Ancestor | Relation::Forked(Survivor::Ahead), _)
            if is_one_history(earlier, later, partition) =>
        {
            true
        }
        (Relation::Forked(_), _) => false,
        (_, Relation::Descendant) => true,
        (_, Relation::Forked(Survivor::Behind { .. })) => is_unwritten_since_loss(earlier, later, partition),
        // The survivor may have lagged by more leaders than a backup remembers.
        (_, Relation::Forked(Survivor::Unknown)) => {
            is_unwritten_since_loss(earlier, later, partition)
                && is_one_history(earlier, later, partition)
                && earlier.at() <= later.at()
        }
        _ => false,
    }
}

/// A longer log includes a shorter one only if no revert to snapshots lies between them.
fn is_one_history(earlier: &Summary, later: &Summary, partition: u32) -> bool {
    let id = holder(later, partition);
    let timelines = |state: &Summary| state.ending.as_ref()?.timelines.get(&id).cloned();
    let known = timelines(later).filter(|known| !known.is_empty());
    let last_write = timelines(earlier).filter(|_| holder(earlier, partition) == id);
    match known.zip(last_write.as_deref().map(of_last_write)) {
        Some((known, last)) if last == 0 || known.contains(&last) => true,
        Some((known, _)) if known.len() < TIMELINES_MAX => false,
        // The timeline is forgotten, or was never recorded there.
        _ => earlier.at() <= later.at(),
    }
}

/// Whether `earlier` has these keys as their parent gave them away, and `later` has them from the child. The parent has
/// gone on in both, so either of its logs may be the longer, and the times of the files say nothing.
fn continues_split(earlier: &Summary, later: &Summary, partition: u32) -> bool {
    let parent = holder(earlier, partition);
    let is_prefix = |short: &Summary, long: &Summary| {
        let [short, long] = [short, long].map(|state| state.ending.as_ref()?.timelines.get(&parent));
        short.zip(long).is_some_and(|(short, long)| {
            let last = of_last_write(short);
            last == 0 || long.contains(&last)
        })
    };
    earlier.is_as_split(partition)
        && holder(later, partition) > parent
        && (is_prefix(earlier, later) || is_prefix(later, earlier))
}

/// Whether `recovered` has only what its survivor had: no client has written since the recoveries that `before` lacks.
fn is_unwritten_since_loss(recovered: &Summary, before: &Summary, partition: u32) -> bool {
    let id = holder(recovered, partition);
    let (Some(recovered), Some(before)) = (&recovered.ending, &before.ending) else { return false };
    let Some(timelines) = recovered.timelines.get(&id) else { return false };
    let is_new = |recovery_id| before.recoveries_of(id).iter().all(|known| known.id != recovery_id);
    let first_new = recovered.recoveries_of(id).iter().find(|recovery| is_new(recovery.id));
    first_new.is_some_and(|recovery| recovery.timeline == Some(of_last_write(timelines)))
}
