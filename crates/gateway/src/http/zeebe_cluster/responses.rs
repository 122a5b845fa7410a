//! Translates the map and its changes to Zeebe's responses. Pure.

use std::collections::BTreeMap;

use evenkeel_api::changes::{Change, ChangeStatus, MoveState};
use evenkeel_api::zeebe_cluster::{
    ZeebeBroker, ZeebeChange, ZeebeCluster, ZeebeLastChange, ZeebeOperation, ZeebeOperationName as Name,
    ZeebePlan, ZeebeReplica, ZeebeRouting, ZeebeState, ZeebeStatus, ZeebeStrategy,
};
use evenkeel_cluster::map::{ClusterMap, MemberState};
use evenkeel_protocol::{ClusterUuid, NodeId, PartitionId, SYSTEM_GROUP};

use crate::http::changes::is_pending;

/// What Zeebe shows where it has no time.
const NO_TIME: &str = "0000-01-01T00:00:00Z";

/// `history` is newest first, and a pending change in it has its moves.
pub(super) fn cluster(map: &ClusterMap, history: &[Change]) -> ZeebeCluster {
    let strategy =
        |name: &str| ZeebeStrategy { strategy: name.into(), partition_count: map.partitions_count() };
    let last = history.iter().find(|known| !is_pending(known)).map(|ended| change(map, ended));
    ZeebeCluster {
        version: map.head.version,
        brokers: brokers(map).into_values().collect(),
        last_change: last.map(|last| ZeebeLastChange {
            id: last.id,
            status: last.status,
            started_at: last.started_at,
            completed_at: last.completed_at.unwrap_or_else(|| NO_TIME.into()),
        }),
        pending_change: history.iter().find(|known| is_pending(known)).map(|pending| change(map, pending)),
        routing: ZeebeRouting {
            version: 1,
            request_handling: strategy("AllPartitions"),
            message_correlation: strategy("HashMod"),
        },
        cluster_id: ClusterUuid::to_wire(map.head.cluster_uuid),
    }
}

pub(super) fn change(map: &ClusterMap, change: &Change) -> ZeebeChange {
    let status = match change.status.known() {
        Some(ChangeStatus::Completed) => ZeebeStatus::Completed,
        Some(ChangeStatus::Cancelled) => ZeebeStatus::Cancelled,
        _ => ZeebeStatus::InProgress,
    };
    let (mut completed, mut pending) = (Vec::new(), Vec::new());
    for (operation, is_done) in operations(map, change).into_iter().filter(|_| is_pending(change)) {
        if is_done {
            completed.push(ZeebeOperation { completed_at: Some(NO_TIME.into()), ..operation });
        } else {
            pending.push(operation);
        }
    }
    let started_at = change.started_at.clone().unwrap_or_else(|| NO_TIME.into());
    ZeebeChange {
        id: change.id,
        status,
        started_at,
        completed_at: change.ended_at.clone(),
        completed,
        pending,
    }
}

/// `map` is from before the change.
pub(super) fn plan(map: &ClusterMap, change: &Change) -> ZeebePlan {
    let operations = operations(map, change).into_iter().map(|(operation, _)| operation);
    let planned_changes: Vec<_> = operations.filter(|_| change.status != ChangeStatus::Unchanged).collect();
    let current = brokers(map);
    let mut expected = current.clone();
    for operation in &planned_changes {
        apply(&mut expected, operation, map.head.version);
    }
    ZeebePlan {
        change_id: change.id,
        current_topology: current.into_values().collect(),
        planned_changes,
        expected_topology: expected.into_values().collect(),
    }
}

/// The steps of a change in Zeebe's order, each with whether it is done.
fn operations(map: &ClusterMap, change: &Change) -> Vec<(ZeebeOperation, bool)> {
    let step = |operation, broker_id, partition_id, priority| ZeebeOperation {
        operation,
        broker_id,
        partition_id,
        priority,
        completed_at: None,
    };
    let is_member = |node: u64| map.brokers.get(&NodeId(node)).is_some_and(|broker| broker.state.is_member());
    let mut steps = Vec::new();
    for moved in change.moves.iter().filter(|moved| moved.partition_id != SYSTEM_GROUP.0) {
        let (id, is_done) = (Some(moved.partition_id), moved.state == MoveState::Done);
        steps.extend(moved.to.map(|to| (step(Name::PartitionJoin, to, id, moved.priority), is_done)));
        steps.extend(moved.from.map(|from| (step(Name::PartitionLeave, from, id, None), is_done)));
    }
    for ranked in change.priorities.iter().filter(|ranked| ranked.partition_id != SYSTEM_GROUP.0) {
        let placed =
            map.group(PartitionId(ranked.partition_id)).and_then(|group| group.on(NodeId(ranked.node_id)));
        let (id, priority) = (Some(ranked.partition_id), Some(ranked.priority));
        let is_done = placed.is_some_and(|placed| placed.priority.0 == ranked.priority);
        steps.push((step(Name::PartitionReconfigurePriority, ranked.node_id, id, priority), is_done));
    }
    steps.sort_by_key(|(step, _)| step.partition_id);
    let (add, remove) = (change.request.add.iter(), change.request.remove.iter());
    let added = add.map(|&node| (step(Name::BrokerAdd, node, None, None), is_member(node)));
    let removed = remove.map(|&node| (step(Name::BrokerRemove, node, None, None), !is_member(node)));
    added.chain(steps).chain(removed).collect()
}

fn apply(brokers: &mut BTreeMap<u64, ZeebeBroker>, operation: &ZeebeOperation, version: u64) {
    let id = operation.broker_id;
    let Some(partition) = operation.partition_id else {
        if operation.operation == Name::BrokerAdd {
            brokers.entry(id).or_insert_with(|| broker(id, version)).state = ZeebeState::Active;
        } else {
            brokers.remove(&id);
        }
        return;
    };
    let Some(ZeebeBroker { partitions, .. }) = brokers.get_mut(&id) else { return };
    let at = partitions.partition_point(|replica| replica.id < partition);
    if partitions.get(at).is_some_and(|replica| replica.id == partition) {
        partitions.remove(at);
    }
    if operation.operation != Name::PartitionLeave {
        let priority = operation.priority.unwrap_or(0);
        partitions.insert(at, ZeebeReplica { id: partition, state: ZeebeState::Active, priority });
    }
}

fn broker(id: u64, version: u64) -> ZeebeBroker {
    ZeebeBroker {
        id,
        state: ZeebeState::Active,
        version,
        last_updated_at: NO_TIME.into(),
        partitions: Vec::new(),
    }
}

/// The members. Zeebe lists a broker neither before it is added nor after it is removed.
fn brokers(map: &ClusterMap) -> BTreeMap<u64, ZeebeBroker> {
    let mut brokers = BTreeMap::new();
    for (node, entry) in map.members() {
        let state =
            if entry.state == MemberState::Leaving { ZeebeState::Leaving } else { ZeebeState::Active };
        brokers.insert(node.0, ZeebeBroker { state, ..broker(node.0, map.head.version) });
    }
    for (id, group) in map.groups().filter(|(id, _)| *id != SYSTEM_GROUP) {
        for placed in group.placed() {
            let state = match Some(placed) {
                moved if moved == group.incoming() => ZeebeState::Joining,
                moved if moved == group.outgoing() => ZeebeState::Leaving,
                _ => ZeebeState::Active,
            };
            if let Some(broker) = brokers.get_mut(&placed.node.0) {
                broker.partitions.push(ZeebeReplica { id: id.0, state, priority: placed.priority.0 });
            }
        }
    }
    brokers
}
