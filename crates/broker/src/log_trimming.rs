//! Trims the logs before they fill the disk or the memory.
//!
//! openraft counts entries: it snapshots a partition after a given number and purges all but the last ones.
//! With large values, that many may not fit on the disk. A full disk accepts no writes, so no snapshot would
//! ever be triggered. With many partitions, the index of their entries may not fit in memory. So the entries
//! of all partitions are counted together, by size and by number. Above the limits
//! ([`FreeSpace::log_bytes_max`], [`ENTRIES_MAX`]), partitions that exceed their share are snapshotted and
//! trimmed to half of it.
//!
//! A log that is much larger than its partition's records, after deletes or overwrites, is trimmed to their size:
//! a snapshot would be cheaper to send.
//!
//! # Working with openraft
//! openraft purges only what a snapshot covers. At startup it treats everything applied as a snapshot. Some
//! of that is only in memory, so it is flushed before any purge. openraft also purges only after the next
//! snapshot, which a partition with few writes may never reach between two restarts. So the log is purged
//! once at startup.
//!
//! On a leader, a purge waits for followers that still need the entries, and [`crate::replication`] gives up
//! on those that need them for long. If the leadership ends meanwhile, openraft resumes the purge only when
//! it is asked for a higher index. No other snapshot may be taken in between, because openraft would then
//! schedule a smaller purge.

use std::collections::BTreeMap;
use std::error::Error;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use evenkeel_protocol::PartitionId;
use evenkeel_raft_storage::{GroupLog, StateStore};
use futures::StreamExt;

use crate::disk::free_space::FreeSpace;
use crate::disk::shares::fair_share;
use crate::registry::Registry;
use crate::replica::{RaftMetrics, Replica};
use crate::replication::peers::Peers;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Logs are compared with their records every 15 s, and trimmed if that frees enough to be worth a flush.
const POLLS_PER_REVIEW: u32 = 30;
const FREED_BYTES_MIN: u64 = 16 << 20;
/// Partitions trimmed at once. Their snapshots wait for the same flush.
const CONCURRENCY: usize = 64;
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(5);
/// All logs together may hold this many entries: each takes some 100 bytes of memory, cached or not.
const ENTRIES_MAX: u64 = 4_000_000;
/// No log is trimmed below this, so that a brief outage of a follower needs no snapshot.
const KEPT: Extent = Extent { bytes: 64 << 10, entries: 256 };
/// A log that alone exceeds this fraction of the normal budget is trimmed even while a snapshot of its
/// partition is in flight, which wastes that snapshot.
const ALONE_SHARE: u64 = 4;

/// How much one log holds, or several together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Extent {
    bytes: u64,
    entries: u64,
}

impl Extent {
    fn of(log: &GroupLog) -> Self {
        let entries = log.range().map_or(0, |(first, last)| last - first + 1);
        Self { bytes: log.bytes_after(None), entries }
    }

    /// Whether it exceeds `most`, by size or by number.
    fn exceeds(self, most: Self) -> bool {
        self.bytes > most.bytes || self.entries > most.entries
    }

    /// Changes both numbers.
    fn map(self, change: impl Fn(u64) -> u64) -> Self {
        Self { bytes: change(self.bytes), entries: change(self.entries) }
    }
}

