//! Names, help texts and buckets of every metric that a broker exports.
//!
//! The `atomix_*` and `zeebe_*` names are those that Zeebe's own Grafana dashboard reads.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use evenkeel_protocol::internal::v1::DiskUse;
use evenkeel_protocol::internal::v1::step_down_response::Result as StepDown;
use evenkeel_protocol::{ClusterVersion, NodeId, SYSTEM_GROUP};
use evenkeel_raft_storage::{Backlog, DiskSpace};
use evenkeel_server::recorders::{self, Server};
use metrics::{Counter, Gauge, Histogram, counter, gauge, histogram};
use metrics_exporter_prometheus::{BuildError, Matcher, PrometheusBuilder, PrometheusHandle};
use parking_lot::Mutex;

use crate::clock;

evenkeel_protocol::metric_table! {
    gauge ROLE = "atomix_role", "Role of this broker's replica: 0 inactive, 1 follower, 2 candidate, 3 leader.";
    gauge NON_REPLICATED_ENTRIES = "atomix_non_replicated_entries",
        "The lag of a follower or learner in entries; NaN if unknown. Only the leader has the series.";
    gauge NON_REPLICATED_BYTES = "evenkeel_non_replicated_bytes",
        "The lag of a follower or learner in bytes; +Inf if unknown, or if it needs a snapshot. Only the leader has the series.";
    gauge RAFT_REPLICATION_LAG_BYTES = "zeebe_raft_replication_lag_bytes",
        "The lag of a follower or learner in bytes, or the size of the snapshot that it needs; NaN if unknown. Only the leader has the series.";
    gauge NON_COMMITTED_ENTRIES = "atomix_non_committed_entries",
        "Entries in the leader's log that are not committed yet.";
    counter APPEND_ENTRIES_RATE = "atomix_append_entries_rate_total",
        "Entries that the follower accepted from this leader.";
    counter APPEND_ENTRIES_DATA_RATE = "atomix_append_entries_data_rate_total",
        "Bytes that the follower accepted from this leader.";
    histogram APPEND_ENTRIES_LATENCY = "atomix_append_entries_latency",
        "Time from sending an append until the follower has it on disk.";
    counter COMMIT_ENTRIES_RATE = "atomix_commit_entries_rate_total", "Entries committed while this broker led.";
    gauge PARTITION_RAFT_COMMIT_INDEX = "atomix_partition_raft_commit_index",
        "Index of the last committed entry known here.";
    gauge PARTITION_RAFT_APPEND_INDEX = "atomix_partition_raft_append_index",
        "Index of the last entry in the log here.";
    histogram HEARTBEAT_TIME_IN_S = "atomix_heartbeat_time_in_s",
        "Time between two heartbeats or appends from the leader.", HEARTBEAT_SECONDS;
    counter HEARTBEAT_MISS_COUNT = "atomix_heartbeat_miss_count_total",
        "Times a replica heard no leader for longer than the lease.";
    gauge ELECTION_LATENCY_IN_MS = "atomix_election_latency_in_ms",
        "Duration of the last election that this replica won.";
    counter RAFT_MESSAGES_SEND = "atomix_raft_messages_send_total", "Raft messages sent.";
    counter RAFT_MESSAGES_RECEIVED = "atomix_raft_messages_received_total", "Raft messages received.";
    gauge SNAPSHOT_REPLICATION_COUNT = "atomix_snapshot_replication_count",
        "Snapshots that this replica is receiving now.";
    gauge SNAPSHOT_REPLICATION_DURATION_MILLISECONDS = "atomix_snapshot_replication_duration_milliseconds",
        "Time taken to receive and install the last snapshot; 0 before the first.";
    counter SNAPSHOTS_INSTALLED = "evenkeel_snapshots_installed_total",
        "Snapshots that this replica received and installed.";
    gauge HEALTH = "zeebe_health",
        "Health of the replica: 1 healthy, 0 without leader or a leader that accepts no writes, -1 dead.";
    gauge LEADER_TRANSITION_LATENCY = "zeebe_leader_transition_latency",
        "Time from winning the last election until the leader could serve.";
    counter READ_CONFIRMATIONS = "evenkeel_read_confirmations_total",
        "Times this broker confirmed its leadership with a majority before reads.";
    gauge PARTITION_RECORDS = "evenkeel_partition_records", "Records in the partition, as applied here.";
    gauge PARTITION_RESTING = "evenkeel_partition_resting",
        "1 while this broker leads the partition and the partition is quiesced.";
    gauge PARTITION_PRIORITY = "evenkeel_partition_priority", "Priority of this broker's replica.";
    gauge REPLICA_REBUILDING = "evenkeel_replica_rebuilding",
        "1 while this broker's replica is recovering from its peers and is not a voter; absent when it never was.";
    gauge REPLICA_DIVERGED = "evenkeel_replica_diverged",
        "Whether this broker's replica differs from others: 0 no, 1 yes and no majority decides, 2 it is quarantined.";
    counter FOLLOWER_LOG_REVERSIONS = "evenkeel_follower_log_reversions_total",
        "Times another replica was found without log entries that it had acknowledged.";
    gauge CLUSTER_VERSION = "evenkeel_cluster_version", "Minor number of the active cluster version: 2 for 0.2.";
    counter ROLE_CHANGES = "evenkeel_role_changes_total", "Role changes of this broker's replica.";
    counter ELECTIONS_WON = "evenkeel_elections_won_total",
        "Times this broker's replica became leader, by an election or by a transfer.";
    gauge DATA_DISK_FREE_BYTES = "evenkeel_data_disk_free_bytes",
        "Space available to the broker on the disk of its data directory.";
    gauge DATA_DISK_FULL = "evenkeel_data_disk_full",
        "1 while the broker refuses writes because less than data.free_bytes_min is free, else 0.";
    gauge DATA_DISK_HANGS = "evenkeel_data_disk_hangs",
        "1 while the disk has been busy with one operation for more than four leases, else 0.";
    gauge DATA_DISK_SIZE_BYTES = "evenkeel_data_disk_size_bytes",
        "Size of the disk with the broker's data directory.";
    counter TRANSFERS = "evenkeel_transfers_total", "Transfers that this broker's leaders attempted, by result.";
    histogram TRANSFER_FROZEN_SECONDS = "evenkeel_transfer_frozen_seconds", "How long a transfer paused writes.";
    histogram TRANSFER_PHASE_SECONDS = "evenkeel_transfer_phase_seconds",
        "How long transfers were in each phase: probe, catch_up, freeze, election.";
    histogram CUT_PAUSE_SECONDS = "evenkeel_cut_pause_seconds", "How long this broker's leaders paused writes for a backup's cut.";
    gauge EXPIRING_RECORDS = "evenkeel_expiring_records", "Records with a TTL in the partitions that this broker leads.";
    counter EXPIRED_RECORDS = "evenkeel_expired_records_total", "Records that have expired while this broker led.";
    histogram EXPIRY_LATENESS_SECONDS = "evenkeel_expiry_lateness_seconds",
        "How long records outlived their TTL, apart from time lost before their partition's last election.",
        LATENESS_SECONDS;
    counter LEADERSHIPS_LOADED = "evenkeel_leaderships_loaded_total",
        "Times this broker's replica started its leader-only services.";
    counter LEADERSHIPS_UNLOADED = "evenkeel_leaderships_unloaded_total",
        "Times this broker's replica stopped its leader-only services.";
    gauge EXPORTER_POSITION = "evenkeel_exporter_position",
        "Position up to which the exporter has exported the partition, as far as this broker knows.";
    gauge EXPORTER_LAG_ENTRIES = "evenkeel_exporter_lag_entries",
        "Entries applied and not exported yet, on the partition's leader; 0 elsewhere.";
    counter EXPORTER_RECORDS = "evenkeel_exporter_records_total",
        "Changes that the exporter's receiver has accepted.";
    counter EXPORTER_FAILURES = "evenkeel_exporter_failures_total", "Attempts to export that failed and are retried.";
    counter EXPORTER_LOST_POSITIONS = "evenkeel_exporter_lost_positions_total",
        "Positions that the exporter skipped because their changes were no longer retained.";
    gauge EXPORTING_PAUSED = "evenkeel_exporting_paused",
        "1 while this broker's exporters are paused, softly or not, else 0.";
    gauge L0_TABLES = "evenkeel_l0_tables",
        "L0 tables of the state database. Writes are slowed as they accumulate.";
    gauge COMPACTION_BACKLOG_BYTES = "evenkeel_compaction_backlog_bytes",
        "Tables above the last level, which compactions have yet to rewrite.";
    counter WRITE_THROTTLED_SECONDS = "evenkeel_write_throttled_seconds_total",
        "Time in which this broker's leaders delayed writes because compaction lags.";
    gauge DATA_BYTES = "evenkeel_data_bytes",
        "What the data directory holds, by kind: records, changes, state (the files with both) and wal.";
    gauge PEER_ROUND_TRIP_SECONDS = "evenkeel_peer_round_trip_seconds",
        "The shortest recent round trip to another broker.";
}

