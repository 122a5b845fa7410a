//! Which writes of a backup its own cluster has lost since.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use evenkeel_client::{Client, ClientError};
use evenkeel_cluster::Owners;
use evenkeel_cluster::chain::{Positions, was_lost};
use evenkeel_cluster::history::{SKIP_STEP, continued_at, has_skipped};
use evenkeel_cluster::map::Refounding;
use evenkeel_protocol::PartitionId;
use evenkeel_protocol::internal::v1::Recovery;
use evenkeel_protocol::v1::Partition;
use tokio::time::timeout;

use crate::capture::{leaderless, open_watch, read_recoveries};
use crate::error::Error;
use crate::feed::{Cluster, lost_partition, owners};
use crate::format::Ending;
use crate::key_set::KeySetBuilder;
use crate::lineage::Lineage;

/// A partition that sends nothing for this long has no leader.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// By how much the clocks of two gateways may differ. No revert to snapshots is that quick.
const CLOCK_SKEW_MS_MAX: u64 = 1_000;

/// How a partition that has had a loss compares with a backup from before that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Damage {
    /// The survivor had every write of the backup.
    Ahead,
    /// The backup has writes that the partition lost. Its records up to this position are no newer than the backup's.
    Behind { backed_up: u64 },
    /// Each has writes that the other lacks, because the cluster was put back to snapshots after the backup.
    Diverged,
    /// A broker or gateway before 0.6.0 does not say how far the survivor had come.
    Unknown,
}

/// Where the partitions of a running cluster are now.
pub struct Present {
    pub cluster: Cluster,
    pub owners: Owners,
    pub lineage: Lineage,
}

impl Present {
    /// Reads `only` these partitions, or all if it is empty.
    pub async fn read(client: &Client, only: Vec<u32>) -> Result<Self, Error> {
        let mut cluster = Cluster::find(client).await?;
        cluster.only = only;
        let owners = owners(client, cluster.origin.partitions).await?;
        let positions = Box::pin(open_watch(&cluster, Positions::new(), None)).await?.positions().clone();
        let recoveries = Box::pin(read_recoveries(&cluster, &positions, owners.first_count())).await?;
        Ok(Self { cluster, owners, lineage: Lineage { positions, recoveries } })
    }

    /// The partitions that have had a loss since the backup with this ending.
    pub fn damage_since(&self, backup: &Ending) -> BTreeMap<u32, Damage> {
        let (earlier, positions) = (backup.lineage(), &self.lineage.positions);
        // Only a cut has a time from a gateway's clock.
        let backed_up_at_ms = if backup.consistent { backup.gateway_unix_ms } else { backup.at.unix_ms() };
        let damage = |id: PartitionId| {
            let own_position = *positions.get(&id.0)?;
            let (holder, backed_up) = holder_in(&backup.positions, id, &self.owners)?;
            if was_lost(id.0, &backup.positions, positions) {
                return Some(Damage::Behind { backed_up });
            }
            if !was_lost(holder, &backup.positions, positions) {
                if let Some(recovery) = self.lineage.first_recovery_since(&earlier, holder) {
                    let by_logs = compare(recovery, backed_up, backup.epochs.get(&holder).copied());
                    return Some(unless_written_later(by_logs, recovery, backed_up_at_ms));
                }
                if positions.get(&holder).is_some_and(|now| has_skipped(backed_up, *now)) {
                    return Some(Damage::Unknown);
                }
            }
            // It got its keys after the backup, so any survivor was later.
            (holder != id.0 && has_skipped(0, own_position % Refounding::INDEX_STEP)).then_some(Damage::Ahead)
        };
        self.owners.serving().filter_map(|id| Some((id.0, damage(id)?))).collect()
    }

    /// How many recoveries the partition remembers beyond this position.
    pub fn recoveries_after(&self, partition: u32, position: u64) -> usize {
        self.lineage.recoveries_of(partition).iter().filter(|recovery| recovery.position > position).count()
    }

