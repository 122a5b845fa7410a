//! Evens out the records that brokers own, partition by partition: greedy, then local improvement. The policy
//! `load` starts from the same search, with work in place of records.
//!
//! A broker that owns more than the optimal count plus a tolerance gives partitions away until it is at most
//! half the tolerance above that count. Each time it takes the first of these steps that applies:
//! 1. the largest partition that fits both its excess and the other's deficit, to the broker that owns least.
//!    Among partitions of about the same weight it takes one whose best replica is there: priorities are laid
//!    out so that a broker that fails leaves as much to each of the others, and this keeps that roughly true;
//! 2. a chain: a partition to a neighbour, which passes on another one of about that size, and so on;
//! 3. a swap of a larger partition for a smaller one, if that relieves the source by more than 5 % of the
//!    optimal count.
//!
//! A step counts only if the source owns less afterwards, and every other broker that it touched owns less
//! than the source did, by more than the tolerance. So the loads, sorted from the largest, fall with every
//! step: the search ends, and where it ends a second plan finds nothing to do.
//!
//! **Bound.** At the end, no broker above the optimal count and the tolerance has a partition of w records
//! that could go to another broker which is below its cap and owns less by more than w + tolerance. So if any
//! broker can take any partition, each owns at most the optimal count + its smallest partition + the
//! tolerance. Perfect packing is NP-hard. The tolerance keeps writes during and after a run from moving
//! leaderships back and forth.

use std::collections::{BTreeSet, VecDeque};

use super::cluster_view::PartitionState;
use super::constraints::{Constraints, Mobility};

/// Unevenness that is not worth a transfer, as a divisor of the optimal count: 1 %, and nothing below 100
/// records.
const TOLERANCE_DIVISOR: u64 = 100;
/// Relief that is worth the two transfers of a swap, as a divisor of the optimal count.
const SWAP_DIVISOR: u64 = 20;
/// Most steps per partition. A few suffice.
const STEPS_PER_PARTITION_MAX: usize = 16;

/// Records above the optimal count that a broker may keep.
pub(super) fn tolerance(records_optimal: u64) -> u64 {
    records_optimal / TOLERANCE_DIVISOR
}

/// Weighted partitions, and the brokers that may lead each.
#[derive(Clone)]
pub(super) struct Problem {
    pub(super) brokers: usize,
    pub(super) weights: Vec<u64>,
    /// Best first. Empty for a partition that is not free.
    pub(super) candidates: Vec<Vec<usize>>,
    /// Who leads now.
    pub(super) leaders: Vec<Option<usize>>,
    /// Most leaders per broker.
    pub(super) cap: u64,
    /// Whether a slightly lighter partition is moved instead, if it goes to its best replica.
    pub(super) favours_priorities: bool,
}

impl Problem {
    pub(super) fn new(
        all: &[Constraints<'_>],
        brokers: usize,
        cap: u64,
        weight: fn(&PartitionState) -> u64,
    ) -> Self {
        let candidates =
            |of: &Constraints<'_>| if of.mobility == Mobility::Free { of.candidates() } else { Vec::new() };
        Self {
            brokers,
            weights: all.iter().map(|constraints| weight(constraints.partition)).collect(),
            candidates: all.iter().map(candidates).collect(),
            leaders: all.iter().map(|constraints| constraints.leader).collect(),
            cap,
            favours_priorities: true,
        }
    }

    /// Each broker's weight and number of leaders, with every partition at its goal.
    pub(super) fn totals(&self, goal: &[Option<usize>]) -> (Vec<u64>, Vec<u64>) {
        let (mut weights, mut leaders) = (vec![0_u64; self.brokers], vec![0; self.brokers]);
        for (weight, broker) in self.weights.iter().zip(goal) {
            if let Some(broker) = *broker {
                weights[broker] = weights[broker].saturating_add(*weight);
                leaders[broker] += 1;
            }
        }
        (weights, leaders)
    }
}

/// Changes `goal` for free partitions so that no broker owns more than it has to.
pub(super) fn even_out(problem: Problem, goal: &mut [Option<usize>], optimal: u64) {
    let brokers = problem.brokers;
    let mut steps_left = STEPS_PER_PARTITION_MAX * goal.len();
    let mut search = Search::new(problem, goal, optimal);
    loop {
        let mut sources: Vec<usize> = (0..brokers).filter(|broker| search.is_overloaded(*broker)).collect();
        sources.sort_by_key(|broker| (std::cmp::Reverse(search.owned[*broker]), *broker));
        let mut improved = false;
        for source in sources {
            while steps_left > 0 && search.relieve(source) {
                steps_left -= 1;
                improved = true;
            }
        }
        if !improved || steps_left == 0 {
            break;
        }
    }
}

struct Search<'a> {
    problem: Problem,
    goal: &'a mut [Option<usize>],
    owned: Vec<u64>,
    leaders: Vec<u64>,
    /// At `from * brokers + to`: partitions that could move, by weight. Among equals, those that
    /// are moving already come last.
    arcs: Vec<BTreeSet<(u64, bool, usize)>>,
    /// Of these, the partitions whose best candidate is the one to which they would go.
    to_preferred: Vec<BTreeSet<(u64, usize)>>,
    optimal: u64,
    tolerance: u64,
}