/// Never returns.
pub async fn run(
    free_space: FreeSpace,
    log_entries_kept: u64,
    store: StateStore,
    registry: Registry,
    peers: Peers,
) {
    let purge = async {
        while let Err(error) = purge_after_start(&registry, &store, log_entries_kept).await {
            tracing::debug!(%error, "the logs were not purged");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let free_up_space = async {
        loop {
            purge_durable(&registry, &store, &free_space, log_entries_kept).await;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        () = purge => {}
        () = free_up_space => {}
    }
    let (mut requested, mut applied) = (BTreeMap::new(), BTreeMap::new());
    for poll in (1..=POLLS_PER_REVIEW).cycle() {
        tokio::time::sleep(POLL_INTERVAL).await;
        let replicas = registry.list();
        let useful =
            if poll == POLLS_PER_REVIEW { review(&replicas, &peers, &mut applied) } else { BTreeMap::new() };
        trim_long_logs(&replicas, &store, &free_space, &useful, &mut requested).await;
    }
}

/// The bytes of each log that are worth keeping; nothing if trimming would free little. `applied` has each
/// partition's position at the last review.
fn review(
    replicas: &[Arc<Replica>],
    peers: &Peers,
    applied: &mut BTreeMap<PartitionId, u64>,
) -> BTreeMap<PartitionId, u64> {
    let (before, mut useful, mut freed) = (std::mem::take(applied), BTreeMap::new(), 0);
    for replica in replicas {
        let (partition, log, metrics) = (replica.partition(), replica.log(), replica.raft_metrics());
        applied.insert(partition, *replica.reader().applied().borrow());
        // A follower that is catching up keeps what it needs, or it might never finish.
        let set = replica.replica_set();
        let followers =
            set.with_learners().filter(|node| replica.leads().is_some() && peers.is_connected(*node));
        let lags = followers
            .map(|node| replica.matched_lag_of(&metrics, node).and_then(|lag| lag.bytes).unwrap_or(u64::MAX));
        let recent = log.bytes_after(before.get(&partition).copied());
        let kept = lags.chain([recent, replica.reader().records_bytes()]).fold(KEPT.bytes, u64::max);
        freed += log.bytes_after(None).saturating_sub(kept.saturating_mul(2));
        useful.insert(partition, kept);
    }
    if freed < FREED_BYTES_MIN { BTreeMap::new() } else { useful }
}

/// The index up to which each replica was last asked to purge. A partition's next replica starts afresh.
type Requested = BTreeMap<PartitionId, (Weak<Replica>, u64)>;

async fn trim_long_logs(
    replicas: &[Arc<Replica>],
    store: &StateStore,
    free_space: &FreeSpace,
    useful: &BTreeMap<PartitionId, u64>,
    requested: &mut Requested,
) {
    let (held, kept) = measure(replicas, free_space).await;
    // Freeing space early is not worth wasting a snapshot that is being sent.
    let alone = Extent { bytes: free_space.log_bytes_max(u64::MAX).await, entries: ENTRIES_MAX }
        .map(|most| most / ALONE_SHARE);
    let carry_over = |replica: &Arc<Replica>| {
        let this = Arc::downgrade(replica);
        let before = requested.get(&replica.partition()).filter(|(asked, _)| asked.ptr_eq(&this));
        (replica.partition(), (this, before.map_or(0, |(_, index)| *index)))
    };
    *requested = replicas.iter().map(carry_over).collect();
    let kept = |replica: &Replica| Extent {
        bytes: useful.get(&replica.partition()).map_or(kept.bytes, |bytes| kept.bytes.min(*bytes)),
        ..kept
    };
    // A quarantined replica is stopped, and cannot trim its log.
    let is_long = |replica: &Replica, held: Extent| {
        held.exceeds(kept(replica).map(|kept| kept.saturating_mul(2))) && !replica.is_quarantined()
    };
    let all =
        replicas.iter().zip(requested.values_mut()).map(|(replica, (_, index))| (replica, index)).zip(held);
    let long: Vec<_> = all.filter(|((replica, _), held)| is_long(replica, *held)).collect();
    store.hurry(!long.is_empty());
    futures::stream::iter(long)
        .for_each_concurrent(CONCURRENCY, |((replica, requested), held)| async move {
            if let Err(error) = trim(replica, kept(replica), held.exceeds(alone), requested).await {
                tracing::debug!(partition = %replica.partition(), %error, "the log was not trimmed");
            }
        })
        .await;
    store.hurry(false);
}

/// What each log holds, and what it may keep.
async fn measure(replicas: &[Arc<Replica>], free_space: &FreeSpace) -> (Vec<Extent>, Extent) {
    let held: Vec<Extent> = replicas.iter().map(|replica| Extent::of(replica.log())).collect();
    let bytes = held.iter().map(|held| held.bytes).sum();
    let most = Extent { bytes: free_space.log_bytes_max(bytes).await, entries: ENTRIES_MAX };
    let kept = kept_of_each(&held, most);
    (held, kept)
}

/// Trims logs as far as possible without a flush. Entries replayed since the start do need one, which on a
/// full disk may have to wait for the space that this frees.
async fn purge_durable(
    registry: &Registry,
    store: &StateStore,
    free_space: &FreeSpace,
    log_entries_kept: u64,
) {
    let (_, kept) = measure(&registry.list(), free_space).await;
    for replica in registry.iter() {
        let durable = store.applied_at_open(replica.partition().0);
        let upto = excess(replica.log(), kept).min(durable).max(durable.saturating_sub(log_entries_kept));
        if upto > 0
            && let Err(error) = replica.raft().trigger().purge_log(upto).await
        {
            tracing::debug!(partition = %replica.partition(), %error, "the log was not purged");
        }
    }
}

/// The last entry that has to go for the log to hold no more than `kept`; 0 if it holds no more already.
fn excess(log: &GroupLog, kept: Extent) -> u64 {
    let beyond_entries = log.range().map_or(0, |(_, last)| last.saturating_sub(kept.entries));
    log.last_beyond(kept.bytes).unwrap_or(0).max(beyond_entries)
}

/// Purges what openraft does not, because it took no snapshot of what was applied at startup. All later
/// snapshots are durable.
async fn purge_after_start(registry: &Registry, store: &StateStore, log_entries_kept: u64) -> io::Result<()> {
    let replicas = registry.list();
    let applied: Vec<u64> = replicas.iter().map(|replica| *replica.reader().applied().borrow()).collect();
    store.persist().await?;
    for (replica, applied) in replicas.iter().zip(applied) {
        // openraft ignores what is purged already.
        if let Some(upto) = applied.checked_sub(log_entries_kept)
            && let Err(error) = replica.raft().trigger().purge_log(upto).await
        {
            tracing::debug!(partition = %replica.partition(), %error, "the log was not purged");
        }
    }
    Ok(())
}

/// The size to which logs of more than twice that size are trimmed: the largest that keeps the total within
/// `most`. Pure.
fn kept_of_each(held: &[Extent], most: Extent) -> Extent {
    let bytes = share_of_each(held.iter().map(|held| held.bytes).collect(), most.bytes);
    let entries = share_of_each(held.iter().map(|held| held.entries).collect(), most.entries);
    Extent { bytes: bytes.max(KEPT.bytes), entries: entries.max(KEPT.entries) }
}

/// Divides half of `most` among the logs. Unbounded while the total is within `most`.
fn share_of_each(held: Vec<u64>, most: u64) -> u64 {
    if held.iter().sum::<u64>() <= most { u64::MAX } else { fair_share(held, most / 2) }
}

async fn trim(
    replica: &Replica,
    kept: Extent,
    at_any_cost: bool,
    requested: &mut u64,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let snapshot = |metrics: &RaftMetrics| metrics.snapshot.map_or(0, |id| id.index);
    let metrics = replica.raft_metrics();
    let purged = metrics.purged.map_or(0, |id| id.index);
    let upto = excess(replica.log(), kept).min(*replica.reader().applied().borrow());
    if upto <= purged {
        return Ok(());
    }
    let timeout = Some(SNAPSHOT_TIMEOUT);
    // First purge what the last snapshot covers: a new one needs space for a table.
    let covered = snapshot(&metrics).min(upto);
    if purged < covered {
        purge(replica, covered, requested).await?;
        if covered == upto {
            return Ok(());
        }
        let is_purged = |metrics: &RaftMetrics| metrics.purged.is_some_and(|id| id.index >= covered);
        replica.raft().wait(timeout).metrics(is_purged, "a purge").await?;
    }
    if at_any_cost {
        replica.reader().want_snapshot();
    }
    replica.raft().trigger().snapshot().await?;
    replica.raft().wait(timeout).metrics(|metrics| snapshot(metrics) >= upto, "a snapshot").await?;
    purge(replica, upto, requested).await
}

/// Requests a higher index each time, because openraft may have dropped the previous request.
async fn purge(
    replica: &Replica,
    upto: u64,
    requested: &mut u64,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    *requested = upto.max(*requested + 1);
    Ok(replica.force_purge(*requested).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn logs_are_trimmed_when_their_total_is_too_large() {
        let share =
            |held: &[u64], most| Some(share_of_each(held.to_vec(), most)).filter(|share| *share < u64::MAX);
        assert_eq!(share(&[90 * MIB, 10 * MIB], 100 * MIB), None);
        assert_eq!(share(&[90 * MIB, 11 * MIB], 100 * MIB), Some(39 * MIB));
        // One of them always holds more than twice that.
        assert_eq!(share(&[51 * MIB, 50 * MIB], 100 * MIB), Some(25 * MIB));
        assert_eq!(share(&[0, 0, 0, 101 * MIB], 100 * MIB), Some(50 * MIB), "idle ones need nothing");
        assert_eq!(share(&[1, 1], 0), Some(0));
        assert_eq!(share(&[], 0), None);
    }

    #[test]
    fn both_bytes_and_entries_are_bounded() {
        let extent = |bytes, entries| Extent { bytes, entries };
        let most = extent(1_000 * MIB, ENTRIES_MAX);
        let table = [
            ("neither is too much", extent(MIB, 4_000), extent(u64::MAX, u64::MAX)),
            ("large entries", extent(2 * MIB, 10), extent(MIB / 2, u64::MAX)),
            ("small entries", extent(MIB, 4_001), extent(u64::MAX, 2_000)),
        ];
        for (case, held, kept) in table {
            assert_eq!(kept_of_each(&[held; 1_000], most), kept, "{case}");
        }
        assert_eq!(kept_of_each(&[extent(1, 1); 2], extent(0, 0)), KEPT);
    }
}