    /// Adds the keys that were written or deleted since the partition recovered. Returns false if it no longer has
    /// all those changes.
    pub async fn changed_since_recovery(
        &self,
        partition: u32,
        keys: &mut KeySetBuilder,
    ) -> Result<bool, Error> {
        let now = self.lineage.positions.get(&partition).copied().unwrap_or_default();
        let mut reached = continued_at(now, self.lineage.recoveries_of(partition).last().copied());
        let unless_dropped =
            |error: ClientError| lost_partition(&error).map(|_| false).ok_or_else(|| error.into());
        let mut watch = match self.cluster.watch(partition, reached).await {
            Ok(watch) => watch,
            Err(error) => return unless_dropped(error),
        };
        while reached < now {
            let changes = match timeout(SILENCE_MAX, watch.next_with_ttls())
                .await
                .map_err(|_| leaderless(partition))?
            {
                Ok(changes) => changes,
                // Every change before the split's seal has arrived, and the seal changes no record.
                Err(error) if is_split(&error) => {
                    reached += 1;
                    watch = match self.cluster.watch(partition, reached).await {
                        Ok(watch) => watch,
                        Err(error) => return unless_dropped(error),
                    };
                    continue;
                }
                Err(error) => return unless_dropped(error),
            };
            // An outdated record may expire although a lost write had replaced it.
            let mut records =
                changes.events.iter().filter(|event| !event.expired).flat_map(|event| &event.record);
            records.try_for_each(|record| keys.insert(&record.key))?;
            reached = changes.position;
        }
        Ok(true)
    }
}

/// Whether the watch of one partition has ended because keys have left it, and not because changes were dropped.
fn is_split(error: &ClientError) -> bool {
    lost_partition(error).is_some()
        && error.refusal().is_some_and(|refusal| !refusal.metadata.contains_key("first_available_position"))
}

/// The partitions that have recovered from a loss between two topologies. Unlike positions, their terms are known
/// without a leader, and to every caller.
pub fn recovered_between(before: &[Partition], after: &[Partition]) -> BTreeSet<u32> {
    /// Elections never raise a term by this much, and a recovery raises it by about twice as much or more.
    const TERM_JUMP_MIN: u64 = 1 << 19;
    let recovered = |(before, after): (&Partition, &Partition)| {
        (after.epoch?.term.abs_diff(before.epoch?.term) >= TERM_JUMP_MIN).then_some(after.partition_id)
    };
    before.iter().zip(after).filter_map(recovered).collect()
}

/// Compares a recovery's survivor with a backup that ends at the position `backed_up`, and was taken under `epoch` or a
/// later leader.
fn compare(recovery: Recovery, backed_up: u64, epoch: Option<(u64, u64)>) -> Damage {
    let before_recovery = recovery.position.saturating_sub(1);
    if has_skipped(backed_up, recovery.survived_position) {
        // The recovery that followed the backup is forgotten.
        Damage::Unknown
    } else if epoch > Some((recovery.survived_term, recovery.survived_leader)) {
        // The survivor followed a deposed leader. However long its log is, what the backup lacks was never committed.
        Damage::Behind { backed_up: before_recovery }
    } else if recovery.survived_position < backed_up
        && backed_up < recovery.position
        && epoch.is_some_and(|epoch| epoch < (recovery.survived_term, recovery.survived_leader))
    {
        // In one history, a later leader appends only after every write of the backup.
        Damage::Diverged
    } else if recovery.survived_position < backed_up {
        Damage::Behind { backed_up: backed_up.min(before_recovery) }
    } else {
        Damage::Ahead
    }
}

/// A survivor that lagged has no write that was sent after the backup. After a revert to snapshots, only that may tell
/// the two histories apart, because they use the same terms and positions.
fn unless_written_later(by_logs: Damage, recovery: Recovery, backed_up_at_ms: u64) -> Damage {
    let is_later = recovery.last_write_unix_ms.saturating_sub(backed_up_at_ms) > CLOCK_SKEW_MS_MAX;
    if is_later && matches!(by_logs, Damage::Behind { .. }) { Damage::Diverged } else { by_logs }
}

/// Whether a log has skipped again since its first recovery after the position `backed_up`. Each skip drops the
/// retained changes.
pub fn has_recovered_twice(backed_up: u64, now: u64) -> bool {
    let era = now - now % Refounding::INDEX_STEP;
    has_skipped(if backed_up < era { era } else { backed_up + 2 * SKIP_STEP }, now)
}

