//! Checks a broker's settings, and derives its peers and replicas from them.

use std::collections::BTreeMap;
use std::time::Duration;

use evenkeel_cluster::placement::{Distribution, FixedPartition};
use evenkeel_protocol::{ClusterUuid, ClusterVersion, NodeId, PartitionId, Priority};
use evenkeel_server::http::HostNames;
use evenkeel_settings::THREADS_MAX;
use evenkeel_transport::{Checked, ClusterRole, Security};

use super::error::{DURATION_MAX, OptionsError, quoted, refuse};
use super::{
    BrokerAddress, ClusterOptions, FixedPartitionOptions, NetworkOptions, Options, PartitioningOptions,
    Scheme, exporters,
};

/// Longest cluster id or zone.
const NAME_BYTES_MAX: usize = 64;
/// Smallest WAL segment. Below it, headers and rotation would dominate.
const SEGMENT_BYTES_MIN: u64 = 4096;
/// Largest WAL segment. Each one is read whole at startup.
const SEGMENT_BYTES_MAX: u64 = 1 << 30;
/// Maximum entries between two snapshots, and kept after one. `log_trimming` applies the same limit to all
/// partitions together.
const LOG_ENTRIES_MAX: u64 = 4_000_000;
/// Most partitions of one cluster.
pub const PARTITIONS_MAX: u32 = evenkeel_cluster::placement::PARTITIONS_MAX;
const REPLACE_AFTER_MIN: Duration = Duration::from_secs(1);
const REPLACE_AFTER_MAX: Duration = Duration::from_secs(30 * 24 * 3600);

/// What valid options amount to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Validated {
    /// This broker.
    pub node: NodeId,
    /// Where others reach this broker.
    pub address: BrokerAddress,
    /// `cluster.brokers`. Unless this broker joins, it is among them.
    pub brokers: BTreeMap<NodeId, BrokerAddress>,
    /// `cluster.join`.
    pub join: Vec<BrokerAddress>,
    /// Who holds which replica in a new cluster; `None` if this broker joins one.
    pub distribution: Option<Distribution>,
    /// The highest cluster version that this broker agrees to.
    pub version_max: ClusterVersion,
    /// `cluster.uuid`.
    pub pinned: Option<ClusterUuid>,
    /// TLS and authentication.
    pub security: Checked,
    /// The host names that the monitoring port accepts.
    pub names: HostNames,
}

impl Options {
    /// Validates the settings.
    ///
    /// # Errors
    /// The first invalid setting, in one line with key, value and remedy.
    pub fn validate(&self) -> Result<Validated, OptionsError> {
        self.check_cluster_id()?;
        let brokers = self.broker_addresses()?;
        let node = NodeId(self.cluster.node_id);
        let join = self.join_addresses()?;
        if join.is_empty() && !brokers.contains_key(&node) {
            let problem = format!("is not among the {} broker(s) of cluster.brokers", brokers.len());
            let remedy =
                "use an id from that list, or set cluster.join to add this broker to a running cluster";
            return Err(refuse("cluster.node_id", node, problem, remedy));
        }
        self.check_network()?;
        self.check_zone()?;
        let address = self.advertised_address(brokers.get(&node), &join)?;
        let mut security = evenkeel_transport::check(&self.tls, &self.auth)?;
        if brokers.len() > 1 || !join.is_empty() {
            security = security.with_advertised_host(&address.host);
        }
        security.check_exposure(&self.network.host, self.network.insecure)?;
        let names = HostNames::new(&self.network.host, &self.network.host_names)?;
        if self.data.directory.is_empty() {
            return Err(refuse("data.directory", "\"\"", "is empty", "name the data directory"));
        }
        exporters::check(&self.exporters)?;
        evenkeel_server::traces::check_endpoint(&self.traces)?;
        self.check_numbers()?;
        self.check_durations()?;
        let distribution = join.is_empty().then(|| self.distribution(&brokers)).transpose()?;
        let version_max = self.version_max()?;
        let pinned = ClusterUuid::from_setting(&self.cluster.uuid)
            .map_err(|remedy| refuse("cluster.uuid", quoted(&self.cluster.uuid), "is not a UUID", remedy))?;
        if self.cluster.bootstrap_delay > DURATION_MAX {
            let delay = humantime::format_duration(self.cluster.bootstrap_delay);
            return Err(refuse("cluster.bootstrap_delay", delay, "is too long", "set at most 10m"));
        }
        Ok(Validated { node, address, brokers, join, distribution, version_max, pinned, security, names })
    }

