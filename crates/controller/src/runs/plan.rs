//! Decides whether a request needs a run, and which partitions take part. Pure.
//!
//! Only unbalanced partitions take part. The others are reported as unchanged, as in Zeebe 8.10.

use std::collections::BTreeMap;

use evenkeel_api::Open;
use evenkeel_cluster::topology::Topology;
use evenkeel_protocol::{NodeId, PartitionId};

use super::model::Unchanged;
use crate::balance::{RefusedBecause, check_policy};
use crate::planner::{PartitionDecision, Plan, Policy, Reason};
use crate::run_settings::RunSettings;
use crate::steps::planned::PlannedPartition;

/// Like [`check_policy`], but accepts a plan that does not depend on the policy: one with named targets, or
/// with moves off a drained broker, even if a pause holds them back.
pub(super) fn check_plan(
    plan: &Plan,
    topology: &Topology,
    settings: &RunSettings,
) -> Result<(), RefusedBecause> {
    let is_paused = plan.decisions.iter().any(|decided| decided.reason == Reason::Paused);
    let needs_policy = settings.targets.is_empty() && plan.is_empty() && !is_paused;
    match check_policy(topology, settings.policy) {
        Err(RefusedBecause::PriorityElectionDisabled | RefusedBecause::NoPrimary) if !needs_policy => Ok(()),
        checked => checked,
    }
}

/// The planner's note, and a warning if the plan and this gateway's policy work against each other.
pub(super) fn note(plan: &Plan, topology: &Topology, policy: Policy) -> Option<String> {
    let follows_policy = |decided: &PartitionDecision| {
        matches!(decided.reason, Reason::Misplaced | Reason::Uneven | Reason::Overloaded)
    };
    let configured = topology.rules.policy;
    let is_at_odds = policy != configured
        && (plan.by_load && !plan.is_empty()
            || configured != Policy::Primary && plan.decisions.iter().any(follows_policy));
    let warning = is_at_odds.then(|| {
        format!(
            "status and alerts may call this unbalanced, and automatic rebalancing, if it is on, will then undo it; to \
             keep it, set rebalance.policy = \"{}\" on every gateway",
            Open::from(policy)
        )
    });
    plan.note.iter().cloned().chain(warning).reduce(|first, second| format!("{first}\n{second}"))
}

/// The partitions that take part in a run, in the order of their steps. Empty if the cluster is balanced.
pub(super) fn unbalanced(plan: &Plan, topology: &Topology) -> Vec<PlannedPartition> {
    let unbalanced = plan.in_execution_order().filter(|decided| !decided.needs_no_move());
    let planned = unbalanced.map(|decided| PlannedPartition::new(topology, decided));
    // A transient result is no result yet: the partition is deferred.
    planned
        .map(|planned| PlannedPartition {
            result: planned.result.filter(|result| !result.is_transient()),
            ..planned
        })
        .collect()
}

/// The requested partitions that are balanced already.
pub(super) fn unchanged(plan: &Plan) -> Vec<Unchanged> {
    let mut groups: BTreeMap<(NodeId, Reason), Vec<PartitionId>> = BTreeMap::new();
    for decided in plan.decisions.iter().filter(|decided| decided.needs_no_move()) {
        if let Some(leader) = decided.current {
            groups.entry((leader, decided.reason)).or_default().push(decided.partition);
        }
    }
    groups
        .into_iter()
        .map(|((leader, reason), partitions)| Unchanged { leader, reason, partitions })
        .collect()
}

#[cfg(test)]
#[path = "plan_tests.rs"]
pub(crate) mod tests;