/// The group name on every partition's metrics, as in Zeebe.
const GROUP_NAME: &str = "raft-partition";
/// The system group is not a partition, and Zeebe's dashboard must not count it as one.
const SYSTEM_GROUP_NAME: &str = "system";

/// Zeebe's dashboard filters by this label.
const TENANT: (&str, &str) = ("physicalTenant", "default");

const LATENCY_SECONDS: &[f64] =
    &[0.0001, 0.0002, 0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0];
const LATENESS_SECONDS: &[f64] = &[1.25, 1.5, 2.0, 5.0, 15.0, 60.0, 300.0];
const HEARTBEAT_SECONDS: &[f64] = &[0.01, 0.05, 0.075, 0.1, 0.15, 0.2, 0.3, 0.5, 1.0, 2.0, 5.0];

/// Installs the process's recorder. Every histogram gets explicit buckets: without them the exporter emits
/// summaries, and `histogram_quantile` finds nothing.
pub fn install() -> Result<PrometheusHandle, BuildError> {
    let mut builder = PrometheusBuilder::new().set_buckets(LATENCY_SECONDS)?;
    for &(name, buckets) in BUCKETS.iter().chain(evenkeel_raft_storage::metric_definitions::BUCKETS) {
        builder = builder.set_buckets_for_metric(Matcher::Full(name.into()), buckets)?;
    }
    let recorder = builder.build_recorder();
    let handle = recorder.handle();
    recorders::install(Server::Broker, recorder);
    describe();
    Ok(handle)
}