    fn version_max(&self) -> Result<ClusterVersion, OptionsError> {
        let text = &self.cluster.version_max;
        if text.is_empty() {
            return Ok(ClusterVersion::NEWEST);
        }
        let version: ClusterVersion = text.parse().map_err(|_| {
            let remedy = format!("set \"{}\" to hold new formats back, or remove it", ClusterVersion::OLDEST);
            refuse("cluster.version_max", quoted(text), "is not a cluster version", remedy)
        })?;
        if version < ClusterVersion::OLDEST {
            let problem =
                format!("is below {}, the oldest cluster version of this release", ClusterVersion::OLDEST);
            let remedy = "take a backup, stop all brokers, and start them without it; see `Upgrade from a release before \
                          0.8.0` in docs/releases.md";
            return Err(refuse("cluster.version_max", quoted(text), problem, remedy));
        }
        Ok(version.min(ClusterVersion::NEWEST))
    }

    /// Reads the certificate, key and token files. `validated` is the result of [`Self::validate`].
    ///
    /// # Errors
    /// The first file that cannot be used.
    pub fn read_files(&self, validated: &Validated) -> Result<Security, OptionsError> {
        let security = Security::load(validated.security.clone(), ClusterRole::Broker)?;
        exporters::check_files(&self.exporters)?;
        Ok(security)
    }

    fn check_cluster_id(&self) -> Result<(), OptionsError> {
        let id = &self.cluster.id;
        if !is_name(id) {
            let remedy = format!("use 1 to {NAME_BYTES_MAX} letters, digits, '-', '_' or '.'");
            return Err(refuse("cluster.id", quoted(id), "is not a cluster name", remedy));
        }
        Ok(())
    }

    fn check_zone(&self) -> Result<(), OptionsError> {
        let zone = &self.cluster.zone;
        if !zone.is_empty() && !is_name(zone) {
            let remedy = format!("use up to {NAME_BYTES_MAX} letters, digits, '-', '_' or '.'");
            return Err(refuse("cluster.zone", quoted(zone), "is not a zone's name", remedy));
        }
        Ok(())
    }

    fn check_network(&self) -> Result<(), OptionsError> {
        let NetworkOptions { host, port, monitoring_port, .. } = &self.network;
        if host.is_empty() || host.contains(char::is_whitespace) {
            return Err(refuse(
                "network.host",
                quoted(host),
                "is not an address",
                "set one, such as 127.0.0.1",
            ));
        }
        if *port == 0 {
            let remedy = "set the port that cluster.brokers names for this broker";
            return Err(refuse("network.port", port, "could not be found by peers", remedy));
        }
        if port == monitoring_port {
            let remedy = "give each listener its own port";
            return Err(refuse("network.monitoring_port", port, "is also network.port", remedy));
        }
        Ok(())
    }

    fn check_numbers(&self) -> Result<(), OptionsError> {
        const SIZE_MAX: u64 = 1 << 40;
        let Self { cluster, data, raft, transfer, limits, .. } = self;
        let ranges = [
            ("cluster.partitions", u64::from(cluster.partitions), 1, u64::from(PARTITIONS_MAX)),
            ("data.segment_bytes_max", data.segment_bytes_max, SEGMENT_BYTES_MIN, SEGMENT_BYTES_MAX),
            ("data.log_cache_bytes_max", data.log_cache_bytes_max, 1, SIZE_MAX),
            ("data.state_cache_bytes_max", data.state_cache_bytes_max, 0, SIZE_MAX),
            ("data.changes_retained_max", data.changes_retained_max, 1, SIZE_MAX),
            ("data.changes_retained_bytes_max", data.changes_retained_bytes_max, 1 << 20, SIZE_MAX),
            ("data.free_bytes_min", data.free_bytes_min, 0, SIZE_MAX),
            ("raft.snapshot_after_entries", raft.snapshot_after_entries, 1, LOG_ENTRIES_MAX),
            ("raft.log_entries_kept", raft.log_entries_kept, 1, LOG_ENTRIES_MAX),
            ("raft.catch_up_bytes_per_s_max", raft.catch_up_bytes_per_s_max, 0, SIZE_MAX),
            ("raft.catch_up_bytes_per_s_min", raft.catch_up_bytes_per_s_min, 1, SIZE_MAX),
            ("raft.move_bytes_per_s_min", raft.move_bytes_per_s_min, 1, SIZE_MAX),
            ("transfer.lag_bytes_max", transfer.lag_bytes_max, 1, SIZE_MAX),
            ("limits.in_flight_writes_max", limits.in_flight_writes_max as u64, 1, 1 << 24),
            ("limits.threads", limits.threads as u64, 0, THREADS_MAX as u64),
        ];
        for (key, value, least, most) in ranges {
            if !(least..=most).contains(&value) {
                return Err(refuse(key, value, "is out of range", format!("set {least} to {most}")));
            }
        }
        Ok(())
    }

