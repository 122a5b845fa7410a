//! What an operator can set on a broker, and the check that refuses what cannot work.
//!
//! Sizes are bytes, durations are texts such as `"100ms"`. Every key is also a flag and an environment
//! variable (see `evenkeel-settings`); the texts that explain them are in [`Settings::DOCS`].

pub mod exporters;
pub(crate) mod shared;
mod validate;

use std::time::Duration;

use evenkeel_server::traces::TracesOptions;
use evenkeel_settings::Settings;
use evenkeel_transport::{AuthOptions, TlsOptions};
use serde::{Deserialize, Serialize};

use self::exporters::ExporterOptions;
pub use self::validate::{BrokerAddress, DURATION_MAX, Hosted, OptionsError, Validated};

/// Everything that a broker can be told.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Options {
    /// Who belongs to the cluster and which of them this is.
    pub cluster: ClusterOptions,
    /// Where the broker listens.
    pub network: NetworkOptions,
    /// Certificates of this broker and of those that it trusts.
    pub tls: TlsOptions,
    /// Who may ask at the monitoring port.
    pub auth: AuthOptions,
    /// Where and how it stores.
    pub data: DataOptions,
    /// Elections and the log.
    pub raft: RaftOptions,
    /// Handing leadership over.
    pub transfer: TransferOptions,
    /// How much may be under way.
    pub limits: LimitOptions,
    /// Which broker holds which replica.
    pub partitioning: PartitioningOptions,
    /// Where committed records are pushed to.
    pub exporters: Vec<ExporterOptions>,
    /// Where spans of traced requests are sent to.
    pub traces: TracesOptions,
}

/// Who belongs to the cluster and which of them this is.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ClusterOptions {
    /// Name of the cluster.
    pub id: String,
    /// This broker.
    pub node_id: u64,
    /// Every broker as `NODE_ID=HOST:PORT`.
    pub brokers: Vec<String>,
    /// How many partitions there are.
    pub partitions: u32,
    /// Replicas of each partition.
    pub replication_factor: u32,
    /// The highest cluster version to agree to, such as `0.1`; empty for the newest.
    pub version_max: String,
}

impl Default for ClusterOptions {
    fn default() -> Self {
        Self {
            id: "evenkeel".into(),
            node_id: 0,
            brokers: vec!["0=127.0.0.1:26501".into()],
            partitions: 12,
            replication_factor: 3,
            version_max: String::new(),
        }
    }
}

/// Where the broker listens.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NetworkOptions {
    /// Address or name of the interface that both listeners bind to.
    pub host: String,
    /// Other names of the monitoring port, as browsers show them: those of a proxy.
    pub host_names: Vec<String>,
    /// gRPC.
    pub port: u16,
    /// Metrics and health.
    pub monitoring_port: u16,
    /// Whether others may reach it without TLS or authentication.
    pub insecure: bool,
}

impl Default for NetworkOptions {
    fn default() -> Self {
        Self {
            host: "127.0.0.1".into(),
            host_names: Vec::new(),
            port: 26501,
            monitoring_port: 9600,
            insecure: false,
        }
    }
}

/// Where and how a broker stores.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DataOptions {
    /// Folder for log and records.
    pub directory: String,
    /// When a log segment is full.
    pub segment_bytes_max: u64,
    /// Memory for log entries that followers may still ask for.
    pub log_cache_bytes_max: u64,
    /// Changes kept per partition for watchers that resume.
    pub changes_retained_max: u64,
    /// With less than this free on the disk, writes are refused.
    pub free_bytes_min: u64,
}

impl Default for DataOptions {
    fn default() -> Self {
        Self {
            directory: "data".into(),
            segment_bytes_max: 64 << 20,
            log_cache_bytes_max: 64 << 20,
            changes_retained_max: 100_000,
            free_bytes_min: 512 << 20,
        }
    }
}