fn describe() {
    evenkeel_raft_storage::describe_metrics();
    describe_all();
    // Present from the start, so that a rate over it begins at 0.
    let results = (StepDown::Transferred as i32..).map_while(|number| StepDown::try_from(number).ok());
    for result in results {
        counter!(TRANSFERS, "result" => result.as_str_name()).increment(0);
    }
    drop(histogram!(TRANSFER_FROZEN_SECONDS));
    drop(histogram!(CUT_PAUSE_SECONDS));
    expiring_records(0);
    expired(std::iter::empty());
}

fn partition_labels(partition: u32) -> [(&'static str, String); 2] {
    let name = if partition == SYSTEM_GROUP.0 { SYSTEM_GROUP_NAME } else { GROUP_NAME };
    [("partitionGroupName", name.to_owned()), ("partition", partition.to_string())]
}

/// What `atomix_append_entries_data_rate_total` counts, over all partitions of records.
static REPLICATED_BYTES: AtomicU64 = AtomicU64::new(0);

/// Bytes that followers have accepted from this process's leaders, excluding the system group's.
pub fn replicated_bytes() -> u64 {
    REPLICATED_BYTES.load(Ordering::Relaxed)
}

/// One leader's counters for one follower; handles are looked up once.
pub struct FollowerMetrics {
    partition: u32,
    to: String,
    entries: Counter,
    bytes: Counter,
    latency: Histogram,
    appends_sent: Counter,
}

impl FollowerMetrics {
    pub fn new(partition: u32, follower: NodeId) -> Self {
        let to = follower.to_string();
        let [group, part] = partition_labels(partition);
        let labels = [group, part, ("follower", to.clone())];
        Self {
            partition,
            appends_sent: messages_sent(partition, &to, "AppendRequest"),
            entries: counter!(APPEND_ENTRIES_RATE, &labels),
            bytes: counter!(APPEND_ENTRIES_DATA_RATE, &labels),
            latency: histogram!(APPEND_ENTRIES_LATENCY, &labels),
            to,
        }
    }

    /// The follower has accepted entries.
    pub fn appended(&self, entries: u64, bytes: u64, took: Duration) {
        self.entries.increment(entries);
        self.bytes.increment(bytes);
        if self.partition != SYSTEM_GROUP.0 {
            REPLICATED_BYTES.fetch_add(bytes, Ordering::Relaxed);
        }
        self.latency.record(took.as_secs_f64());
    }

    pub fn append_sent(&self) {
        self.appends_sent.increment(1);
    }

    /// For the rare kinds; appends have their own handle.
    pub fn message_sent(&self, kind: &'static str) {
        messages_sent(self.partition, &self.to, kind).increment(1);
    }
}

fn messages_sent(partition: u32, to: &str, kind: &'static str) -> Counter {
    let [group, part] = partition_labels(partition);
    counter!(RAFT_MESSAGES_SEND, &[group, part, ("to", to.to_owned()), ("type", kind.to_owned())])
}

/// What a replica counts for each message that reaches it; handles are looked up once.
pub struct ReplicaMetrics {
    partition: u32,
    appends_received: Counter,
    heartbeat_gap: Histogram,
    read_confirmations: Counter,
    snapshots_in_flight: Gauge,
    snapshot_milliseconds: Gauge,
    snapshots_installed: Counter,
    /// When the replica's last campaign began; read when it wins.
    campaigned_at: Mutex<Option<Instant>>,
}

impl ReplicaMetrics {
    pub fn new(partition: u32) -> Self {
        let labels = partition_labels(partition);
        // The dashboard rates these, and would miss the first increment of a new series.
        for name in [HEARTBEAT_MISS_COUNT, ELECTIONS_WON, ROLE_CHANGES, COMMIT_ENTRIES_RATE] {
            counter!(name, &labels).increment(0);
        }
        messages_received(partition, "VoteRequest").increment(0);
        Self {
            partition,
            appends_received: messages_received(partition, "AppendRequest"),
            heartbeat_gap: histogram!(HEARTBEAT_TIME_IN_S, &labels),
            read_confirmations: counter!(READ_CONFIRMATIONS, &labels),
            snapshots_in_flight: gauge!(SNAPSHOT_REPLICATION_COUNT, &labels),
            snapshot_milliseconds: gauge!(SNAPSHOT_REPLICATION_DURATION_MILLISECONDS, &labels),
            snapshots_installed: counter!(SNAPSHOTS_INSTALLED, &labels),
            campaigned_at: Mutex::default(),
        }
    }

    pub fn append_received(&self) {
        self.appends_received.increment(1);
    }

    /// For the rare kinds; appends have their own handle.
    pub fn message_received(&self, kind: &'static str) {
        messages_received(self.partition, kind).increment(1);
    }

    pub fn leader_heard(&self, gap: Duration) {
        self.heartbeat_gap.record(gap.as_secs_f64());
    }

    /// Counts a read confirmation by a majority.
    pub fn read_confirmed(&self) {
        self.read_confirmations.increment(1);
    }

    /// Counts a snapshot as in flight until the result is dropped.
    pub fn snapshot_began(&self) -> SnapshotInFlight<'_> {
        self.snapshots_in_flight.increment(1.0);
        SnapshotInFlight(self)
    }

    pub fn election_began(&self) {
        *self.campaigned_at.lock() = Some(clock::now());
    }

    pub fn election_won(&self) {
        let labels = partition_labels(self.partition);
        counter!(ELECTIONS_WON, &labels).increment(1);
        if let Some(campaigned_at) = self.campaigned_at.lock().take() {
            let took = clock::now() - campaigned_at;
            gauge!(ELECTION_LATENCY_IN_MS, &labels).set(took.as_secs_f64() * 1e3);
        }
    }
}