/// A partition and where it goes.
type Move = (usize, usize);

impl<'a> Search<'a> {
    fn new(problem: Problem, goal: &'a mut [Option<usize>], optimal: u64) -> Self {
        let brokers = problem.brokers;
        let mut search = Self {
            problem,
            goal,
            owned: vec![0; brokers],
            leaders: vec![0; brokers],
            arcs: vec![BTreeSet::new(); brokers * brokers],
            to_preferred: vec![BTreeSet::new(); brokers * brokers],
            optimal,
            tolerance: tolerance(optimal),
        };
        for i in 0..search.goal.len() {
            if let Some(broker) = search.goal[i] {
                search.enter(i, broker);
            }
        }
        search
    }

    fn is_overloaded(&self, broker: usize) -> bool {
        self.owned[broker] > self.optimal.saturating_add(self.tolerance)
    }

    /// Takes one step that relieves the broker, if there is one.
    fn relieve(&mut self, source: usize) -> bool {
        if self.owned[source] <= self.optimal.saturating_add(self.tolerance / 2) {
            return false;
        }
        let step = self.direct(source).or_else(|| self.chain(source)).or_else(|| self.swap(source));
        let Some(step) = step else { return false };
        for (partition, to) in step {
            self.leave(partition);
            self.enter(partition, to);
        }
        true
    }

    fn has_headroom(&self, broker: usize) -> bool {
        self.leaders[broker] < self.problem.cap
    }

    /// Whether it may take one partition in exchange for another. Above the cap it would have to give that
    /// one back, and half a step makes things worse.
    fn may_exchange(&self, broker: usize) -> bool {
        self.leaders[broker] <= self.problem.cap
    }

    /// Whether a broker that owns this much afterwards is clearly better off than the source was.
    fn better(&self, owned: u64, source: usize) -> bool {
        owned.saturating_add(self.tolerance) < self.owned[source]
    }

    fn direct(&self, source: usize) -> Option<Vec<Move>> {
        let mut targets: Vec<usize> =
            (0..self.problem.brokers).filter(|target| self.has_headroom(*target)).collect();
        targets.sort_by_key(|target| (self.owned[*target], *target));
        targets.into_iter().find_map(|target| {
            let deficit = self.optimal.saturating_sub(self.owned[target]);
            let target_weight = deficit.min(self.owned[source] - self.optimal);
            let fits =
                |(weight, _): &(u64, usize)| self.better(self.owned[target].saturating_add(*weight), source);
            // Whether there is a step depends on weights alone, so that a second plan finds none either.
            let best = self.about(source, target, target_weight, true).filter(fits)?;
            let (_, partition) =
                self.toward_preferred(source, target, target_weight, best).filter(fits).unwrap_or(best);
            Some(vec![(partition, target)])
        })
    }

    /// A partition that weighs about as much as the best match for `target_weight`, and whose best replica is
    /// where it would go. `None` if the best match is moving already.
    fn toward_preferred(
        &self,
        from: usize,
        to: usize,
        target_weight: u64,
        best: (u64, usize),
    ) -> Option<(u64, usize)> {
        let (weight, partition) = best;
        let least = weight.saturating_sub(self.tolerance).max(1);
        let most = weight.max(target_weight.saturating_add(self.tolerance));
        let mut alike =
            self.to_preferred[from * self.problem.brokers + to].range((least, 0)..=(most, usize::MAX));
        alike.next_back().copied().filter(|_| self.problem.leaders[partition] == Some(from))
    }

    /// A partition on the arc of about the desired weight: the heaviest up to it, or otherwise the lightest
    /// above it. Partitions that move anyway are taken first; empty ones change nothing, so they are left
    /// out.
    fn about(&self, from: usize, to: usize, target_weight: u64, up_to_first: bool) -> Option<(u64, usize)> {
        let arc = &self.arcs[from * self.problem.brokers + to];
        let last_of = |weight: u64| arc.range(..=(weight, true, usize::MAX)).next_back();
        let target_weight = target_weight.max(1);
        let up_to = last_of(target_weight).filter(|(weight, ..)| *weight > 0);
        let above = arc
            .range((target_weight.saturating_add(1), false, 0)..)
            .next()
            .and_then(|(weight, ..)| last_of(*weight));
        let chosen = match (up_to, above) {
            (Some(up_to), Some(above))
                if !up_to_first && above.0 - target_weight < target_weight - up_to.0 =>
            {
                above
            }
            (Some(up_to), _) => up_to,
            (None, above) => above?,
        };
        Some((chosen.0, chosen.2))
    }