/// The partition that had the keys of `id` at the end of a backup, and its position.
fn holder_in(backup: &Positions, id: PartitionId, owners: &Owners) -> Option<(u32, u64)> {
    std::iter::successors(Some(id), |id| owners.parent_of(*id)).find_map(|id| {
        // A child is at the first position of its era until it has its keys.
        let position =
            backup.get(&id.0).filter(|position| !position.is_multiple_of(Refounding::INDEX_STEP))?;
        Some((id.0, *position))
    })
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::v1::Epoch;

    use super::*;

    #[test]
    fn a_survivor_is_judged_by_its_leader_and_then_by_its_position() {
        let position = 2 * SKIP_STEP + 500;
        let recovery = Recovery {
            id: 1,
            position,
            survived_position: 40,
            survived_term: 3,
            survived_leader: 1,
            last_write_unix_ms: 0,
        };
        for (case, backed_up, epoch, expected) in [
            ("the same leader", 30, Some((3, 1)), Damage::Ahead),
            ("a backup of release 0.5.0", 40, None, Damage::Ahead),
            ("it lagged", 41, Some((3, 1)), Damage::Behind { backed_up: 41 }),
            ("the tail of a deposed leader", 30, Some((4, 0)), Damage::Behind { backed_up: position - 1 }),
            ("a later leader", 30, Some((2, 1)), Damage::Ahead),
            ("a later leader with a shorter log", 41, Some((2, 1)), Damage::Diverged),
            ("an abandoned recovery", position + 900, None, Damage::Behind { backed_up: position - 1 }),
        ] {
            assert_eq!(compare(recovery, backed_up, epoch), expected, "{case}");
        }
        assert_eq!(
            compare(Recovery { survived_position: 2 * SKIP_STEP, ..recovery }, 30, None),
            Damage::Unknown
        );
    }

    #[test]
    fn a_survivor_with_a_later_write_has_not_lagged() {
        let behind = Damage::Behind { backed_up: 41 };
        for (by_logs, last_write_unix_ms, expected) in [
            (behind, 0, behind),
            (behind, 50_900, behind),
            (behind, 52_000, Damage::Diverged),
            (Damage::Ahead, 52_000, Damage::Ahead),
        ] {
            let recovery = Recovery { last_write_unix_ms, ..Recovery::default() };
            assert_eq!(unless_written_later(by_logs, recovery, 50_000), expected, "{last_write_unix_ms}");
        }
    }

    #[test]
    fn a_recovery_shows_in_the_terms_and_an_election_does_not() {
        let topology = |terms: [Option<u64>; 4]| -> Vec<Partition> {
            let epochs = terms.map(|term| term.map(|term| Epoch { term, ..Epoch::default() }));
            (1..)
                .zip(epochs)
                .map(|(partition_id, epoch)| Partition { partition_id, epoch, ..Partition::default() })
                .collect()
        };
        let before = topology([Some(3), Some(3), Some(3), None]);
        let after = topology([900, 1 << 20, 1 << 32, 1 << 32].map(Some));
        assert_eq!(recovered_between(&before, &after), [2, 3].into());
    }

    #[test]
    fn a_second_skip_is_noticed() {
        let nows =
            [2 * SKIP_STEP, 4 * SKIP_STEP, Refounding::INDEX_STEP, Refounding::INDEX_STEP + 2 * SKIP_STEP];
        assert_eq!(nows.map(|now| has_recovered_twice(50, now + 9)), [false, true, false, true]);
    }

    #[test]
    fn a_later_or_waiting_child_is_judged_by_its_ancestor() {
        const ERA: u64 = Refounding::INDEX_STEP;
        let (backup, owners) = ([(1, 5), (2, 6), (3, ERA), (4, ERA + 7)].into(), Owners::new(2, 8, []));
        let holders = [1, 3, 4, 6, 7, 8].map(|id| holder_in(&backup, PartitionId(id), &owners).unwrap().0);
        assert_eq!(holders, [1, 1, 4, 2, 1, 4]);
    }
}
