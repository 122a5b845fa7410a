//! Reads a replica's running checksum at an earlier index, and serves it to other brokers.

use std::collections::HashMap;
use std::sync::Arc;

use evenkeel_protocol::internal::v1 as pb;
use evenkeel_raft_storage::type_config::{decode_log_id, encode_log_id};
use evenkeel_raft_storage::{Checksum, GroupLog, entry_checksum};
use openraft::RaftLogReader;

use super::compare::Point;
use crate::registry::Registry;
use crate::replica::Replica;

/// How much of the log is read to roll a checksum back. Replicas that keep up are far closer than this.
const ROLLBACK_ENTRIES_MAX: u64 = 50_000;
const ROLLBACK_BYTES_MAX: u64 = 32 << 20;

/// The point at `index`, or at the last applied entry if that is lower. `now` is the current checksum.
pub async fn point_at(log: &GroupLog, now: Checksum, index: u64) -> Option<Point> {
    let applied = now.applied?;
    let sum_with = |value| pb::Checksum { since: now.since, value };
    if index >= applied.index {
        return Some(Point { log_id: applied, sum: Some(sum_with(now.value)) });
    }
    // Otherwise the log is not the one that was applied.
    log.log_id(applied.index).filter(|id| *id == applied)?;
    let purged = log.state().last_purged_log_id.filter(|id| id.index == index);
    let log_id = log.log_id(index).or(purged)?;
    let sum = match now.value {
        _ if index < now.since => None,
        None => Some(None),
        Some(value) => sum_of(log, index, applied.index).await.map(|later| Some(value.wrapping_sub(later))),
    };
    Some(Point { log_id, sum: sum.map(sum_with) })
}

/// The sum of the entries after `after`, up to and including `last`.
async fn sum_of(log: &GroupLog, after: u64, last: u64) -> Option<u64> {
    if last - after > ROLLBACK_ENTRIES_MAX || log.bytes_after(Some(after)) > ROLLBACK_BYTES_MAX {
        return None;
    }
    let (mut log, mut next, mut sum) = (log.clone(), after + 1, 0_u64);
    while next <= last {
        let entries = log.limited_get_log_entries(next, last + 1).await.ok()?;
        // The log may be purged meanwhile.
        entries.first().filter(|first| first.log_id.index == next)?;
        next += entries.len() as u64;
        sum = entries.iter().map(entry_checksum).fold(sum, u64::wrapping_add);
        tokio::task::yield_now().await;
    }
    Some(sum)
}

pub fn point_from_wire(wire: &pb::ReplicaChecksum) -> Option<Point> {
    Some(Point { log_id: decode_log_id(wire.log_id.as_ref()?), sum: wire.sum })
}

/// Serves other brokers' checksum requests.
pub struct Checksums {
    registry: Registry,
    process: u64,
    last_indexes_at_start: HashMap<u32, u64>,
}

impl Checksums {
    pub fn new(registry: Registry) -> Self {
        let last_index = |replica: Arc<Replica>| {
            (replica.partition().0, replica.log().state().last_log_id.map_or(0, |id| id.index))
        };
        let last_indexes_at_start = registry.iter().map(last_index).collect();
        Self { registry, process: rand::random(), last_indexes_at_start }
    }

    pub async fn respond(&self, request: pb::ChecksumsRequest) -> pb::ChecksumsResponse {
        let mut replicas = Vec::new();
        for pb::AppliedIndex { group, index } in request.applied {
            let Some(replica) = self.registry.get(group).filter(|r| r.is_voter()) else {
                continue;
            };
            let now = replica.reader().checksum();
            let point = point_at(replica.log(), now, index).await;
            replicas.push(pb::ReplicaChecksum {
                group,
                log_id: point.map(|point| encode_log_id(&point.log_id)),
                sum: point.and_then(|point| point.sum),
                durable_index: now.applied.min(replica.log().durable()).map_or(0, |id| id.index),
                last_index_at_start: self.last_indexes_at_start.get(&group).copied().unwrap_or(0),
            });
        }
        pb::ChecksumsResponse { replicas, process: self.process }
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_raft_storage::testing::faulty_disk::FaultyDisk;
    use evenkeel_raft_storage::type_config::raft::{CommittedLeaderId, Entry, LogId};
    use evenkeel_raft_storage::{Command, Wal, WalOptions};
    use openraft::EntryPayload;
    use openraft::entry::RaftEntry;
    use openraft::storage::{RaftLogStorage, RaftLogStorageExt};

    use super::*;

    #[tokio::test]
    async fn a_checksum_rolls_back_as_far_as_the_log_goes() {
        let id = |term, index| LogId::new(CommittedLeaderId { term, node_id: 0 }, index);
        let entry = |index| Entry::new(id(1, index), EntryPayload::Normal(Command(vec![index as u8].into())));
        let sum_up_to =
            |last| (0..=last).map(|index| entry_checksum(&entry(index))).fold(0, u64::wrapping_add);
        let mut log = Wal::open(Arc::new(FaultyDisk::new()), WalOptions::new("/log")).unwrap().group(1);
        log.blocking_append((0..=9).map(entry)).await.unwrap();
        log.purge(id(1, 2)).await.unwrap();
        let now = Checksum { applied: Some(id(1, 7)), since: 0, value: Some(sum_up_to(7)) };
        for (requested, returned) in [(9, 7), (7, 7), (4, 4), (2, 2)] {
            let sum = Some(pb::Checksum { since: 0, value: Some(sum_up_to(returned)) });
            assert_eq!(point_at(&log, now, requested).await, Some(Point { log_id: id(1, returned), sum }));
        }
        assert_eq!(point_at(&log, now, 1).await, None);
        assert_eq!(point_at(&log, Checksum { since: 5, ..now }, 4).await.unwrap().sum, None);
        assert_eq!(point_at(&log, Checksum { applied: Some(id(2, 7)), ..now }, 4).await, None);
    }
}
