//! Where a group's log continues after writes were lost and its records were kept. Pure.
//!
//! Revisions, cursors and exporters' positions are log indexes, and gateways believe the highest term. If the lost
//! ones were used again, a resumed watch would miss changes, and a receiver would take new ones for duplicates. So the
//! replica that is left continues far beyond them, as if it had installed a snapshot there.
//!
//! An old copy knows nothing of the recoveries since it was taken, and its clock may have gone back with it. So each
//! recovery has a random id, and continues at a random index within its step. Only the survivor draws that number.
//! The other replicas get the result in a snapshot.

use evenkeel_cluster::history::{SKIP_STEP as INDEX_STEP, continued_at};
use evenkeel_cluster::map::Refounding;
use evenkeel_protocol::internal::v1::Recovery;
use evenkeel_protocol::{NodeId, PartitionId};
use evenkeel_raft_storage::type_config::raft::{CommittedLeaderId, LogId, Vote};

const TERM_STEP: u64 = 1 << 20;
/// Backups store ids as JSON numbers, which are exact up to here.
pub const RECOVERY_ID_MAX: u64 = (1 << 53) - 1;

/// A recovering replica asks the survivor to skip, unless that has voted again since it reported `vote`.
#[derive(Clone, Copy, Debug)]
pub struct SkipRequest {
    pub partition: PartitionId,
    pub vote: Vote,
}

/// The log id at which the log on `node` continues: at least one whole step after its `last` index and its `term`.
/// It names `node` as the leader, because another replica that saw a vote for itself would act on it.
pub fn skip_from(last: u64, term: u64, node: NodeId, recovery_id: u64) -> LogId {
    let leader = CommittedLeaderId { term: term + TERM_STEP, node_id: node.0 };
    LogId::new(leader, (last / INDEX_STEP + 2) * INDEX_STEP + recovery_id % (INDEX_STEP / 2))
}

/// The recovery of a group that begins again, empty. All founders derive the same id, from the UUIDs of their data
/// directories. Those are new after each loss, even if an old cluster map makes the era repeat.
pub fn recovery_of(refounding: &Refounding) -> Recovery {
    let bytes = refounding.founders.values().flat_map(|uuid| uuid.bytes());
    let hash = bytes.fold(refounding.version, |hash, byte| hash.wrapping_mul(257).wrapping_add(byte.into()));
    Recovery { id: hash % RECOVERY_ID_MAX + 1, position: refounding.first_index(), ..Recovery::default() }
}

/// Up to where the log on `node` is the group's history. What it has appended as leader beyond `committed` does not
/// count: a later leader may have committed other entries at those indexes.
pub fn survived(last: Option<LogId>, committed: u64, node: NodeId) -> u64 {
    last.filter(|last| last.leader_id.node_id != node.0).map_or(committed, |last| last.index.max(committed))
}

/// Whether a log that ends at `last` has just skipped. The first entry of an era does not count, because the
/// positions after it may have been used and lost.
pub fn has_skipped(last: LogId, recovery: Option<Recovery>) -> bool {
    last.index == continued_at(last.index, recovery) && !last.index.is_multiple_of(Refounding::INDEX_STEP)
}

/// How many entries a log that ends at `last` has after `index`. Across a skip, or the start of an era, the unused
/// indexes are no entries, and only those since then are counted.
pub fn entries_between(index: u64, last: u64, recovery: Option<Recovery>) -> u64 {
    let distance = last.saturating_sub(index);
    if distance < INDEX_STEP { distance } else { last - continued_at(last, recovery) + 1 }
}

/// The position after which to resume a watch that has seen everything up to `after`.
///
/// A child that skipped positions while it was waiting had no changes to lose, so a watch from its first position
/// moves past the skip. Any later position may belong to the lost history, and is returned unchanged.
pub fn resume_after(after: u64, first_available: u64, activated_at: u64) -> u64 {
    let has_every_change = (1..=activated_at).contains(&first_available);
    if has_every_change && after.is_multiple_of(Refounding::INDEX_STEP) {
        after.max(first_available - 1)
    } else {
        after
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tail_of_a_deposed_leader_has_not_survived() {
        let last = Some(LogId::new(CommittedLeaderId { term: 3, node_id: 1 }, 40));
        assert_eq!([1, 2].map(|node| survived(last, 20, NodeId(node))), [20, 40]);
    }

    #[test]
    fn a_skip_leaves_a_whole_step_unused() {
        for last in [0, 1, INDEX_STEP - 1, INDEX_STEP, INDEX_STEP + 1] {
            for id in [1, 77, RECOVERY_ID_MAX] {
                let next = skip_from(last, 9, NodeId(1), id);
                let recovery = Some(Recovery { id, position: next.index, ..Recovery::default() });
                assert!(
                    next.index - last > INDEX_STEP && next.leader_id.term > 9 && has_skipped(next, recovery),
                    "{last}"
                );
                assert_eq!(next.index / INDEX_STEP, last / INDEX_STEP + 2);
                assert_ne!(next, skip_from(last, 9, NodeId(1), 2));
                assert!(!has_skipped(LogId { index: next.index + 1, ..next }, recovery));
                assert!(!has_skipped(LogId { index: Refounding::INDEX_STEP, ..next }, recovery));
            }
        }
    }

    #[test]
    fn unused_indexes_are_no_entries() {
        let (skip, era) = (skip_from(500, 9, NodeId(1), 77).index, Refounding::INDEX_STEP);
        let recovery = Some(Recovery { position: skip, ..Recovery::default() });
        let table = [
            (500, 524, 24),
            (524, 500, 0),
            (INDEX_STEP - 4, INDEX_STEP + 20, 24),
            (500, skip, 1),
            (500, skip + 23, 24),
            (0, era + 23, 24),
            (era, era + 24, 24),
        ];
        for (index, last, expected) in table {
            assert_eq!(entries_between(index, last, recovery), expected, "{index} to {last}");
        }
    }

    #[test]
    fn only_a_childs_first_position_passes_a_skip() {
        let (first, skip) = (Refounding::INDEX_STEP, Refounding::INDEX_STEP + 2 * INDEX_STEP);
        for (after, first_available, activated_at, expected) in [
            (first, skip + 1, skip + 9, skip),
            (first + 5, skip + 1, skip + 9, first + 5),
            (first, skip + 20, skip + 9, first),
            (first, skip + 1, first + 9, first),
            (first, skip + 1, 0, first),
            (first, first + 1, first + 9, first),
        ] {
            assert_eq!(resume_after(after, first_available, activated_at), expected);
        }
    }
}
