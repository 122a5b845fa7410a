//! The rebalance planner: who should lead which partition, and which transfers achieve that. Pure.
//!
//! [`plan`] serves manual and automatic rebalances, drains, and Cisco ESC's ownership rebalance. It works in
//! stages. `constraints` finds each partition's eligible replicas, and the partitions that must not move.
//! `placement` assigns leaders according to the [`Policy`]. `evaluator` and `explanation` turn that into
//! decisions with reasons, and `fingerprint` hashes the result.
//!
//! # Adding a policy
//!
//! Add a variant to [`Policy`], and its costs to `placement`. The compiler then points at the other matches:
//! the reasons in `evaluator`, the number in `fingerprint`, and the conversion to the HTTP API's
//! `RunPolicy`. Add a script to `testdata/planner`, and the policy to the property tests in `tests/planner`.
//!
//! # Guarantees
//!
//! - A move goes to a replica that is reachable and within the lag limit, on a healthy broker that is not
//!   ineligible.
//! - Counts, records and load are evened out within the best preferred zone that can lead a partition.
//! - An ineligible broker keeps a leadership only if nobody can take it over or the request left it out.
//! - No broker is given more leaderships than the cap, except to drain another.
//! - A move that evens out counts, records or load has no alternative targets: any other would leave them uneven.
//! - After a plan is executed, the next one is empty. Current leaders matter only to save moves, so plans
//!   cannot oscillate.

mod assignment;
mod cluster_view;
mod constraints;
mod decisions;
mod evaluator;
mod explanation;
mod fingerprint;
mod load;
mod placement;
mod plan_request;
mod records;

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

pub use cluster_view::{BrokerState, ClusterView, Ineligible, PartitionState, ReplicaState};
use constraints::{Brokers, Constraints};
pub use decisions::{Blocker, BrokerLoad, Decision, PartitionDecision, Plan, Reason, Transfer};
use evaluator::{Evaluator, Loads};
use evenkeel_protocol::NodeId;
use load::Share;
pub use plan_request::{LOAD_TOLERANCE_PERCENT, LOAD_TOLERANCE_PERCENT_MAX, PlanRequest, Policy};

/// Decides what to do with every partition. The same arguments give the same plan, in whatever order brokers,
/// partitions and replicas are listed.
#[must_use]
pub fn plan(cluster: &ClusterView, request: &PlanRequest) -> Plan {
    if request.policy == Policy::Load && load::is_idle(cluster) {
        let by_priority = cluster.partitions.iter().any(|partition| partition.priority_election);
        let policy = if by_priority { Policy::Primary } else { Policy::EvenCount };
        return Plan { note: Some(load::idle_note(policy)), ..plan_by(policy, cluster, request) };
    }
    plan_by(request.policy, cluster, request)
}

fn plan_by(policy: Policy, cluster: &ClusterView, asked: &PlanRequest) -> Plan {
    let request = &PlanRequest { policy, ..asked.clone() };
    let brokers = Brokers::new(cluster);
    let mut partitions: Vec<&PartitionState> = cluster.partitions.iter().collect();
    partitions.sort_by_key(|partition| partition.id);
    let all_constraints: Vec<Constraints<'_>> =
        partitions.into_iter().map(|partition| Constraints::new(partition, &brokers, request)).collect();

    let now: Vec<Option<usize>> = all_constraints.iter().map(|constraints| constraints.leader).collect();
    let before = Loads::of(&all_constraints, &now, brokers.len());
    let records_optimal = records_optimal(&before, &brokers);
    let share = Share::of(&before.load, &brokers, request.load_tolerance_percent);
    let placement = placement::place(&all_constraints, &brokers, request, records_optimal, share);
    let after = Loads::of(&all_constraints, &placement.goal, brokers.len());
    let by_load = request.policy == Policy::Load;
    let note = by_load.then(|| load::explain(cluster, &brokers, share, &before.load, &after.load)).flatten();

    let evaluator = Evaluator {
        brokers: &brokers,
        request,
        placement: &placement,
        before: &before,
        after: &after,
        records_optimal,
        share,
        paused: cluster.paused,
    };
    let (mut headroom, mut projected) = (evaluator.headroom(), after.clone());
    let decisions: Vec<PartitionDecision> = all_constraints
        .iter()
        .enumerate()
        .map(|(i, constraints)| evaluator.decide(i, constraints, &mut headroom, &mut projected))
        .collect();
    let fingerprint = fingerprint::fingerprint(cluster, asked, &brokers, &all_constraints, &decisions);
    let reached: Vec<Option<usize>> = all_constraints
        .iter()
        .zip(&decisions)
        .map(|(constraints, decided)| match &decided.decision {
            Decision::Move { to, .. } => brokers.find(*to),
            Decision::Stay | Decision::Skip => constraints.leader,
        })
        .collect();
    let after = Loads::of(&all_constraints, &reached, brokers.len());
    let brokers = broker_loads(&brokers, &all_constraints, &reached, &before, &after);
    let transfers = spread_out(decisions.iter().filter_map(transfer));
    debug_assert!(!cluster.paused || transfers.is_empty(), "nothing moves during a pause");
    Plan { decisions, transfers, brokers, records_optimal, fingerprint, by_load, note }
}

fn transfer(decision: &PartitionDecision) -> Option<Transfer> {
    match &decision.decision {
        Decision::Move { from, to, .. } => {
            Some(Transfer { partition: decision.partition, from: *from, to: *to })
        }
        Decision::Stay | Decision::Skip => None,
    }
}

/// Orders the moves. Where possible, neighbours share neither source nor target, so that concurrent transfers
/// load different brokers.
fn spread_out(moves: impl Iterator<Item = Transfer>) -> Vec<Transfer> {
    let mut left: BTreeMap<(NodeId, NodeId), VecDeque<Transfer>> = BTreeMap::new();
    for transfer in moves {
        left.entry((transfer.from, transfer.to)).or_default().push_back(transfer);
    }
    let mut ordered: Vec<Transfer> = Vec::new();
    loop {
        let is_apart =
            |next: &Transfer| ordered.last().is_none_or(|last| last.from != next.from && last.to != next.to);
        // Two brokers with many moves between them would otherwise be left with these at the end.
        let most = left.values_mut().min_by_key(|moves| Reverse((moves.front().map(is_apart), moves.len())));
        let Some(next) = most.and_then(VecDeque::pop_front) else { return ordered };
        ordered.push(next);
    }
}

fn records_optimal(before: &Loads, brokers: &Brokers) -> u64 {
    let total = before.records.iter().fold(0_u64, |sum, owned| sum.saturating_add(*owned));
    let owners = brokers.sharing().count() as u64;
    total.div_ceil(owners.max(1))
}

fn broker_loads(
    brokers: &Brokers,
    all_constraints: &[Constraints<'_>],
    reached: &[Option<usize>],
    before: &Loads,
    after: &Loads,
) -> Vec<BrokerLoad> {
    let mut requested = vec![0_u64; brokers.len()];
    for (constraints, to) in all_constraints.iter().zip(reached) {
        if let Some(from) = constraints.leader.filter(|_| constraints.leader != *to) {
            requested[from] = requested[from].saturating_add(constraints.partition.records);
        }
    }
    let load = |(i, broker): (usize, &BrokerState)| BrokerLoad {
        node: broker.node,
        leaders_before: before.leaders[i],
        leaders_after: after.leaders[i],
        records_before: before.records[i],
        records_after: after.records[i],
        records_requested: requested[i],
        load_before: before.load[i],
        load_after: after.load[i],
    };
    brokers.iter().enumerate().map(load).collect()
}
