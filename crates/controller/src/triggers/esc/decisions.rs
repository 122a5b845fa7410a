//! The decisions of Cisco ESC's ownership rebalance: when to refuse, which partitions to earmark, and which
//! counts to report. Pure.
//!
//! What ESC calls a configuration is a record here, and records move with their partition. The response uses
//! ESC's own words: *previous* and *current* are the records that a broker owns before and after, *requested*
//! those of the partitions earmarked to leave it, and *accepted* those of the partitions that really left.
//! Records are counted once, before the rebalance, so accepted never exceeds requested, whatever is written
//! in the meantime.

use std::collections::{BTreeMap, BTreeSet};

use evenkeel_api::ownership::{Owner, OwnerCounts, Ownership};
use evenkeel_cluster::map::MemberState;
use evenkeel_cluster::topology::{BrokerView, PartitionView, Topology};
use evenkeel_cluster::words;
use evenkeel_protocol::{Epoch, NodeId, PartitionId, SYSTEM_GROUP};

use crate::leader_reports::{LeaderReports, cluster_view};
use crate::planner::{ClusterView, PlanRequest, Policy, Transfer, plan};

/// ESC's own limit: with fewer healthy brokers there is nobody to share with. This is not a quorum.
const HEALTHY_MIN: usize = 2;

/// Why an ownership rebalance is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    #[error("ESC is standalone: the cluster has one broker, there is nobody to share ownership with")]
    Standalone,
    #[error("less than two healthy ESC nodes ({healthy} of {brokers}); `evenkeel health` names the remedy")]
    TooFewHealthy { healthy: usize, brokers: usize },
    #[error("ownership is paused; resume it with PUT /ESCManager/internal/ownership/resume")]
    Paused,
    /// This group has no leader, or its leader has yet to apply what earlier ones acknowledged.
    #[error(
        "transfer of ownership due to a failover is under way ({} not taken over yet); \
         retry shortly, and if that lasts, `evenkeel health` names the remedy",
        words::group(*leaderless)
    )]
    FailoverInProgress { leaderless: PartitionId },
    #[error("a rebalance is running ({0}); retry when it has finished")]
    RebalanceRunning(String),
    #[error("{0}")]
    SystemGroupUnavailable(String),
    /// It may have taken effect.
    #[error("{0}")]
    OutcomeUnknown(String),
    /// The message is ESC's own; the log says what happened.
    #[error("Internal Error")]
    Internal(String),
}

impl Refused {
    /// HTTP status, and ESC's `error_code`.
    pub fn code(&self) -> u16 {
        match self {
            Self::Standalone => 501,
            Self::TooFewHealthy { .. } | Self::SystemGroupUnavailable(_) => 503,
            Self::Paused | Self::FailoverInProgress { .. } | Self::RebalanceRunning(_) => 409,
            Self::OutcomeUnknown(_) => 504,
            Self::Internal(_) => 500,
        }
    }

    /// The name that metrics use as a label.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Standalone => "refused_standalone",
            Self::TooFewHealthy { .. } => "refused_too_few_healthy",
            Self::Paused => "refused_paused",
            Self::FailoverInProgress { .. } => "refused_failover",
            Self::RebalanceRunning(_) => "refused_rebalance",
            Self::SystemGroupUnavailable(_) | Self::OutcomeUnknown(_) => "refused_system_group",
            Self::Internal(_) => "failed",
        }
    }
}

/// Refusals that depend on the brokers' states alone. They come before those that need the system group,
/// which cannot respond when these apply.
pub(super) fn refused_by_brokers(topology: &Topology) -> Option<Refused> {
    let brokers = match topology.cluster_size as usize {
        // No broker has reported yet.
        0 => topology.brokers.len(),
        size => size,
    };
    // A broker that waits to be added is somebody to share with.
    let is_waiting = |broker: &&BrokerView| {
        let entry = topology.map.as_ref().and_then(|map| map.brokers.get(&broker.node));
        broker.is_healthy() && entry.is_some_and(|entry| entry.state == MemberState::Waiting)
    };
    let waiting = topology.standby.iter().filter(is_waiting).count();
    let brokers = brokers + waiting;
    if brokers == 1 {
        return Some(Refused::Standalone);
    }
    let healthy = topology.brokers.iter().filter(|broker| broker.is_healthy()).count() + waiting;
    (healthy < HEALTHY_MIN).then_some(Refused::TooFewHealthy { healthy, brokers })
}

/// Without the waiting children of a doubling, which own nothing to take over.
fn serving(topology: &Topology) -> impl Iterator<Item = &PartitionView> {
    let owners = topology.owners();
    topology.partitions.iter().filter(move |partition| !owners.is_waiting(partition.id))
}

