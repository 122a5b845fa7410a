//! Every metric of a gateway, with its help text, and the process's only recorder.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{LazyLock, OnceLock};
use std::time::Duration;

use evenkeel_api::Open;
use evenkeel_api::health::{Assessment, FindingKind};
use evenkeel_protocol::internal::v1::CallerRequests;
use evenkeel_protocol::v1::Role;
use evenkeel_protocol::{NodeId, PartitionId};
use evenkeel_server::recorders::{self, Server};
use metrics::{Counter, Gauge, Histogram, counter, gauge, histogram};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use tonic::Code;

use crate::latency;

evenkeel_protocol::metric_table! {
    gauge PARTITION_ROLES = "zeebe_gateway_topology_partition_roles",
        "Role of a broker's replica as the gateway sees it: 0 inactive, 1 follower, 2 candidate, 3 leader";
    counter REQUESTS = "evenkeel_gateway_requests_total", "Completed requests, by method and gRPC status";
    counter FAILED_REQUESTS = "evenkeel_gateway_failed_requests_total",
        "Requests that failed, by gRPC status. Every series exists from the start, so a rate shows the first failure";
    histogram REQUEST_SECONDS = "evenkeel_gateway_request_seconds",
        "Time from a request's arrival to its response, parking included", &REQUEST_SECONDS_BUCKETS;
    counter CALLER_REQUESTS = "evenkeel_gateway_caller_requests_total",
        "Completed requests, by the name of the token or certificate";
    counter CALLER_BYTES = "evenkeel_gateway_caller_bytes_total",
        "Bytes of a caller's requests for records and their responses, and of the changes that its watches got";
    counter CALLER_REFUSALS = "evenkeel_gateway_caller_refusals_total",
        "A caller's requests that got an error other than NOT_FOUND or FAILED_PRECONDITION";
    gauge PARKED = "evenkeel_gateway_parked_requests", "Requests that wait for a partition's leader";
    gauge MEMORY_BUDGET = "evenkeel_gateway_memory_budget_bytes",
        "Size of each of the gateway's memory budgets, in bytes";
    gauge LIMIT_USED = "evenkeel_limit_used", "How much of each of the gateway's limits is in use";
    gauge LIMIT_CAPACITY = "evenkeel_limit_capacity", "The size of each of the gateway's limits";
    gauge LIMIT_REACHED = "evenkeel_limit_reached", "1 when the limit is full, or has refused something within 30 s; else 0";
    counter REPLAYS = "evenkeel_gateway_replays_total", "Attempts that failed and were retried, by reason";
    counter SHED = "evenkeel_gateway_shed_requests_total",
        "Requests that were refused because the gateway or a broker was overloaded";
    counter FENCED_WRITES = "evenkeel_fenced_writes_total",
        "Writes that were refused because their shard had passed to another owner";
    gauge PARTITION_BALANCED = "evenkeel_partition_balanced",
        "1 when the partition has a leader that rebalance.policy would not move, by default its preferred leader; \
         else 0";
    gauge PARTITION_LEADER = "evenkeel_partition_leader", "Node id of the partition's leader; -1 while it has none";
    gauge PARTITION_WORK = "evenkeel_partition_work",
        "The partition's load per second, averaged over 30 s: a read counts 1, a write 2, and every 4 KiB another 1; \
         0 if no leader reports it";
    gauge QUORUM_MARGIN = "evenkeel_partition_quorum_margin",
        "How many more replicas the partition can lose and still have a majority; below 0 it has none";
    gauge BROKER_REACHABLE = "evenkeel_broker_reachable", "1 when the gateway receives the broker's status, else 0";
    gauge BROKER_DRAINED = "evenkeel_broker_drained", "1 when an operator has drained the broker, else 0";
    gauge VERDICT = "evenkeel_verdict",
        "The worst condition by GET /v1/health: 0 to 2 are healthy, 3 to 5 degraded, 6 to 8 unhealthy";
    gauge HEALTH_FINDINGS = "evenkeel_health_findings",
        "Problems and warnings of GET /v1/health, by kind";
    gauge GATEWAY_RELAYED_BROKERS = "evenkeel_gateway_relayed_brokers",
        "Brokers that this gateway reaches only through another broker";
}

/// From a write's fastest path, through three fsyncs, to the longest time that one may be parked.
const REQUEST_SECONDS_BUCKETS: [f64; 18] = [
    0.0005, 0.001, 0.002, 0.003, 0.005, 0.0075, 0.01, 0.02, 0.03, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0,
    30.0,
];
/// For any histogram without buckets of its own, for which the exporter would otherwise emit a summary.
const DEFAULT_BUCKETS: [f64; 10] = [0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1.0, 5.0, 10.0, 60.0];