/// A snapshot that a replica is receiving. It may fail or be cancelled at any point.
#[must_use]
pub struct SnapshotInFlight<'a>(&'a ReplicaMetrics);

impl SnapshotInFlight<'_> {
    pub fn installed(self, took: Duration) {
        self.0.snapshot_milliseconds.set(took.as_secs_f64() * 1e3);
        self.0.snapshots_installed.increment(1);
    }
}

impl Drop for SnapshotInFlight<'_> {
    fn drop(&mut self) {
        self.0.snapshots_in_flight.decrement(1.0);
    }
}

fn messages_received(partition: u32, kind: &'static str) -> Counter {
    let [group, part] = partition_labels(partition);
    counter!(RAFT_MESSAGES_RECEIVED, &[group, part, ("type", kind.to_owned())])
}

pub fn heartbeat_missed(partition: u32) {
    counter!(HEARTBEAT_MISS_COUNT, &partition_labels(partition)).increment(1);
}

pub fn leader_transition(partition: u32, took: Duration) {
    gauge!(LEADER_TRANSITION_LATENCY, &partition_labels(partition)).set(took.as_secs_f64());
}

pub fn role_changed(partition: u32) {
    counter!(ROLE_CHANGES, &partition_labels(partition)).increment(1);
}

pub fn committed(partition: u32, entries: u64) {
    counter!(COMMIT_ENTRIES_RATE, &partition_labels(partition)).increment(entries);
}

