//! Brokers and drains: `/cluster/v2/brokers`.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::load::Load;
use crate::partitions::Partition;

/// All brokers, and what they agree on.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct BrokerList {
    pub brokers: Vec<Broker>,
    /// Null until the cluster has one.
    pub cluster_uuid: Option<String>,
    /// Decides which formats and features are in use, such as `0.5`.
    #[serde(default)]
    pub cluster_version: String,
    /// Settings that must be the same on all brokers, and are not.
    #[serde(default)]
    pub disagreements: Vec<Disagreement>,
}

/// A setting that differs between brokers.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Disagreement {
    pub setting: String,
    pub values: Vec<SettingValue>,
}

/// One value of a setting, and the brokers that have it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct SettingValue {
    pub value: String,
    pub brokers: Vec<u64>,
}

/// A broker, as the gateway sees it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Broker {
    pub node_id: u64,
    pub host: String,
    pub port: u32,
    pub version: String,
    pub uuid: String,
    /// For people: `up`, or everything that is unusual about it, such as `down, drained`.
    #[serde(default)]
    pub state: String,
    pub reachable: bool,
    pub drained: bool,
    /// Null if it is not drained. Absent except in the list of brokers.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub drained_since: Option<Option<String>>,
    /// Absent except in the list of brokers, for a drained one with a partition that no replica can take over.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub drain_advice: Option<DrainAdvice>,
    /// It is transferring its leaderships before it stops.
    pub stopping: bool,
    /// The number of partitions that it leads.
    pub leaders: usize,
    /// The number of partitions whose preferred leader it is.
    pub primaries: usize,
    pub replicas: usize,
    /// The number of records in the partitions that it leads.
    pub records: u64,
    /// The load of the partitions that it leads. Null if one of them has none to show.
    pub load: Option<Load>,
    pub replicated_bytes_total: u64,
    pub disk_free_bytes: Option<u64>,
    pub disk_size_bytes: Option<u64>,
    /// What its data directory holds; null while unknown.
    pub disk_use: Option<DiskUse>,
    /// The round trip to each broker that responds to it, in milliseconds, by node id.
    #[serde(default)]
    pub round_trips_ms: std::collections::BTreeMap<String, u32>,
    /// Why this gateway's direct connection to it last failed; null while that works.
    pub connection_error: Option<String>,
    /// It accepts no writes until space is freed.
    pub disk_full: bool,
    /// Its disk does not respond, so it can neither vote nor persist writes.
    pub disk_hangs: bool,
    /// Its disk takes long for an fsync, or is much slower than the others'. False while it is unreachable.
    #[serde(default)]
    pub disk_slow: bool,
    /// Its state database is corrupt, so it leads only if no other broker can. Stays true after it has exited.
    pub state_damaged: bool,
    /// Null without TLS, and while unknown.
    pub certificate_expires_at: Option<String>,
    /// The highest cluster version that it accepts; null while unknown.
    pub cluster_version_max: Option<String>,
    /// Why the gateway ignores or cannot reach the process that runs at its address, with the remedy.
    pub refused: Option<String>,
    /// Its replicas of these partitions differ from the majority, and are out of service until rebuilt.
    #[serde(default)]
    pub quarantined_partitions: Vec<u32>,
    /// Its replicas of these partitions differ from others, and no majority agrees.
    #[serde(default)]
    pub disputed_partitions: Vec<u32>,
}

impl Broker {
    /// The `state` that follows from the other fields.
    pub fn describe(&self) -> String {
        let states = [
            // A broker that is known to run is not down.
            (!self.reachable, if self.refused.is_some() { "unreachable" } else { "down" }),
            (self.refused.is_some(), "refused"),
            (self.disk_full, "disk full"),
            (self.disk_hangs, "disk hangs"),
            (self.disk_slow, "disk slow"),
            (self.state_damaged, "damaged"),
            (!self.quarantined_partitions.is_empty(), "quarantined"),
            (!self.disputed_partitions.is_empty(), "disputed"),
            (self.stopping, "stopping"),
            (self.drained, "drained"),
        ];
        let states: Vec<&str> = states.into_iter().filter(|(so, _)| *so).map(|(_, state)| state).collect();
        if states.is_empty() { "up".to_owned() } else { states.join(", ") }
    }
}

/// What a data directory holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct DiskUse {
    pub records_bytes: u64,
    /// Changes that are retained for watchers.
    pub changes_bytes: u64,
    /// The files of the state database: records, changes, and what compaction has yet to free.
    pub state_bytes: u64,
    pub wal_bytes: u64,
}

/// What lets a drain finish.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct DrainAdvice {
    /// For people.
    pub remedy: String,
    /// Whether more partitions may move without an operator, once a broker is back or has caught up.
    pub waiting_helps: bool,
}

/// A broker with the partitions that it replicates.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct BrokerDetail {
    #[serde(flatten)]
    pub broker: Broker,
    pub partitions: Vec<Partition>,
}

/// The response to a drain.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Drained {
    /// Always true.
    pub drained: bool,
    pub node_id: u64,
    /// The rebalance that moves its leaderships away; null if there is none.
    pub rebalance_id: Option<u64>,
}

/// The response to an undrain.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Undrained {
    /// Always false.
    #[serde(default)]
    pub drained: bool,
    pub node_id: u64,
    pub was_drained: bool,
}
