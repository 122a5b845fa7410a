//! A broker's settings and their validation.
//!
//! Sizes are in bytes, and may be written with a unit. Every key is also a flag and an
//! environment variable (see `evenkeel-settings`). The help texts are in [`Settings::DOCS`].

mod addresses;
pub(crate) mod drift;
mod error;
pub mod exporter_headers;
pub mod exporters;
pub(crate) mod shared;
mod validate;

use std::collections::BTreeSet;
use std::time::Duration;

use evenkeel_server::traces::TracesOptions;
use evenkeel_settings::Settings;
use evenkeel_transport::{AuthOptions, TlsOptions};
use serde::{Deserialize, Serialize};

pub use self::addresses::BrokerAddress;
pub use self::error::{DURATION_MAX, OptionsError};
use self::exporters::ExporterOptions;
pub(crate) use self::validate::is_name;
pub use self::validate::{PARTITIONS_MAX, Validated};

/// All settings of a broker.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Options {
    /// The cluster's members, and this broker's id.
    pub cluster: ClusterOptions,
    /// Where the broker listens.
    pub network: NetworkOptions,
    /// This broker's certificate and the CA that it trusts.
    pub tls: TlsOptions,
    /// Authentication at the monitoring port.
    pub auth: AuthOptions,
    /// Storage.
    pub data: DataOptions,
    /// Elections and the log.
    pub raft: RaftOptions,
    /// Leader transfers.
    pub transfer: TransferOptions,
    /// Concurrency limits.
    pub limits: LimitOptions,
    /// Replica placement.
    pub partitioning: PartitioningOptions,
    /// Destinations of committed records.
    pub exporters: Vec<ExporterOptions>,
    /// The destination of trace spans.
    pub traces: TracesOptions,
}

/// The cluster's members, and this broker's id.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ClusterOptions {
    /// Name of the cluster.
    pub id: String,
    /// This broker.
    pub node_id: u64,
    /// The brokers of a new cluster as `NODE_ID=HOST:PORT`. Later it only overrides the map's addresses.
    pub brokers: Vec<String>,
    /// `HOST:PORT` of some brokers of the cluster to join. With it, this broker never founds a cluster.
    pub join: Vec<String>,
    /// The UUID of the only cluster to take part in; empty for any.
    pub uuid: String,
    /// Where the broker records its cluster, to be pinned to it after it has lost its data; empty for nowhere.
    pub pin_file: String,
    /// How long a founder with an empty directory waits for an existing cluster to claim it.
    #[serde(with = "evenkeel_input::serde_duration")]
    pub bootstrap_delay: Duration,
    /// This broker's failure domain; empty for none.
    pub zone: String,
    /// How long this broker may be down before its replicas are rebuilt elsewhere; zero for ever.
    #[serde(with = "evenkeel_input::serde_duration")]
    pub replace_after: Duration,
    /// How many partitions there are.
    pub partitions: u32,
    /// Replicas of each partition.
    pub replication_factor: u32,
    /// The highest cluster version to agree to, such as `0.1`; empty for the newest.
    pub version_max: String,
    /// The keys that were set beside `join`. A joiner checks those against the cluster, and not their defaults.
    #[serde(skip)]
    pub given: BTreeSet<&'static str>,
}

impl ClusterOptions {
    /// See [`Settings::note_given`].
    pub fn note_given(&mut self, key: &'static str) {
        if !self.join.is_empty() {
            self.given.insert(key);
        }
    }
}

impl Default for ClusterOptions {
    fn default() -> Self {
        Self {
            id: "evenkeel".into(),
            node_id: 0,
            brokers: vec!["0=127.0.0.1:26501".into()],
            join: Vec::new(),
            uuid: String::new(),
            pin_file: String::new(),
            bootstrap_delay: Duration::from_secs(3),
            zone: String::new(),
            replace_after: Duration::ZERO,
            partitions: 12,
            replication_factor: 3,
            version_max: String::new(),
            given: BTreeSet::new(),
        }
    }
}