pub fn leader_scope_opened(partition: u32) {
    counter!(LEADERSHIPS_LOADED, &partition_labels(partition)).increment(1);
}

/// Whether this broker's replica is recovering, and so is not a voter.
pub fn rebuilding(partition: u32, is_recovering: bool) {
    gauge!(REPLICA_REBUILDING, &partition_labels(partition)).set(f64::from(u8::from(is_recovering)));
}

pub fn diverged(partition: u32, is_disputed: bool, is_quarantined: bool) {
    let state = if is_quarantined { 2 } else { u8::from(is_disputed) };
    gauge!(REPLICA_DIVERGED, &partition_labels(partition)).set(state);
}

/// Counts and logs that a replica no longer has the entry at `index`, which it had on disk.
pub fn log_went_backwards(partition: u32, follower: NodeId, index: u64) {
    counter!(FOLLOWER_LOG_REVERSIONS, "follower" => follower.to_string()).increment(1);
    tracing::warn!(
        partition, %follower, index,
        "a follower's log went backwards: its disk was emptied, rebuilt or put back to an earlier state; if nobody intended \
         that, run `evenkeel verify`"
    );
}

pub fn cluster_version(version: ClusterVersion) {
    gauge!(CLUSTER_VERSION).set(version.to_wire());
}

pub fn leader_scope_closed(partition: u32) {
    counter!(LEADERSHIPS_UNLOADED, &partition_labels(partition)).increment(1);
}

fn exporter_labels(partition: u32, exporter: &str) -> Vec<metrics::Label> {
    let mut labels = metrics::IntoLabels::into_labels(&partition_labels(partition)).into_owned();
    labels.push(metrics::Label::new("exporter", exporter.to_owned()));
    labels
}

pub fn set_exporter_gauges(partition: u32, exporter: &str, position: u64, lag_entries: u64) {
    let labels = exporter_labels(partition, exporter);
    gauge!(EXPORTER_POSITION, labels.clone()).set(position as f64);
    gauge!(EXPORTER_LAG_ENTRIES, labels).set(lag_entries as f64);
    // Present from the first scrape, so that the first failure shows as a rise.
    exported(partition, exporter, 0);
    exports_failed(partition, exporter, 0);
    export_lost(partition, exporter, 0);
}

pub fn set_exporting_paused(paused: bool) {
    gauge!(EXPORTING_PAUSED).set(f64::from(u8::from(paused)));
}

pub fn exported(partition: u32, exporter: &str, records: u64) {
    counter!(EXPORTER_RECORDS, exporter_labels(partition, exporter)).increment(records);
}

pub fn exports_failed(partition: u32, exporter: &str, times: u64) {
    counter!(EXPORTER_FAILURES, exporter_labels(partition, exporter)).increment(times);
}

pub fn export_lost(partition: u32, exporter: &str, positions: u64) {
    counter!(EXPORTER_LOST_POSITIONS, exporter_labels(partition, exporter)).increment(positions);
}

