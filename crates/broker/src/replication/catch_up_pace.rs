//! How fast a broker that was away is sent what it lacks.
//!
//! Such a broker lacks hundreds of thousands of entries, and takes them as fast as they come: left to itself,
//! it would occupy all processors for as long as that lasts, and clients would wait. So while processors are
//! short, old entries are sent at a multiple of the rate at which new ones go to followers that keep up. That
//! way it catches up however much is written. While processors have time, or nothing is written, it gets as
//! much as it can take; and so does a follower for which a partition's writes wait, or a transfer.
//!
//! Snapshots share that rate. They go a few at a time, so a follower that is needed may have to wait for the
//! snapshots of others: then nobody pauses. And the log that follows a snapshot is kept while there is room
//! for it ([`crate::storage::log_trimming`]). A large snapshot at this rate would outlast that room, and be
//! followed by another, for ever. So it pauses only while that log is short.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use evenkeel_raft_storage::GroupLog;
use evenkeel_raft_storage::types::raft::LogId;
use evenkeel_server::process_metrics::ThreadTimes;
use parking_lot::Mutex;

use super::network::{Counted, Tally};
use crate::clock;

/// Bytes of old entries for each byte of new ones.
const OLD_FOR_NEW: f64 = 2.0;
/// A snapshot does not pause once the log holds more entries after it, or more bytes: a small part of what
/// one partition's log may hold.
const AFTER_SNAPSHOT_ENTRIES_MAX: u64 = 250_000;
const AFTER_SNAPSHOT_BYTES_MAX: u64 = 128 << 20;
/// If many partitions catch up, each has its turn again after this time.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// Processors are short if this process's threads wait for them for more than this part of the time for which
/// they work. That is so when processors are busy for six tenths of the time.
const WAITS_MAX: f64 = 0.5;
/// How often all of this is looked at. What waits for longer than this to be committed may be waiting for the
/// follower that catches up.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// The same for followers whose snapshots wait for their turn. There may be a thousand of those.
const QUEUED_LOOK_EVERY: Duration = Duration::from_millis(500);

/// The pace of all followers to which this broker sends what they lack. Cheap handle.
#[derive(Clone)]
pub struct CatchUpPace(Arc<Shared>);

struct Shared {
    /// At least this much is sent, however little is written.
    bytes_per_s_min: f64,
    /// How long this process's threads have worked, and waited for a processor, if the system knows.
    processors: fn() -> Option<ThreadTimes>,
    are_short: AtomicBool,
    /// As of the last look.
    times: Mutex<(ThreadTimes, Instant)>,
    written: Mutex<Written>,
    /// Followers that are waiting for their turn.
    pausing: Tally,
    /// Followers that are needed, and whose snapshots wait for those of others.
    needed: Tally,
}

/// What was sent to followers that keep up.
struct Written {
    bytes: u64,
    since: Instant,
    bytes_per_s: f64,
}

/// One follower of one partition, while it catches up.
pub struct CatchingUp {
    pace: CatchUpPace,
    log: GroupLog,
    /// Transfers of the partition that are under way.
    transfers: Tally,
    /// What was committed when that last changed, or when there was nothing more to commit; and where the log
    /// ended then.
    committed: Option<LogId>,
    appended: Option<LogId>,
    committed_at: Instant,
    pause: Option<Pause>,
}

struct Pause {
    began: Instant,
    /// Sent right before the pause.
    bytes: u64,
    _counted: Counted,
}

/// The pace of a broker that never finds processors short.
impl Default for CatchUpPace {
    fn default() -> Self {
        Self::new(u64::MAX, || None)
    }
}

impl CatchUpPace {
    pub fn new(bytes_per_s_min: u64, processors: fn() -> Option<ThreadTimes>) -> Self {
        let now = clock::now();
        Self(Arc::new(Shared {
            bytes_per_s_min: bytes_per_s_min as f64,
            processors,
            are_short: AtomicBool::new(false),
            times: Mutex::new((ThreadTimes::default(), now)),
            written: Mutex::new(Written { bytes: 0, since: now, bytes_per_s: 0.0 }),
            pausing: Tally::default(),
            needed: Tally::default(),
        }))
    }

    /// A follower that keeps up was sent `bytes`. Returns how many bytes a second such followers get.
    pub fn sent_new(&self, bytes: u64, now: Instant) -> f64 {
        let mut written = self.0.written.lock();
        let counted_for = now.saturating_duration_since(written.since);
        if counted_for >= LOOK_EVERY {
            let bytes_per_s = written.bytes as f64 / counted_for.as_secs_f64();
            *written = Written { bytes: 0, since: now, bytes_per_s };
        }
        written.bytes += bytes;
        written.bytes_per_s
    }

