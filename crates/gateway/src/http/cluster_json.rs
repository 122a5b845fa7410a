//! Converts the gateway's view of the cluster to the API's types. Pure.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use evenkeel_api::brokers::{Broker, Disagreement, SettingValue};
use evenkeel_api::health::Assessment;
use evenkeel_api::partitions::{self as api, Partition, ReplicaHealth, Role};
use evenkeel_api::topology::{self, ClusterSnapshot, MembershipState, TopologyBroker, TopologyReplica};
use evenkeel_cluster::map::{GroupEntry, Placed};
use evenkeel_cluster::topology::{BrokerView, PartitionView, ReplicaView, Topology};
use evenkeel_cluster::{Balance, Load};
use evenkeel_controller::clock::timestamp;
use evenkeel_protocol::{NodeId, PartitionId, v1};

use crate::topology::feed::quorum_margins;

const GATEWAY_VERSION: &str = env!("CARGO_PKG_VERSION");

/// Zeebe lists only reachable brokers, and shows a candidate as a follower.
pub(super) fn zeebe_topology(topology: &Topology, last_change: Option<u64>) -> topology::Topology {
    let replica = |node, view: &ReplicaView| TopologyReplica {
        partition_id: view.partition.0,
        role: if view.role == v1::Role::Candidate { Role::Follower } else { role(view) }.into(),
        health: health(view).into(),
        state: membership_state(topology, node, view).into(),
    };
    let broker = |view: &BrokerView| TopologyBroker {
        node_id: view.node.0,
        broker_id: view.node.to_string(),
        host: view.host.clone(),
        port: view.port,
        partitions: view.replicas.iter().map(|held| replica(view.node, held)).collect(),
        version: view.version.clone(),
    };
    topology::Topology {
        brokers: topology.brokers.iter().filter(|view| view.reachable).map(broker).collect(),
        cluster_id: topology.cluster_uuid.map(|uuid| uuid.to_string()),
        cluster_size: topology.cluster_size,
        partitions_count: topology.partitions_count,
        replication_factor: topology.replication_factor,
        gateway_version: GATEWAY_VERSION.into(),
        last_completed_change_id: last_change.map_or_else(topology::no_change_id, |id| id.to_string()),
    }
}

fn membership_state(topology: &Topology, node: NodeId, replica: &ReplicaView) -> MembershipState {
    let entry = topology.map.as_ref().and_then(|map| map.group(replica.partition));
    let is_here = |placed: Option<Placed>| placed.is_some_and(|placed| placed.node == node);
    if is_here(entry.and_then(GroupEntry::outgoing)) {
        MembershipState::Leaving
    } else if is_here(entry.and_then(GroupEntry::incoming)) || replica.learner {
        MembershipState::Joining
    } else {
        MembershipState::Active
    }
}

pub(super) fn snapshot(topology: &Topology, balance: &Balance, health: Assessment) -> ClusterSnapshot {
    ClusterSnapshot {
        health,
        cluster_size: topology.cluster_size,
        partitions_count: topology.partitions_count,
        replication_factor: topology.replication_factor,
        priority_election: topology.priority_election,
        gateway_version: GATEWAY_VERSION.into(),
        system_leader: topology.system.as_ref().and_then(|group| group.leader).map(|node| node.0),
        brokers: topology.brokers.iter().map(|view| broker(topology, view)).collect(),
        partitions: partitions(topology, balance),
    }
}

pub(super) fn broker(topology: &Topology, broker: &BrokerView) -> Broker {
    let led = || topology.partitions.iter().filter(|partition| partition.leader == Some(broker.node));
    let shown = Broker {
        node_id: broker.node.0,
        host: broker.host.clone(),
        port: broker.port,
        version: broker.version.clone(),
        uuid: broker.uuid.clone(),
        state: String::new(),
        reachable: broker.reachable,
        drained: broker.drained,
        drained_since: None,
        drain_advice: None,
        stopping: broker.stopping,
        leaders: led().count(),
        primaries: topology.partitions.iter().filter(|p| p.preferred_leader == Some(broker.node)).count(),
        replicas: broker.replicas.iter().filter(|replica| !replica.learner).count(),
        records: led().map(|partition| partition.records).sum(),
        load: led().map(|partition| partition.load).sum::<Option<Load>>().map(Into::into),
        replicated_bytes_total: broker.replicated_bytes_total,
        disk_free_bytes: broker.facts.disk_free_bytes,
        disk_size_bytes: broker.facts.disk_size_bytes,
        disk_use: broker.vitals.disk_use.map(|used| evenkeel_api::brokers::DiskUse {
            records_bytes: used.records,
            changes_bytes: used.changes,
            state_bytes: used.state,
            wal_bytes: used.wal,
        }),
        round_trips_ms: broker
            .vitals
            .peers
            .iter()
            .map(|peer| (peer.node_id.to_string(), peer.round_trip_ms))
            .collect(),
        connection_error: Some(broker.route.error.clone()).filter(|error| !error.is_empty()),
        disk_full: broker.facts.disk_full,
        disk_hangs: broker.facts.disk_hangs,
        disk_slow: broker.reachable && (broker.vitals.slow_sync_ms > 0 || broker.vitals.storage_lags),
        state_damaged: broker.facts.state_damaged,
        certificate_expires_at: certificate_expires_at(broker),
        cluster_version_max: broker.integrity.version_max.map(String::from),
        refused: broker.integrity.refused.clone(),
        quarantined_partitions: broker.integrity.quarantined.clone(),
        disputed_partitions: broker.integrity.disputed.clone(),
    };
    Broker { state: shown.describe(), ..shown }
}