/// Whether ownership is being transferred because a broker failed. Then something has no leader.
fn refused_by_failover(topology: &Topology) -> Option<Refused> {
    let leaderless = serving(topology).find(|partition| partition.leader.is_none());
    let refused = leaderless.map(|partition| Refused::FailoverInProgress { leaderless: partition.id });
    refused.or_else(|| refused_by_system_group(topology))
}

/// The same, going by the system group alone.
pub(super) fn refused_by_system_group(topology: &Topology) -> Option<Refused> {
    let leaderless = topology.system.as_ref().filter(|group| group.leader.is_none());
    leaderless.map(|_| Refused::FailoverInProgress { leaderless: SYSTEM_GROUP })
}

/// All refusals that need no read from the system group.
pub(super) fn refused_by_topology(topology: &Topology) -> Option<Refused> {
    refused_by_brokers(topology).or_else(|| refused_by_failover(topology))
}

/// A partition to move.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Move {
    pub partition: PartitionId,
    pub from: NodeId,
    pub epoch: Epoch,
    pub to: NodeId,
    records: u64,
}

/// What to move, and how things were before.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Earmarked {
    pub moves: Vec<Move>,
    /// Whether lagging or unresponsive targets block all of the moves.
    pub is_blocked: bool,
    brokers: BTreeMap<NodeId, Before>,
    /// Who led what.
    owners: BTreeMap<PartitionId, NodeId>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Before {
    uuid: String,
    owned: u64,
}

/// Earmarks the partitions that bring overloaded brokers down to the optimal count, as far as partitions
/// allow.
///
/// # Errors
/// If a new leader has not caught up, or reachable brokers lack distinct UUIDs.
pub(super) fn earmark(topology: &Topology, now: &LeaderReports) -> Result<Earmarked, Refused> {
    if let Some(partition) = serving(topology).find(|partition| !partition.leader_caught_up) {
        return Err(Refused::FailoverInProgress { leaderless: partition.id });
    }
    let mut brokers = BTreeMap::new();
    let mut uuids = BTreeSet::new();
    for broker in topology.brokers.iter().filter(|broker| broker.reachable) {
        if broker.uuid.is_empty() || !uuids.insert(&broker.uuid) {
            let node = broker.node;
            return Err(Refused::Internal(format!(
                "broker {node}: UUID {:?} is empty or another broker's; give each its own data directory",
                broker.uuid
            )));
        }
        brokers
            .insert(broker.node, Before { uuid: broker.uuid.clone(), owned: owned(topology, broker.node).0 });
    }
    let mut view = cluster_view(topology, now);
    let partitions = Some(restrict_to_overloaded(&mut view));
    let request = PlanRequest { policy: Policy::Records, partitions, ..PlanRequest::default() };
    let planned = plan(&view, &request);
    // A partition that stays only because its target lags or is unresponsive is requested but not accepted.
    // Otherwise the caller would get "nothing found", and conclude that ownership is even.
    let is_blocked = planned.is_empty();
    let planned = if is_blocked { plan(&without_lag(view), &request) } else { planned };
    let moving = |transfer: &Transfer| {
        let Transfer { partition, from, to } = *transfer;
        let now = topology.partition(partition)?;
        Some(Move { partition, from, to, epoch: now.epoch?, records: now.records })
    };
    let moves = planned.transfers.iter().filter_map(moving).collect();
    let led = topology.partitions.iter().filter_map(|partition| Some((partition.id, partition.leader?)));
    Ok(Earmarked { moves, is_blocked, brokers, owners: led.collect() })
}

/// The partitions of brokers that own more than the optimal count. No other broker is asked to unload, though
/// an exchange might even out more. Nor is any of these brokers given anything: their other replicas are
/// removed from the view.
fn restrict_to_overloaded(view: &mut ClusterView) -> BTreeSet<PartitionId> {
    let as_it_is = plan(view, &PlanRequest { partitions: Some(BTreeSet::new()), ..PlanRequest::default() });
    let overloaded = as_it_is.brokers.iter().filter(|b| b.records_before > as_it_is.records_optimal);
    let overloaded: BTreeSet<NodeId> = overloaded.map(|broker| broker.node).collect();
    let mut owned = BTreeSet::new();
    for partition in &mut view.partitions {
        let leader = partition.leader;
        if leader.is_some_and(|leader| overloaded.contains(&leader)) {
            owned.insert(partition.id);
        }
        partition.replicas.retain(|r| Some(r.node) == leader || !overloaded.contains(&r.node));
    }
    owned
}

