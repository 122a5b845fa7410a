//! Zeebe's settings, and their counterparts here.

use super::Server;

/// What becomes of one of Zeebe's settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Counterpart {
    /// This key, with a value of this form.
    Key(&'static str, Form),
    /// The number of entries in `cluster.brokers`.
    ClusterSize,
    /// The addresses in `cluster.brokers`: all of them, or the one with this index.
    ContactPoints(Option<usize>),
    /// A field of the entry of `partitioning.fixed` with this index.
    Fixed(usize, FixedField),
    /// The switch for TLS on these connections. Here, one section `[tls]` covers all of them.
    Tls(Connections),
    /// Nothing is converted, for this reason.
    Manual(&'static str),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Connections {
    Clients,
    Cluster,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Form {
    Number,
    Switch,
    Duration,
    Size,
    Text,
    Scheme,
}

/// A node's fields carry its index in the entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FixedField {
    PartitionId,
    NodeId(usize),
    Priority(usize),
}

impl Counterpart {
    /// The key that takes the value, or the reason why none does.
    pub(crate) fn key(self) -> Result<&'static str, &'static str> {
        match self {
            Self::Key(key, _) => Ok(key),
            Self::ClusterSize | Self::ContactPoints(_) => Ok("cluster.brokers"),
            Self::Fixed(..) => Ok("partitioning.fixed"),
            Self::Tls(_) => Ok("tls.certificate_file"),
            Self::Manual(reason) => Err(reason),
        }
    }

    /// The key, if Zeebe has a list for it.
    pub(super) fn list(self) -> Option<&'static str> {
        self.key().ok().filter(|_| matches!(self, Self::ContactPoints(_) | Self::Fixed(..)))
    }
}

const ALWAYS_FLUSHED: Counterpart = Counterpart::Manual("every write is flushed before it is acknowledged");
const HOST: Counterpart = Counterpart::Manual("set network.host, together with TLS or network.insecure");

/// The name up to 8.7 below `zeebe.broker` or `zeebe.gateway`, the name from 8.8 below `camunda`, and the counterpart.
type Row = (&'static str, Option<&'static str>, Counterpart);

const CLUSTER_TLS: Option<&str> = Some("security.transport-layer-security.cluster.enabled");

const GATEWAY: &[Row] = &[
    ("network.port", Some("api.grpc.port"), Counterpart::Key("network.port", Form::Number)),
    ("network.host", None, HOST),
    ("cluster.contactPoint", None, Counterpart::ContactPoints(None)),
    ("security.enabled", Some("api.grpc.ssl.enabled"), Counterpart::Tls(Connections::Clients)),
    ("cluster.security.enabled", CLUSTER_TLS, Counterpart::Tls(Connections::Cluster)),
];

const BROKER: &[Row] = {
    use Counterpart::{ClusterSize, Key, Manual, Tls};
    &[
        ("cluster.nodeId", Some("cluster.node-id"), Key("cluster.node_id", Form::Number)),
        ("cluster.partitionsCount", Some("cluster.partition-count"), Key("cluster.partitions", Form::Number)),
        (
            "cluster.replicationFactor",
            Some("cluster.replication-factor"),
            Key("cluster.replication_factor", Form::Number),
        ),
        ("cluster.clusterSize", Some("cluster.size"), ClusterSize),
        ("cluster.clusterName", Some("cluster.name"), Key("cluster.id", Form::Text)),
        ("cluster.clusterId", Some("cluster.id"), Manual("the cluster generates its UUID")),
        (
            "cluster.heartbeatInterval",
            Some("cluster.raft.heartbeat-interval"),
            Key("raft.heartbeat_interval", Form::Duration),
        ),
        ("cluster.electionTimeout", Some("cluster.raft.election-timeout"), Key("raft.lease", Form::Duration)),
        (
            "cluster.raft.enablePriorityElection",
            Some("cluster.raft.priority-election-enabled"),
            Key("raft.priority_election", Form::Switch),
        ),
        ("cluster.raft.flush.enabled", Some("cluster.raft.flush-enabled"), ALWAYS_FLUSHED),
        ("cluster.raft.flush.delayTime", Some("cluster.raft.flush-delay"), ALWAYS_FLUSHED),
        (
            "experimental.partitioning.scheme",
            Some("cluster.partitioning.scheme"),
            Key("partitioning.scheme", Form::Scheme),
        ),
        ("gateway.enable", None, Key("gateway.enable", Form::Switch)),
        ("gateway.network.port", Some("api.grpc.port"), Key("gateway.port", Form::Number)),
        ("gateway.security.enabled", Some("api.grpc.ssl.enabled"), Tls(Connections::Clients)),
        ("network.security.enabled", CLUSTER_TLS, Tls(Connections::Cluster)),
        (
            "network.advertisedHost",
            Some("cluster.network.advertised-host"),
            Key("network.advertised_address", Form::Text),
        ),
        (
            "data.disk.freeSpace.processing",
            Some("data.primary-storage.disk.free-space.processing"),
            Key("data.free_bytes_min", Form::Size),
        ),
        (
            "data.disk.freeSpace.replication",
            Some("data.primary-storage.disk.free-space.replication"),
            Manual("there is one limit, data.free_bytes_min, which takes the value for processing"),
        ),
        ("network.host", None, HOST),
        ("gateway.network.host", None, HOST),
        (
            "data.directory",
            None,
            Manual("Zeebe's data cannot be read; set data.directory to a new directory"),
        ),
    ]
};

