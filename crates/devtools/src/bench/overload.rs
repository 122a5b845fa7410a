//! `evenkeel bench overload`: a cluster's throughput under several times its capacity.
//!
//! It starts a temporary cluster and measures its peak with a closed loop of clients. Then an open loop sends
//! writes at a multiple of that rate, each once and when it is due, like many independent clients. Every
//! write that the gateway rejects must be rejected as overload, with a retry delay. Under overload a cluster
//! should achieve about its peak, and hold no more memory than its limits allow.
//!
//! Two effects could be mistaken for the cost of overload. Sending takes more CPU at higher rates, so the
//! cluster has dedicated processors. And capacity changes as tables fill, so the peak is measured again
//! afterwards, which also shows whether the cluster recovers.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use anyhow::anyhow;
use bytes::Bytes;
use clap::Args;
use evenkeel_admin::client::http::Http;
use evenkeel_admin::client::metrics_text::samples;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::note;
use evenkeel_admin::process::file_limit;
use evenkeel_cluster::health::queries::all_led;
use evenkeel_protocol::v1::PutRequest;
use evenkeel_protocol::v1::records_client::RecordsClient;
use hdrhistogram::Histogram;
use parking_lot::Mutex;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::Code;
use tonic::transport::{Channel, Endpoint};
use tonic_types::StatusExt;

use crate::bench::own_cluster::on_own_cluster;
use crate::bench::processors::Processors;
use crate::load::pacing::Pace;
use crate::load::random_value;
use crate::local_cluster::LocalCluster;

const WARM_UP: Duration = Duration::from_secs(2);
/// How often writes that are due are sent, together.
const TICK: Duration = Duration::from_millis(1);
/// HTTP/2 connections that the writes are spread over.
const CONNECTIONS: usize = 8;
/// Most writes in flight. More would measure this process and not the cluster.
const IN_FLIGHT_MAX: usize = 100_000;
/// Different keys that are written.
const KEYS: u64 = 10_000;
const MEMORY_INTERVAL: Duration = Duration::from_millis(500);
/// Each write of the open loop has this deadline. A later response is of no use to its caller, and counts as late.
const DEADLINE: Duration = Duration::from_secs(1);
/// A write without a response by then has failed.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// Longest latency that the histogram distinguishes, in microseconds.
const LATENCY_US_MAX: u64 = 60_000_000;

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
    match measured.failed() {
        0 => Ok(()),
        failed => Err(Failure::new(1, format!("{failed} writes failed for reasons other than overload"))),
    }
}

/// The outcome of the writes of one phase.
#[derive(Clone, Debug, Default)]
struct Phase {
    acknowledged_per_s: f64,
    refused_per_s: f64,
    /// Writes whose callers did not learn the outcome within the deadline.
    late_per_s: f64,
    offered_per_s: f64,
    failed: u64,
    last_failure: Option<String>,
    p50_ms: f64,
    p99_ms: f64,
    /// Largest memory use of the gateway, and of any broker.
    gateway_bytes: f64,
    broker_bytes: f64,
    /// Processors that the gateway and the brokers used together, and those that this process used.
    cluster_cores: f64,
    own_cores: f64,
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
    processors: Processors,
}

