//! Slows writes to the rate that compaction sustains, before they are proposed.
//!
//! Each broker reports a *pressure*, from 0 while its compaction keeps up to 1, at which its commits would stall.
//! The admitted rate is a multiple of the recent one: the same at a pressure of one half, more below and less
//! above. So it settles wherever the backlog stays level, on any machine.
//!
//! Other writes wait only for each other, and bulk writes get what they leave. Waits are short, so enough writes in
//! flight outrun the rate. Close to a stall it is therefore *enforced* on bulk writes. They wait for seconds, which fills
//! their streams and stops their clients. Those that would wait longer still are refused.

use std::sync::Arc;
use std::time::{Duration, Instant};

use evenkeel_protocol::internal::v1 as pb;
use evenkeel_raft_storage::Backlog;
use parking_lot::Mutex;

use crate::clock;

/// Below the silence after which a client sends its writes again.
const BULK_DELAY_MAX: Duration = Duration::from_millis(750);
/// Well below a gateway's timeout.
const ENFORCED_DELAY_MAX: Duration = Duration::from_secs(4);
/// Reached seven L0 tables before a stall.
const ENFORCED_PRESSURE: f32 = 0.75;
/// The most pressure that lagging flushes cause, which halves the rate. A flush ends within seconds.
const FLUSH_PRESSURE_MAX: f32 = 0.75;
const DELAY_MAX: Duration = Duration::from_millis(250);
/// Writes may run ahead of the rate by this much.
const BURST: Duration = Duration::from_millis(20);
/// Delayed bulk writes go on together, at this interval. Evenly spaced, they would form no batches, and so take the
/// CPU time that the delay should leave to compaction.
const BULK_INTERVAL: Duration = Duration::from_millis(75);
/// The recent rate is an average over about this time, in which several compactions run.
const RATE_WINDOW: Duration = Duration::from_secs(30);
/// The recent rate counts as at least this, in bytes of memtables per second: the backlog may have another cause.
const RATE_MIN: f64 = (2 << 20) as f64;
/// A compaction ends a large part of the backlog at once. The pressure follows by this much a second.
const PRESSURE_FALL: f32 = 0.01;
/// What a write takes in a memtable besides its record and its change.
const WRITE_OVERHEAD_BYTES: usize = 128;

/// What happens to writes, and after how long.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    Propose(Duration),
    /// Refuse after this delay. Immediate retries would take the CPU time that compaction needs.
    Refuse(Duration),
}

/// The writes that one broker's leaders admit. Pure.
#[derive(Debug)]
struct Pacer {
    /// Falls slowly.
    pressure: f32,
    /// The last sample.
    backlog: Backlog,
    /// Bytes of memtables per second.
    recent_rate: f64,
    /// Since `sampled_at`.
    admitted: f64,
    throttled: Duration,
    sampled_at: Instant,
    /// When the writes so far are paid for: those that are not bulk, and all.
    paid_at: [Instant; 2],
    throttled_until: Instant,
    started_at: Instant,
}

impl Pacer {
    fn new(now: Instant) -> Self {
        Self {
            pressure: 0.0,
            backlog: Backlog::default(),
            recent_rate: 0.0,
            admitted: 0.0,
            throttled: Duration::ZERO,
            sampled_at: now,
            paid_at: [now; 2],
            throttled_until: now,
            started_at: now,
        }
    }

    fn admit(&mut self, cost: f64, of_majority: f32, is_bulk: bool, now: Instant) -> Admission {
        let pressure = self.pressure.max(of_majority).max(FLUSH_PRESSURE_MAX * self.backlog.flush_pressure);
        if is_bulk && self.paid_at[1] > now + BURST + ENFORCED_DELAY_MAX {
            self.note_throttled(now, BULK_DELAY_MAX);
            return Admission::Refuse(BULK_DELAY_MAX);
        }
        self.admitted += cost;
        if pressure <= 0.0 {
            return Admission::Propose(Duration::ZERO);
        }
        let factor =
            if pressure < 0.5 { 0.25 / (pressure * pressure) } else { (2.0 * (1.0 - pressure)).max(0.02) };
        let takes = Duration::from_secs_f64(cost / (self.recent_rate.max(RATE_MIN) * f64::from(factor)));
        let lane = usize::from(is_bulk);
        let mut delay = self.paid_at[lane].saturating_duration_since(now + BURST);
        if is_bulk {
            let into_interval = (now + delay - self.started_at).as_nanos() % BULK_INTERVAL.as_nanos();
            delay = delay.saturating_sub(Duration::from_nanos(into_interval as u64));
        }
        for paid_at in &mut self.paid_at[lane..] {
            *paid_at = now.max(*paid_at) + takes;
        }
        self.forgive_debt(now);
        self.note_throttled(now, delay);
        Admission::Propose(delay)
    }

