//! How a backup is related to a state of a cluster. Pure.
//!
//! Every command asks [`relate`] before it deletes or replaces a backup or a record. The state is that of a running
//! cluster, of another backup, or of a saved disk.
//!
//! Positions alone cannot say. A partition that recovers from an old copy abandons every recovery since that copy, and
//! may continue below or beside their positions. A cluster that was put back to snapshots uses the same terms and
//! positions again. So a state also names the recoveries and the timelines that have led to it.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use evenkeel_cluster::chain::{Positions, was_lost};
use evenkeel_cluster::history::has_skipped;
use evenkeel_cluster::map::Refounding;
use evenkeel_protocol::internal::v1::Recovery;
use evenkeel_protocol::{PartitionId, parent_of};
use evenkeel_raft_storage::timelines::of_last_write;

use crate::format::{Ending, Summary, listed};

/// By how much the clocks of two gateways may differ. No revert to snapshots is that quick.
const CLOCK_SKEW_MS_MAX: u64 = 1_000;

/// What a backup is to one partition of a state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Relation {
    /// The state has come from the backup by its clients' writes. Only this permits deleting the backup.
    Ancestor,
    /// The backup has come from the state by its clients' writes.
    Descendant,
    /// The partition has lost a majority, or all its replicas, since the backup.
    Forked(Survivor),
    /// The backup is of another cluster.
    Unrelated,
    /// A file is too old to say, or the cluster has not confirmed that the backup is part of its history.
    Unknown,
}

/// How the survivor of a loss compares with a backup from before that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Survivor {
    /// Its log was at least as long, so the backup has nothing to add.
    Ahead,
    /// Its log was a prefix of the backup's, so the backup may replace the records up to this position.
    Behind { backed_up: u64 },
    /// Each may have writes that the other lacks, as after a revert to snapshots.
    Unknown,
}

/// What `backup` is to each partition of `state`.
pub fn relate(backup: &Summary, state: &Summary) -> BTreeMap<u32, Relation> {
    let Some(now) = &state.ending else { return [(1, Relation::Unknown)].into() };
    let (header, count) = (&backup.header, backup.header.partitions);
    let relation = |id: u32| {
        let by_logs = match &backup.ending {
            _ if header.cluster() != state.header.cluster() => Relation::Unrelated,
            Some(then) => holder_in(&then.positions, id, count).map_or(Relation::Ancestor, |holder| {
                relate_logs(then, now, id, holder, header.only.is_empty())
            }),
            // Releases before 0.5.0 stored no positions.
            None if ever_lost(&now.positions, count).is_empty() => Relation::Ancestor,
            None => Relation::Unknown,
        };
        let is_unconfirmed = by_logs == Relation::Ancestor && state.header.reverts > header.reverts;
        if is_unconfirmed { Relation::Unknown } else { by_logs }
    };
    now.positions.keys().map(|id| (*id, relation(*id))).collect()
}

/// The partitions of `state` that have had a loss since `backup`.
pub fn forks(backup: &Summary, state: &Summary) -> BTreeMap<u32, Survivor> {
    let fork =
        |(id, relation)| if let Relation::Forked(survivor) = relation { Some((id, survivor)) } else { None };
    relate(backup, state).into_iter().filter_map(fork).collect()
}

/// Why the backup of these relations may have writes that the state lacks. `None` if it is an ancestor throughout.
pub fn objection(relations: &BTreeMap<u32, Relation>) -> Option<String> {
    let others = || relations.iter().filter(|(_, relation)| **relation != Relation::Ancestor);
    let first = others().min_by_key(|(_, relation)| **relation == Relation::Unknown)?.1;
    let alike = others().filter(|(_, other)| std::mem::discriminant(*other) == std::mem::discriminant(first));
    let ids = listed(&alike.map(|(id, _)| *id).collect());
    Some(match first {
        Relation::Unrelated => "it is of another cluster".to_owned(),
        Relation::Forked(_) => format!("it is from before partition {ids} lost data"),
        Relation::Descendant => format!("it has a later state of partition {ids}"),
        _ => "the cluster has not confirmed it, and may have been put back to an earlier state".to_owned(),
    })
}

/// Why `newer` does not make `older` redundant. `None` if it does.
pub fn still_needed(older: &Summary, newer: &Summary) -> Option<String> {
    let (new, old) = (&newer.header, &older.header);
    let has_all = new.only.is_empty()
        || !old.only.is_empty() && new.partitions == old.partitions && new.only.is_superset(&old.only);
    objection(&relate(older, newer))
        .or_else(|| (!has_all).then(|| "it has partitions that the new backup leaves out".to_owned()))
}

