//! Cluster specifications, and the configuration files of their processes.

use std::path::{Path, PathBuf};

use toml::{Table, Value};

use crate::process::binary;
use crate::secured::Secured;

/// `raft.stagger` for tests about who wins the election after a leader has died: priorities only give a head start, which is
/// lost on an overloaded machine. The winner then transfers a moment later.
pub const RELAXED_STAGGER: &str = "500ms";

/// The same for tests in which a single kill has to show it: as long as in a new group. Not for tests that
/// need the system group at once, because gateways wait no more than five seconds for its next leader.
pub const LONG_STAGGER: &str = "2s";

/// `raft.lease` for tests that count changes of leadership: on such a machine a leader may be silent for
/// seconds. It is not much longer, because gateways wait no more than five seconds for a new leader of the
/// system group.
pub const RELAXED_LEASE: &str = "4s";

/// `raft.lease` for tests in which leadership changes only when it is handed over: longer than a gateway
/// parks a request, and longer than any of these tests waits. The followers of a broker that has exited wait for it
/// only with `raft.lease_reads`.
pub const ENDLESS_LEASE: &str = "5m";

/// `routing.park_timeout` for tests in which no write may fail: on such a machine a majority of the brokers
/// may wait for one sync for longer than the usual timeout.
pub const RELAXED_PARK_TIMEOUT: &str = "1m";

/// `transfer.probe_timeout` for tests in which a single attempt has to succeed: on such a machine a healthy
/// target may need longer to answer than is usually allowed.
pub const RELAXED_PROBE_TIMEOUT: &str = "5s";

/// A cluster to start.
#[derive(Clone, Debug)]
pub struct Spec {
    pub brokers: u64,
    pub partitions: u32,
    pub replication_factor: u32,
    pub gateways: usize,
    /// The size of each broker's own disk, on which its data directory lies.
    pub disk_bytes: Option<u64>,
    /// The binary that all processes run at first.
    pub binary: PathBuf,
    /// A `.tar.gz` with the data directories that the brokers start on: `broker-0` and so on.
    pub data_folders: Option<PathBuf>,
    /// The zone of each broker, including those that join later. Brokers beyond its end have none.
    pub zones: Vec<String>,
    /// The only broker in the gateways' `cluster.brokers`. By default they know all.
    pub contact: Option<usize>,
    broker_settings: Vec<(String, Value)>,
    /// By node. They override the settings of all brokers.
    own_settings: Vec<(u64, String, Value)>,
    gateway_settings: Vec<(String, Value)>,
    pub secured: Option<Secured>,
}

impl Spec {
    /// One gateway and as many replicas as brokers, up to three.
    pub fn new(brokers: u64, partitions: u32) -> Self {
        Self {
            brokers,
            partitions,
            replication_factor: brokers.min(3) as u32,
            gateways: 1,
            disk_bytes: None,
            binary: binary(),
            data_folders: None,
            zones: Vec::new(),
            contact: None,
            broker_settings: Vec::new(),
            own_settings: Vec::new(),
            gateway_settings: Vec::new(),
            secured: None,
        }
    }

    pub fn gateways(mut self, gateways: usize) -> Self {
        self.gateways = gateways;
        self
    }

    /// Each letter is the zone of one broker.
    pub fn zones(mut self, zones: &str) -> Self {
        self.zones = zones.chars().map(String::from).collect();
        self
    }

    /// Gives each broker a tmpfs of this size. Needs root.
    pub fn disks_of(mut self, bytes: u64) -> Self {
        self.disk_bytes = Some(bytes);
        self
    }

    /// With encryption everywhere, and authentication.
    pub fn secured(mut self, secured: &Secured) -> Self {
        for (process, settings) in
            [("broker-0", &mut self.broker_settings), ("gateway-0", &mut self.gateway_settings)]
        {
            let files = [
                ("tls.certificate_file", format!("{process}.crt")),
                ("tls.key_file", format!("{process}.key")),
                ("tls.ca_file", "ca.crt".to_owned()),
                ("auth.tokens_file", "tokens".to_owned()),
            ];
            settings.extend(files.map(|(key, file)| (key.to_owned(), secured.path(&file).into())));
        }
        self.secured = Some(secured.clone());
        self
    }

    /// A setting of every broker, by its dotted path.
    pub fn broker(mut self, key: &str, value: impl Into<Value>) -> Self {
        self.broker_settings.push((key.to_owned(), value.into()));
        self
    }

    /// A setting of every gateway, by its dotted path.
    pub fn gateway(mut self, key: &str, value: impl Into<Value>) -> Self {
        self.gateway_settings.push((key.to_owned(), value.into()));
        self
    }

    /// Places the replicas as listed: the nodes of each partition.
    pub fn fixed(self, layout: &[&[&str]]) -> Self {
        let fixed = self
            .broker("partitioning.scheme", "fixed")
            .broker("partitioning.fixed", fixed_partitions(layout));
        Self { replication_factor: layout[0].len() as u32, ..fixed }
    }