    fn processors_are_short(&self, now: Instant) -> bool {
        // This takes longer the more threads there are, and is of no use to two callers at once.
        if let Some(mut last) = self.0.times.try_lock()
            && now.saturating_duration_since(last.1) >= LOOK_EVERY
            && let Some(times) = (self.0.processors)()
        {
            let worked = times.worked.saturating_sub(last.0.worked);
            let waited = times.waited.saturating_sub(last.0.waited);
            self.0.are_short.store(waited > worked.mul_f64(WAITS_MAX), Ordering::Relaxed);
            *last = (times, now);
        }
        self.0.are_short.load(Ordering::Relaxed)
    }

    /// How long each follower that catches up waits after `bytes` bytes; `None` if nobody notices what they
    /// take.
    fn pause(&self, bytes: u64, now: Instant) -> Option<Duration> {
        let new_bytes_per_s = self.sent_new(0, now);
        if new_bytes_per_s == 0.0 || self.0.needed.any() || !self.processors_are_short(now) {
            return None;
        }
        let bytes_per_s =
            (OLD_FOR_NEW * new_bytes_per_s).max(self.0.bytes_per_s_min) / self.0.pausing.total() as f64;
        Some(Duration::from_secs_f64(bytes as f64 / bytes_per_s).min(PAUSE_MAX))
    }
}

impl CatchingUp {
    pub fn new(pace: CatchUpPace, log: GroupLog, transfers: Tally) -> Self {
        Self {
            pace,
            log,
            transfers,
            committed: None,
            appended: None,
            committed_at: clock::now(),
            pause: None,
        }
    }

    /// The follower was sent `bytes` of what it lacks. Returns what [`Self::look`] does.
    pub fn sent(&mut self, bytes: u64, now: Instant) -> Option<Instant> {
        self.pause = Some(Pause { began: now, bytes, _counted: self.pace.0.pausing.one() });
        self.look(now)
    }

    /// When to look again whether the follower should be sent more; `None` if it should be now.
    pub fn look(&mut self, now: Instant) -> Option<Instant> {
        let Pause { began, bytes, .. } = *self.pause.as_ref()?;
        let until = self.pace.pause(bytes, now).map(|pause| began + pause);
        let until = until.filter(|until| now < *until && !self.is_needed(now));
        if until.is_none() {
            self.pause = None;
        }
        until.map(|until| until.min(now + LOOK_EVERY))
    }

    /// Returns when the follower should be sent more, after `bytes` of the snapshot that ends at `index`.
    pub async fn pause_after(&mut self, bytes: u64, index: u64) {
        let entries_after = self.log.range().map_or(0, |(_, last)| last.saturating_sub(index));
        if entries_after > AFTER_SNAPSHOT_ENTRIES_MAX
            || self.log.bytes_after(Some(index)) > AFTER_SNAPSHOT_BYTES_MAX
        {
            return;
        }
        let mut looks_at = self.sent(bytes, clock::now());
        while let Some(at) = looks_at {
            tokio::time::sleep_until(at.into()).await;
            looks_at = self.look(clock::now());
        }
    }

    /// For as long as this follower's snapshot waits for its turn: ends the pauses of all others whenever it
    /// is needed.
    pub async fn hurry_others(mut self) -> Infallible {
        loop {
            let _needed = self.is_needed(clock::now()).then(|| self.pace.0.needed.one());
            tokio::time::sleep(QUEUED_LOOK_EVERY).await;
        }
    }

    /// Whether a transfer is under way, or there is something that the partition's other replicas cannot
    /// commit without this one, as far as that can be seen.
    fn is_needed(&mut self, now: Instant) -> bool {
        let committed = self.log.committed();
        if committed != self.committed || committed >= self.appended {
            (self.committed, self.committed_at) = (committed, now);
            self.appended = self.log.state().last_log_id;
        }
        self.transfers.any() || now.saturating_duration_since(self.committed_at) >= LOOK_EVERY
    }
}

#[cfg(test)]
pub mod tests {
    use std::sync::atomic::AtomicU64;

    use evenkeel_raft_storage::faulty_disk::FaultyDisk;
    use evenkeel_raft_storage::types::raft::{CommittedLeaderId, Entry, Payload};
    use evenkeel_raft_storage::{CommitterDriver, LogOptions, SharedLog};
    use openraft::storage::{RaftLogStorage, RaftLogStorageExt};

    use super::*;

    const REQUEST: u64 = 100_000;
    const BYTES_PER_S_MIN: u64 = 4 << 20;

    /// The pace of a broker that always finds processors short.
    pub fn crowded() -> CatchUpPace {
        CatchUpPace::new(BYTES_PER_S_MIN, || waited(1))
    }