/// Where the broker listens.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NetworkOptions {
    /// Address or name of the interface that both listeners bind to.
    pub host: String,
    /// `HOST` or `HOST:PORT` at which others reach the gRPC port; empty to derive it.
    pub advertised_address: String,
    /// Additional host names of the monitoring port, such as a proxy's.
    pub host_names: Vec<String>,
    /// gRPC.
    pub port: u16,
    /// Metrics and health.
    pub monitoring_port: u16,
    /// Allows remote access without TLS or authentication.
    pub insecure: bool,
}

impl Default for NetworkOptions {
    fn default() -> Self {
        Self {
            host: "127.0.0.1".into(),
            advertised_address: String::new(),
            host_names: Vec::new(),
            port: 26501,
            monitoring_port: 9600,
            insecure: false,
        }
    }
}

/// Storage.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DataOptions {
    /// Directory for the WAL and the state database.
    pub directory: String,
    /// Size at which a WAL segment is closed.
    pub segment_bytes_max: u64,
    /// Memory for log entries that followers may still need.
    pub log_cache_bytes_max: u64,
    /// Memory for cached blocks and records of the state database; 0 to derive it from the memory limit.
    pub state_cache_bytes_max: u64,
    /// Changes kept per partition for watchers that resume.
    pub changes_retained_max: u64,
    /// Bytes of changes that all partitions of this broker keep together.
    pub changes_retained_bytes_max: u64,
    /// Older changes are dropped; zero for no limit.
    #[serde(with = "evenkeel_input::serde_duration")]
    pub changes_retained_for: Duration,
    /// Writes are refused when less disk space than this is free.
    pub free_bytes_min: u64,
}

impl Default for DataOptions {
    fn default() -> Self {
        Self {
            directory: "data".into(),
            segment_bytes_max: 64 << 20,
            log_cache_bytes_max: 64 << 20,
            state_cache_bytes_max: 0,
            changes_retained_max: 100_000,
            changes_retained_bytes_max: 1 << 30,
            changes_retained_for: Duration::from_secs(7 * 24 * 3600),
            free_bytes_min: 512 << 20,
        }
    }
}

/// Elections and the log.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RaftOptions {
    /// Whether priorities decide which replica campaigns first.
    pub priority_election: bool,
    /// How often a leader sends heartbeats.
    #[serde(with = "evenkeel_input::serde_duration")]
    pub heartbeat_interval: Duration,
    /// How long a silent leader is trusted.
    #[serde(with = "evenkeel_input::serde_duration")]
    pub lease: Duration,
    /// Whether a leader with a valid lease serves reads without contacting its followers.
    pub lease_reads: bool,
    /// How much longer each lower rank waits before it campaigns.
    #[serde(with = "evenkeel_input::serde_duration")]
    pub stagger: Duration,
    /// How long a partition must be idle before it quiesces; zero disables quiescence.
    #[serde(with = "evenkeel_input::serde_duration")]
    pub rest_after: Duration,
    /// Applied entries after which a partition is snapshotted.
    pub snapshot_after_entries: u64,
    /// Entries kept after a snapshot for followers that lag a little.
    pub log_entries_kept: u64,
    /// The rate limit for followers that catch up; 0 for none.
    pub catch_up_bytes_per_s_max: u64,
    /// A lower rate limit is raised to this.
    pub catch_up_bytes_per_s_min: u64,
    /// The rate that planned moves keep when they yield to clients.
    pub move_bytes_per_s_min: u64,
}

impl Default for RaftOptions {
    fn default() -> Self {
        Self {
            priority_election: true,
            heartbeat_interval: Duration::from_millis(100),
            lease: Duration::from_millis(500),
            lease_reads: false,
            stagger: Duration::from_millis(50),
            rest_after: Duration::from_secs(1),
            snapshot_after_entries: 50_000,
            log_entries_kept: 20_000,
            catch_up_bytes_per_s_max: 64 << 20,
            catch_up_bytes_per_s_min: 4 << 20,
            move_bytes_per_s_min: 2 << 20,
        }
    }
}

