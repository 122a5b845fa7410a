//! Judges whether the cluster is balanced, by asking the planner what the policy in effect would move. Pure.

use evenkeel_cluster::topology::Topology;
use evenkeel_cluster::{Balance, BalanceRules};
use evenkeel_protocol::NodeId;

use crate::leader_reports::{LeaderReports, cluster_view, is_leaving};
use crate::planner::{Ineligible, LOAD_TOLERANCE_PERCENT, PlanRequest, Policy, plan};

/// Why a rebalance cannot start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RefusedBecause {
    /// No broker is reachable.
    #[error("no broker can be reached; check cluster.brokers and that the brokers run")]
    NoBroker,
    /// The policy needs priority election.
    #[error(
        "priority election is switched off; set raft.priority_election = true on the brokers, or choose the policy \
         even-count"
    )]
    PriorityElectionDisabled,
    /// The policy needs preferred leaders, and no partition has one.
    #[error(
        "no partition has a preferred leader; undrain any drained broker, give each partition a replica with the single \
         highest priority, or choose the policy even-count"
    )]
    NoPrimary,
    /// The policy needs loads, and a leader reports none.
    #[error("broker {node} has not reported its load; retry, or use another policy")]
    LoadUnknown {
        /// The leader's broker.
        node: NodeId,
    },
}

/// Checks that the policy can work on this cluster.
pub(crate) fn check_policy(topology: &Topology, policy: Policy) -> Result<(), RefusedBecause> {
    if !topology.is_reachable() {
        Err(RefusedBecause::NoBroker)
    } else if policy == Policy::Load {
        let mut silent = topology.partitions.iter().filter(|partition| partition.load.is_none());
        silent
            .find_map(|partition| partition.leader)
            .map_or(Ok(()), |node| Err(RefusedBecause::LoadUnknown { node }))
    } else if policy != Policy::Primary {
        Ok(())
    } else if !topology.priority_election {
        Err(RefusedBecause::PriorityElectionDisabled)
    } else if topology.partitions.iter().all(|partition| partition.preferred_leader.is_none()) {
        Err(RefusedBecause::NoPrimary)
    } else {
        Ok(())
    }
}

/// The gateway's `rebalance.policy`, or `even-count` if that cannot work on this cluster.
pub(crate) fn policy_in_effect(topology: &Topology) -> Policy {
    let configured = topology.rules.policy;
    match check_policy(topology, configured) {
        Ok(()) | Err(RefusedBecause::NoBroker) => configured,
        Err(_) => Policy::EvenCount,
    }
}

/// What the policy in effect would move if no broker had a fault, and every replica had caught up.
///
/// Any policy but `primary` takes a plan, so do not call this where a request for a record would wait.
#[must_use]
pub fn judge(topology: &Topology) -> Balance {
    let policy = policy_in_effect(topology);
    if policy == Policy::Primary {
        return topology.balance_by_priority();
    }
    let mut view = cluster_view(topology, &LeaderReports::default());
    for broker in &mut view.brokers {
        let is_excused = is_leaving(topology, broker.node)
            || topology.broker(broker.node).is_some_and(|broker| broker.drained);
        (broker.healthy, broker.ineligible) = (true, is_excused.then_some(Ineligible::Drained));
    }
    for replica in view.partitions.iter_mut().flat_map(|partition| &mut partition.replicas) {
        (replica.reachable, replica.lag_entries, replica.lag_bytes) = (true, Some(0), Some(0));
    }
    let load_tolerance_percent = topology.rules.load_tolerance_percent.unwrap_or(LOAD_TOLERANCE_PERCENT);
    let planned = plan(&view, &PlanRequest { policy, load_tolerance_percent, ..PlanRequest::default() });
    let rules = BalanceRules { policy, ..topology.rules };
    // In an idle cluster, the policy `load` follows the priorities.
    if policy == Policy::Load && !planned.by_load && topology.priority_election {
        return Balance { rules, ..topology.balance_by_priority() };
    }
    Balance {
        rules,
        moves: planned.transfers.iter().map(|transfer| (transfer.partition, transfer.to)).collect(),
        all_led: topology.all_led(),
    }
}

#[cfg(test)]
#[path = "balance_tests.rs"]
mod tests;
