//! Whether a newer backup makes an older one redundant. Pure.
//!
//! It does only if the cluster has come from the older state to the newer one by its clients' writes. After an accident,
//! the older backup may be the only copy of some records, and a schedule must not delete or replace it.

use std::collections::BTreeSet;

use evenkeel_cluster::history::has_skipped;

use crate::format::{Summary, listed};

/// Why an older backup may have writes that a newer one lacks.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Break {
    #[error("it is of another cluster")]
    OtherCluster,
    #[error("it is from before partition {} lost data", listed(.0))]
    Loss(BTreeSet<u32>),
    #[error("it has a later state of partition {}", listed(.0))]
    Ahead(BTreeSet<u32>),
    #[error("the cluster has no record of it, and may have been put back to an earlier state")]
    Reverted,
    #[error("it has partitions that the new backup leaves out")]
    MorePartitions,
}

/// Fails unless `newer` makes `older` redundant.
pub fn supersedes(newer: &Summary, older: &Summary) -> Result<(), Break> {
    continues(newer, older)?;
    let (new, old) = (&newer.header, &older.header);
    if new.reverts > old.reverts {
        return Err(Break::Reverted);
    }
    let has_all = new.only.is_empty()
        || !old.only.is_empty() && new.partitions == old.partitions && new.only.is_superset(&old.only);
    if has_all { Ok(()) } else { Err(Break::MorePartitions) }
}

/// Fails unless the partitions of `newer` have had every write that `older` has of them.
pub fn continues(newer: &Summary, older: &Summary) -> Result<(), Break> {
    if newer.header.cluster() != older.header.cluster() {
        return Err(Break::OtherCluster);
    }
    let (Some(new), Some(old)) = (newer.lineage(), older.lineage()) else { return Ok(()) };
    let those = |holds: fn(u64, u64) -> bool| -> BTreeSet<u32> {
        old.positions
            .iter()
            .filter(|(id, then)| new.positions.get(id).is_some_and(|now| holds(**then, *now)))
            .map(|(id, _)| *id)
            .collect()
    };
    let lost = if older.header.only.is_empty() {
        new.losses_since(&old)
    } else {
        new.recovered_since(&old).chain(those(has_skipped)).collect()
    };
    if !lost.is_empty() {
        return Err(Break::Loss(lost));
    }
    let ahead = those(|then, now| then > now);
    if ahead.is_empty() { Ok(()) } else { Err(Break::Ahead(ahead)) }
}

#[cfg(test)]
mod tests {
    use evenkeel_cluster::history::SKIP_STEP;
    use evenkeel_protocol::ClusterUuid;

    use super::*;
    use crate::format::{BackupWriter, Ending, Header};

    #[test]
    fn only_a_later_state_of_the_same_history_supersedes() {
        let ours = ClusterUuid::random();
        let backup = |cluster, positions: &[(u32, u64)]| {
            let mut header = Header::new(String::new(), Vec::new(), 2, Some(cluster));
            if let [(only, _)] = positions {
                header = header.with_only([*only].into(), 2);
            }
            let ending = Ending { positions: positions.iter().copied().collect(), ..Ending::default() };
            BackupWriter::begin(std::io::sink(), &header).unwrap().end(ending).unwrap()
        };
        let older = backup(ours, &[(1, 5), (2, 5)]);
        for (newer, expected) in [
            (backup(ours, &[(1, 5), (2, 9)]), Ok(())),
            (backup(ClusterUuid::random(), &[(1, 9), (2, 9)]), Err(Break::OtherCluster)),
            (backup(ours, &[(1, 9), (2, 2 * SKIP_STEP)]), Err(Break::Loss([2].into()))),
            (backup(ours, &[(1, 4), (2, 9)]), Err(Break::Ahead([1].into()))),
            (backup(ours, &[(2, 9)]), Err(Break::MorePartitions)),
        ] {
            assert_eq!(supersedes(&newer, &older), expected);
        }
        let mut reverted = backup(ours, &[(1, 9), (2, 9)]);
        reverted.header.reverts = 1;
        assert_eq!(supersedes(&reverted, &older), Err(Break::Reverted));
        assert_eq!(supersedes(&older, &backup(ours, &[(2, 4)])), Ok(()));
    }
}