/// Gauges of the disk with the data directory. What the system does not report is shown as unknown, not as its
/// last value.
pub fn set_disk_gauges(space: Option<DiskSpace>) {
    let shown = |bytes: fn(&DiskSpace) -> u64| space.as_ref().map_or(f64::NAN, |space| bytes(space) as f64);
    gauge!(DATA_DISK_FREE_BYTES).set(shown(|space| space.free_bytes));
    gauge!(DATA_DISK_SIZE_BYTES).set(shown(|space| space.size_bytes));
}

pub fn storage(
    backlog: Backlog,
    throttled_total: Duration,
    DiskUse { records, changes, state, wal }: DiskUse,
) {
    gauge!(L0_TABLES).set(backlog.l0_tables as f64);
    gauge!(COMPACTION_BACKLOG_BYTES).set(backlog.uncompacted_bytes as f64);
    counter!(WRITE_THROTTLED_SECONDS).absolute(throttled_total.as_secs());
    for (kind, bytes) in [("records", records), ("changes", changes), ("state", state), ("wal", wal)] {
        gauge!(DATA_BYTES, "kind" => kind).set(bytes as f64);
    }
}

pub fn round_trip(peer: NodeId, round_trip: Duration) {
    gauge!(PEER_ROUND_TRIP_SECONDS, "peer" => peer.to_string()).set(round_trip);
}

/// 1 while the disk hangs. A sync that never returns is in no histogram.
pub fn disk_hangs(hangs: bool) {
    gauge!(DATA_DISK_HANGS).set(f64::from(u8::from(hangs)));
}

/// Whether writes are refused for lack of disk space.
pub fn disk_full(is_full: bool) {
    gauge!(DATA_DISK_FULL).set(f64::from(u8::from(is_full)));
}

pub fn transfer_ended(result: &'static str) {
    counter!(TRANSFERS, "result" => result).increment(1);
}

pub fn cut_paused(paused: Duration) {
    histogram!(CUT_PAUSE_SECONDS).record(paused.as_secs_f64());
}