/// Elections and the log.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RaftOptions {
    /// Whether priorities decide who stands first.
    pub priority_election: bool,
    /// How often a leader shows that it is alive.
    #[serde(with = "humantime_serde")]
    pub heartbeat_interval: Duration,
    /// How long a silent leader is trusted.
    #[serde(with = "humantime_serde")]
    pub lease: Duration,
    /// Whether a leader that its followers have answered within the lease serves reads without asking them.
    pub lease_reads: bool,
    /// How much longer each lower rank waits before it stands.
    #[serde(with = "humantime_serde")]
    pub stagger: Duration,
    /// How long a partition must be idle before it rests; zero keeps all awake.
    #[serde(with = "humantime_serde")]
    pub rest_after: Duration,
    /// Applied entries after which a partition is snapshotted.
    pub snapshot_after_entries: u64,
    /// Entries kept after a snapshot for followers that lag a little.
    pub log_entries_kept: u64,
    /// The rate limit for followers that catch up; 0 for none.
    pub catch_up_bytes_per_s_max: u64,
    /// A lower rate limit is raised to this.
    pub catch_up_bytes_per_s_min: u64,
}

impl Default for RaftOptions {
    fn default() -> Self {
        Self {
            priority_election: true,
            heartbeat_interval: Duration::from_millis(100),
            lease: Duration::from_millis(500),
            lease_reads: true,
            stagger: Duration::from_millis(50),
            rest_after: Duration::from_secs(1),
            snapshot_after_entries: 50_000,
            log_entries_kept: 20_000,
            catch_up_bytes_per_s_max: 64 << 20,
            catch_up_bytes_per_s_min: 4 << 20,
        }
    }
}

/// Handing leadership over.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TransferOptions {
    /// Most bytes that the new leader may lack at the start.
    pub lag_bytes_max: u64,
    /// How long it may take to catch up.
    #[serde(with = "humantime_serde")]
    pub catch_up_timeout: Duration,
    /// How long it may take to answer a probe.
    #[serde(with = "humantime_serde")]
    pub probe_timeout: Duration,
    /// How long it may take to lead once told to.
    #[serde(with = "humantime_serde")]
    pub leader_wait_timeout: Duration,
}

impl Default for TransferOptions {
    fn default() -> Self {
        Self {
            lag_bytes_max: 8 << 20,
            catch_up_timeout: Duration::from_secs(10),
            probe_timeout: Duration::from_millis(200),
            leader_wait_timeout: Duration::from_secs(3),
        }
    }
}

/// How much may be under way. Gateways decide how large keys, values and batches may be: they refuse before
/// anything is sent, and a leader with other limits than its predecessor would refuse what the cluster had
/// accepted.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LimitOptions {
    /// Writes under way at once.
    pub in_flight_writes_max: usize,
    /// Threads that serve; 0: one for each processor.
    pub threads: usize,
}

impl Default for LimitOptions {
    fn default() -> Self {
        Self { in_flight_writes_max: 16_384, threads: 0 }
    }
}

/// Which broker holds which replica.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PartitioningOptions {
    /// Computed or listed.
    pub scheme: Scheme,
    /// The list, for [`Scheme::Fixed`].
    pub fixed: Vec<FixedPartitionOptions>,
}

/// How replicas find their brokers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Scheme {
    /// Computed from the brokers' ids.
    #[default]
    RoundRobin,
    /// As listed in `[[partitioning.fixed]]`.
    Fixed,
}

/// One partition's replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FixedPartitionOptions {
    /// Which partition.
    pub partition_id: u32,
    /// `NODE_ID=PRIORITY` each, or `NODE_ID` each for replicas without preference.
    pub nodes: Vec<String>,
}

