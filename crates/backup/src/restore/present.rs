//! Where the partitions of a running cluster are, and what has changed in them since a loss.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use evenkeel_client::{Client, ClientError};
use evenkeel_cluster::Owners;
use evenkeel_cluster::chain::Positions;
use evenkeel_cluster::history::{SKIP_STEP, continued_at, has_skipped};
use evenkeel_cluster::map::Refounding;
use evenkeel_protocol::PartitionId;
use evenkeel_protocol::v1::Partition;
use tokio::time::timeout;

use crate::capture::{leaderless, open_watch, read_recoveries};
use crate::error::Error;
use crate::feed::{Cluster, lost_partition, owners};
use crate::format::{Ending, Summary};
use crate::key_set::KeySetBuilder;
use crate::lineage::{Relation, Survivor};
use crate::precedence::{is_diverged, relate_held};

/// A partition that sends nothing for this long has no leader.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// Where the partitions of a running cluster are now.
pub struct Present {
    pub cluster: Cluster,
    pub owners: Owners,
    /// Has only the positions and the recoveries.
    pub now: Ending,
}

impl Present {
    /// Reads `only` these partitions, or all if it is empty.
    pub async fn read(client: &Client, only: Vec<u32>) -> Result<Self, Error> {
        let mut cluster = Cluster::find(client).await?;
        cluster.only = only;
        let owners = owners(client).await?;
        let positions = Box::pin(open_watch(&cluster, Positions::new(), None)).await?.positions().clone();
        let recoveries = Box::pin(read_recoveries(&cluster, &positions, owners.first_count())).await?;
        Ok(Self { cluster, owners, now: Ending { positions, recoveries, ..Ending::default() } })
    }

    pub fn state(&self) -> Summary {
        Summary::of_state(self.cluster.origin.cluster, self.now.clone())
    }

    /// The serving partitions whose keys this backup has, and that have had a loss since.
    pub fn forks(&self, backup: &Summary) -> BTreeMap<u32, Survivor> {
        let fork = |(id, relation)| match relation {
            _ if self.owners.is_waiting(PartitionId(id)) => None,
            Relation::Forked(_) if is_diverged(backup, id) => Some((id, Survivor::Unknown)),
            Relation::Forked(survivor) => Some((id, survivor)),
            _ => None,
        };
        relate_held(backup, &self.state()).into_iter().filter_map(fork).collect()
    }

    /// How many recoveries the partition remembers beyond this position.
    pub fn recoveries_after(&self, partition: u32, position: u64) -> usize {
        self.now.recoveries_of(partition).iter().filter(|recovery| recovery.position > position).count()
    }

    /// Adds the keys that were written or deleted since the partition recovered. Returns false if it no longer has
    /// all those changes.
    pub async fn changed_since_recovery(
        &self,
        partition: u32,
        keys: &mut KeySetBuilder,
    ) -> Result<bool, Error> {
        let now = self.now.positions.get(&partition).copied().unwrap_or_default();
        let mut reached = continued_at(now, self.now.recoveries_of(partition).last().copied());
        let mut opened = self.cluster.watch(partition, reached).await;
        while reached < now
            && let Ok(watch) = &mut opened
        {
            let next = timeout(SILENCE_MAX, watch.next_with_ttls()).await;
            match next.map_err(|_| leaderless(partition))? {
                Ok(changes) => {
                    // An outdated record may expire although a lost write had replaced it.
                    let events = changes.events.iter().filter(|event| !event.expired);
                    events.flat_map(|event| &event.record).try_for_each(|record| keys.insert(&record.key))?;
                    reached = changes.position;
                }
                // Every change before the split's seal has arrived, and the seal changes no record.
                Err(error) if is_split(&error) => {
                    reached += 1;
                    opened = self.cluster.watch(partition, reached).await;
                }
                Err(error) => opened = Err(error),
            }
        }
        match opened {
            Ok(_) => Ok(true),
            Err(error) if lost_partition(&error).is_some() => Ok(false),
            Err(error) => Err(error.into()),
        }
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

/// Whether a log has skipped again since its first recovery after the position `backed_up`. Each skip drops the
/// retained changes.
pub fn has_recovered_twice(backed_up: u64, now: u64) -> bool {
    let era = now - now % Refounding::INDEX_STEP;
    has_skipped(if backed_up < era { era } else { backed_up + 2 * SKIP_STEP }, now)
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::v1::Epoch;

    use super::*;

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
}