    fn note_throttled(&mut self, now: Instant, delay: Duration) {
        self.throttled += (now + delay).saturating_duration_since(self.throttled_until.max(now));
        self.throttled_until = self.throttled_until.max(now + delay);
    }

    fn forgive_debt(&mut self, now: Instant) {
        let [others, all] = &mut self.paid_at;
        *others = (*others).min(now + BURST + DELAY_MAX);
        // By the last sample, so that enforcement ends as soon as a compaction does.
        if self.backlog.pressure < ENFORCED_PRESSURE {
            *all = (*all).min(now + BURST + BULK_DELAY_MAX);
        }
    }

    fn sample(&mut self, backlog: Backlog, now: Instant) -> Duration {
        self.backlog = backlog;
        self.forgive_debt(now);
        let elapsed = now - std::mem::replace(&mut self.sampled_at, now);
        let kept = 1.0 - elapsed.div_duration_f64(RATE_WINDOW).min(1.0);
        self.recent_rate = kept * self.recent_rate
            + std::mem::take(&mut self.admitted) / elapsed.max(RATE_WINDOW).as_secs_f64();
        self.pressure = backlog.pressure.max(self.pressure - PRESSURE_FALL * elapsed.as_secs_f32());
        std::mem::take(&mut self.throttled)
    }
}

/// Cheap handle.
#[derive(Clone)]
pub struct FlowControl {
    pacer: Arc<Mutex<Pacer>>,
    sync_time: Arc<Mutex<Option<Duration>>>,
}

impl Default for FlowControl {
    fn default() -> Self {
        Self { pacer: Arc::new(Mutex::new(Pacer::new(clock::now()))), sync_time: Arc::default() }
    }
}

impl FlowControl {
    /// Decides on `count` writes of `bytes` in all. Their leader has to apply them, and so does a majority,
    /// whose pressure is `of_majority`.
    pub fn admit(&self, count: usize, bytes: usize, of_majority: f32, is_bulk: bool) -> Admission {
        let cost = (2 * bytes + count * WRITE_OVERHEAD_BYTES) as f64;
        self.pacer.lock().admit(cost, of_majority, is_bulk, clock::now())
    }

    /// Records the state of this broker's storage. Returns for how long writes were delayed since the last call.
    pub fn sample(&self, backlog: Backlog, sync_time: Option<Duration>) -> Duration {
        *self.sync_time.lock() = sync_time;
        self.pacer.lock().sample(backlog, clock::now())
    }

    /// What this broker reports to the others.
    pub fn load(&self) -> pb::StorageLoad {
        let sync_us = self.sync_time.lock().map(|time| time.as_micros() as u64);
        pb::StorageLoad { pressure: self.pacer.lock().pressure, sync_us }
    }
}

#[cfg(test)]
mod tests {
    use std::cmp::Reverse;
    use std::collections::BinaryHeap;

    use super::*;

    const MB: f64 = (1 << 20) as f64;

    impl Pacer {
        fn delay(&mut self, cost: f64, of_majority: f32, is_bulk: bool, now: Instant) -> Duration {
            let admission = self.admit(cost, of_majority, is_bulk, now);
            let Admission::Propose(delay) = admission else { panic!("{admission:?}") };
            delay
        }
    }

    fn pressure(pressure: f64) -> Backlog {
        Backlog { pressure: pressure as f32, ..Backlog::default() }
    }

