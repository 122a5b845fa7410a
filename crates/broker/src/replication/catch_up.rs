//! The rate limit on catch-up traffic: snapshots, and entries for followers that lag far behind.
//!
//! A restarted broker takes what it missed as fast as it is sent, at the expense of clients. So all catch-up
//! traffic that a broker sends shares one token bucket. Replication to followers that keep up never touches
//! it.
//!
//! The limit must not stop a follower from catching up, or delay anything that waits for one:
//!
//! - Entries are charged only as far as they reduce the lag, so a follower gains on any rate of writes.
//! - A follower is exempt while a commit waits for it, or its partition's leadership is being transferred.
//! - Few snapshots are sent at once. While an exempt follower's snapshot waits for others, all are exempt.
//! - A snapshot is exempt once the log after it is long. Otherwise that log could be purged before the
//!   snapshot is installed, and the follower would need one snapshot after another. If that happens all the
//!   same, as with little disk space for logs, the next snapshot is exempt from its start.
//!
//! The learner of a planned move is also held to the [`MovePace`]. No commit or transfer waits for a learner, so
//! those exempt none: commits stall when the broker is overloaded, and a faster copy would make that worse.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use evenkeel_raft_storage::GroupLog;
use evenkeel_raft_storage::type_config::raft::LogId;
use parking_lot::Mutex;

use super::in_flight::InFlightCounter;
use super::move_pace::MovePace;
use crate::clock;

/// The bucket holds the tokens of this much time.
const BURST: Duration = Duration::from_millis(100);
/// The longest wait for tokens, however low the limit. A stream that is sent nothing cannot notice that it
/// blocks a purge.
const WAIT_MAX: Duration = Duration::from_secs(5);
/// The log after a snapshot is long above either bound: a small part of what one partition's log may hold.
const AFTER_SNAPSHOT_ENTRIES_MAX: u64 = 250_000;
const AFTER_SNAPSHOT_BYTES_MAX: u64 = 128 << 20;
/// How often a throttled follower checks whether it is exempt. A commit that takes this long may be waiting
/// for it.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The same for a follower whose snapshot waits for a permit. There may be a thousand of those.
const QUEUED_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A broker's token bucket for catch-up traffic. Clones share it. The default has no limit.
#[derive(Clone, Default)]
pub struct CatchUpLimiter {
    /// Zero for no limit.
    bytes_per_s: u64,
    bucket: Bucket,
    /// Planned moves take from this one too, at the rate of `move_pace`.
    move_bucket: Bucket,
    pub(super) move_pace: Arc<MovePace>,
    /// Exempt followers whose snapshots wait for a permit.
    exempt_queued: InFlightCounter,
}

impl CatchUpLimiter {
    /// A limit of `bytes_per_s_max`, raised to `bytes_per_s_min`; none if `bytes_per_s_max` is zero.
    pub fn new(bytes_per_s_max: u64, bytes_per_s_min: u64) -> Self {
        let bytes_per_s = if bytes_per_s_max == 0 { 0 } else { bytes_per_s_max.max(bytes_per_s_min) };
        Self { bytes_per_s, ..Self::default() }
    }

    /// Lets planned moves slow down to this rate.
    pub fn with_move_min(self, bytes_per_s: u64) -> Self {
        Self { move_pace: Arc::new(MovePace::new(bytes_per_s, self.bytes_per_s)), ..self }
    }

    /// Charges for `bytes`. Returns when the sender may go on, if not at once.
    pub(super) fn take(&self, bytes: u64, is_move: bool, now: Instant) -> Option<Instant> {
        let paced = is_move.then(|| self.move_bucket.take(bytes, self.move_pace.rate_to_send(), now));
        self.bucket.take(bytes, self.bytes_per_s, now).max(paced.flatten())
    }
}

/// A token bucket, as the time when it will be full again. Clones share it.
#[derive(Clone, Default)]
struct Bucket(Arc<Mutex<Option<Instant>>>);

impl Bucket {
    /// Takes tokens for `bytes`, going into debt if necessary. Returns when that debt is paid.
    fn take(&self, bytes: u64, bytes_per_s: u64, now: Instant) -> Option<Instant> {
        if bytes_per_s == 0 || bytes == 0 {
            return None;
        }
        let cost = Duration::from_secs_f64((bytes as f64 / bytes_per_s as f64).min(WAIT_MAX.as_secs_f64()));
        let mut full_at = self.0.lock();
        let until_full = full_at.map_or(Duration::ZERO, |at| at.saturating_duration_since(now));
        let until_full = (until_full + cost).min(BURST + WAIT_MAX);
        *full_at = Some(now + until_full);
        until_full.checked_sub(BURST).map(|debt| now + debt)
    }
}

/// Applies the [`CatchUpLimiter`] to one follower of one partition.
pub struct CatchUpThrottle {
    limiter: CatchUpLimiter,
    log: GroupLog,
    /// The partition's running leader transfers.
    transfers: InFlightCounter,
    /// Whether the follower is the learner of a planned move now.
    is_move: Box<dyn Fn() -> bool + Send + Sync>,
    /// The follower waits for tokens until then.
    wait_until: Option<Instant>,
    /// The smallest lag so far, in bytes.
    lag_min: Option<u64>,
    /// The commit position and the end of the log at `progressed_at`.
    committed: Option<LogId>,
    appended: Option<LogId>,
    /// When the commit position last moved, or nothing was left to commit.
    progressed_at: Instant,
}