impl Measured {
    fn phases(&self) -> [(&'static str, &Phase); 3] {
        [("peak before", &self.peak_before), ("overload", &self.overload), ("peak after", &self.peak_after)]
    }

    fn failed(&self) -> u64 {
        self.phases().iter().map(|(_, phase)| phase.failed).sum()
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
                phase.gateway_bytes / 1048576.0,
                phase.broker_bytes / 1048576.0,
                phase.cluster_cores,
                phase.own_cores,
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
        let phase = |phase: &Phase| {
            json!({
                "offered_per_s": phase.offered_per_s, "acknowledged_per_s": phase.acknowledged_per_s,
                "refused_per_s": phase.refused_per_s, "failed": phase.failed, "p50_ms": phase.p50_ms,
                "p99_ms": phase.p99_ms, "gateway_memory_bytes": phase.gateway_bytes,
                "broker_memory_bytes": phase.broker_bytes, "cluster_cores": phase.cluster_cores,
                "loader_cores": phase.own_cores, "late_per_s": phase.late_per_s,
            })
        };
        json!({
            "peak_before": phase(&self.peak_before), "overload": phase(&self.overload),
            "peak_after": phase(&self.peak_after), "share_of_peak": self.share_of_peak(),
            "share_of_peak_per_core": self.share_of_peak_per_core(), "processors": self.processors,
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
    let endpoint = Endpoint::from_shared(format!("http://{}", cluster.gateway_address()))
        .map_err(|error| anyhow!(error))?
        .tcp_nodelay(true);
    let shared = Arc::new(Shared {
        channels: (0..CONNECTIONS).map(|_| RecordsClient::new(endpoint.connect_lazy())).collect(),
        value_bytes: args.value_bytes,
        counts: Mutex::new(Counts::new()?),
        sent: AtomicU64::new(0),
        is_over: AtomicBool::new(false),
    });
    let length = Duration::from_secs(args.seconds);
    let peak = async || {
        let clients = (0..args.clients).map(|_| closed_loop(Arc::clone(&shared))).collect();
        phase(&shared, cluster, length, clients).await
    };
    let peak_before = peak().await?;
    let rate = args.rate.map_or(args.overload * peak_before.acknowledged_per_s, f64::from);
    let pace = Pace::new(rate, 1).ok_or_else(|| anyhow!("{rate} writes/s are no load"))?;
    note(format_args!("peak {:.0} writes/s; now offering {rate:.0}/s", peak_before.acknowledged_per_s));
    let crowd = std::iter::once(open_loop(Arc::clone(&shared), pace)).collect();
    let overload = phase(&shared, cluster, length, crowd).await?;
    Ok(Measured { peak_before, overload, peak_after: peak().await?, processors })
}

struct Shared {
    channels: Vec<RecordsClient<Channel>>,
    value_bytes: usize,
    counts: Mutex<Counts>,
    sent: AtomicU64,
    /// Ends the clients of a phase, once they have their responses.
    is_over: AtomicBool,
}

struct Counts {
    acknowledged: u64,
    refused: u64,
    late: u64,
    failed: u64,
    last_failure: Option<String>,
    latencies: Histogram<u64>,
}

impl Counts {
    fn new() -> Result<Self, Failure> {
        let latencies = Histogram::new_with_bounds(1, LATENCY_US_MAX, 3).map_err(|error| anyhow!(error))?;
        Ok(Self { acknowledged: 0, refused: 0, late: 0, failed: 0, last_failure: None, latencies })
    }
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
    *shared.counts.lock() = Counts::new()?;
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
        phase.gateway_bytes = phase.gateway_bytes.max(after[0].bytes);
        phase.broker_bytes =
            after[1..].iter().fold(phase.broker_bytes, |most, broker| most.max(broker.bytes));
    }
    let seconds = began.elapsed().as_secs_f64();
    if watched.is_zero() {
        return Err(anyhow!("a process of the cluster served no metrics during the phase").into());
    }
    let cpu_seconds = |usages: &[Usage]| usages.iter().map(|usage| usage.cpu_seconds).sum::<f64>();
    phase.cluster_cores = (cpu_seconds(&after) - cpu_seconds(&before)) / watched.as_secs_f64();
    phase.own_cores = (own_cpu_seconds()? - own) / seconds;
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
    let latency_ms = |quantile| counts.latencies.value_at_quantile(quantile) as f64 / 1e3;
    Phase {
        failed: counts.failed,
        last_failure: counts.last_failure.clone(),
        p50_ms: latency_ms(0.5),
        p99_ms: latency_ms(0.99),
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
        put(&shared, number, None).await;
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
            if in_flight.len() >= IN_FLIGHT_MAX {
                let mut counts = shared.counts.lock();
                counts.failed += 1;
                counts.last_failure = Some(format!("{IN_FLIGHT_MAX} writes have no response"));
                continue;
            }
            let shared = Arc::clone(&shared);
            in_flight.spawn(async move { put(&shared, number, Some(DEADLINE)).await });
        }
    }
    while in_flight.join_next().await.is_some() {}
}

/// Sends one write once, and counts its outcome.
async fn put(shared: &Shared, number: u64, deadline: Option<Duration>) {
    let request = PutRequest {
        key: Bytes::from(format!("overload-{}", number % KEYS)),
        value: random_value(shared.value_bytes),
        ..Default::default()
    };
    let mut request = tonic::Request::new(request);
    deadline.inspect(|deadline| request.set_timeout(*deadline));
    let mut client = shared.channels[number as usize % CONNECTIONS].clone();
    let sent_at = Instant::now();
    let response = tokio::time::timeout(RESPONSE_TIMEOUT, client.put(request)).await;
    let mut counts = shared.counts.lock();
    match response {
        Ok(_) if deadline.is_some_and(|deadline| sent_at.elapsed() >= deadline) => counts.late += 1,
        // The gateway gives up shortly before the deadline.
        Ok(Err(status))
            if deadline.is_some()
                && status.get_details_error_info().is_some_and(|info| info.reason == "OUTCOME_UNKNOWN") =>
        {
            counts.late += 1
        }
        Ok(Ok(_)) => {
            counts.acknowledged += 1;
            let us = u64::try_from(sent_at.elapsed().as_micros()).unwrap_or(u64::MAX);
            counts.latencies.saturating_record(us);
        }
        Ok(Err(status))
            if status.code() == Code::ResourceExhausted && status.get_details_retry_info().is_some() =>
        {
            counts.refused += 1;
        }
        Ok(Err(status)) => {
            counts.failed += 1;
            counts.last_failure = Some(status.to_string());
        }
        Err(_) => {
            counts.failed += 1;
            counts.last_failure = Some(format!("no response within {RESPONSE_TIMEOUT:?}"));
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
        let endpoint = Endpoint::from_shared(format!("http://{}", gateway.serve().await)).unwrap();
        Arc::new(Shared {
            channels: vec![RecordsClient::new(endpoint.connect_lazy()); CONNECTIONS],
            value_bytes: 1,
            counts: Mutex::new(Counts::new().unwrap()),
            sent: AtomicU64::new(0),
            is_over: AtomicBool::new(false),
        })
    }

    #[tokio::test]
    async fn a_write_that_misses_its_deadline_is_late() {
        let shared = with_hanging_writes(1).await;
        put(&shared, 0, Some(Duration::from_millis(50))).await;
        let counts = shared.counts.lock();
        assert_eq!((counts.late, counts.acknowledged, counts.failed), (1, 0, 0));
    }

    #[tokio::test]
    async fn writes_without_a_response_count_as_failed() {
        let shared = with_hanging_writes(3).await;
        let clients = (0..4).map(|_| closed_loop(Arc::clone(&shared))).collect();
        while shared.counts.lock().acknowledged < 20 {
            tokio::task::yield_now().await;
        }
        assert_eq!(shared.counts.lock().failed, 0);
        // The test need not wait as long as those clients do.
        tokio::time::pause();
        let phase = finish_phase(Phase::default(), &shared, clients).await;
        assert!(phase.failed >= 3, "{phase:?}");
        assert_eq!(phase.last_failure.as_deref(), Some("no response within 15s"));
    }
}