pub fn transfer_took(paused: Duration, phases: [(&'static str, Duration); 4]) {
    histogram!(TRANSFER_FROZEN_SECONDS).record(paused.as_secs_f64());
    for (phase, took) in phases.into_iter().filter(|(_, took)| !took.is_zero()) {
        histogram!(TRANSFER_PHASE_SECONDS, "phase" => phase).record(took.as_secs_f64());
    }
}

/// A sample of one replica's gauges.
#[derive(Clone, Debug, Default)]
pub struct ReplicaGauges {
    pub partition: u32,
    pub role: f64,
    pub health: f64,
    pub commit_index: u64,
    /// It leads and is quiesced.
    pub quiesced: bool,
    pub append_index: u64,
    /// Uncommitted entries in its log. Only on the leader, because followers learn the commit index late.
    pub non_committed: u64,
    pub records: u64,
    pub priority: u32,
    /// Only on the leader, so that a sum over all brokers counts each follower once.
    pub followers: Vec<FollowerGauges>,
}

/// A sample of the lag of one follower or learner.
#[derive(Clone, Copy, Debug)]
pub struct FollowerGauges {
    pub node: NodeId,
    /// NaN if unknown.
    pub entries: f64,
    /// Infinite if unknown, or if the follower needs a snapshot.
    pub bytes: f64,
    /// As `bytes`, but with a snapshot's estimated size. NaN if unknown.
    pub outstanding_bytes: f64,
}

/// Sets all gauges but those of the followers.
pub fn set_replica_gauges(replica: &ReplicaGauges) {
    let labels = partition_labels(replica.partition);
    gauge!(ROLE, &labels).set(replica.role);
    let [group, part] = labels.clone();
    gauge!(HEALTH, &[group, part, (TENANT.0, TENANT.1.to_owned())]).set(replica.health);
    gauge!(PARTITION_RAFT_COMMIT_INDEX, &labels).set(replica.commit_index as f64);
    gauge!(PARTITION_RAFT_APPEND_INDEX, &labels).set(replica.append_index as f64);
    gauge!(PARTITION_RESTING, &labels).set(f64::from(u8::from(replica.quiesced)));
    gauge!(PARTITION_RECORDS, &labels).set(replica.records as f64);
    gauge!(PARTITION_PRIORITY, &labels).set(f64::from(replica.priority));
    gauge!(NON_COMMITTED_ENTRIES, &labels).set(replica.non_committed as f64);
}

/// Renders the followers' gauges. They get a recorder of their own for each scrape: the process's recorder would keep
/// their series after the leadership has ended.
pub fn render_lag_gauges(replicas: &[ReplicaGauges]) -> String {
    let recorder = PrometheusBuilder::new().build_recorder();
    metrics::with_local_recorder(&recorder, || {
        describe_all();
        for replica in replicas {
            replica.followers.iter().for_each(|follower| set_lag_gauges(replica.partition, follower));
        }
    });
    recorder.handle().render()
}

fn set_lag_gauges(partition: u32, follower: &FollowerGauges) {
    let [group, part] = partition_labels(partition);
    let labels = [group, part, ("follower", follower.node.to_string())];
    gauge!(NON_REPLICATED_ENTRIES, &labels).set(follower.entries);
    gauge!(NON_REPLICATED_BYTES, &labels).set(follower.bytes);
    if partition != SYSTEM_GROUP.0 {
        let [_, part, node] = labels;
        let labels = [part, (TENANT.0, TENANT.1.to_owned()), node];
        gauge!(RAFT_REPLICATION_LAG_BYTES, &labels).set(follower.outstanding_bytes);
    }
}

pub fn expiring_records(count: u64) {
    gauge!(EXPIRING_RECORDS).set(count as f64);
}

/// Takes each record's lateness.
pub fn expired(records: impl Iterator<Item = Duration>) {
    let (count, lateness) = (counter!(EXPIRED_RECORDS), histogram!(EXPIRY_LATENESS_SECONDS));
    for late in records {
        count.increment(1);
        lateness.record(late.as_secs_f64());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lag_series_ends_with_its_sample() {
        let follower =
            FollowerGauges { node: NodeId(2), entries: 24.0, bytes: 900.0, outstanding_bytes: 900.0 };
        let led = |partition| ReplicaGauges { partition, followers: vec![follower], ..Default::default() };
        let text = render_lag_gauges(&[led(0), led(7)]);
        let mut series: Vec<_> = text.lines().filter(|line| line.contains('{')).collect();
        series.sort_unstable();
        let expected = [
            r#"atomix_non_replicated_entries{partitionGroupName="raft-partition",partition="7",follower="2"} 24"#,
            r#"atomix_non_replicated_entries{partitionGroupName="system",partition="0",follower="2"} 24"#,
            r#"evenkeel_non_replicated_bytes{partitionGroupName="raft-partition",partition="7",follower="2"} 900"#,
            r#"evenkeel_non_replicated_bytes{partitionGroupName="system",partition="0",follower="2"} 900"#,
            r#"zeebe_raft_replication_lag_bytes{partition="7",physicalTenant="default",follower="2"} 900"#,
        ];
        assert_eq!(series, expected);
        assert_eq!(text.matches("# HELP").count(), 3, "{text}");
        assert_eq!(render_lag_gauges(&[ReplicaGauges { partition: 7, ..Default::default() }]), "");
    }

    #[test]
    fn a_snapshot_counts_as_in_flight_until_it_ends() {
        let recorder = PrometheusBuilder::new().build_recorder();
        let replica = metrics::with_local_recorder(&recorder, || ReplicaMetrics::new(1));
        let names = [
            "atomix_snapshot_replication_count",
            "atomix_snapshot_replication_duration_milliseconds",
            "evenkeel_snapshots_installed_total",
        ];
        let scrape = || {
            let text = recorder.handle().render();
            names.map(|name| {
                let line = text.lines().find(|line| line.starts_with(name)).unwrap();
                line.rsplit_once(' ').unwrap().1.parse::<f64>().unwrap()
            })
        };
        assert_eq!(scrape(), [0.0, 0.0, 0.0]);
        let aborted = replica.snapshot_began();
        assert_eq!(scrape(), [1.0, 0.0, 0.0]);
        drop(aborted);
        assert_eq!(scrape(), [0.0, 0.0, 0.0]);
        replica.snapshot_began().installed(Duration::from_millis(250));
        assert_eq!(scrape(), [0.0, 250.0, 1.0]);
    }
}
