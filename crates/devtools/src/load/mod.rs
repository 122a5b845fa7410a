//! Write load. Each client has one write in flight, and sends the next when that completes and, if paced, is
//! due. Or it has many writes in flight on a stream ([`streamed`]), or as an open load ([`open_loop`]).
//!
//! Every client writes keys of its own, so that afterwards it knows exactly what each must hold (`ledger`).
//! The loader shares a machine with what it measures, so it keeps a few connections,
//! and does no work per write beyond a random value, some short locks and a histogram entry.

mod ack_gap;
mod keys;
mod latencies;
mod open_loop;
pub mod pacing;
pub mod skew;
mod streamed;
mod values;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU8, AtomicU64};
use std::time::{Duration, Instant};

use anyhow::anyhow;
use bytes::Bytes;
use evenkeel_client::{Client, ClientError};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::load::ack_gap::AckGap;
use crate::load::keys::KeySource;
pub use crate::load::keys::{Keys, keys_by_partition};
pub use crate::load::latencies::{Latencies, millis};
use crate::load::open_loop::write_on_schedule;
use crate::load::pacing::Pace;
use crate::load::skew::Skew;
use crate::load::streamed::write_streamed;
pub use crate::load::values::random_value;

const WARM_UP: Duration = Duration::from_secs(1);
/// Pause after a failure, so that a cluster that refuses is not asked again at once.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_millis(10);

/// What to write. By default, each client overwrites hot keys in all partitions, one call after the other.
#[derive(Clone, Debug, Default)]
pub struct LoadPlan {
    pub clients: usize,
    pub value_bytes: usize,
    pub partitions: u32,
    /// Prefix of every key.
    pub key_prefix: String,
    pub keys: Keys,
    /// The exponent of a Zipf distribution over partitions; `None` for an even load.
    pub skew: Option<f64>,
    /// Total writes per second; `None` for as fast as the cluster responds.
    pub per_second: Option<f64>,
    /// How many writes each client may have in flight: as calls if it is paced, and otherwise on a stream of its own.
    /// `None` for one call after the other.
    pub in_flight: Option<usize>,
}

/// Which histogram a latency goes to. A write that spans several phases counts for the last in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::FromRepr)]
#[repr(u8)]
pub enum Phase {
    Steady,
    /// Not counted.
    Unmeasured,
    /// A rebalance or failover is in progress.
    Change,
}

/// What is known of a key that only one client writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyLedger {
    /// Acknowledged writes.
    pub acknowledged: u64,
    /// Writes whose outcome is unknown.
    pub unknown: u64,
}

/// Longest gaps of one phase, in microseconds.
#[derive(Clone, Debug, Default)]
pub struct Gaps {
    pub overall_us: u64,
    /// By partition id, for those that were written to.
    pub partitions_us: BTreeMap<u32, u64>,
}

impl Gaps {
    /// The worst partition's gap, in milliseconds.
    pub fn worst_ms(&self) -> f64 {
        millis(self.partitions_us.values().copied().max().unwrap_or(0))
    }
}

/// What all clients did together.
#[derive(Debug, Default)]
pub struct LoadReport {
    /// Of the writes that were measured while nothing was done to the cluster.
    pub latencies: Latencies,
    /// The same, while something was done to it.
    pub latencies_in_change: Latencies,
    pub acknowledged: u64,
    pub failed: u64,
    /// The message of the last failure.
    pub last_failure: Option<String>,
    /// By key; only for hot keys.
    pub ledger: BTreeMap<Bytes, KeyLedger>,
}

#[derive(Debug)]
struct Shared {
    epoch: Instant,
    is_stopped: watch::Sender<bool>,
    /// A [`Phase`].
    phase: AtomicU8,
    acknowledged: AtomicU64,
    failed: AtomicU64,
    last_failure: Mutex<Option<String>>,
    overall: Mutex<AckGap>,
    /// Index 0 is partition 1.
    partitions: Vec<Mutex<AckGap>>,
    skew: Option<Skew>,
}