impl CatchUpThrottle {
    pub fn new(limiter: CatchUpLimiter, log: GroupLog, transfers: InFlightCounter) -> Self {
        Self {
            limiter,
            log,
            transfers,
            is_move: Box::new(|| false),
            wait_until: None,
            lag_min: None,
            committed: None,
            appended: None,
            progressed_at: clock::now(),
        }
    }

    /// Treats the follower as the learner of a planned move while `is_move` holds.
    pub fn paced_while(self, is_move: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Self { is_move: Box::new(is_move), ..self }
    }

    /// Exempts this follower.
    pub fn lifted(self) -> Self {
        Self { limiter: CatchUpLimiter::default(), ..self }
    }

    /// Charges for `bytes` of entries that end at `index`. Returns the same as [`Self::poll`].
    pub fn sent_entries(&mut self, bytes: u64, index: u64, now: Instant) -> Option<Instant> {
        let lag = self.log.bytes_after(Some(index));
        let gained = self.lag_min.map_or(0, |lag_min| lag_min.saturating_sub(lag).min(bytes));
        self.lag_min = Some(self.lag_min.map_or(lag, |lag_min| lag_min.min(lag)));
        self.charge(gained, now)
    }

    /// Forgets the smallest lag, so that a follower that falls behind again is charged again.
    pub fn caught_up(&mut self) {
        self.lag_min = None;
    }

    /// When to poll again; `None` if the follower may be sent more now.
    pub fn poll(&mut self, now: Instant) -> Option<Instant> {
        self.wait_until = self.wait_until.filter(|until| now < *until && !self.is_exempt(now));
        self.wait_until.map(|until| until.min(now + POLL_INTERVAL))
    }

    /// Waits until `bytes` of the snapshot that ends at `index` may be sent.
    pub async fn admit_snapshot_chunk(&mut self, bytes: u64, index: u64) {
        let entries_after = self.log.range().map_or(0, |(_, last)| last.saturating_sub(index));
        if entries_after > AFTER_SNAPSHOT_ENTRIES_MAX
            || self.log.bytes_after(Some(index)) > AFTER_SNAPSHOT_BYTES_MAX
        {
            return;
        }
        let mut poll_at = self.charge(bytes, clock::now());
        while let Some(at) = poll_at {
            tokio::time::sleep_until(at.into()).await;
            poll_at = self.poll(clock::now());
        }
    }

    /// Runs while this follower's snapshot waits for a permit. Lifts the limit whenever the follower is
    /// needed.
    pub async fn lift_limit_while_needed(mut self) -> Infallible {
        loop {
            let _exempt = self.is_needed(clock::now()).then(|| self.limiter.exempt_queued.one());
            tokio::time::sleep(QUEUED_POLL_INTERVAL).await;
        }
    }

    fn charge(&mut self, bytes: u64, now: Instant) -> Option<Instant> {
        self.wait_until =
            if self.is_exempt(now) { None } else { self.limiter.take(bytes, (self.is_move)(), now) };
        self.poll(now)
    }

    fn is_exempt(&mut self, now: Instant) -> bool {
        self.is_needed(now) || self.limiter.exempt_queued.any()
    }

