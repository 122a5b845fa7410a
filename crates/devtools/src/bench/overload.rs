//! `evenkeel bench overload`: a cluster's throughput under several times its capacity.
//!
//! It starts a temporary cluster and measures its peak with a closed loop of clients. Then an open loop sends
//! writes at a multiple of that rate, each when it is due, through a client and so on its stream. Every write that
//! is rejected must be rejected as overload. Under overload a cluster should achieve about its peak, hold no more memory
//! than its limits allow, and keep the leases of another client.
//!
//! Two effects could be mistaken for the cost of overload. Sending takes more CPU at higher rates, so the
//! cluster has dedicated processors. And capacity changes as tables fill, so the peak is measured again
//! afterwards, which also shows whether the cluster recovers.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use anyhow::anyhow;
use clap::Args;
use evenkeel_admin::client::http::Http;
use evenkeel_admin::client::metrics_text::samples;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::note;
use evenkeel_admin::process::file_limit;
use evenkeel_client::{Client, ClientError, Options};
use evenkeel_cluster::health::queries::all_led;
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::Code;

use crate::bench::own_cluster::on_own_cluster;
use crate::bench::processors::Processors;
use crate::load::pacing::Pace;
use crate::load::{Latencies, random_value};
use crate::local_cluster::LocalCluster;

const WARM_UP: Duration = Duration::from_secs(2);
/// How often writes that are due are sent, together.
const TICK: Duration = Duration::from_millis(1);
/// Sessions that a light client holds during the flood, and their TTL.
const LEASES: usize = 10;
const LEASE_TTL: Duration = Duration::from_secs(5);
/// The rate has collapsed below this share of the peak, or of the offered rate if that is lower.
const COLLAPSED_BELOW: f64 = 0.5;
/// Different keys that are written.
const KEYS: u64 = 10_000;
const MEMORY_INTERVAL: Duration = Duration::from_millis(500);
/// Each write of the open loop has this deadline. A later response is of no use to its caller, and counts as late.
const DEADLINE: Duration = Duration::from_secs(1);

#[derive(Args, Debug)]
pub struct OverloadBenchArgs {
    /// Offered load, as a multiple of the peak
    #[arg(long, default_value_t = 4.0, value_name = "TIMES")]
    overload: f64,
    /// Offered writes per second, instead of a multiple of the peak
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,
    /// Clients of the closed loop that finds the peak, each with one write in flight
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..=16_384))]
    clients: u32,
    /// Seconds to measure each phase
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Size of each value
    #[arg(long, default_value_t = 4096)]
    value_bytes: usize,
    /// Brokers of the cluster
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=20))]
    brokers: u32,
    /// Partitions of the cluster
    #[arg(long, default_value_t = 12, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    partitions: u32,
    /// Processors for the load generator, the others are the cluster's; 0 shares all [default: a third]
    #[arg(long, value_name = "N")]
    loader_cores: Option<usize>,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

pub async fn run(args: OverloadBenchArgs) -> Result<(), Failure> {
    file_limit::raise();
    let processors = Processors::divide(args.loader_cores).map_err(|error| {
        Failure::usage(format!("--loader-cores: {error}; give fewer, or 0 to let both share all"))
    })?;
    let start = |plan| {
        processors.start(|| LocalCluster::start(plan)).map_err(|error| {
            anyhow!("cannot choose processors: {error}; --loader-cores 0 leaves the choice to the system")
        })?
    };
    let measure = async |cluster: &mut LocalCluster| measure(&args, cluster, processors.clone()).await;
    let measured = on_own_cluster(args.brokers, args.partitions, start, measure).await?;
    args.output.show(|| measured.to_text(), || measured.to_json())?;
    measured.verdict().map_err(|problem| Failure::new(1, problem))
}

