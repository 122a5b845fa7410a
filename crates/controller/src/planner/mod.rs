//! The rebalance planner: who should lead which partition, and which transfers achieve that. Pure.
//!
//! [`plan`] serves every caller: manual and automatic rebalances, drains, and Cisco ESC's ownership
//! rebalance. A plan is made in steps: `standing` says who could take over each partition and which ones must
//! not be touched, `placement` gives each a leader according to the [`Policy`], `verdict` and `explanation`
//! say what that means for each and why, and `fingerprint` names the whole.
//!
//! What is true of every plan:
//! - A move goes to a replica that is reachable and within the lag limit, on a healthy broker that is not
//!   drained.
//! - A drained broker keeps a leadership only if nobody can take it over or the request left it out.
//! - No broker is given more leaderships than the cap, except to drain another.
//! - What moves to even out counts or records goes to its target or stays: any other broker would make them
//!   uneven.
//! - If the plan is made again after every move was carried out, nothing is left to move. The current leaders
//!   matter only to save moves, so plans cannot chase each other: without a change of topology, at most one
//!   plan moves anything. The exception is a partition that went to the next best because its leader had
//!   recently asked the best in vain: it moves once more. All the while the best should lead, unless the
//!   partition had to leave a drained broker.

mod assignment;
mod cluster_view;
mod decisions;
mod explanation;
mod fingerprint;
mod placement;
mod plan_request;
mod records;
mod standing;
mod verdict;

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

pub use cluster_view::{BrokerState, ClusterView, PartitionState, ReplicaState};
pub use decisions::{BrokerLoad, Decision, Hindrance, PartitionDecision, Plan, Reason, Transfer};
use evenkeel_protocol::NodeId;
pub use plan_request::{PlanRequest, Policy, REPLICATION_LAG_BYTES_MAX};
use standing::{Brokers, Standing};
use verdict::{Court, Loads};

/// Decides what to do with every partition. The same arguments give the same plan, in whatever order brokers,
/// partitions and replicas are listed.
#[must_use]
pub fn plan(cluster: &ClusterView, request: &PlanRequest) -> Plan {
    let brokers = Brokers::new(cluster);
    let mut partitions: Vec<&PartitionState> = cluster.partitions.iter().collect();
    partitions.sort_by_key(|partition| partition.id);
    let standings: Vec<Standing<'_>> =
        partitions.into_iter().map(|partition| Standing::new(partition, &brokers, request)).collect();

    let now: Vec<Option<usize>> = standings.iter().map(|standing| standing.leader).collect();
    let before = Loads::of(&standings, &now, brokers.len());
    let records_optimal = records_optimal(&before, &brokers);
    let placement = placement::place(&standings, &brokers, request, records_optimal);
    let after = Loads::of(&standings, &placement.goal, brokers.len());

    let court = Court {
        brokers: &brokers,
        request,
        placement: &placement,
        before: &before,
        after: &after,
        records_optimal,
        paused: cluster.paused,
    };
    let (mut room, mut hoped) = (court.room(), after.clone());
    let decisions: Vec<PartitionDecision> = standings
        .iter()
        .enumerate()
        .map(|(i, standing)| court.decide(i, standing, &mut room, &mut hoped))
        .collect();
    let fingerprint = fingerprint::fingerprint(cluster, request, &brokers, &standings, &decisions);
    let reached: Vec<Option<usize>> = standings
        .iter()
        .zip(&decisions)
        .map(|(standing, decided)| match &decided.decision {
            Decision::Move { to, .. } => brokers.find(*to),
            Decision::Stay | Decision::Skip => standing.leader,
        })
        .collect();
    let after = Loads::of(&standings, &reached, brokers.len());
    let brokers = broker_loads(&brokers, &standings, &reached, &before, &after);
    let transfers = spread_out(decisions.iter().filter_map(transfer));
    Plan { decisions, transfers, brokers, records_optimal, fingerprint }
}

fn transfer(decision: &PartitionDecision) -> Option<Transfer> {
    match &decision.decision {
        Decision::Move { from, to, .. } => {
            Some(Transfer { partition: decision.partition, from: *from, to: *to })
        }
        Decision::Stay | Decision::Skip => None,
    }
}

/// The order in which to carry out the moves. Neighbours in it share neither source nor target where that can
/// be avoided, so that transfers under way at the same time load different brokers.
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
    let owners = brokers.iter().filter(|broker| broker.healthy && !broker.drained).count() as u64;
    total.div_ceil(owners.max(1))
}

fn broker_loads(
    brokers: &Brokers,
    standings: &[Standing<'_>],
    reached: &[Option<usize>],
    before: &Loads,
    after: &Loads,
) -> Vec<BrokerLoad> {
    let mut requested = vec![0_u64; brokers.len()];
    for (standing, to) in standings.iter().zip(reached) {
        if let Some(from) = standing.leader.filter(|_| standing.leader != *to) {
            requested[from] = requested[from].saturating_add(standing.partition.records);
        }
    }
    let load = |(i, broker): (usize, &BrokerState)| BrokerLoad {
        node: broker.node,
        leaders_before: before.leaders[i],
        leaders_after: after.leaders[i],
        records_before: before.records[i],
        records_after: after.records[i],
        records_requested: requested[i],
    };
    brokers.iter().enumerate().map(load).collect()
}