    fn check_durations(&self) -> Result<(), OptionsError> {
        let Self { raft, transfer, .. } = self;
        let durations = [
            ("raft.heartbeat_interval", raft.heartbeat_interval),
            ("raft.lease", raft.lease),
            ("raft.stagger", raft.stagger),
            ("transfer.catch_up_timeout", transfer.catch_up_timeout),
            ("transfer.probe_timeout", transfer.probe_timeout),
            ("transfer.leader_wait_timeout", transfer.leader_wait_timeout),
        ];
        for (key, duration) in durations {
            if duration < Duration::from_millis(1) || duration > DURATION_MAX {
                let remedy = format!("set 1ms to {}", text(DURATION_MAX));
                return Err(refuse(key, text(duration), "is out of range", remedy));
            }
        }
        let replace_after = self.cluster.replace_after;
        if !replace_after.is_zero() && !(REPLACE_AFTER_MIN..=REPLACE_AFTER_MAX).contains(&replace_after) {
            let remedy =
                format!("set {} to {}, or 0s for never", text(REPLACE_AFTER_MIN), text(REPLACE_AFTER_MAX));
            return Err(refuse("cluster.replace_after", text(replace_after), "is out of range", remedy));
        }
        if raft.heartbeat_interval >= raft.lease / 2 {
            let problem = format!("is not less than half of raft.lease = {}", text(raft.lease));
            let remedy = "lower it, or raise raft.lease, so that one lost heartbeat starts no election";
            return Err(refuse("raft.heartbeat_interval", text(raft.heartbeat_interval), problem, remedy));
        }
        Ok(())
    }

    fn distribution(&self, brokers: &BTreeMap<NodeId, BrokerAddress>) -> Result<Distribution, OptionsError> {
        let nodes: Vec<NodeId> = brokers.keys().copied().collect();
        let ClusterOptions { partitions, replication_factor, .. } = self.cluster;
        let PartitioningOptions { scheme, fixed } = &self.partitioning;
        if *scheme != Scheme::Fixed && !fixed.is_empty() {
            let problem = format!("leaves the {} entries of [[partitioning.fixed]] unused", fixed.len());
            let remedy = "set it to \"fixed\", or remove them";
            return Err(refuse("partitioning.scheme", quoted(scheme.name()), problem, remedy));
        }
        Ok(match scheme {
            Scheme::Auto | Scheme::RoundRobin => {
                Distribution::round_robin(&nodes, partitions, replication_factor)?
            }
            Scheme::Spread => Distribution::spread(&nodes, partitions, replication_factor)?,
            Scheme::Fixed => {
                let entries = fixed.iter().map(parse_fixed).collect::<Result<Vec<_>, _>>()?;
                let priorities_differ = self.raft.priority_election;
                Distribution::fixed(&nodes, partitions, replication_factor, &entries, priorities_differ)?
            }
        })
    }
}

/// Whether the text can name a cluster or a zone.
pub(crate) fn is_name(text: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&text.len())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
}

fn parse_fixed(entry: &FixedPartitionOptions) -> Result<FixedPartition, OptionsError> {
    let node_and_priority = |text: &str| {
        let (node, priority) = match text.split_once('=') {
            Some((node, priority)) => (node, Some(Priority(priority.trim().parse().ok()?))),
            None => (text, None),
        };
        Some((NodeId(node.trim().parse().ok()?), priority))
    };
    let parse = |text: &String| {
        node_and_priority(text).ok_or_else(|| {
            let problem = format!("of partition {} is not a node and its priority", entry.partition_id);
            refuse("partitioning.fixed", quoted(text), problem, "write NODE_ID=PRIORITY, such as \"0=3\"")
        })
    };
    let nodes = entry.nodes.iter().map(parse).collect::<Result<_, _>>()?;
    Ok(FixedPartition { partition: PartitionId(entry.partition_id), nodes })
}