/// The cluster as it will be once all running brokers are connected and have caught up.
fn without_lag(mut view: ClusterView) -> ClusterView {
    for replica in view.partitions.iter_mut().flat_map(|partition| &mut partition.replicas) {
        (replica.reachable, replica.unresponsive) = (true, false);
        (replica.lag_entries, replica.lag_bytes) = (Some(0), Some(0));
    }
    view
}

/// Records and partitions that a broker owns.
fn owned(topology: &Topology, node: NodeId) -> (u64, u64) {
    let own = topology.partitions.iter().filter(|partition| partition.leader == Some(node));
    own.fold((0, 0), |(records, partitions), partition| (records + partition.records, partitions + 1))
}

/// Whether the topology shows who leads the partition after `before`.
pub(super) fn has_new_leader(topology: &Topology, partition: PartitionId, before: Epoch) -> bool {
    topology.partition(partition).is_some_and(|now| now.leader_after(before).is_some())
}

/// Whether everything earmarked has left the broker.
pub(super) fn is_complete(counts: &OwnerCounts) -> bool {
    counts.accepted_unload_count == counts.requested_unload_count
}

/// The counts after a rebalance, by broker UUID. `transferred` has the new leaders that the run reported. A
/// partition counts for its leader in `after`. If `after` does not show the change yet, or shows no leader,
/// it counts for the last known one.
pub(super) fn account(
    earmarked: &Earmarked,
    after: &Topology,
    transferred: &BTreeMap<PartitionId, NodeId>,
) -> BTreeMap<String, OwnerCounts> {
    let stale: BTreeMap<PartitionId, NodeId> = earmarked
        .moves
        .iter()
        .filter(|moving| after.partition(moving.partition).is_some_and(|p| p.epoch <= Some(moving.epoch)))
        .filter_map(|moving| Some((moving.partition, *transferred.get(&moving.partition)?)))
        .collect();
    let owner = |partition: &PartitionView| {
        let known = |owners: &BTreeMap<PartitionId, NodeId>| owners.get(&partition.id).copied();
        known(&stale).or(partition.leader).or(known(transferred)).or(known(&earmarked.owners))
    };
    let brokers = earmarked.brokers.iter();
    let mut accounts: BTreeMap<NodeId, OwnerCounts> = brokers
        .map(|(node, broker)| {
            (*node, OwnerCounts { previous_configs_count: broker.owned, ..OwnerCounts::default() })
        })
        .collect();
    for moving in &earmarked.moves {
        let account = accounts.entry(moving.from).or_default();
        account.requested_unload_count += moving.records;
        let now = after.partition(moving.partition).and_then(owner);
        if now.is_some_and(|now| now != moving.from) {
            account.accepted_unload_count += moving.records;
        }
    }
    for partition in &after.partitions {
        if let Some(owner) = owner(partition) {
            accounts.entry(owner).or_default().current_configs_count += partition.records;
        }
    }
    let uuid = |node: NodeId| {
        let known = earmarked.brokers.get(&node).map(|broker| broker.uuid.clone());
        // A broker that returned in the meantime and leads already.
        known.or_else(|| after.broker(node).map(|broker| broker.uuid.clone()))
    };
    accounts.into_iter().filter_map(|(node, account)| Some((uuid(node)?, account))).collect()
}

/// Makes the counts begin at `before`, if new brokers got replicas and leaders between that and `planned`.
/// Only what a broker has lost on balance counts as unloaded: ESC knows no exchange between two brokers.
pub(super) fn count_from(
    accounts: &mut BTreeMap<String, OwnerCounts>,
    before: &Topology,
    planned: &Topology,
) {
    for broker in &planned.brokers {
        let Some(counts) = accounts.get_mut(&broker.uuid) else { continue };
        let is_led = |old: &&PartitionView| {
            planned.partition(old.id).is_some_and(|new| new.leader == Some(broker.node))
        };
        let kept: u64 = before.partitions.iter().filter(is_led).map(|old| old.records).sum();
        counts.previous_configs_count = owned(before, broker.node).0;
        for unloaded in [&mut counts.requested_unload_count, &mut counts.accepted_unload_count] {
            *unloaded = (*unloaded + counts.previous_configs_count).saturating_sub(kept);
        }
    }
}

/// Who owns what, in order of node id.
pub(super) fn ownership(topology: &Topology, paused: Option<bool>) -> Ownership {
    let owner = |broker: &BrokerView| {
        let (records, partitions_led) = owned(topology, broker.node);
        let uuid = Some(broker.uuid.clone()).filter(|uuid| !uuid.is_empty());
        Owner { uuid, node_id: broker.node.0, records, partitions_led, healthy: broker.is_healthy() }
    };
    Ownership { paused, brokers: topology.brokers.iter().map(owner).collect() }
}

#[cfg(test)]
#[path = "decisions_tests.rs"]
mod tests;