    /// Threads that have worked for another millisecond whenever somebody looks, and waited `ms` times as
    /// long.
    fn waited(ms: u32) -> Option<ThreadTimes> {
        static WORKED_MS: AtomicU64 = AtomicU64::new(1);
        let worked = Duration::from_millis(WORKED_MS.fetch_add(1, Ordering::Relaxed));
        Some(ThreadTimes { worked, waited: worked * ms })
    }

    fn empty_log() -> GroupLog {
        let options = LogOptions { driver: CommitterDriver::Task, ..LogOptions::new("/log") };
        SharedLog::open(Arc::new(FaultyDisk::new()), options).unwrap().group(1)
    }

    /// A log with this many entries, none of which is committed.
    async fn log_of(entries: u64) -> GroupLog {
        let id = |index| LogId::new(CommittedLeaderId { term: 1, node_id: 1 }, index);
        let mut log = empty_log();
        let entries = (0..entries).map(|index| Entry { log_id: id(index), payload: Payload::Blank });
        log.blocking_append(entries).await.unwrap();
        log
    }

    /// Bytes of old entries that go to `partitions` partitions in ten seconds, while others are sent
    /// `new_bytes_per_ms` of new ones.
    fn old_sent(pace: &CatchUpPace, partitions: usize, new_bytes_per_ms: u64) -> f64 {
        let log = empty_log();
        let began = clock::now();
        let returns = began + 3 * LOOK_EVERY;
        let mut followers: Vec<_> = (0..partitions)
            .map(|_| (CatchingUp::new(pace.clone(), log.clone(), Tally::default()), returns))
            .collect();
        let mut sent = 0;
        for now in (0..10_300).map(|ms| began + Duration::from_millis(ms)) {
            pace.sent_new(new_bytes_per_ms, now);
            for (follower, next) in followers.iter_mut().filter(|(_, next)| *next <= now) {
                let waits = follower.look(now).or_else(|| {
                    sent += REQUEST;
                    follower.sent(REQUEST, now)
                });
                *next = waits.unwrap_or(now);
            }
        }
        sent as f64
    }

    #[tokio::test]
    async fn old_entries_go_as_fast_as_they_are_taken_unless_somebody_writes_and_processors_are_short() {
        let as_fast_as_taken = 10_000.0 * 10.0 * REQUEST as f64;
        for (pace, partitions, new_bytes_per_ms, expected) in [
            (crowded(), 10, 10_000, OLD_FOR_NEW * 1e8),
            (crowded(), 10, 50_000, OLD_FOR_NEW * 5e8),
            (crowded(), 10, 1, BYTES_PER_S_MIN as f64 * 10.0),
            (CatchUpPace::new(50_000_000, || waited(1)), 10, 10_000, 5e8),
            (crowded(), 10, 0, as_fast_as_taken),
            // Each has one request in five seconds.
            (crowded(), 500, 1, 500.0 * 2.0 * REQUEST as f64),
            (CatchUpPace::new(BYTES_PER_S_MIN, || waited(0)), 10, 10_000, as_fast_as_taken),
            (CatchUpPace::default(), 10, 10_000, as_fast_as_taken),
        ] {
            let of_expected = old_sent(&pace, partitions, new_bytes_per_ms) / expected;
            assert!((0.9..1.2).contains(&of_expected), "{partitions} {new_bytes_per_ms}: {of_expected}");
        }
    }

    /// Whole seconds that a snapshot takes which is sent in ten at the least rate, while little is written.
    /// `log` follows it, and all of that is committed. Another partition's snapshot waits for its turn.
    async fn snapshot_takes(mut log: GroupLog, queued: GroupLog) -> u64 {
        let pace = crowded();
        log.save_committed(log.state().last_log_id).await.unwrap();
        let of = |log| CatchingUp::new(pace.clone(), log, Tally::default());
        let writes = async {
            loop {
                pace.sent_new(1, clock::now());
                tokio::time::sleep(LOOK_EVERY).await;
            }
        };
        let sends = async {
            tokio::time::sleep(2 * LOOK_EVERY).await;
            let (mut catching_up, began) = (of(log), clock::now());
            for _ in 0..102 {
                catching_up.pause_after(BYTES_PER_S_MIN / 10, 0).await;
            }
            clock::now() - began
        };
        tokio::select! {
            took = sends => took.as_secs(),
            never = writes => never,
            never = of(queued).hurry_others() => match never {},
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_snapshot_keeps_the_pace_until_the_log_after_it_is_long() {
        assert_eq!(snapshot_takes(log_of(10).await, empty_log()).await, 10);
        assert_eq!(snapshot_takes(log_of(AFTER_SNAPSHOT_ENTRIES_MAX + 2).await, empty_log()).await, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn no_snapshot_pauses_while_writes_wait_for_one_that_comes_after_it() {
        assert_eq!(snapshot_takes(log_of(10).await, log_of(1).await).await, 0);
    }
}