impl Shared {
    fn now_us(&self) -> u64 {
        u64::try_from(self.epoch.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    fn phase(&self) -> Phase {
        Phase::from_repr(self.phase.load(Relaxed)).unwrap_or(Phase::Unmeasured)
    }

    fn is_stopped(&self) -> bool {
        *self.is_stopped.borrow()
    }

    /// Records the start of a write to the partition with this index.
    fn sent(&self, partition: usize) -> Sent {
        let sent = Sent { partition, phase: self.phase(), at_us: self.now_us() };
        self.partitions[partition].lock().sent(sent.at_us);
        self.overall.lock().sent(sent.at_us);
        sent
    }

    /// Records the end of a write. Returns whether it was acknowledged.
    fn completed<T>(
        &self,
        sent: &Sent,
        result: Result<T, ClientError>,
        now_us: u64,
        report: &mut ClientReport,
    ) -> bool {
        if let Err(error) = result {
            self.partitions[sent.partition].lock().failed();
            self.overall.lock().failed();
            self.failed.fetch_add(1, Relaxed);
            *self.last_failure.lock() = Some(error.to_string());
            return false;
        }
        self.partitions[sent.partition].lock().acknowledged(now_us);
        self.overall.lock().acknowledged(now_us);
        self.acknowledged.fetch_add(1, Relaxed);
        let latency_us = now_us.saturating_sub(sent.at_us);
        match sent.phase.max(self.phase()) {
            Phase::Steady => report.latencies.0.saturating_record(latency_us),
            Phase::Unmeasured => {}
            Phase::Change => report.latencies_in_change.0.saturating_record(latency_us),
        }
        true
    }
}

/// A write in flight.
struct Sent {
    partition: usize,
    /// The time that its latency counts from.
    at_us: u64,
    phase: Phase,
}

#[derive(Debug, Default)]
struct ClientReport {
    latencies: Latencies,
    latencies_in_change: Latencies,
    ledger: BTreeMap<Bytes, KeyLedger>,
}

/// One client of a load.
struct Writer {
    client: Client,
    shared: Arc<Shared>,
    keys: KeySource,
    value_bytes: usize,
}

/// A write that has ended, with its key.
type Written = (Bytes, Sent, Result<(), ClientError>);

impl Writer {
    /// Writes the next key with a call. Its latency counts from `due_us`, if there is a schedule.
    async fn put(&self, due_us: Option<u64>) -> Written {
        let (key, partition) = self.keys.choose(self.shared.skew.as_ref());
        let mut sent = self.shared.sent(partition);
        sent.at_us = due_us.unwrap_or(sent.at_us);
        let result = self.client.put(key.clone(), random_value(self.value_bytes), None).await;
        (key, sent, result.map(drop))
    }

    /// Records the end of a write, in the ledger too. Returns whether it was acknowledged.
    fn record(&self, (key, sent, result): Written, report: &mut ClientReport) -> bool {
        let is_acknowledged = self.shared.completed(&sent, result, self.shared.now_us(), report);
        // A ledger of new keys would grow without bound.
        if matches!(self.keys, KeySource::Hot(_)) {
            let entry = report.ledger.entry(key).or_default();
            entry.acknowledged += u64::from(is_acknowledged);
            entry.unknown += u64::from(!is_acknowledged);
        }
        is_acknowledged
    }
}

/// A running load; dropping it stops it.
#[derive(Debug)]
pub struct Load {
    shared: Arc<Shared>,
    tasks: Vec<JoinHandle<ClientReport>>,
}

impl Load {
    /// Starts every client. Nothing is measured before [`Load::begin_measuring`].
    pub fn start(client: &Client, plan: &LoadPlan) -> anyhow::Result<Self> {
        if plan.partitions == 0 {
            return Err(anyhow!("the cluster has no partitions to write to; see `evenkeel status`"));
        }
        let shared = Arc::new(Shared {
            epoch: Instant::now(),
            is_stopped: watch::Sender::new(false),
            phase: AtomicU8::new(Phase::Unmeasured as u8),
            acknowledged: AtomicU64::new(0),
            failed: AtomicU64::new(0),
            last_failure: Mutex::new(None),
            overall: Mutex::new(AckGap::default()),
            partitions: (0..plan.partitions).map(|_| Mutex::new(AckGap::default())).collect(),
            skew: plan.skew.map(|exponent| Skew::new(exponent, plan.partitions)),
        });
        let pace = match plan.per_second {
            None => None,
            Some(per_second) => Some(Pace::new(per_second, plan.clients).ok_or_else(|| {
                anyhow!("{per_second} writes/s of {} clients is no load; give more of both", plan.clients)
            })?),
        };
        let mut tasks = Vec::with_capacity(plan.clients);
        for number in 0..plan.clients {
            let keys = KeySource::new(plan.keys, &plan.key_prefix, number, plan.partitions);
            let (client, shared) = (client.clone(), Arc::clone(&shared));
            let writer = Writer { client, shared, keys, value_bytes: plan.value_bytes };
            let schedule = pace.map(|pace| Schedule { pace, client: number, next: 0 });
            tasks.push(match (plan.in_flight, schedule) {
                (Some(in_flight), None) => tokio::spawn(write_streamed(writer, in_flight)),
                (Some(in_flight), Some(due)) => tokio::spawn(write_on_schedule(writer, due, in_flight)),
                (None, schedule) => tokio::spawn(write_in_a_loop(writer, schedule)),
            });
        }
        Ok(Self { shared, tasks })
    }

    /// Starts every client, and returns after the warm-up.
    pub async fn warmed_up(client: &Client, plan: &LoadPlan) -> anyhow::Result<Self> {
        let load = Self::start(client, plan)?;
        tokio::time::sleep(WARM_UP).await;
        Ok(load)
    }

    /// Returns a function that gives the time since this call, and the writes acknowledged per second of it.
    pub fn meter(&self) -> impl Fn() -> (Duration, f64) + use<> {
        let shared = Arc::clone(&self.shared);
        let began = Instant::now();
        let before = self.acknowledged();
        move || {
            let elapsed = began.elapsed();
            (elapsed, (shared.acknowledged.load(Relaxed) - before) as f64 / elapsed.as_secs_f64())
        }
    }

    /// Waits for this long, and returns the writes acknowledged per second meanwhile.
    pub async fn rate_over(&self, time: Duration) -> f64 {
        let meter = self.meter();
        tokio::time::sleep(time).await;
        meter().1
    }

    /// From now on latencies count, and gaps are measured from scratch.
    pub fn begin_measuring(&self) {
        self.take_gaps();
        self.begin(Phase::Steady);
    }

    /// From now on latencies count as this phase's.
    pub fn begin(&self, phase: Phase) {
        self.shared.phase.store(phase as u8, Relaxed);
    }

    /// Writes acknowledged since the start.
    pub fn acknowledged(&self) -> u64 {
        self.shared.acknowledged.load(Relaxed)
    }

    /// Writes that were acknowledged or have failed since the start.
    pub fn responded(&self) -> u64 {
        self.acknowledged() + self.shared.failed.load(Relaxed)
    }

    /// The longest gaps since the last call.
    pub fn take_gaps(&self) -> Gaps {
        let now_us = self.shared.now_us();
        let partitions = self.shared.partitions.iter().zip(1..);
        let gap_of = |(gap, id): (&Mutex<AckGap>, u32)| Some((id, gap.lock().take_longest(now_us)?));
        Gaps {
            overall_us: self.shared.overall.lock().take_longest(now_us).unwrap_or(0),
            partitions_us: partitions.filter_map(gap_of).collect(),
        }
    }

    /// Lets every client finish its write, and gathers what they did.
    pub async fn stop(mut self) -> anyhow::Result<LoadReport> {
        self.shared.is_stopped.send_replace(true);
        let mut all = LoadReport::default();
        for task in std::mem::take(&mut self.tasks) {
            let report = task.await?;
            all.latencies.0.add(report.latencies.0)?;
            all.latencies_in_change.0.add(report.latencies_in_change.0)?;
            all.ledger.extend(report.ledger);
        }
        all.acknowledged = self.acknowledged();
        all.failed = self.shared.failed.load(Relaxed);
        all.last_failure = self.shared.last_failure.lock().take();
        Ok(all)
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.shared.is_stopped.send_replace(true);
    }
}

/// One client's writes in a schedule.
struct Schedule {
    pace: Pace,
    client: usize,
    next: u64,
}

impl Schedule {
    /// Waits until the next write is due, unless the load is stopped before. Does not wait if it is due
    /// already. Returns when it is due, in microseconds.
    async fn wait(&mut self, shared: &Shared) -> u64 {
        let due = self.pace.due(self.client, self.next);
        self.next += 1;
        let mut is_stopped = shared.is_stopped.subscribe();
        let stopped = is_stopped.wait_for(|is_stopped| *is_stopped);
        let _ = tokio::time::timeout_at((shared.epoch + due).into(), stopped).await;
        u64::try_from(due.as_micros()).unwrap_or(u64::MAX)
    }
}

async fn write_in_a_loop(writer: Writer, mut schedule: Option<Schedule>) -> ClientReport {
    let mut report = ClientReport::default();
    loop {
        let due_us = match &mut schedule {
            Some(schedule) => Some(schedule.wait(&writer.shared).await),
            None => None,
        };
        if writer.shared.is_stopped() {
            return report;
        }
        if !writer.record(writer.put(due_us).await, &mut report) {
            tokio::time::sleep(PAUSE_AFTER_FAILURE).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_admin::testing::FakeGateway;

    use super::*;

    fn plan(per_second: Option<f64>) -> LoadPlan {
        let key_prefix = "t-".into();
        let in_flight = None;
        LoadPlan {
            clients: 4,
            value_bytes: 16,
            partitions: 3,
            key_prefix,
            keys: Keys::Hot,
            skew: None,
            per_second,
            in_flight,
        }
    }

    async fn until_acknowledged(load: &Load, writes: u64) {
        let began = std::time::Instant::now();
        while load.acknowledged() < writes {
            assert!(began.elapsed() < Duration::from_secs(60), "{} of {writes} writes", load.acknowledged());
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn paced_load_keeps_its_rate_and_separates_phases() {
        let gateway = FakeGateway::default();
        let (began, per_second) = (Instant::now(), 400.0);
        let load = Load::start(&gateway.client().await, &plan(Some(per_second))).unwrap();
        until_acknowledged(&load, 20).await;
        load.begin_measuring();
        until_acknowledged(&load, 40).await;
        load.begin(Phase::Change);
        until_acknowledged(&load, 60).await;
        let report = load.stop().await.unwrap();
        let due = began.elapsed().as_secs_f64() * per_second;
        assert!(report.acknowledged as f64 <= due + 4.0, "{} where {due} were due", report.acknowledged);
        assert!(!report.latencies.0.is_empty() && !report.latencies_in_change.0.is_empty());
        let measured = report.latencies.0.len() + report.latencies_in_change.0.len();
        assert!(measured <= report.acknowledged - 16, "{measured} of {}", report.acknowledged);
        assert!(Load::start(&gateway.client().await, &plan(Some(0.0))).is_err());
    }

    #[tokio::test]
    async fn stop_does_not_wait_for_the_next_due_write() {
        let gateway = FakeGateway::default();
        // The second is due after 100 s.
        let load = Load::start(&gateway.client().await, &plan(Some(0.01))).unwrap();
        until_acknowledged(&load, 1).await;
        let stopped = tokio::time::timeout(Duration::from_secs(30), load.stop()).await;
        assert_eq!(stopped.unwrap().unwrap().acknowledged, 1);
    }

    #[tokio::test]
    async fn a_streamed_load_counts_every_write_once() {
        let gateway = FakeGateway::default();
        let plan = LoadPlan { in_flight: Some(8), ..plan(None) };
        let load = Load::start(&gateway.client().await, &plan).unwrap();
        load.begin_measuring();
        until_acknowledged(&load, 500).await;
        let report = load.stop().await.unwrap();
        assert_eq!((report.failed, report.last_failure), (0, None));
        assert_eq!(gateway.puts.load(Relaxed), report.acknowledged);
        assert_eq!(gateway.records.lock().values().map(|r| r.version).sum::<u64>(), report.acknowledged);
        assert!(report.latencies.0.len() <= report.acknowledged);
    }

    #[tokio::test]
    async fn an_open_load_goes_on_beside_writes_that_hang() {
        let gateway = FakeGateway::default();
        gateway.hang_for.store(1, Relaxed);
        let plan = LoadPlan { clients: 1, in_flight: Some(4), ..plan(Some(200.0)) };
        let mut options = evenkeel_client::Options::new([gateway.serve().await]);
        (options.attempt_timeout, options.call_timeout) =
            (Duration::from_secs(600), Duration::from_secs(600));
        let load = Load::start(&Client::new(options).unwrap(), &plan).unwrap();
        until_acknowledged(&load, 20).await;
        assert_eq!(gateway.hang_for.load(Relaxed), 0, "one write has no response");
    }

    #[tokio::test]
    async fn ledger_matches_the_stored_versions() {
        let gateway = FakeGateway::default();
        let load = Load::start(&gateway.client().await, &plan(None)).unwrap();
        load.begin_measuring();
        until_acknowledged(&load, 200).await;
        assert_eq!(load.take_gaps().partitions_us.len(), 3);
        let report = load.stop().await.unwrap();
        assert_eq!((report.failed, report.last_failure), (0, None));
        assert!(!report.latencies.0.is_empty());
        let records = gateway.records.lock();
        assert_eq!(records.len(), report.ledger.len());
        for (key, known) in &report.ledger {
            assert_eq!(records[key].version, known.acknowledged, "{key:?}");
        }
        assert_eq!(report.ledger.values().map(|known| known.acknowledged).sum::<u64>(), report.acknowledged);
    }
}