/// Leader transfers.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TransferOptions {
    /// Maximum lag of the target at the start, in bytes.
    pub lag_bytes_max: u64,
    /// Timeout for the target to catch up.
    #[serde(with = "evenkeel_input::serde_duration")]
    pub catch_up_timeout: Duration,
    /// Timeout for the target to respond to a probe.
    #[serde(with = "evenkeel_input::serde_duration")]
    pub probe_timeout: Duration,
    /// Timeout for the target to become leader after TimeoutNow.
    #[serde(with = "evenkeel_input::serde_duration")]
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

/// Concurrency limits. The size limits of keys, values and batches belong to the gateways, which check them
/// before anything is sent. If brokers had them, a new leader with other limits could refuse what the cluster
/// had accepted.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LimitOptions {
    /// Maximum writes in flight.
    pub in_flight_writes_max: usize,
    /// Worker threads; 0 means one per processor.
    pub threads: usize,
}

impl Default for LimitOptions {
    fn default() -> Self {
        Self { in_flight_writes_max: 16_384, threads: 0 }
    }
}

/// Replica placement.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PartitioningOptions {
    /// Computed or listed.
    pub scheme: Scheme,
    /// The list, for [`Scheme::Fixed`].
    pub fixed: Vec<FixedPartitionOptions>,
}

/// How replicas are assigned to brokers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Scheme {
    /// Round-robin, after which a gateway spreads the new cluster over its founders' zones.
    #[default]
    Auto,
    /// Computed from the brokers' ids.
    RoundRobin,
    /// Computed so that a failed broker's leaderships go evenly to all others.
    Spread,
    /// As listed in `[[partitioning.fixed]]`.
    Fixed,
}

