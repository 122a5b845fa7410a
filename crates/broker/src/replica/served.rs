//! Counts the requests that a replica serves as leader, over a sliding window.
//!
//! Requests only add to counters, once for each batch. The status task moves the counts into the window. The
//! report changes only when requests enter or leave it, so an idle replica causes no status to be sent.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use evenkeel_cluster::LOAD_WINDOW;
use evenkeel_protocol::internal::v1::ServedRequests;
use parking_lot::Mutex;

const WINDOW_MS: u64 = LOAD_WINDOW.as_secs() * 1000;
/// Samples that together span less than this are merged, which bounds their number.
const SAMPLE_MS_MIN: u64 = 500;

/// The request counters of one replica.
pub struct Served {
    created: Instant,
    reads: AtomicU64,
    writes: AtomicU64,
    bytes: AtomicU64,
    window: Mutex<Window>,
}

impl Served {
    pub(super) fn new(created: Instant) -> Self {
        Self {
            created,
            reads: Default::default(),
            writes: Default::default(),
            bytes: Default::default(),
            window: Default::default(),
        }
    }

    pub fn add_reads(&self, count: usize, bytes: usize) {
        self.reads.fetch_add(count as u64, Relaxed);
        self.bytes.fetch_add(bytes as u64, Relaxed);
    }

    pub(super) fn add_writes(&self, count: usize, bytes: usize) {
        self.writes.fetch_add(count as u64, Relaxed);
        self.bytes.fetch_add(bytes as u64, Relaxed);
    }

    /// What it has served within the window. `None` if that is nothing, and it does not lead.
    pub fn report(&self, leads: bool, now: Instant) -> Option<ServedRequests> {
        let mut window = self.window.lock();
        let counts = [&self.reads, &self.writes, &self.bytes].map(|counter| counter.swap(0, Relaxed));
        let now_ms =
            u64::try_from(now.saturating_duration_since(self.created).as_millis()).unwrap_or(u64::MAX);
        window.advance(now_ms, leads, counts);
        window.total().or(leads.then(ServedRequests::default))
    }
}

/// Reads, writes and bytes.
type Counts = [u64; 3];

/// Times are milliseconds since the replica started.
#[derive(Default)]
struct Window {
    span: Range<u64>,
    /// Oldest first. Times without requests have none.
    samples: VecDeque<(Range<u64>, Counts)>,
    /// Oldest first. The last one ends with the span if the replica still leads.
    leaderships: VecDeque<Range<u64>>,
    leads: bool,
}

impl Window {
    /// Moves the end to `now_ms`. `counts` were served since the last call.
    fn advance(&mut self, now_ms: u64, leads: bool, counts: Counts) {
        let (since, now_ms) = (self.span.end, now_ms.max(self.span.end));
        match self.leaderships.back_mut() {
            Some(current) if self.leads => current.end = now_ms,
            _ if leads => self.leaderships.push_back(now_ms..now_ms),
            _ => {}
        }
        self.leads = leads;
        match self.samples.back_mut() {
            _ if counts == [0; 3] => {}
            Some((last, sum)) if now_ms - last.start < SAMPLE_MS_MIN => {
                (last.end, *sum) = (now_ms, plus(*sum, counts));
            }
            _ => self.samples.push_back((since..now_ms, counts)),
        }
        let mut start = self.span.start.max(now_ms.saturating_sub(WINDOW_MS));
        // A sample leaves with all its time, or the rate would depend on when the status is taken.
        while let Some((oldest, _)) = self.samples.front().filter(|(oldest, _)| oldest.start < start) {
            start = start.max(oldest.end);
            self.samples.pop_front();
        }
        self.leaderships.retain(|led| led.end >= start);
        self.span = start..now_ms;
    }

    fn total(&self) -> Option<ServedRequests> {
        let [reads, writes, bytes] = self.samples.iter().map(|(_, counts)| *counts).reduce(plus)?;
        let led_ms = self.leaderships.iter().map(|led| led.end - led.start.max(self.span.start)).sum();
        Some(ServedRequests { reads, writes, bytes, led_ms })
    }
}

fn plus(a: Counts, b: Counts) -> Counts {
    std::array::from_fn(|i| a[i].saturating_add(b[i]))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use evenkeel_cluster::Load;

    use super::*;

    #[test]
    fn the_rate_is_steady_across_a_transfer_and_irregular_statuses() {
        let start = Instant::now();
        let replicas = [Served::new(start), Served::new(start)];
        let leader_at = |ms: u64| usize::from(ms >= 45_300);
        let mut before = 0;
        for ms in (0..100_000).filter(|ms| ms % 1000 == 0 || ms % 7300 == 100 || *ms == 45_300) {
            let count = (ms - before) as usize / 10;
            replicas[leader_at(before)].add_writes(count, count * 50);
            replicas[leader_at(before)].add_reads(count * 2, 0);
            let now = start + Duration::from_millis(ms);
            let reports = [0, 1].map(|at| replicas[at].report(at == leader_at(ms), now));
            if ms >= 1000 {
                assert_eq!(
                    Load::of(reports.iter().flatten()),
                    Some(Load::per_second(200, 100, 5000)),
                    "{ms} ms"
                );
            }
            assert!(ms < 77_000 || reports[0].is_none(), "the old leader still reports at {ms} ms");
            before = ms;
        }
    }

    #[test]
    fn one_write_changes_the_report_twice() {
        let start = Instant::now();
        let served = Served::new(start);
        let mut reports = Vec::new();
        for second in 0..200 {
            if second == 60 {
                served.add_writes(1, 9);
            }
            reports.push(served.report(true, start + Duration::from_secs(second)).unwrap());
        }
        reports.dedup();
        let written = ServedRequests { reads: 0, writes: 1, bytes: 9, led_ms: WINDOW_MS };
        assert_eq!(reports, [ServedRequests::default(), written, ServedRequests::default()]);
    }
}
