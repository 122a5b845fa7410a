//! Counts who sends requests, and for which keys, over the last 25 to 30 seconds.
//!
//! Gateways count, because only they see each request once and know its caller. So it makes no difference which replica
//! serves a request, whether it fails, or whether the leader changes. [`crate::traffic_reports`] exchanges the counts.
//!
//! Keys are users' data. They leave this module only in a [`TrafficReport`], and in what [`of_cluster`] makes of those.

mod callers;
mod cluster;
mod sketch;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use evenkeel_cluster::LOAD_WINDOW;
use evenkeel_protocol::PartitionId;
use evenkeel_protocol::internal::v1::{CallerRequests, PartitionRequests, TrafficReport};
use evenkeel_protocol::v3::BatchOperation;
use foldhash::HashMap;
use parking_lot::Mutex;

use self::callers::Callers;
pub(crate) use self::callers::{ANONYMOUS, Counts};
pub(crate) use self::cluster::of_cluster;
use self::sketch::Sketch;
use crate::clock;

const BUCKET: Duration = Duration::from_secs(5);
/// The window has these, and the bucket that is being filled.
const CLOSED_BUCKETS: usize = (LOAD_WINDOW.as_secs() / BUCKET.as_secs()) as usize - 1;
/// Requests for different partitions seldom share a lock.
const STRIPES: usize = 64;

/// The sketches of the current bucket, by partition. An idle partition has none. It has a cache line of its own.
#[derive(Default)]
#[repr(align(64))]
struct Stripe(Mutex<HashMap<u32, Box<Sketch>>>);

struct Window {
    /// When each bucket began, and its summaries. Oldest first.
    closed: VecDeque<(Instant, Vec<PartitionRequests>)>,
    current_began: Instant,
}

/// One gateway's counts.
pub(crate) struct Meter {
    callers: Callers,
    stripes: Box<[Stripe]>,
    /// No request takes this lock.
    window: Mutex<Window>,
}

impl Meter {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            callers: Callers::new(),
            stripes: (0..STRIPES).map(|_| Stripe::default()).collect(),
            window: Mutex::new(Window { closed: VecDeque::new(), current_began: now }),
        }
    }

    pub(crate) fn count_caller(&self, name: &str, counts: Counts) {
        if counts != Counts::default() {
            self.callers.add(name, counts);
        }
    }

    /// For a request that is not a part of a stream. Those are counted together.
    pub(crate) fn count_bytes(&self, name: &str, bytes: usize) {
        self.count_caller(name, Counts { bytes: bytes as u64, ..Counts::default() });
    }

    /// Counts a request for a valid key that its caller may use.
    pub(crate) fn count_key(&self, partition: PartitionId, key: &[u8]) {
        let stripe = &self.stripes[partition.0 as usize % STRIPES];
        stripe.0.lock().entry(partition.0).or_default().add(key);
    }

    /// Each operation counts as a request.
    pub(crate) fn count_keys(&self, partition: PartitionId, operations: &[BatchOperation]) {
        operations.iter().filter_map(BatchOperation::key).for_each(|key| self.count_key(partition, key));
    }

    /// Moves the window on, for ever.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            tokio::time::sleep(BUCKET).await;
            self.rotate(clock::now());
        }
    }

    fn rotate(&self, now: Instant) {
        let mut window = self.window.lock();
        let mut summaries = Vec::new();
        for stripe in &self.stripes {
            let sketches = std::mem::take(&mut *stripe.0.lock());
            summaries.extend(sketches.iter().map(|(partition, sketch)| sketch.summary(*partition)));
        }
        let began = std::mem::replace(&mut window.current_began, now);
        window.closed.push_back((began, summaries));
        if window.closed.len() > CLOSED_BUCKETS {
            window.closed.pop_front();
        }
        self.callers.rotate(CLOSED_BUCKETS);
    }

    /// The counts of the window. Partitions are in the order of their ids.
    pub(crate) fn report(&self, now: Instant) -> TrafficReport {
        let window = self.window.lock();
        let mut current = Vec::new();
        for stripe in &self.stripes {
            current.extend(stripe.0.lock().iter().map(|(partition, sketch)| sketch.summary(*partition)));
        }
        let began = window.closed.front().map_or(window.current_began, |(began, _)| *began);
        TrafficReport {
            // Never 0, because an empty message stands for a missing report.
            window_ms: (now.saturating_duration_since(began).as_millis() as u64).max(1),
            callers: self.callers.in_window(),
            partitions: sketch::merge(window.closed.iter().flat_map(|(_, closed)| closed).chain(&current)),
        }
    }

    /// The values of the callers' metrics.
    pub(crate) fn totals(&self) -> Vec<CallerRequests> {
        self.callers.totals()
    }
}

#[cfg(test)]
mod tests;