    /// A bulk client that could write 100 MB/s, in front of a compactor that ends its work every 20 s. Returns the
    /// MB admitted in each second.
    fn rates(compacts_per_s: impl Fn(u64) -> f64) -> Vec<f64> {
        let start = Instant::now();
        let (mut pacer, mut now, mut backlog) = (Pacer::new(start), start, 0.0);
        let rate = |second| {
            let mut admitted = 0.0;
            while now < start + Duration::from_secs(second) {
                now += pacer.delay(MB / 10.0, pacer.pressure, true, now) + Duration::from_millis(1);
                admitted += 0.1;
            }
            assert_eq!(pacer.delay(500.0, pacer.pressure, false, now), Duration::ZERO, "other clients go on");
            backlog += admitted;
            if second % 20 == 0 {
                backlog = f64::max(0.0, backlog - 20.0 * compacts_per_s(second));
            }
            assert!(backlog < 900.0, "a stall in second {second}");
            pacer.sample(pressure(backlog / 900.0), now);
            admitted
        };
        (1..=600).map(rate).collect()
    }

    #[test]
    fn writes_settle_at_the_rate_of_compaction_and_recover() {
        let rates = rates(|second| if second <= 400 { 8.0 } else { 200.0 });
        assert!(rates[200..400].iter().all(|rate| (4.0..16.0).contains(rate)), "{rates:.1?}");
        assert!(rates[580..].iter().all(|rate| *rate > 16.0), "{rates:.1?}");
    }

    /// Streams could write 20 MB/s, and one compaction lasts for two minutes. Commits would stall at 900 MB.
    #[test]
    fn no_number_of_writes_in_flight_outruns_a_long_compaction() {
        for in_flight_mb in [2, 16, 128] {
            let start = Instant::now();
            let (mut pacer, mut backlog) = (Pacer::new(start), 0.0);
            // When each tenth of an MB is sent next.
            let mut frames: BinaryHeap<_> = (0..10 * in_flight_mb).map(|_| Reverse(start)).collect();
            for step in 1..=120 * 200 {
                let now = start + Duration::from_millis(5 * step);
                if let Some(mut frame) = frames.peek_mut().filter(|frame| frame.0 <= now) {
                    let admission = pacer.admit(MB / 10.0, 0.0, true, now);
                    let (Admission::Propose(wait) | Admission::Refuse(wait)) = admission;
                    assert!(wait <= ENFORCED_DELAY_MAX);
                    backlog += if admission == Admission::Propose(wait) { 0.1 } else { 0.0 };
                    frame.0 = now + wait;
                }
                if step % 200 == 0 {
                    assert_eq!(pacer.delay(500.0, 0.0, false, now), Duration::ZERO, "other clients go on");
                    pacer.sample(pressure(backlog / 900.0), now);
                }
            }
            assert!(backlog < 900.0, "{backlog} MB with {in_flight_mb} MB in flight");
            let now = start + Duration::from_secs(120);
            pacer.sample(pressure(0.0), now);
            assert!(pacer.delay(MB, 0.0, true, now) <= BULK_DELAY_MAX, "the compaction has ended");
        }
    }

    #[test]
    fn lagging_flushes_slow_writes_only_while_they_lag() {
        let now = Instant::now();
        let mut pacer = Pacer::new(now);
        for (flush_pressure, longest) in [(1.0, BULK_DELAY_MAX), (0.0, Duration::ZERO)] {
            pacer.sample(Backlog { flush_pressure, ..Backlog::default() }, now);
            assert_eq!((0..100).map(|_| pacer.delay(MB, 0.0, true, now)).max(), Some(longest));
            assert_eq!(pacer.pressure, 0.0, "no leader moves because of it");
        }
    }

    #[test]
    fn delayed_bulk_writes_form_batches() {
        let start = Instant::now();
        let mut pacer = Pacer::new(start);
        let arrivals = (0..1_000).map(|number| start + Duration::from_micros(number));
        let mut proposed: Vec<_> =
            arrivals.map(|now| now + pacer.delay(1_000.0, 0.5, true, now) - start).skip(300).collect();
        proposed.dedup();
        assert_eq!(proposed, [1, 2, 3, 4, 5, 6].map(|intervals| intervals * BULK_INTERVAL));
    }

    #[test]
    fn no_write_waits_long_for_other_brokers() {
        let now = Instant::now();
        for (is_bulk, longest) in [(false, DELAY_MAX), (true, BULK_DELAY_MAX)] {
            let mut pacer = Pacer::new(now);
            assert_eq!((0..100).map(|_| pacer.delay(40.0 * MB, 1.0, is_bulk, now)).max(), Some(longest));
            assert_eq!(pacer.delay(40.0 * MB, 0.0, is_bulk, now), Duration::ZERO);
        }
    }
}