/// How often the recorder's upkeep must run. It drains what histograms have collected.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// The metrics recorder could not be set up.
#[derive(Clone, Debug, thiserror::Error)]
#[error("metrics recorder: {0}; this build is broken, report it")]
pub struct RecorderError(String);

/// Installs the process's metrics recorder, once. Later calls return the same handle.
///
/// # Errors
/// If a histogram has no buckets.
pub fn install_recorder() -> Result<PrometheusHandle, RecorderError> {
    static INSTALLED: OnceLock<Result<PrometheusHandle, RecorderError>> = OnceLock::new();
    INSTALLED.get_or_init(|| install().map_err(|error| RecorderError(error.to_string()))).clone()
}

fn install() -> Result<PrometheusHandle, metrics_exporter_prometheus::BuildError> {
    let mut builder = PrometheusBuilder::new().set_buckets(&DEFAULT_BUCKETS)?;
    for &(name, buckets) in BUCKETS.iter().chain(evenkeel_controller::HISTOGRAM_BUCKETS) {
        builder = builder.set_buckets_for_metric(Matcher::Full(name.into()), buckets)?;
    }
    let recorder = builder.build_recorder();
    let handle = recorder.handle();
    recorders::install(Server::Gateway, recorder);
    evenkeel_controller::register_metrics();
    describe_all();
    // Created at the start, so that a rate over it begins at 0.
    gauge!(PARKED).set(0.0);
    fenced_writes().absolute(0);
    shed().absolute(0);
    LazyLock::force(&METHODS);
    Ok(handle)
}

/// Runs the recorder's upkeep, forever.
pub(crate) async fn run_upkeep(prometheus: PrometheusHandle) {
    let mut tick = tokio::time::interval(UPKEEP_INTERVAL);
    loop {
        tick.tick().await;
        prometheus.run_upkeep();
    }
}

/// Ends the series of a broker or a replica that is gone, until it is set again. The recorder cannot remove
/// one, so [`render`] leaves it out.
pub(crate) fn retire(gauge: &Gauge) {
    gauge.set(f64::NAN);
}

/// All series in Prometheus's text format, without the retired ones.
pub(crate) fn render(prometheus: &PrometheusHandle) -> String {
    prometheus.render().split_inclusive('\n').filter(|line| !line.ends_with("} NaN\n")).collect()
}

/// The series of these callers. They have a recorder for one scrape, because the process's would keep every name for ever.
pub(crate) fn render_callers(callers: Vec<CallerRequests>) -> String {
    let recorder = PrometheusBuilder::new().build_recorder();
    metrics::with_local_recorder(&recorder, || {
        describe_all();
        for CallerRequests { name, requests, bytes, refusals } in callers {
            // The exporter reads two backslashes as one, which could give two callers the same series.
            let name = name.replace('\\', r"\\");
            for (metric, total) in
                [(CALLER_REQUESTS, requests), (CALLER_BYTES, bytes), (CALLER_REFUSALS, refusals)]
            {
                counter!(metric, "caller" => name.clone()).absolute(total);
            }
        }
    });
    recorder.handle().render()
}

/// The numbers that `atomix_role` uses.
pub(crate) fn role_number(role: Role) -> f64 {
    match role {
        Role::Unspecified | Role::Inactive => 0.0,
        Role::Follower => 1.0,
        Role::Candidate => 2.0,
        Role::Leader => 3.0,
    }
}

pub(crate) fn partition_role(partition: PartitionId, broker: NodeId) -> Gauge {
    gauge!(PARTITION_ROLES, "partition" => partition.to_string(), "broker" => broker.to_string())
}

pub(crate) fn verdict(before: &Assessment, now: &Assessment) {
    let count = |kind: &Open<FindingKind>| now.findings().filter(|found| found.kind == *kind).count() as f64;
    gauge!(VERDICT).set(evenkeel_cluster::health::severity(now));
    gauge!(GATEWAY_RELAYED_BROKERS).set(count(&FindingKind::Relayed.into()));
    // Alerts read these kinds, so they always have a series.
    let always = [
        FindingKind::LinkCut,
        FindingKind::RequestsFailing,
        FindingKind::Overloaded,
        FindingKind::BackupBehind,
        FindingKind::Restoring,
    ]
    .map(Open::from);
    for kind in before.findings().chain(now.findings()).map(|found| &found.kind).chain(&always) {
        gauge!(HEALTH_FINDINGS, "kind" => kind.to_string()).set(count(kind));
    }
}

pub(crate) fn parked() -> Gauge {
    gauge!(PARKED)
}

pub(crate) fn memory_budget(part: &'static str, bytes: u64) {
    gauge!(MEMORY_BUDGET, "part" => part).set(bytes as f64);
}

pub(crate) fn limit(name: &'static str, used: usize, capacity: usize, is_reached: bool) {
    gauge!(LIMIT_USED, "limit" => name).set(used as f64);
    gauge!(LIMIT_CAPACITY, "limit" => name).set(capacity as f64);
    gauge!(LIMIT_REACHED, "limit" => name).set(u8::from(is_reached));
}

