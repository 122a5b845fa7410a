//! Where each partition goes under each policy.
//!
//! All use [`Assignment`]. They differ in what an option costs and what a broker's nth leader costs:
//!
//! | policy | option costs | broker's nth leader costs |
//! | --- | --- | --- |
//! | primary | rank among those who can lead | nothing, over the cap much |
//! | even count | nothing for the leader, one move for others | 2n − 1 moves, weighted: the sum of squares of leaders |
//! | records | as even count | nothing, over the cap much; then `records` evens out |
//! | load | as even count | as records; then `load` evens out |
//!
//! Costs of different kinds are whole orders of magnitude apart, so the first kind that differs decides. The
//! lowest sum of squares has the lowest maximum, then the lowest second maximum, and so on, so no broker
//! leads more than it must. Ranks break ties between moves.
//!
//! The primary policy ignores who leads now: the same replicas always get the same leaders, capped or not,
//! and a second plan is empty.

use std::cmp::Reverse;

use super::assignment::Assignment;
use super::cluster_view::PartitionState;
use super::constraints::{Brokers, Constraints, Mobility};
use super::load::{self, Share};
use super::plan_request::{PlanRequest, Policy};
use super::records::{self, Problem};

/// More than any sum of ranks along a path.
const MOVE: i64 = 1 << 20;
/// More than any number of moves along a path.
const UNEVEN: i64 = 1 << 32;
/// More than any unevenness, for up to 2^20 partitions.
const OVER_CAP: i64 = 1 << 53;

/// For each partition, the broker that should lead it.
pub(super) struct Placement {
    pub(super) goal: Vec<Option<usize>>,
    /// Where it would go if it were not for the cap.
    pub(super) capped: Vec<Option<usize>>,
}

/// Places every partition.
pub(super) fn place(
    all_constraints: &[Constraints<'_>],
    brokers: &Brokers,
    request: &PlanRequest,
    records_optimal: u64,
    share: Share,
) -> Placement {
    let leaders = all_constraints.iter().map(|constraints| constraints.leader).collect();
    let mut placement = Placement { goal: leaders, capped: vec![None; all_constraints.len()] };
    let mut loads = vec![0; brokers.len()];
    let mut free = Vec::new();
    for (i, constraints) in all_constraints.iter().enumerate() {
        match constraints.mobility {
            Mobility::Free => {
                free.push(i);
                continue;
            }
            Mobility::Pinned(broker) => placement.goal[i] = Some(broker),
            Mobility::Fixed(_) => {}
        }
        if let Some(broker) = placement.goal[i] {
            loads[broker] += 1;
        }
    }
    let options = free.iter().map(|i| options(&all_constraints[*i], request.policy)).collect();
    let mut assignment = Assignment::at_cheapest(options, loads);
    let cap = request.leaders_per_broker_max.map_or(u64::MAX, u64::from);
    let over_cap = |nth: u64| if nth > cap { OVER_CAP } else { 0 };
    match request.policy {
        Policy::EvenCount => assignment.minimize(|_, nth| {
            let odd = i64::try_from(2 * nth - 1).unwrap_or(i64::MAX / UNEVEN);
            over_cap(nth) + odd.min(OVER_CAP / UNEVEN) * UNEVEN
        }),
        _ if cap < u64::MAX => assignment.minimize(|_, nth| over_cap(nth)),
        Policy::Primary | Policy::Records | Policy::Load => {}
    }
    for (option, i) in free.iter().enumerate() {
        placement.goal[*i] = Some(assignment.broker_of(option));
    }
    let problem =
        |weight: fn(&PartitionState) -> u64| Problem::new(all_constraints, brokers.len(), cap, weight);
    match request.policy {
        Policy::Records => {
            records::even_out(problem(|partition| partition.records), &mut placement.goal, records_optimal)
        }
        Policy::Load => load::even_out(&problem(load::work), brokers, share, &mut placement.goal),
        Policy::Primary | Policy::EvenCount => {}
    }
    enforce_cap(all_constraints, &mut placement, brokers.len(), cap);
    placement
}

fn options(constraints: &Constraints<'_>, policy: Policy) -> Vec<(usize, i64)> {
    let candidates = constraints.candidates();
    let cost = |rank: usize, broker: usize| {
        let rank = i64::try_from(rank).unwrap_or(i64::MAX).min(MOVE - 1);
        match policy {
            Policy::Primary => rank,
            _ if constraints.leader == Some(broker) => 0,
            Policy::EvenCount | Policy::Records | Policy::Load => MOVE + rank,
        }
    };
    candidates.iter().enumerate().map(|(rank, broker)| (*broker, cost(rank, *broker))).collect()
}

/// Undoes moves whose target would exceed the cap: the policy's before the named ones, and the highest
/// partition id first. Moves off an ineligible broker are kept.
fn enforce_cap(all_constraints: &[Constraints<'_>], placement: &mut Placement, brokers: usize, cap: u64) {
    if cap == u64::MAX {
        return;
    }
    let mut loads = vec![0_u64; brokers];
    for broker in placement.goal.iter().flatten() {
        loads[*broker] += 1;
    }
    let mut moves_to: Vec<Vec<usize>> = vec![Vec::new(); brokers];
    for (i, constraints) in all_constraints.iter().enumerate() {
        let Some(to) = placement.goal[i] else { continue };
        if constraints.leader != Some(to) && !constraints.must_leave {
            moves_to[to].push(i);
        }
    }
    for moves in &mut moves_to {
        let named = |i: &usize| matches!(all_constraints[*i].mobility, Mobility::Pinned(_));
        moves.sort_by_key(|i| (Reverse(named(i)), *i));
    }
    let mut over: Vec<usize> = (0..brokers).filter(|broker| loads[*broker] > cap).collect();
    while let Some(broker) = over.pop() {
        while loads[broker] > cap {
            let Some(i) = moves_to[broker].pop() else { break };
            placement.goal[i] = all_constraints[i].leader;
            placement.capped[i] = Some(broker);
            loads[broker] -= 1;
            if let Some(from) = all_constraints[i].leader {
                loads[from] += 1;
                over.push(from);
            }
        }
    }
}
