//! Finds the assignment with the lowest peak, and the one with the fewest moves under a limit.
//!
//! Both problems are NP-hard. A greedy pass handles any number of partitions, and an [`exhaustive`] search
//! then rearranges the heaviest.

use std::cmp::Reverse;

use super::exhaustive::{self, Aim};
use crate::planner::records::{self, Problem};

/// A peak is lowered in steps of at least this part of it.
const PRECISION_DIVISOR: u64 = 100;

/// The partitions, and the brokers among which they may still move.
#[derive(Clone)]
pub(super) struct Packing {
    pub(super) problem: Problem,
    /// By broker: it may lead, and has not been set aside.
    pub(super) open: Vec<bool>,
}

impl Packing {
    /// The open broker with the most work, and that work.
    pub(super) fn busiest(&self, goal: &[Option<usize>]) -> Option<(usize, u64)> {
        let (work, _) = self.problem.totals(goal);
        let open = work.into_iter().enumerate().filter(|(broker, _)| self.open[*broker]);
        open.min_by_key(|(_, work)| Reverse(*work))
    }

    /// The broker that has the heaviest partition of all open brokers, and that partition's work.
    pub(super) fn heaviest(&self, goal: &[Option<usize>]) -> Option<(usize, u64)> {
        self.placed(goal).min_by_key(|(_, work)| Reverse(*work))
    }

    /// The mean work of the open brokers.
    pub(super) fn mean(&self, goal: &[Option<usize>]) -> u64 {
        let brokers = self.open.iter().filter(|open| **open).count() as u64;
        self.placed(goal).map(|(_, work)| work).sum::<u64>() / brokers.max(1)
    }

    /// The broker and the work of each partition on an open broker.
    fn placed(&self, goal: &[Option<usize>]) -> impl Iterator<Item = (usize, u64)> {
        let placed = goal.iter().zip(&self.problem.weights).filter_map(|(at, work)| Some(((*at)?, *work)));
        placed.filter(|(broker, _)| self.open[*broker])
    }

    /// From now on the broker keeps its partitions, and gets no others.
    pub(super) fn set_aside(&mut self, broker: usize, goal: &[Option<usize>]) {
        self.open[broker] = false;
        for (candidates, at) in self.problem.candidates.iter_mut().zip(goal) {
            candidates.retain(|candidate| *candidate != broker && *at != Some(broker));
        }
    }

    /// The best assignment that can be found. No peak is below `floor`, and none above `wanted` is of use.
    pub(super) fn lowest_peak(&self, goal: &[Option<usize>], floor: u64, wanted: u64) -> Vec<Option<usize>> {
        let mut best = goal.to_vec();
        // The result must not depend on who led before this plan, or the next plan could find a better one.
        let problem = Problem { leaders: best.clone(), favours_priorities: false, ..self.problem.clone() };
        records::even_out(problem, &mut best, floor);
        loop {
            let peak = self.busiest(&best).map_or(0, |(_, peak)| peak);
            let limit = (peak - peak / PRECISION_DIVISOR).saturating_sub(1).min(wanted);
            if limit < floor {
                return best;
            }
            match exhaustive::search(&self.problem, &self.open, &best, limit, Aim::Any) {
                Some(better) => best = better,
                None => return best,
            }
        }
    }

    /// Takes back as many of the moves in `goal` as `limit` allows.
    pub(super) fn fewest_moves(&self, mut goal: Vec<Option<usize>>, limit: u64) -> Vec<Option<usize>> {
        self.undo_needless(&mut goal, limit);
        if let Some(fewer) = exhaustive::search(&self.problem, &self.open, &goal, limit, Aim::FewerMoves) {
            goal = fewer;
            self.undo_needless(&mut goal, limit);
        }
        goal
    }

    /// Returns partitions to their leaders, the lightest first, since most of those fit.
    fn undo_needless(&self, goal: &mut [Option<usize>], limit: u64) {
        let Problem { weights, candidates, leaders, cap, .. } = &self.problem;
        let (mut work, mut led) = self.problem.totals(goal);
        let mut moved: Vec<usize> = (0..goal.len()).filter(|i| goal[*i] != leaders[*i]).collect();
        moved.sort_by_key(|i| weights[*i]);
        for i in moved {
            let (Some(leader), Some(target)) = (leaders[i], goal[i]) else { continue };
            if candidates[i].contains(&leader) && work[leader] + weights[i] <= limit && led[leader] < *cap {
                (work[leader], work[target]) = (work[leader] + weights[i], work[target] - weights[i]);
                (led[leader], led[target]) = (led[leader] + 1, led[target] - 1);
                goal[i] = Some(leader);
            }
        }
    }
}
