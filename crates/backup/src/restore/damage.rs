//! Which writes of a backup its own cluster has lost since.

use std::collections::BTreeMap;
use std::time::Duration;

use evenkeel_client::{Client, ClientError, Cursor, Watch, WatchQuery};
use evenkeel_cluster::Owners;
use evenkeel_cluster::chain::{Positions, was_lost};
use evenkeel_cluster::history::{SKIP_STEP, has_skipped};
use evenkeel_cluster::map::Refounding;
use evenkeel_protocol::PartitionId;
use tokio::time::timeout;

use crate::capture::{leaderless, open_watch};
use crate::error::Error;
use crate::feed::{Cluster, lost_partition, owners};
use crate::key_set::KeySetBuilder;

/// A partition that sends nothing for this long has no leader.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// How a partition that has had a loss compares with a backup from before that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Damage {
    /// The survivor had every write of the backup.
    Ahead,
    /// The backup has writes that the partition lost. Its records up to this position are no newer than the backup's.
    Behind { backed_up: u64 },
    /// A broker or gateway before 0.6.0 does not say how far the survivor had come.
    Unknown,
}

/// Where the partitions of a running cluster are now.
pub struct Present {
    pub cluster: Cluster,
    pub owners: Owners,
    pub positions: Positions,
}

impl Present {
    /// Reads `only` these partitions, or all if it is empty.
    pub async fn read(client: &Client, only: Vec<u32>) -> Result<Self, Error> {
        let mut cluster = Cluster::find(client).await?;
        cluster.only = only;
        let owners = owners(client, cluster.origin.partitions).await?;
        let positions = Box::pin(open_watch(&cluster, Positions::new(), None)).await?.positions().clone();
        Ok(Self { cluster, owners, positions })
    }

    /// The partitions that have had a loss since a backup that ends at these positions.
    pub async fn damage_since(&self, backup: &Positions) -> Result<BTreeMap<u32, Damage>, Error> {
        let mut found = BTreeMap::new();
        for id in self.owners.serving().filter(|id| self.positions.contains_key(&id.0)) {
            let Some((holder, backed_up)) = holder_in(backup, id, &self.owners) else { continue };
            let now = self.positions.get(&holder).copied().unwrap_or(backed_up);
            if was_lost(id.0, backup, &self.positions) {
                found.insert(id.0, Damage::Behind { backed_up });
            } else if has_skipped(backed_up, now) && !was_lost(holder, backup, &self.positions) {
                let damage = match self.survived_position(holder, backed_up).await? {
                    Some(survived) if survived < backed_up => Damage::Behind { backed_up },
                    Some(_) => Damage::Ahead,
                    None => Damage::Unknown,
                };
                found.insert(id.0, damage);
            } else if holder != id.0 && has_skipped(0, self.positions[&id.0] % Refounding::INDEX_STEP) {
                // It got its keys after the backup, so any survivor was later.
                found.insert(id.0, Damage::Ahead);
            }
        }
        Ok(found)
    }

    /// Where the survivor's log ended. A partition says that when it refuses a watch from before its loss.
    async fn survived_position(&self, partition: u32, before_loss: u64) -> Result<Option<u64>, Error> {
        let refused = async {
            let mut watch = self.watch(partition, before_loss).await?;
            while watch.next_with_ttls().await?.position <= before_loss {}
            Ok::<_, ClientError>(())
        };
        match timeout(SILENCE_MAX, Box::pin(refused)).await.map_err(|_| leaderless(partition))? {
            Err(error) if lost_partition(&error).is_none() => Err(error.into()),
            Err(error) => Ok(error
                .refusal()
                .and_then(|refusal| refusal.metadata.get("survived_position")?.parse().ok())),
            Ok(()) => Ok(None),
        }
    }

    /// Adds the keys that were written or deleted since the partition recovered. Returns false if it no longer has
    /// all those changes.
    pub async fn changed_since_recovery(
        &self,
        partition: u32,
        keys: &mut KeySetBuilder,
    ) -> Result<bool, Error> {
        let now = self.positions.get(&partition).copied().unwrap_or_default();
        let mut reached = now - now % SKIP_STEP;
        let unless_dropped =
            |error: ClientError| lost_partition(&error).map(|_| false).ok_or_else(|| error.into());
        let mut watch = match self.watch(partition, reached).await {
            Ok(watch) => watch,
            Err(error) => return unless_dropped(error),
        };
        while reached < now {
            let changes = match timeout(SILENCE_MAX, watch.next_with_ttls())
                .await
                .map_err(|_| leaderless(partition))?
            {
                Ok(changes) => changes,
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

    async fn watch(&self, partition: u32, after: u64) -> Result<Watch, ClientError> {
        let cursor = Cursor { cluster: self.cluster.origin.cluster, positions: [(partition, after)].into() };
        let query = WatchQuery { partition_ids: vec![partition], ..WatchQuery::default() };
        Box::pin(self.cluster.client.watch_from(cursor, query)).await
    }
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
    use super::*;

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