    /// Whether a transfer is running, or commits have stalled, presumably for want of this follower.
    fn is_needed(&mut self, now: Instant) -> bool {
        let committed = self.log.committed();
        if committed != self.committed || committed >= self.appended {
            (self.committed, self.progressed_at) = (committed, now);
            self.appended = self.log.state().last_log_id;
        }
        let is_stalled = now.saturating_duration_since(self.progressed_at) >= POLL_INTERVAL;
        (self.transfers.any() || is_stalled) && !(self.is_move)()
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_raft_storage::testing::faulty_disk::FaultyDisk;
    use evenkeel_raft_storage::type_config::raft::{CommittedLeaderId, Entry, Payload};
    use evenkeel_raft_storage::{Command, CommitterDriver, Wal, WalOptions};
    use openraft::storage::{RaftLogStorage, RaftLogStorageExt};

    use super::*;

    const REQUEST: u64 = 100_000;
    const LIMIT: u64 = 4_000_000;

    fn empty_log() -> GroupLog {
        let options = WalOptions { driver: CommitterDriver::Task, ..WalOptions::new("/log") };
        Wal::open(Arc::new(FaultyDisk::new()), options).unwrap().group(1)
    }

    async fn append(log: &mut GroupLog, entries: u64, payload: Payload) {
        let next = log.range().map_or(0, |(_, last)| last + 1);
        let id = |index| LogId::new(CommittedLeaderId { term: 1, node_id: 1 }, index);
        let entries =
            (next..next + entries).map(|index| Entry { log_id: id(index), payload: payload.clone() });
        log.blocking_append(entries.collect::<Vec<_>>()).await.unwrap();
    }

    /// A log with this many entries, none of them committed.
    async fn log_of(entries: u64) -> GroupLog {
        let mut log = empty_log();
        append(&mut log, entries, Payload::Blank).await;
        log
    }

    fn throttle(limiter: &CatchUpLimiter, log: &GroupLog) -> CatchUpThrottle {
        CatchUpThrottle::new(limiter.clone(), log.clone(), InFlightCounter::default())
    }

    /// Bytes sent in ten seconds to `followers` followers, each of which could take a request every
    /// millisecond.
    fn sent(limiter: &CatchUpLimiter, followers: usize) -> f64 {
        let (log, started) = (empty_log(), clock::now());
        let mut followers: Vec<_> = (0..followers).map(|_| (throttle(limiter, &log), started)).collect();
        let mut sent = 0;
        for now in (0..10_000).map(|ms| started + Duration::from_millis(ms)) {
            for (follower, next) in followers.iter_mut().filter(|(_, next)| *next <= now) {
                let poll_at = follower.poll(now).or_else(|| {
                    sent += REQUEST;
                    follower.charge(REQUEST, now)
                });
                *next = poll_at.unwrap_or(now);
            }
        }
        sent as f64
    }

    #[tokio::test]
    async fn followers_share_the_limit() {
        let unlimited = 10_000.0 * 10.0 * REQUEST as f64;
        for (max, min, followers, expected) in [
            (LIMIT, 1, 1, 10.0 * LIMIT as f64),
            (LIMIT, 1, 10, 10.0 * LIMIT as f64),
            (50_000_000, LIMIT, 10, 5e8),
            (1, LIMIT, 10, 10.0 * LIMIT as f64),
            // Each gets one request in five seconds.
            (1, 1, 500, 500.0 * 2.0 * REQUEST as f64),
            (0, LIMIT, 10, unlimited),
            (u64::MAX, 1, 10, unlimited),
        ] {
            let ratio = sent(&CatchUpLimiter::new(max, min), followers) / expected;
            assert!((0.95..1.1).contains(&ratio), "max {max}, min {min}, {followers} followers: {ratio}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_follower_gains_at_the_limit_whatever_the_write_rate() {
        const ENTRY: u64 = 100;
        let payload = || Payload::Normal(Command(vec![0; ENTRY as usize].into()));
        for writes_per_tick in [0, 50] {
            let mut log = empty_log();
            append(&mut log, 501, payload()).await;
            // Ten entries a tick, so 500 take 50 ticks.
            let mut follower = throttle(&CatchUpLimiter::new(100 * ENTRY, 1), &log);
            let (mut matched, mut ticks, started) = (0, 0, clock::now());
            while log.bytes_after(Some(matched)) > 0 {
                ticks += 1;
                assert!(ticks < 58, "still lagging at {writes_per_tick} writes a tick");
                let now = started + POLL_INTERVAL * ticks;
                if writes_per_tick > 0 {
                    append(&mut log, writes_per_tick, payload()).await;
                }
                log.save_committed(log.state().last_log_id).await.unwrap();
                while log.bytes_after(Some(matched)) > 0 && follower.poll(now).is_none() {
                    matched += 1;
                    follower.sent_entries(ENTRY, matched, now);
                }
            }
            assert!(ticks > 45, "{ticks} ticks at {writes_per_tick} writes a tick");
        }
    }

    /// Whole seconds to send a snapshot that takes ten at the limit. `log` follows it and is committed. The
    /// snapshot of another partition, whose log is `queued`, waits for a permit.
    async fn snapshot_seconds(mut log: GroupLog, queued: GroupLog) -> u64 {
        let limiter = CatchUpLimiter::new(LIMIT, 1);
        log.save_committed(log.state().last_log_id).await.unwrap();
        let send = async {
            let (mut follower, started) = (throttle(&limiter, &log), clock::now());
            for _ in 0..102 {
                follower.admit_snapshot_chunk(LIMIT / 10, 0).await;
            }
            clock::now() - started
        };
        tokio::select! {
            took = send => took.as_secs(),
            never = throttle(&limiter, &queued).lift_limit_while_needed() => match never {},
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_snapshot_is_limited_until_the_log_after_it_is_long() {
        assert_eq!(snapshot_seconds(log_of(10).await, empty_log()).await, 10);
        assert_eq!(snapshot_seconds(log_of(AFTER_SNAPSHOT_ENTRIES_MAX + 2).await, empty_log()).await, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_move_keeps_its_pace_although_commits_stall() {
        for (is_move, seconds) in [(false, 0), (true, 10)] {
            let limiter = CatchUpLimiter::new(LIMIT, 1).with_move_min(LIMIT / 10);
            let mut follower = throttle(&limiter, &log_of(1).await).paced_while(move || is_move);
            let started = clock::now();
            for _ in 0..102 {
                follower.admit_snapshot_chunk(LIMIT / 100, 0).await;
            }
            assert_eq!((clock::now() - started).as_secs(), seconds);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn no_snapshot_is_limited_while_a_commit_waits_for_a_queued_one() {
        assert_eq!(snapshot_seconds(log_of(10).await, log_of(1).await).await, 0);
    }
}