    /// Searches the brokers breadth first from the source. Each passes on a partition of about the weight
    /// that it got.
    fn chain(&self, source: usize) -> Option<Vec<Move>> {
        // How each broker was reached: from which broker, with which partition, of what weight.
        let mut reached: Vec<Option<(usize, usize, u64)>> = vec![None; self.problem.brokers];
        let mut queue = VecDeque::new();
        let excess = self.owned[source] - self.optimal;
        for (next, first) in reached.iter_mut().enumerate().filter(|(next, _)| self.may_exchange(*next)) {
            if let Some((weight, partition)) = self.about(source, next, excess, true) {
                *first = Some((source, partition, weight));
                queue.push_back(next);
            }
        }
        while let Some(broker) = queue.pop_front() {
            let Some((_, _, got)) = reached[broker] else { continue };
            for next in (0..self.problem.brokers).filter(|next| *next != source) {
                if reached[next].is_some() {
                    continue;
                }
                let Some((weight, partition)) = self.about(broker, next, got, false) else { continue };
                let keeps = (self.owned[broker].saturating_add(got)).saturating_sub(weight);
                if !self.better(keeps, source) {
                    continue;
                }
                reached[next] = Some((broker, partition, weight));
                if self.has_headroom(next) && self.better(self.owned[next].saturating_add(weight), source) {
                    return Some(Self::path(&reached, source, next));
                }
                if self.may_exchange(next) {
                    queue.push_back(next);
                }
            }
        }
        None
    }

    fn path(reached: &[Option<(usize, usize, u64)>], source: usize, last: usize) -> Vec<Move> {
        let mut path = Vec::new();
        let mut at = last;
        while let Some((from, partition, _)) = reached[at].filter(|_| at != source) {
            path.push((partition, at));
            at = from;
        }
        path
    }

    /// The swap after which the larger of the two loads is smallest.
    fn swap(&self, source: usize) -> Option<Vec<Move>> {
        if !self.may_exchange(source) {
            return None;
        }
        let mut best: Option<(u64, Vec<Move>)> = None;
        for other in 0..self.problem.brokers {
            if self.owned[other] >= self.owned[source] || !self.may_exchange(other) {
                continue;
            }
            let half_gap = (self.owned[source] - self.owned[other]) / 2;
            for (given, _, partition) in &self.arcs[source * self.problem.brokers + other] {
                let target_weight = given.saturating_sub(half_gap);
                let Some((taken, back)) = self.about(other, source, target_weight, false) else { continue };
                if taken >= *given {
                    continue;
                }
                let differs = given - taken;
                let larger = (self.owned[source] - differs).max(self.owned[other].saturating_add(differs));
                let beats = best.as_ref().is_none_or(|(least, _)| larger < *least);
                if beats && larger.saturating_add(self.optimal / SWAP_DIVISOR) < self.owned[source] {
                    best = Some((larger, vec![(*partition, other), (back, source)]));
                }
            }
        }
        best.map(|(_, step)| step)
    }

    fn enter(&mut self, partition: usize, broker: usize) {
        let weight = self.problem.weights[partition];
        let moves = self.problem.leaders[partition] != Some(broker);
        self.goal[partition] = Some(broker);
        self.owned[broker] = self.owned[broker].saturating_add(weight);
        self.leaders[broker] += 1;
        for (rank, to) in
            self.problem.candidates[partition].iter().enumerate().filter(|(_, to)| **to != broker)
        {
            let arc = broker * self.problem.brokers + to;
            self.arcs[arc].insert((weight, moves, partition));
            if rank == 0 && self.problem.favours_priorities {
                self.to_preferred[arc].insert((weight, partition));
            }
        }
    }

    fn leave(&mut self, partition: usize) {
        let Some(broker) = self.goal[partition] else { return };
        let weight = self.problem.weights[partition];
        let moves = self.problem.leaders[partition] != Some(broker);
        self.owned[broker] = self.owned[broker].saturating_sub(weight);
        self.leaders[broker] -= 1;
        for to in self.problem.candidates[partition].iter().filter(|to| **to != broker) {
            let arc = broker * self.problem.brokers + to;
            self.arcs[arc].remove(&(weight, moves, partition));
            self.to_preferred[arc].remove(&(weight, partition));
        }
    }
}