fn text(duration: Duration) -> String {
    humantime::format_duration(duration).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn three_brokers() -> Options {
        let mut options = Options::default();
        options.cluster.brokers = (0..3).map(|i| format!("{i}=127.0.0.1:{}", 26510 + i)).collect();
        options
    }

    #[test]
    fn the_defaults_need_two_more_brokers() {
        assert_eq!(
            Options::default().validate().unwrap_err().to_string(),
            "cluster.replication_factor = 3: the cluster has only 1 broker(s); set at most 1, or add brokers to \
             cluster.brokers"
        );
        let validated = three_brokers().validate().unwrap();
        assert_eq!(validated.node, NodeId(0));
        assert_eq!(validated.address.to_string(), "127.0.0.1:26510");
        assert_eq!(validated.distribution.unwrap().partitions_count(), 12);
    }

    #[test]
    fn errors_name_the_key_value_and_remedy() {
        type Change = fn(&mut Options);
        fn ms(ms: u64) -> Duration {
            Duration::from_millis(ms)
        }
        let table: &[(&str, Change)] = &[
            ("cluster.id = \"\": is not a cluster name; use 1 to 64", |o| o.cluster.id.clear()),
            ("cluster.id = \"a\\nb\": is not a cluster name", |o| o.cluster.id = "a\nb".into()),
            ("cluster.node_id = 3: is not among the 3 broker(s) of cluster.brokers; use", |o| {
                o.cluster.node_id = 3
            }),
            ("cluster.brokers = []: names no broker; write", |o| o.cluster.brokers.clear()),
            ("cluster.brokers = \"0:1\": is not a broker's id and address; write each broker as", |o| {
                o.cluster.brokers[0] = "0:1".into();
            }),
            ("cluster.brokers = \"0=h:0\": is not", |o| o.cluster.brokers[0] = "0=h:0".into()),
            ("cluster.brokers = \"0=h:70000\": is not", |o| o.cluster.brokers[0] = "0=h:70000".into()),
            ("cluster.brokers = \"0=::1:5\": is not", |o| o.cluster.brokers[0] = "0=::1:5".into()),
            ("cluster.brokers = \"5=h:1\": has an id outside 0..=2 in a cluster of 3; number", |o| {
                o.cluster.brokers[2] = "5=h:1".into();
            }),
            ("cluster.brokers = \"1=h:1\": repeats node id 1 of \"1=127.0.0.1:26511\"; give", |o| {
                o.cluster.brokers[2] = "1=h:1".into();
            }),
            ("cluster.brokers = \"2=127.0.0.1:26510\": repeats the address of broker 0; give", |o| {
                o.cluster.brokers[2] = "2=127.0.0.1:26510".into();
            }),
            ("cluster.zone = \"a b\": is not a zone's name; use", |o| o.cluster.zone = "a b".into()),
            ("cluster.replace_after = 5ms: is out of range; set 1s to", |o| o.cluster.replace_after = ms(5)),
            ("cluster.partitions = 0: is out of range; set 1 to", |o| o.cluster.partitions = 0),
            ("cluster.replication_factor = 0: each partition", |o| o.cluster.replication_factor = 0),
            ("cluster.replication_factor = 4: the cluster has only 3", |o| o.cluster.replication_factor = 4),
            ("network.host = \"\": is not an address; set", |o| o.network.host.clear()),
            ("network.port = 0: could not be found by peers; set", |o| o.network.port = 0),
            ("network.monitoring_port = 26501: is also network.port; give", |o| {
                o.network.monitoring_port = 26501
            }),
            ("data.directory = \"\": is empty; name", |o| o.data.directory.clear()),
            ("data.segment_bytes_max = 1: is out of range; set 4096 to", |o| o.data.segment_bytes_max = 1),
            ("data.segment_bytes_max = 2147483648: is out of range; set 4096 to 1073741824", |o| {
                o.data.segment_bytes_max = 2 << 30
            }),
            ("raft.snapshot_after_entries = 30000000: is out of range; set 1 to 4000000", |o| {
                o.raft.snapshot_after_entries = 30_000_000
            }),
            ("raft.log_entries_kept = 30000000: is out of range; set 1 to 4000000", |o| {
                o.raft.log_entries_kept = 30_000_000
            }),
            ("raft.lease = 0s: is out of range; set 1ms to 10m", |o| o.raft.lease = Duration::ZERO),
            ("raft.stagger = 0s: is out of range", |o| o.raft.stagger = Duration::ZERO),
            ("raft.heartbeat_interval = 250ms: is not less than half of raft.lease = 500ms; lower", |o| {
                o.raft.heartbeat_interval = ms(250);
            }),
            ("transfer.probe_timeout = 20m: is out of range", |o| o.transfer.probe_timeout = ms(1_200_000)),
            ("transfer.lag_bytes_max = 0: is out of range; set 1", |o| o.transfer.lag_bytes_max = 0),
            ("limits.in_flight_writes_max = 0: is out of range", |o| o.limits.in_flight_writes_max = 0),
            ("partitioning.scheme = \"auto\": leaves the 1 entries", |o| {
                o.partitioning.fixed = vec![FixedPartitionOptions { partition_id: 1, nodes: vec![] }];
            }),
            ("partitioning.fixed: partition 2 has no entry; add", |o| {
                o.partitioning = fixed_for_partition_1(&["0=3", "1=2", "2=1"]);
            }),
            ("partitioning.fixed = \"0:3\": of partition 1 is not a node and its priority; write", |o| {
                o.partitioning = fixed_for_partition_1(&["0:3", "1=2", "2=1"]);
            }),
            ("partition 1: priority 3 given to both broker 0 and broker 2; make them different in", |o| {
                o.partitioning = fixed_for_partition_1(&["0=3", "1=2", "2=3"]);
            }),
            ("partition 1: node 9 is not in the cluster of 3 broker(s); use an id", |o| {
                o.partitioning = fixed_for_partition_1(&["0=3", "1=2", "9=1"]);
            }),
            ("partition 1: 2 broker(s) given, but cluster.replication_factor = 3; list", |o| {
                o.partitioning = fixed_for_partition_1(&["0=3", "1=2"]);
            }),
        ];
        for (expected, change) in table {
            let mut options = three_brokers();
            change(&mut options);
            let message = options.validate().unwrap_err().to_string();
            assert!(message.starts_with(expected), "{message}");
            assert!(message.contains("; ") && !message.contains('\n'), "{message:?}");
        }
    }

    fn fixed_for_partition_1(nodes: &[&str]) -> PartitioningOptions {
        let nodes = nodes.iter().map(ToString::to_string).collect();
        PartitioningOptions {
            scheme: Scheme::Fixed,
            fixed: vec![FixedPartitionOptions { partition_id: 1, nodes }],
        }
    }

    #[test]
    fn a_fixed_distribution_is_used_as_written() {
        let text = r#"
            [cluster]
            node_id = 1
            brokers = ["0=a:1", "1=[::1]:2", "2=c.example:3"]
            partitions = 2
            [partitioning]
            scheme = "fixed"
            [[partitioning.fixed]]
            partition_id = 1
            nodes = ["0=3", "1=2", "2=1"]
            [[partitioning.fixed]]
            partition_id = 2
            nodes = ["2", "0", "1"]
        "#;
        let validated = toml::from_str::<Options>(text).unwrap().validate().unwrap();
        assert_eq!(validated.brokers[&NodeId(1)].to_string(), "[::1]:2");
        let replicas = |partition| {
            let replicas = validated.distribution.as_ref().unwrap().replicas(PartitionId(partition)).iter();
            replicas.map(|replica| (replica.node.0, replica.priority.0)).collect::<Vec<_>>()
        };
        assert_eq!(replicas(1), [(0, 3), (1, 2), (2, 1)]);
        assert_eq!(replicas(2), [(2, 1), (0, 1), (1, 1)]);
    }

    #[test]
    fn options_round_trip() {
        let mut options = three_brokers();
        options.partitioning = fixed_for_partition_1(&["0=3"]);
        options.raft.stagger = Duration::from_millis(75);
        let written = toml::to_string(&options).unwrap();
        assert_eq!(toml::from_str::<Options>(&written).unwrap(), options);
    }
}
