//! Says which leaders are unbalanced, and what to do. It advises a rebalance only if one would then succeed, so
//! whatever is in the way comes first. Pure.

use std::collections::BTreeSet;

use evenkeel_api::Open;
use evenkeel_api::health::{Finding, FindingKind};
use evenkeel_api::rebalance::Policy;
use evenkeel_protocol::v1::{Broker, TopologyResponse};
use evenkeel_protocol::{NodeId, PartitionId};

use super::intent::Intent;
use super::queries::{all_led, replica_of, spread, takes_no_writes};
use crate::advice::{Action, Advice, Goal, Situation};
use crate::{Balance, LagVerdict, judge_lag};

/// The warning about the leaders that the policy would move, if there are any.
pub(super) fn finding(topology: &TopologyResponse, balance: &Balance, intent: &Intent) -> Option<Finding> {
    let moves = Some(balance.moves.len()).filter(|moves| *moves > 0)?;
    let led = topology.partitions.iter().filter(|partition| partition.leader.is_some()).count().max(moves);
    let what = match balance.rules.policy {
        Policy::Primary => format!("{moves} of {led} leaders are not the preferred ones"),
        policy => {
            format!(
                "the policy {} would move {moves} of {led} leaders ({})",
                Open::from(policy),
                spread(topology)
            )
        }
    };
    let what = match balance.moves.keys().filter(|id| intent.cooling_down.contains(id)).count() {
        0 => what,
        held => format!(
            "{what}, and automatic rebalancing holds {held} back until rebalance.cool_down has passed"
        ),
    };
    Some(Finding::warning(FindingKind::Unbalanced, what, remedy(topology, balance, intent)))
}

fn remedy(topology: &TopologyResponse, balance: &Balance, intent: &Intent) -> String {
    if let Some(id) = intent.running {
        return format!("rebalance {id} is running, see `evenkeel rebalance status --watch`");
    }
    if let Some(id) = intent.change {
        return format!("change {id} is running and ends with a rebalance, see `evenkeel cluster status`");
    }
    let situation = intent.situation(topology);
    let is_unwritable = topology.partitions.iter().any(|partition| takes_no_writes(topology, partition));
    // Each of these has a finding of its own, with the remedy.
    if !all_led(topology) || is_unwritable || situation.lacks_system_quorum() {
        return "they cannot all move until the outage has ended".to_owned();
    }
    let run = format!("run `{}`", balance.command());
    let run = if intent.paused {
        format!("`evenkeel resume`, since ownership is paused, and then {run}")
    } else {
        run
    };
    match preparation(topology, balance, intent, &situation) {
        first if first.is_empty() => run,
        // A rebalance would seem to be the remedy, since the cluster is healthy. It is advised once the disk keeps up.
        first if first.actions.contains_key(&Action::RepairSlowDisk) => first.to_string(),
        first => format!("{first}, then {run}"),
    }
}

/// What has to happen before every replica that a run may choose can take over.
fn preparation(
    topology: &TopologyResponse,
    balance: &Balance,
    intent: &Intent,
    situation: &Situation,
) -> Advice {
    let candidates = candidates(topology, balance);
    // A broker without replicas counts too when a policy computes the even share.
    let brokers = candidates.iter().map(|(_, broker)| *broker).chain(sharing(topology, balance));
    let nodes: BTreeSet<NodeId> = brokers.map(|broker| NodeId(broker.node_id)).collect();
    let ids: BTreeSet<PartitionId> = candidates.iter().map(|(id, _)| *id).collect();
    // A slow broker takes no partition, and a run would take away those that it should keep.
    let keeps = |node: &NodeId| {
        let stays = |id: u32| !balance.moves.contains_key(&PartitionId(id));
        topology.partitions.iter().any(|of| of.leader == Some(node.0) && stays(of.partition_id))
    };
    let slow: BTreeSet<NodeId> =
        intent.slow.iter().copied().filter(|node| nodes.contains(node) || keeps(node)).collect();
    let mut advice =
        situation.advice_for(|group| ids.contains(&group.id), Goal::Recovery(&Vec::from_iter(nodes)));
    advice.actions.extend((!slow.is_empty()).then_some((Action::RepairSlowDisk, slow)));
    // The situation judges lag by the default limit, and knows no links between brokers.
    for (id, broker) in candidates {
        let node = NodeId(broker.node_id);
        let has_caught_up = replica_of(broker, id.0).is_some_and(|replica| {
            judge_lag(replica.lag_entries, replica.lag_bytes, balance.rules.lag_bytes_max)
                == LagVerdict::WithinLimit
        });
        let is_named = advice.actions.values().any(|nodes| nodes.contains(&node)) || advice.rebuild.is_some();
        if !is_named && (!has_caught_up || intent.cut_off.contains(&(id, node))) {
            advice.actions.entry(Action::AwaitCatchUp).or_default().insert(node);
        }
    }
    advice
}

/// The replicas that a run may choose. Under any policy but `primary`, one that is not ready changes the whole plan.
fn candidates<'a>(topology: &'a TopologyResponse, balance: &Balance) -> Vec<(PartitionId, &'a Broker)> {
    let broker = |node: &NodeId| topology.brokers.iter().find(|broker| broker.node_id == node.0);
    let targets = balance.moves.iter().filter_map(|(id, node)| Some((*id, broker(node)?)));
    let replicas_of = |broker: &'a Broker| {
        broker.replicas.iter().map(move |replica| (PartitionId(replica.partition_id), broker))
    };
    targets.chain(sharing(topology, balance).flat_map(replicas_of)).collect()
}

/// The brokers among which the policy evens out. The policy `primary` has none.
fn sharing<'a>(topology: &'a TopologyResponse, balance: &Balance) -> impl Iterator<Item = &'a Broker> {
    let evens_out = balance.rules.policy != Policy::Primary;
    topology.brokers.iter().filter(move |broker| evens_out && !broker.drained)
}