impl Settings for Options {
    const DOCS: &'static [(&'static str, &'static str)] = &[
        ("cluster.id", "Name of the cluster; data of another cluster is refused"),
        ("cluster.node_id", "Id of this broker, one of those in cluster.brokers"),
        ("cluster.brokers", "Every broker as NODE_ID=HOST:PORT, the address that peers and gateways dial"),
        ("cluster.partitions", "Number of partitions; fixed once there is data"),
        ("cluster.replication_factor", "Replicas of each partition; at most the number of brokers"),
        (
            "cluster.version_max",
            "Hold the cluster version at this, such as \"0.1\", so that brokers can be rolled back; empty: the newest",
        ),
        ("network.host", "Address that this broker listens on"),
        (
            "network.host_names",
            "Other names under which the monitoring port is reached, such as a proxy's: NAME or NAME:PORT, as browsers show them",
        ),
        ("network.port", "Port for gRPC"),
        ("network.monitoring_port", "Port for metrics and health over HTTP"),
        (
            "network.insecure",
            "Let other machines in without TLS or authentication; only in a network where everybody is trusted",
        ),
        (
            "tls.certificate_file",
            "PEM file with this process's certificate; with it and the next two, all ports use TLS",
        ),
        ("tls.key_file", "PEM file with its private key; must not be readable by everybody"),
        (
            "tls.ca_file",
            "PEM file with the cluster's authority, which must have issued the certificates of peers and callers",
        ),
        (
            "auth.tokens_file",
            "File with one line per bearer token, NAME ROLES sha256:HASH, as evenkeel token prints it",
        ),
        (
            "auth.client_certificates",
            "Identify callers by certificates issued by the authority in tls.ca_file",
        ),
        (
            "auth.certificate_roles",
            "NAME=ROLES for certificates that name no role; ROLES are read, write or operate, separated by commas",
        ),
        ("data.directory", "Folder for log and records; one per broker"),
        ("data.segment_bytes_max", "Size at which a log segment is closed and the next one begun, in bytes"),
        ("data.log_cache_bytes_max", "Most memory for recent log entries of all partitions, in bytes"),
        ("data.changes_retained_max", "Changes kept per partition for watchers that resume"),
        (
            "data.free_bytes_min",
            "With less free on the disk, in bytes, writes are refused until there is more; 0: no check",
        ),
        ("raft.priority_election", "Let replicas with higher priority lead; false makes all replicas equal"),
        ("raft.heartbeat_interval", "How often a leader shows that it lives; less than half of raft.lease"),
        ("raft.lease", "How long a silent leader is trusted before the first replica stands for election"),
        (
            "raft.lease_reads",
            "Answer reads without asking other brokers while the lease holds; set it to false if machines may be paused",
        ),
        ("raft.stagger", "How much longer each replica of lower priority waits than the one above it"),
        (
            "raft.rest_after",
            "How long a partition must be idle before its leader stops sending heartbeats; 0s: it never stops",
        ),
        ("raft.snapshot_after_entries", "Snapshot a partition after this many applied log entries"),
        (
            "raft.log_entries_kept",
            "Log entries kept after a snapshot, so that short absences need no snapshot",
        ),
        (
            "raft.catch_up_bytes_per_s_max",
            "Most bytes a second that this broker sends to followers that catch up, on top of new writes; 0: no limit",
        ),
        ("raft.catch_up_bytes_per_s_min", "A lower raft.catch_up_bytes_per_s_max is raised to this"),
        (
            "transfer.lag_bytes_max",
            "When this broker stops, it hands leadership to no replica that lacks more bytes than this",
        ),
        ("transfer.catch_up_timeout", "How long a chosen replica may take to catch up before a transfer"),
        ("transfer.probe_timeout", "How long a chosen replica may take to answer before a transfer"),
        ("transfer.leader_wait_timeout", "How long a chosen replica may take to lead once it was told to"),
        ("limits.in_flight_writes_max", "Writes under way at once; more are refused as overload"),
        (
            "limits.threads",
            "Threads that serve requests, in addition to those for storage; 0: one for each processor",
        ),
        (
            "partitioning.scheme",
            "round-robin computes where replicas are; fixed takes them from partitioning.fixed",
        ),
        (
            "partitioning.fixed",
            "With scheme fixed, each partition's replicas: { partition_id = 1, nodes = [\"0=3\", \"1=2\", \
             \"2=1\"] }, a node being NODE_ID=PRIORITY",
        ),
        (
            "exporters",
            "Where leaders push committed records: { name = \"files\", kind = \"json-lines\", directory = \"exports\" } or \
             { name = \"hook\", kind = \"http\", url = \"http://HOST:PORT/PATH\" }; the same on all brokers",
        ),
        (
            "traces.endpoint",
            "http://HOST:PORT of an OpenTelemetry collector's OTLP port for gRPC, or empty for no traces; \
             programs built without the feature traces refuse an endpoint",
        ),
    ];

    const TABLE_LISTS: &'static [&'static str] = &["partitioning.fixed", "exporters"];
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_key_is_documented() {
        evenkeel_settings::check_docs::<super::Options>().unwrap();
    }
}