impl Scheme {
    /// As it is written in the settings.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::RoundRobin => "round-robin",
            Self::Spread => "spread",
            Self::Fixed => "fixed",
        }
    }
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
        (
            "cluster.node_id",
            "Id of this broker: one of those in cluster.brokers, or an unused one with cluster.join",
        ),
        (
            "cluster.brokers",
            "The brokers of a new cluster as NODE_ID=HOST:PORT; later, addresses that override the cluster map's",
        ),
        (
            "cluster.join",
            "HOST:PORT of some brokers of a running cluster, which then supplies its name, partitions and layout",
        ),
        (
            "cluster.uuid",
            "Take part only in the cluster with this UUID, and never bootstrap a new one; empty: any",
        ),
        (
            "cluster.pin_file",
            "A file outside the data disk that records the cluster, and pins a broker that has lost its data",
        ),
        (
            "cluster.bootstrap_delay",
            "How long an empty broker waits for an existing cluster to claim it before it bootstraps one",
        ),
        ("cluster.zone", "This broker's rack or availability zone; replicas are spread over zones"),
        (
            "cluster.replace_after",
            "How long a broker may be down, or its disk hung, before its replicas are rebuilt on the others; 0s: never",
        ),
        ("cluster.partitions", "Number of partitions in a new cluster"),
        (
            "cluster.replication_factor",
            "Replicas of each partition in a new cluster; at most the number of brokers",
        ),
        (
            "cluster.version_max",
            "Hold the cluster version at this, such as \"0.5\", so that brokers can be rolled back; empty: the newest",
        ),
        ("network.host", "Address that this broker listens on"),
        (
            "network.advertised_address",
            "HOST or HOST:PORT at which others reach this broker; empty: its entry in cluster.brokers, or else its listener",
        ),
        (
            "network.host_names",
            "Other names under which the monitoring port is reached, such as a proxy's: NAME or NAME:PORT, as browsers show them",
        ),
        ("network.port", "Port for gRPC"),
        ("network.monitoring_port", "Port for metrics and health over HTTP"),
        (
            "network.insecure",
            "Allow remote connections without TLS or authentication; only for trusted networks",
        ),
        (
            "tls.certificate_file",
            "PEM file with this process's certificate; with it and the next two, all ports use TLS",
        ),
        ("tls.key_file", "PEM file with its private key; must not be world-readable"),
        (
            "tls.ca_file",
            "PEM file with the cluster's CA, which must have issued the certificates of peers and callers",
        ),
        (
            "auth.tokens_file",
            "File with one line per bearer token, NAME ROLES sha256:HASH, as evenkeel token prints it",
        ),
        ("auth.client_certificates", "Identify callers by certificates issued by the CA in tls.ca_file"),
        (
            "auth.certificate_roles",
            "NAME=ROLES for certificates that name no role; ROLES are metrics, read, write or operate, separated by commas",
        ),
        (
            "data.directory",
            "Directory for the WAL and the state database; one per broker. A broker without data needs an absolute path",
        ),
        (
            "data.segment_bytes_max",
            "Size at which a WAL segment is closed and the next one started, in bytes",
        ),
        ("data.log_cache_bytes_max", "Maximum memory for recent log entries of all partitions, in bytes"),
        (
            "data.state_cache_bytes_max",
            "Maximum memory for cached blocks and records of the state database, in bytes; 0: 1/32 of the memory, from 64 MiB to 1 GiB",
        ),
        (
            "data.changes_retained_max",
            "Changes kept per partition for watchers that resume, or more if an exporter needs them",
        ),
        (
            "data.changes_retained_bytes_max",
            "Bytes of changes kept by all partitions of this broker; more if an exporter needs them, and less while disk space is short",
        ),
        (
            "data.changes_retained_for",
            "How long changes are kept, unless an exporter needs them; 0s: no limit",
        ),
        (
            "data.free_bytes_min",
            "Writes are refused while fewer bytes than this are free on the disk; 0: no check",
        ),
        ("raft.priority_election", "Let replicas with higher priority lead; false makes all replicas equal"),
        ("raft.heartbeat_interval", "How often a leader sends heartbeats; less than half of raft.lease"),
        ("raft.lease", "How long a silent leader is trusted before the first replica campaigns"),
        (
            "raft.lease_reads",
            "Serve reads without contacting other brokers while the lease is valid; only for machines that are never paused",
        ),
        ("raft.stagger", "How much longer each replica of lower priority waits before it campaigns"),
        (
            "raft.rest_after",
            "How long a partition must be idle before it quiesces and its leader stops sending heartbeats; 0s: never",
        ),
        ("raft.snapshot_after_entries", "Snapshot a partition after this many applied log entries"),
        (
            "raft.log_entries_kept",
            "Log entries kept after a snapshot, so that short outages need no snapshot",
        ),
        (
            "raft.catch_up_bytes_per_s_max",
            "Maximum bytes per second that this broker sends to followers that catch up, on top of new writes; 0: no limit",
        ),
        ("raft.catch_up_bytes_per_s_min", "A lower raft.catch_up_bytes_per_s_max is raised to this"),
        (
            "raft.move_bytes_per_s_min",
            "A planned move slows down to this many bytes per second while this broker is short of CPU for its clients",
        ),
        (
            "transfer.lag_bytes_max",
            "When this broker stops, it transfers leadership only to replicas that lag by at most this many bytes",
        ),
        ("transfer.catch_up_timeout", "Timeout for the target of a leader transfer to catch up"),
        ("transfer.probe_timeout", "Timeout for the target of a leader transfer to respond to a probe"),
        (
            "transfer.leader_wait_timeout",
            "Timeout for the target of a leader transfer to become leader after TimeoutNow",
        ),
        ("limits.in_flight_writes_max", "Maximum writes in flight; more are refused as overload"),
        (
            "limits.threads",
            "Threads that serve requests, in addition to those for storage; 0: one for each processor, or half as many with an embedded gateway",
        ),
        (
            "partitioning.scheme",
            "A new cluster's layout: auto (round-robin, then spread over zones), round-robin, spread (failover loads all survivors evenly), or fixed as in partitioning.fixed",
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

    fn note_given(&mut self, key: &'static str) {
        self.cluster.note_given(key);
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_key_is_documented() {
        evenkeel_settings::check_docs::<super::Options>().unwrap();
    }
}