/// RFC 3339; `None` without TLS.
fn certificate_expires_at(broker: &BrokerView) -> Option<String> {
    let seconds = broker.facts.certificate_expires_at?;
    Some(timestamp(UNIX_EPOCH + Duration::from_secs(seconds)))
}

/// All partitions, in order.
pub(super) fn partitions(topology: &Topology, balance: &Balance) -> Vec<Partition> {
    let mut replicas: BTreeMap<PartitionId, Vec<api::ReplicaView>> = BTreeMap::new();
    for broker in &topology.brokers {
        for view in &broker.replicas {
            replicas.entry(view.partition).or_default().push(replica(broker.node, view));
        }
    }
    let margins = quorum_margins(topology);
    let shown = topology.partitions.iter().map(|view| {
        let margin = margins.get(&view.id).copied().unwrap_or_default();
        partition_of(balance, view, margin, replicas.remove(&view.id).unwrap_or_default())
    });
    shown.collect()
}

/// Only a single partition shows log indices, because they change with every write.
pub(super) fn partition_with_indices(
    topology: &Topology,
    balance: &Balance,
    view: &PartitionView,
) -> Partition {
    let replicas = topology.brokers.iter().filter_map(|broker| {
        let held = broker.replicas.iter().find(|replica| replica.partition == view.id)?;
        Some(api::ReplicaView {
            last_log_index: Some(held.indices.last_log),
            commit_index: Some(held.indices.commit),
            applied_index: Some(held.indices.applied),
            ..replica(broker.node, held)
        })
    });
    let margin = quorum_margins(topology).get(&view.id).copied().unwrap_or_default();
    partition_of(balance, view, margin, replicas.collect())
}

fn partition_of(
    balance: &Balance,
    view: &PartitionView,
    quorum_margin: i64,
    replicas: Vec<api::ReplicaView>,
) -> Partition {
    Partition {
        partition_id: view.id.0,
        leader: view.leader.map(|node| node.0),
        primary: view.preferred_leader.map(|node| node.0),
        term: view.epoch.map(|epoch| epoch.term),
        records: view.records,
        size_bytes: view.size_bytes,
        load: view.load.map(Into::into),
        balanced: balance.accepts(view.id, view.leader),
        quorum_margin,
        replicas,
    }
}

fn replica(node: NodeId, view: &ReplicaView) -> api::ReplicaView {
    api::ReplicaView {
        node_id: node.0,
        role: role(view).into(),
        health: health(view).into(),
        priority: view.priority,
        learner: view.learner,
        lag_entries: view.lag_entries,
        lag_bytes: view.lag_bytes,
        ..Default::default()
    }
}

fn role(view: &ReplicaView) -> Role {
    match view.role {
        v1::Role::Leader => Role::Leader,
        v1::Role::Follower => Role::Follower,
        v1::Role::Candidate => Role::Candidate,
        v1::Role::Inactive | v1::Role::Unspecified => Role::Inactive,
    }
}

fn health(view: &ReplicaView) -> ReplicaHealth {
    match view.health {
        v1::Health::Healthy => ReplicaHealth::Healthy,
        v1::Health::Dead => ReplicaHealth::Dead,
        v1::Health::Unhealthy | v1::Health::Unspecified => ReplicaHealth::Unhealthy,
    }
}

pub(super) fn disagreement(found: &v1::Disagreement) -> Disagreement {
    let values = found
        .values
        .iter()
        .map(|one| SettingValue { value: one.value.clone(), brokers: one.node_ids.clone() });
    Disagreement { setting: found.setting.clone(), values: values.collect() }
}