/// The outcome of the writes of one phase. The field names are published.
#[derive(Clone, Debug, Default, Serialize)]
struct Phase {
    acknowledged_per_s: f64,
    refused_per_s: f64,
    /// Writes whose callers did not learn the outcome within the deadline.
    late_per_s: f64,
    offered_per_s: f64,
    failed: u64,
    #[serde(skip)]
    last_failure: Option<String>,
    p50_ms: f64,
    p99_ms: f64,
    /// Largest memory use of the gateway, and of any broker.
    gateway_memory_bytes: f64,
    broker_memory_bytes: f64,
    /// Processors that the gateway and the brokers used together, and those that this process used.
    cluster_cores: f64,
    loader_cores: f64,
}

impl Phase {
    /// Writes acknowledged per second and processor that the cluster used.
    fn acknowledged_per_core_second(&self) -> f64 {
        self.acknowledged_per_s / self.cluster_cores
    }
}

struct Measured {
    peak_before: Phase,
    overload: Phase,
    peak_after: Phase,
    leases_lost: usize,
    processors: Processors,
}

impl Measured {
    fn phases(&self) -> [(&'static str, &Phase); 3] {
        [("peak before", &self.peak_before), ("overload", &self.overload), ("peak after", &self.peak_after)]
    }

    fn failed(&self) -> u64 {
        self.phases().iter().map(|(_, phase)| phase.failed).sum()
    }

    fn verdict(&self) -> Result<(), String> {
        let possible = self.mean_peak(|peak| peak.acknowledged_per_s).min(self.overload.offered_per_s);
        let kept = self.overload.acknowledged_per_s;
        if self.failed() > 0 {
            Err(format!("{} writes failed for reasons other than overload", self.failed()))
        } else if self.leases_lost > 0 {
            Err(format!("a light client lost {} of its {LEASES} leases", self.leases_lost))
        } else if kept < COLLAPSED_BELOW * possible {
            Err(format!("the rate collapsed: {kept:.0} of {possible:.0} writes/s were acknowledged in time"))
        } else {
            Ok(())
        }
    }

    /// The mean over both peaks.
    fn mean_peak(&self, of: impl Fn(&Phase) -> f64) -> f64 {
        f64::midpoint(of(&self.peak_before), of(&self.peak_after))
    }

    fn share_of_peak(&self) -> f64 {
        self.overload.acknowledged_per_s / self.mean_peak(|peak| peak.acknowledged_per_s)
    }

    /// The same, relative to the processors that the cluster used: a loader that shares them takes some of
    /// them away.
    fn share_of_peak_per_core(&self) -> f64 {
        self.overload.acknowledged_per_core_second() / self.mean_peak(Phase::acknowledged_per_core_second)
    }

    fn to_text(&self) -> String {
        let line = |(name, phase): (&str, &Phase)| {
            format!(
                "{name:11}  offered {:7.0}/s   acknowledged {:7.0}/s   refused {:7.0}/s   late {:7.0}/s   p50 {:6.1} ms   \
                 p99 {:6.1} ms   gateway {:4.0} MiB   broker {:4.0} MiB   cores: cluster {:4.2}, loader {:4.2}",
                phase.offered_per_s,
                phase.acknowledged_per_s,
                phase.refused_per_s,
                phase.late_per_s,
                phase.p50_ms,
                phase.p99_ms,
                phase.gateway_memory_bytes / 1048576.0,
                phase.broker_memory_bytes / 1048576.0,
                phase.cluster_cores,
                phase.loader_cores,
            )
        };
        let last_failure = self.phases().into_iter().rev().find_map(|(_, phase)| phase.last_failure.as_ref());
        let failure = last_failure.map(|failure| format!("\nthe last: {failure}")).unwrap_or_default();
        let per_core = match self.processors.are_shared() {
            true => format!(
                ", {:.0} % of it for each core that the loader left to the cluster",
                self.share_of_peak_per_core() * 100.0
            ),
            false => String::new(),
        };
        format!(
            "{}\n{}\n{:.0} % of the peak at {:.1} times its load{per_core}; {} writes failed for reasons other than \
             overload{failure}",
            self.phases().map(line).join("\n"),
            self.processors,
            self.share_of_peak() * 100.0,
            self.overload.offered_per_s / self.mean_peak(|peak| peak.acknowledged_per_s),
            self.failed(),
        )
    }

    fn to_json(&self) -> serde_json::Value {
        json!({
            "peak_before": self.peak_before, "overload": self.overload,
            "peak_after": self.peak_after, "share_of_peak": self.share_of_peak(),
            "share_of_peak_per_core": self.share_of_peak_per_core(), "processors": self.processors,
            "leases_lost": self.leases_lost,
        })
    }
}

async fn measure(
    args: &OverloadBenchArgs,
    cluster: &LocalCluster,
    processors: Processors,
) -> Result<Measured, Failure> {
    let client = cluster.client(1)?;
    cluster.wait_for(&client, "leaders", |_| true, all_led).await?;
    let shared = Arc::new(Shared::new(cluster.gateway_address(), args.value_bytes)?);
    let length = Duration::from_secs(args.seconds);
    let peak = async || {
        let clients = (0..args.clients).map(|_| closed_loop(Arc::clone(&shared))).collect();
        phase(&shared, cluster, length, clients).await
    };
    let peak_before = peak().await?;
    let rate = args.rate.map_or(args.overload * peak_before.acknowledged_per_s, f64::from);
    let pace = Pace::new(rate, 1).ok_or_else(|| anyhow!("{rate} writes/s are no load"))?;
    note(format_args!("peak {:.0} writes/s; now offering {rate:.0}/s", peak_before.acknowledged_per_s));
    let leases: Vec<_> = (0..LEASES).map(|_| client.session(LEASE_TTL)).collect();
    for (number, lease) in leases.iter().enumerate() {
        lease.put(format!("lease-{number}"), "", None).await.map_err(|error| anyhow!(error))?;
    }
    let crowd = std::iter::once(open_loop(Arc::clone(&shared), pace)).collect();
    let overload = phase(&shared, cluster, length, crowd).await?;
    let leases_lost = leases.into_iter().filter(|lease| lease.lease_left().is_zero()).count();
    Ok(Measured { peak_before, overload, peak_after: peak().await?, leases_lost, processors })
}

struct Shared {
    /// For the closed loop, and with [`DEADLINE`] for the open one.
    clients: [Client; 2],
    value_bytes: usize,
    counts: Mutex<Counts>,
    sent: AtomicU64,
    /// Ends the clients of a phase, once they have their responses.
    is_over: AtomicBool,
}

impl Shared {
    fn new(gateway: String, value_bytes: usize) -> Result<Self, Failure> {
        let options = Options::new([gateway]);
        let client = |options| Client::new(options).map_err(|error| anyhow!(error));
        let clients = [client(options.clone())?, client(Options { call_timeout: DEADLINE, ..options })?];
        Ok(Self { clients, value_bytes, counts: Mutex::default(), sent: 0.into(), is_over: false.into() })
    }
}

#[derive(Default)]
struct Counts {
    acknowledged: u64,
    refused: u64,
    late: u64,
    failed: u64,
    last_failure: Option<String>,
    latencies: Latencies,
}

/// Warms up, measures, and watches every process meanwhile.
async fn phase(
    shared: &Shared,
    cluster: &LocalCluster,
    length: Duration,
    clients: JoinSet<()>,
) -> Result<Phase, Failure> {
    tokio::time::sleep(WARM_UP).await;
    let brokers = cluster.plan.ports.brokers.iter().map(|(_, port)| format!("http://127.0.0.1:{port}"));
    let monitored: Vec<String> = std::iter::once(cluster.monitoring_url()).chain(brokers).collect();
    let http = Http::default();
    let before = usages(&http, &monitored).await?;
    let own = own_cpu_seconds()?;
    let (began, sent) = (Instant::now(), shared.sent.load(Relaxed));
    *shared.counts.lock() = Counts::default();
    let mut phase = Phase::default();
    let (mut after, mut watched) = (before.clone(), Duration::ZERO);
    let is_silent = || {
        let counts = shared.counts.lock();
        counts.acknowledged + counts.refused + counts.late + counts.failed == 0
    };
    // Disks may stall for as long as that.
    while began.elapsed() < length || is_silent() {
        let left = length.saturating_sub(began.elapsed());
        tokio::time::sleep(if left.is_zero() { MEMORY_INTERVAL } else { MEMORY_INTERVAL.min(left) }).await;
        // A process that is too busy to respond now is asked again.
        if let Ok(usages) = usages(&http, &monitored).await {
            (after, watched) = (usages, began.elapsed());
        }
        phase.gateway_memory_bytes = phase.gateway_memory_bytes.max(after[0].bytes);
        phase.broker_memory_bytes =
            after[1..].iter().fold(phase.broker_memory_bytes, |most, broker| most.max(broker.bytes));
    }
    let seconds = began.elapsed().as_secs_f64();
    if watched.is_zero() {
        return Err(anyhow!("a process of the cluster served no metrics during the phase").into());
    }
    let cpu_seconds = |usages: &[Usage]| usages.iter().map(|usage| usage.cpu_seconds).sum::<f64>();
    phase.cluster_cores = (cpu_seconds(&after) - cpu_seconds(&before)) / watched.as_secs_f64();
    phase.loader_cores = (own_cpu_seconds()? - own) / seconds;
    phase.offered_per_s = (shared.sent.load(Relaxed) - sent) as f64 / seconds;
    let (acknowledged, refused, late) = {
        let counts = shared.counts.lock();
        (counts.acknowledged, counts.refused, counts.late)
    };
    phase.acknowledged_per_s = acknowledged as f64 / seconds;
    phase.refused_per_s = refused as f64 / seconds;
    phase.late_per_s = late as f64 / seconds;
    let phase = finish_phase(phase, shared, clients).await;
    if acknowledged + late == 0 {
        let why = phase.last_failure.as_deref().unwrap_or("all were refused");
        return Err(anyhow!("no write was acknowledged ({why})").into());
    }
    Ok(phase)
}

/// Stops the clients, then adds latencies and failures: the slowest writes, and those that never complete,
/// are still in flight when a phase ends.
async fn finish_phase(phase: Phase, shared: &Shared, mut clients: JoinSet<()>) -> Phase {
    shared.is_over.store(true, Relaxed);
    while clients.join_next().await.is_some() {}
    shared.is_over.store(false, Relaxed);
    let counts = shared.counts.lock();
    Phase {
        failed: counts.failed,
        last_failure: counts.last_failure.clone(),
        p50_ms: counts.latencies.ms_at(0.5),
        p99_ms: counts.latencies.ms_at(0.99),
        ..phase
    }
}

/// What a process of the cluster has used of the machine.
#[derive(Clone)]
struct Usage {
    /// In RAM.
    bytes: f64,
    cpu_seconds: f64,
}

async fn usages(http: &Http, monitored: &[String]) -> Result<Vec<Usage>, Failure> {
    let scrapes = monitored.iter().map(async |url| {
        let text = http.get(&format!("{url}/actuator/prometheus")).await?.text();
        let value = |name| samples(&text, name).iter().map(|sample| sample.value).sum();
        Ok(Usage {
            bytes: value("process_resident_memory_bytes"),
            cpu_seconds: value("process_cpu_seconds_total"),
        })
    });
    futures::future::try_join_all(scrapes).await
}

fn own_cpu_seconds() -> Result<f64, Failure> {
    let usage = evenkeel_server::process_metrics::Usage::now();
    Ok(usage.map_err(|error| anyhow!("/proc/self/stat: {error}"))?.cpu_seconds)
}

async fn closed_loop(shared: Arc<Shared>) {
    while !shared.is_over.load(Relaxed) {
        let number = shared.sent.fetch_add(1, Relaxed);
        put(&shared, number, false).await;
    }
}

async fn open_loop(shared: Arc<Shared>, pace: Pace) {
    let began = Instant::now();
    let mut tick = tokio::time::interval(TICK);
    let mut nth = 0;
    let mut in_flight = JoinSet::new();
    while !shared.is_over.load(Relaxed) {
        tick.tick().await;
        while in_flight.try_join_next().is_some() {}
        while pace.due(0, nth) <= began.elapsed() {
            nth += 1;
            let number = shared.sent.fetch_add(1, Relaxed);
            let shared = Arc::clone(&shared);
            in_flight.spawn(async move { put(&shared, number, true).await });
        }
    }
    while in_flight.join_next().await.is_some() {}
}

/// Makes one write, and counts its outcome.
async fn put(shared: &Shared, number: u64, has_deadline: bool) {
    let key = format!("overload-{}", number % KEYS);
    let value = random_value(shared.value_bytes);
    let sent_at = Instant::now();
    let response = shared.clients[usize::from(has_deadline)].put(key, value, None).await;
    let mut counts = shared.counts.lock();
    match response {
        Ok(_) if has_deadline && sent_at.elapsed() >= DEADLINE => counts.late += 1,
        Ok(_) => {
            counts.acknowledged += 1;
            let us = u64::try_from(sent_at.elapsed().as_micros()).unwrap_or(u64::MAX);
            counts.latencies.0.saturating_record(us);
        }
        Err(error) if has_deadline && error.outcome_is_unknown() => counts.late += 1,
        // It has waited in the client, unsent.
        Err(ClientError::DeadlineExceeded { attempts: 0, .. }) => counts.refused += 1,
        Err(error) if error.code() == Some(Code::ResourceExhausted) => counts.refused += 1,
        Err(error) => {
            counts.failed += 1;
            counts.last_failure = Some(error.to_string());
        }
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_admin::testing::FakeGateway;

    use super::*;

    async fn with_hanging_writes(count: u64) -> Arc<Shared> {
        let gateway = FakeGateway::default();
        gateway.hang_for.store(count, Relaxed);
        Arc::new(Shared::new(gateway.serve().await, 1).unwrap())
    }

    #[tokio::test]
    async fn a_write_that_misses_its_deadline_is_late() {
        let shared = with_hanging_writes(u64::MAX).await;
        put(&shared, 0, true).await;
        let counts = shared.counts.lock();
        assert_eq!((counts.late, counts.acknowledged, counts.failed), (1, 0, 0));
    }

    #[tokio::test]
    async fn writes_without_a_response_count_as_failed() {
        let shared = with_hanging_writes(u64::MAX).await;
        let clients = (0..3).map(|_| closed_loop(Arc::clone(&shared))).collect();
        while shared.sent.load(Relaxed) < 3 {
            tokio::task::yield_now().await;
        }
        // The test need not wait as long as those clients do.
        tokio::time::pause();
        let phase = finish_phase(Phase::default(), &shared, clients).await;
        assert_eq!(phase.failed, 3, "{phase:?}");
    }

    #[test]
    fn a_lost_lease_or_a_collapse_fails_the_benchmark() {
        let phase = |offered_per_s, acknowledged_per_s| Phase {
            offered_per_s,
            acknowledged_per_s,
            ..Phase::default()
        };
        for (overload, leases_lost, problem) in [
            (phase(2_000.0, 600.0), 0, ""),
            (phase(200.0, 200.0), 0, ""),
            (phase(2_000.0, 400.0), 0, "the rate collapsed: 400 of 1000 writes/s were acknowledged in time"),
            (phase(2_000.0, 900.0), 1, "a light client lost 1 of its 10 leases"),
        ] {
            let (peak_before, peak_after) = (phase(900.0, 900.0), phase(1_100.0, 1_100.0));
            let processors = Processors::divide(Some(0)).unwrap();
            let measured = Measured { peak_before, overload, peak_after, leases_lost, processors };
            assert_eq!(measured.verdict().err().unwrap_or_default(), problem);
        }
    }
}
