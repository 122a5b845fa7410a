//! Translates the map and its changes to Zeebe's responses. Pure.

use std::collections::BTreeMap;

use evenkeel_api::changes::{Change, ChangeStatus, MoveState, PlannedSplit, SplitStage};
use evenkeel_api::zeebe_cluster::{
    ZeebeActivePartitions, ZeebeBroker, ZeebeChange, ZeebeCluster, ZeebeLastChange, ZeebeOperation,
    ZeebeOperationName as Name, ZeebePlan, ZeebeReplica, ZeebeRequestHandling, ZeebeRouting, ZeebeState,
    ZeebeStatus, ZeebeStrategy,
};
use evenkeel_cluster::map::{ClusterMap, MemberState, Placed};
use evenkeel_protocol::{ClusterUuid, NodeId, PartitionId, SYSTEM_GROUP};

use crate::http::changes::is_pending;

/// What Zeebe shows where it has no time.
const NO_TIME: &str = "0000-01-01T00:00:00Z";

/// `history` is newest first, and a pending change in it has its moves.
pub(super) fn cluster(map: &ClusterMap, history: &[Change]) -> ZeebeCluster {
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
        routing: routing(map),
        cluster_id: ClusterUuid::to_wire(map.head.cluster_uuid),
    }
}

fn routing(map: &ClusterMap) -> ZeebeRouting {
    let count = map.partitions_count();
    let strategy = |name: &str| ZeebeStrategy { strategy: name.into(), partition_count: count };
    let is_inactive = |id: &u32| {
        map.head.growth.as_ref().is_some_and(|growth| growth.unfinished.contains(&PartitionId(*id)))
    };
    let (inactive, active): (Vec<u32>, Vec<u32>) = (count / 2 + 1..=count).partition(is_inactive);
    // It rises when a doubling begins, and with each finished split.
    let version = u64::from(1 + map.doublings() + count)
        .saturating_sub(u64::from(map.first_count()) + inactive.len() as u64);
    let request_handling = if inactive.is_empty() {
        ZeebeRequestHandling::All(strategy("AllPartitions"))
    } else {
        ZeebeRequestHandling::Active(ZeebeActivePartitions {
            strategy: "ActivePartitions".into(),
            base_partition_count: count / 2,
            additional_active_partitions: active,
            inactive_partitions: inactive,
        })
    };
    ZeebeRouting { version, request_handling, message_correlation: strategy("HashMod") }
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
    // A bootstrap names one broker, but all replicas of a new partition begin together.
    for split in &change.splits {
        for placed in replicas_of_child(map, split) {
            apply(&mut expected, &bootstrap(split, placed), map.head.version);
        }
    }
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

fn step(operation: Name, broker_id: u64, partition_id: Option<u32>, priority: Option<u32>) -> ZeebeOperation {
    ZeebeOperation { operation, broker_id, partition_id, priority, completed_at: None }
}

/// A child that the map does not have yet will be on its parent's brokers.
fn replicas_of_child<'a>(map: &'a ClusterMap, split: &PlannedSplit) -> &'a [Placed] {
    let group = [split.child_id, split.partition_id].into_iter().find_map(|id| map.group(PartitionId(id)));
    group.map(|group| group.replicas.as_slice()).unwrap_or_default()
}

fn bootstrap(split: &PlannedSplit, placed: &Placed) -> ZeebeOperation {
    step(Name::PartitionBootstrap, placed.node.0, Some(split.child_id), Some(placed.priority.0))
}

/// The steps of a doubling, each with whether it is done. Zeebe's coordinator is the member with the lowest id.
fn scale_up(map: &ClusterMap, splits: &[PlannedSplit]) -> Vec<(ZeebeOperation, bool)> {
    let Some((coordinator, _)) = map.members().next().filter(|_| !splits.is_empty()) else {
        return Vec::new();
    };
    let is_done = |split: &PlannedSplit| split.state == SplitStage::Done;
    let mut steps = vec![(step(Name::StartPartitionScaleUp, coordinator.0, None, None), true)];
    for split in splits {
        steps.extend(
            replicas_of_child(map, split).first().map(|placed| (bootstrap(split, placed), is_done(split))),
        );
    }
    steps.push((step(Name::AwaitRelocation, coordinator.0, None, None), splits.iter().all(is_done)));
    steps
}

/// The steps of a change in Zeebe's order, each with whether it is done.
fn operations(map: &ClusterMap, change: &Change) -> Vec<(ZeebeOperation, bool)> {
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
    scale_up(map, &change.splits).into_iter().chain(added).chain(steps).chain(removed).collect()
}

fn apply(brokers: &mut BTreeMap<u64, ZeebeBroker>, operation: &ZeebeOperation, version: u64) {
    let id = operation.broker_id;
    let Some(partition) = operation.partition_id else {
        if operation.operation == Name::BrokerAdd {
            brokers.entry(id).or_insert_with(|| broker(id, version)).state = ZeebeState::Active;
        } else if operation.operation == Name::BrokerRemove {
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