pub(crate) fn replays(reason: &'static str) -> Counter {
    counter!(REPLAYS, "reason" => reason)
}

pub(crate) fn shed() -> Counter {
    counter!(SHED)
}

pub(crate) fn fenced_writes() -> Counter {
    counter!(FENCED_WRITES)
}

pub(crate) fn partition_balanced(partition: PartitionId) -> Gauge {
    gauge!(PARTITION_BALANCED, "partition" => partition.to_string())
}

pub(crate) fn partition_leader(partition: PartitionId, leader: Option<NodeId>) {
    gauge!(PARTITION_LEADER, "partition" => partition.to_string())
        .set(leader.map_or(-1.0, |node| node.0 as f64));
}

pub(crate) fn partition_work(partition: PartitionId) -> Gauge {
    gauge!(PARTITION_WORK, "partition" => partition.to_string())
}

pub(crate) fn quorum_margin(partition: PartitionId) -> Gauge {
    gauge!(QUORUM_MARGIN, "partition" => partition.to_string())
}

pub(crate) fn broker_reachable(broker: NodeId) -> Gauge {
    gauge!(BROKER_REACHABLE, "broker" => broker.to_string())
}

pub(crate) fn broker_drained(broker: NodeId) -> Gauge {
    gauge!(BROKER_DRAINED, "broker" => broker.to_string())
}

/// The number of gRPC status codes.
const CODES: usize = 17;
/// For requests that wait by design, and for those of operators and tools. They are not timed.
pub(crate) const OTHER_METHOD: &str = "Other";

static METHODS: LazyLock<Vec<MethodMetrics>> = LazyLock::new(|| {
    let named = "Batch Get Put Delete WriteStream List Watch Cut Join Heartbeat WatchPool RaiseFence Topology \
                 WatchTopology RecordBackup";
    [OTHER_METHOD].into_iter().chain(named.split(' ')).map(MethodMetrics::new).collect()
});

static FAILURES: AtomicU64 = AtomicU64::new(0);

/// This process's failed requests so far, for the console. It counts the statuses that the dashboard's panel does.
/// [`OTHER_METHOD`] is left out, or the console would chart its own polls.
pub(crate) fn failures() -> u64 {
    FAILURES.load(Ordering::Relaxed)
}

/// One method's requests. Looks up its series only once, since every request passes here.
pub(crate) struct MethodMetrics {
    method: &'static str,
    seconds: Histogram,
    /// For the console's charts.
    latency: Option<&'static latency::Histogram>,
    /// Created on first use. All pairs of a method and a status would be a third of a scrape.
    by_code: [OnceLock<Counter>; CODES],
    /// By code, and shared by all methods.
    failed: [Option<Counter>; CODES],
}

impl MethodMetrics {
    /// Those of [`OTHER_METHOD`] if the method has none of its own.
    pub(crate) fn of(method: &str) -> &'static Self {
        METHODS.iter().find(|known| known.method == method).unwrap_or(&METHODS[0])
    }

    pub(crate) fn new(method: &'static str) -> Self {
        let seconds = match method {
            OTHER_METHOD => Histogram::noop(),
            _ => histogram!(REQUEST_SECONDS, "method" => method),
        };
        let latency = match method {
            "Put" | "Delete" | "Batch" | "WriteStream" => Some(&latency::WRITES),
            "Get" => Some(&latency::READS),
            _ => None,
        };
        let failed = std::array::from_fn(|code| {
            (code > 0).then(|| counter!(FAILED_REQUESTS, "status" => code_name(Code::from_i32(code as i32))))
        });
        Self { method, seconds, latency, by_code: Default::default(), failed }
    }

    pub(crate) fn record(&self, code: Code, took: Duration) {
        self.seconds.record(took.as_secs_f64());
        // Requests that are refused on arrival would make an overloaded gateway look fast.
        if let Some(latency) = self.latency.filter(|_| code != Code::ResourceExhausted) {
            latency.record(took);
        }
        let create = || counter!(REQUESTS, "method" => self.method, "status" => code_name(code));
        self.by_code[code as usize].get_or_init(create).increment(1);
        self.failed[code as usize].iter().for_each(|failed| failed.increment(1));
        if self.method != OTHER_METHOD
            && !matches!(code, Code::Ok | Code::NotFound | Code::FailedPrecondition)
        {
            FAILURES.fetch_add(1, Ordering::Relaxed);
        }
    }
}

fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "CANCELLED",
        Code::Unknown => "UNKNOWN",
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal => "INTERNAL",
        Code::Unavailable => "UNAVAILABLE",
        Code::DataLoss => "DATA_LOSS",
        Code::Unauthenticated => "UNAUTHENTICATED",
    }
}