    /// Gives one broker a fixed layout with other priorities than the rest. The cluster then runs without a map, because
    /// it stores one only once all brokers agree.
    pub fn other_priorities(mut self, node: u64, layout: &[&[&str]]) -> Self {
        self.own_settings.push((node, "partitioning.fixed".to_owned(), fixed_partitions(layout)));
        self
    }

    pub fn broker_config(&self, node: u64, ports: &ClusterPorts, data: &Path) -> Table {
        let (grpc, monitoring) = ports.brokers[usize::try_from(node).unwrap()];
        let mut config = Table::new();
        set(&mut config, "cluster.id", "story");
        set(&mut config, "cluster.node_id", i64::try_from(node).unwrap());
        set(&mut config, "cluster.brokers", ports.contact_points());
        set(&mut config, "cluster.partitions", i64::from(self.partitions));
        set(&mut config, "cluster.replication_factor", i64::from(self.replication_factor));
        set(&mut config, "network.port", i64::from(grpc));
        set(&mut config, "network.monitoring_port", i64::from(monitoring));
        set(&mut config, "data.directory", data.display().to_string());
        if let Some(zone) = self.zones.get(usize::try_from(node).unwrap()) {
            set(&mut config, "cluster.zone", zone.as_str());
        }
        set(&mut config, "cluster.bootstrap_delay", "0s");
        for (key, value) in &self.broker_settings {
            set(&mut config, key, value.clone());
        }
        for (_, key, value) in self.own_settings.iter().filter(|(of, ..)| *of == node) {
            set(&mut config, key, value.clone());
        }
        config
    }

    /// A broker that knows nothing of the cluster but the address of `contact`.
    pub fn joiner_config(&self, node: u64, contact: usize, ports: &ClusterPorts, data: &Path) -> Table {
        let mut config = self.broker_config(node, ports, data);
        config.remove("partitioning");
        let cluster = config["cluster"].as_table_mut().unwrap();
        cluster.retain(|key, _| !["id", "brokers", "partitions", "replication_factor"].contains(&key));
        set(cluster, "join", vec![format!("127.0.0.1:{}", ports.brokers[contact].0)]);
        config
    }

    pub fn gateway_config(&self, index: usize, ports: &ClusterPorts) -> Table {
        let [grpc, api, monitoring] = ports.gateways[index];
        let mut config = Table::new();
        let all = ports.contact_points();
        set(&mut config, "cluster.brokers", self.contact.map_or(&all[..], |node| &all[node..=node]).to_vec());
        set(&mut config, "network.port", i64::from(grpc));
        set(&mut config, "network.api_port", i64::from(api));
        set(&mut config, "network.monitoring_port", i64::from(monitoring));
        for (key, value) in &self.gateway_settings {
            set(&mut config, key, value.clone());
        }
        config
    }
}

/// `[[partitioning.fixed]]`: the nodes of each partition, from partition 1 on.
pub fn fixed_partitions(layout: &[&[&str]]) -> Value {
    let entry = |(index, nodes): (usize, &&[&str])| {
        let mut entry = Table::new();
        set(&mut entry, "partition_id", index as i64 + 1);
        set(&mut entry, "nodes", nodes.iter().map(|node| (*node).to_owned()).collect::<Vec<_>>());
        Value::Table(entry)
    };
    Value::Array(layout.iter().enumerate().map(entry).collect())
}

/// Where each process listens.
#[derive(Clone, Debug)]
pub struct ClusterPorts {
    /// gRPC and monitoring.
    pub brokers: Vec<(u16, u16)>,
    /// gRPC, API and monitoring.
    pub gateways: Vec<[u16; 3]>,
}

impl ClusterPorts {
    pub fn contact_points(&self) -> Vec<String> {
        let brokers = self.brokers.iter().enumerate();
        brokers.map(|(node, (grpc, _))| format!("{node}=127.0.0.1:{grpc}")).collect()
    }
}

/// Sets `a.b.c` in a table of tables.
pub fn set(table: &mut Table, path: &str, value: impl Into<Value>) {
    match path.split_once('.') {
        None => {
            table.insert(path.to_owned(), value.into());
        }
        Some((section, rest)) => {
            let inner = table.entry(section).or_insert_with(|| Value::Table(Table::new()));
            set(inner.as_table_mut().unwrap(), rest, value);
        }
    }
}

/// For tests in which timing is not the subject.
pub fn relaxed(brokers: u64, partitions: u32) -> Spec {
    Spec::new(brokers, partitions)
        .broker("raft.lease", RELAXED_LEASE)
        .broker("transfer.probe_timeout", RELAXED_PROBE_TIMEOUT)
        .gateway("routing.park_timeout", RELAXED_PARK_TIMEOUT)
}