/// The name below `camunda.cluster.raft.rebalance`, and the key of an embedded gateway. Zeebe's brokers have these
/// settings, because one of them runs each rebalance. Here a gateway does.
const REBALANCE: [(&str, &str, Form); 4] = [
    ("replication-lag-threshold", "gateway.rebalance.replication_lag_bytes_max", Form::Size),
    ("replication-timeout", "gateway.rebalance.replication_timeout", Form::Duration),
    ("max-transfer-attempts", "gateway.rebalance.transfer_attempts_max", Form::Number),
    ("leader-wait-timeout", "gateway.rebalance.leader_wait_timeout", Form::Duration),
];

/// A name without case and separators. A property and its environment variable give the same.
pub(super) fn squashed(name: &str) -> String {
    name.chars().filter(char::is_ascii_alphanumeric).map(|c| c.to_ascii_lowercase()).collect()
}

/// Whether the name is in the family of 8.8 and later, which overrides the older one.
pub(crate) fn is_camundas(name: &str) -> bool {
    squashed(name).starts_with("camunda")
}

/// Whether this is a gateway's single contact point, which `initialContactPoints` has replaced.
pub(super) fn is_older_contact_point(name: &str) -> bool {
    squashed(name) == "zeebegatewayclustercontactpoint"
}

/// Whether a broker or gateway of Zeebe may have a setting of this name.
pub(super) fn is_of_a_server(name: &str) -> bool {
    let name = name.to_ascii_lowercase().replace('_', ".");
    ["zeebe.broker.", "zeebe.gateway.", "camunda."].iter().any(|start| name.starts_with(start))
}

/// The counterpart of a property or an environment variable, if it is known.
pub(crate) fn counterpart(name: &str, server: Server) -> Option<Counterpart> {
    let name = squashed(name);
    let (own, rows) = match server {
        Server::Broker => ("zeebebroker", BROKER),
        Server::Gateway => ("zeebegateway", GATEWAY),
    };
    let (old, new) = (name.strip_prefix(own), name.strip_prefix("camundacluster"));
    let below = |old_prefix: &str, new_prefix: &str| {
        old.and_then(|old| old.strip_prefix(old_prefix)).or_else(|| new?.strip_prefix(new_prefix))
    };
    if let Some(index) = below("clusterinitialcontactpoints", "initialcontactpoints") {
        let index = if index.is_empty() { None } else { Some(index.parse().ok()?) };
        return Some(Counterpart::ContactPoints(index));
    }
    if let Some(name) = new.and_then(|new| new.strip_prefix("raftrebalance")) {
        let (_, key, form) = REBALANCE.into_iter().find(|row| squashed(row.0) == name)?;
        let key = if server == Server::Gateway { key.trim_start_matches("gateway.") } else { key };
        return Some(Counterpart::Key(key, form));
    }
    if server == Server::Broker
        && let Some(entry) = below("experimentalpartitioningfixed", "partitioningfixed")
    {
        return fixed(entry);
    }
    let is =
        |given: Option<&str>, known: Option<&str>| given.zip(known).is_some_and(|(a, b)| a == squashed(b));
    rows.iter().find(|row| is(old, Some(row.0)) || is(name.strip_prefix("camunda"), row.1)).map(|row| row.2)
}

/// Parses `0partitionid` or `0nodes1priority`.
fn fixed(entry: &str) -> Option<Counterpart> {
    let (index, rest) = leading_index(entry)?;
    let field = match rest.strip_prefix("nodes").and_then(leading_index) {
        None if rest == "partitionid" => FixedField::PartitionId,
        Some((node, "nodeid")) => FixedField::NodeId(node),
        Some((node, "priority")) => FixedField::Priority(node),
        _ => return None,
    };
    Some(Counterpart::Fixed(index, field))
}

fn leading_index(text: &str) -> Option<(usize, &str)> {
    let (digits, rest) = text.split_at(text.find(|c: char| !c.is_ascii_digit())?);
    Some((digits.parse().ok()?, rest))
}