/// The keys of partition `id` were in partition `holder` at the backup. Only one that `is_whole` shows the eras of children.
fn relate_logs(then: &Ending, now: &Ending, id: u32, holder: u32, is_whole: bool) -> Relation {
    let (backed_up, position) = (then.positions[&holder], now.positions[&id]);
    let began_again = |id| is_whole && was_lost(id, &then.positions, &now.positions);
    let has_lost_majority = now.positions.get(&holder).is_some_and(|now| has_skipped(backed_up, *now));
    let is_deposed = now.epochs.get(&id).is_some_and(|epoch| Some(epoch) < then.epochs.get(&id));
    let last_timeline = now.timelines.get(&id).map(|timelines| of_last_write(timelines));
    let survivors = now.recoveries_of(id);
    let has_survived_with_writes = !survivors.is_empty() && survivors.iter().all(|it| it.timeline > Some(0));
    match first_recovery_since(then, now, holder) {
        _ if began_again(id) => Relation::Forked(Survivor::Behind { backed_up }),
        // The file has no write of the child itself, however far its parent has gone on.
        _ if then.as_split.contains(&id) && has_survived_with_writes => Relation::Forked(Survivor::Ahead),
        Some(recovery) if !began_again(holder) => Relation::Forked(compare(recovery, then, holder)),
        // Brokers before 0.6.0 record no recovery.
        None if has_lost_majority && !began_again(holder) => Relation::Forked(Survivor::Unknown),
        // It got its keys after the backup, so any survivor was later.
        _ if holder != id && has_skipped(0, position % Refounding::INDEX_STEP) => {
            Relation::Forked(Survivor::Ahead)
        }
        _ if holder != id || backed_up <= position && !is_deposed => Relation::Ancestor,
        _ if has_timeline(then, id, last_timeline) == Some(false) => Relation::Unknown,
        // The backup is from after a loss, and may lack the end of this log.
        _ if first_recovery_since(now, then, id)
            .is_some_and(|it| compare(it, now, id) != Survivor::Ahead) =>
        {
            Relation::Unknown
        }
        _ => Relation::Descendant,
    }
}

/// The first recovery of this partition that did not lead to the backup.
fn first_recovery_since(then: &Ending, now: &Ending, partition: u32) -> Option<Recovery> {
    let at = then.positions[&partition];
    let led_to_backup = |recovery: &Recovery| match then.recoveries_of(partition) {
        // Releases before 0.6.0 name none.
        [] => (at - at % Refounding::INDEX_STEP..=at).contains(&recovery.position),
        named => named.iter().any(|named| named.id == recovery.id),
    };
    now.recoveries_of(partition).iter().copied().rev().take_while(|recovery| !led_to_backup(recovery)).last()
}

/// Compares a recovery's survivor with a backup as Raft compares logs, if both are of one history.
fn compare(recovery: Recovery, then: &Ending, partition: u32) -> Survivor {
    let (backed_up, epoch) = (then.positions[&partition], then.epochs.get(&partition).copied());
    let survived_epoch = (recovery.survived_term, recovery.survived_leader);
    // However long the log of a deposed leader is, what the backup lacks of it was never committed.
    let is_deposed = epoch > Some(survived_epoch);
    // Releases before 0.7.0 have no timelines. A survivor that lagged has neither a later leader nor a later write.
    let is_one_history = has_timeline(then, partition, recovery.timeline).unwrap_or_else(|| {
        let has_later_leader =
            backed_up < recovery.position && epoch.is_some_and(|epoch| epoch < survived_epoch);
        !has_later_leader && recovery.last_write_unix_ms <= then.unix_ms() + CLOCK_SKEW_MS_MAX
    });
    let before_recovery = recovery.position.saturating_sub(1);
    match (is_deposed || recovery.survived_position < backed_up, is_one_history) {
        // The recovery that followed the backup is forgotten.
        _ if has_skipped(backed_up, recovery.survived_position) => Survivor::Unknown,
        (false, _) => Survivor::Ahead,
        (true, false) => Survivor::Unknown,
        (true, true) if is_deposed => Survivor::Behind { backed_up: before_recovery },
        (true, true) => Survivor::Behind { backed_up: backed_up.min(before_recovery) },
    }
}

/// Whether a write on this timeline is in the backup's history. `None` if either is from a release without timelines.
fn has_timeline(then: &Ending, partition: u32, timeline: Option<u32>) -> Option<bool> {
    let known = then.timelines.get(&partition).filter(|known| !known.is_empty())?;
    timeline.map(|timeline| timeline == 0 || known.contains(&timeline))
}

/// The partition that has the keys of `id` at these positions, in a cluster that had `count` partitions by then.
pub fn holder_in(positions: &Positions, id: u32, count: u32) -> Option<u32> {
    // A child is at the first position of its era until it has its keys. An empty partition has nothing to lose.
    with_parents(id, count)
        .find(|id| positions.get(id).is_some_and(|at| !at.is_multiple_of(Refounding::INDEX_STEP)))
}

/// A partition, and those that it was split from since there were `count`, nearest first.
pub fn with_parents(id: u32, count: u32) -> impl Iterator<Item = u32> {
    std::iter::successors(Some(id), move |id| Some(parent_of(PartitionId(*id), count)?.0))
}

/// The partitions at these positions that have ever had a loss, in a cluster that began with `first_count`.
pub fn ever_lost(positions: &Positions, first_count: u32) -> BTreeSet<u32> {
    let first = (1..=first_count).map(|id| (id, 1)).collect();
    let has_lost =
        |id: &u32| was_lost(*id, &first, positions) || has_skipped(0, positions[id] % Refounding::INDEX_STEP);
    positions.keys().copied().filter(has_lost).collect()
}
