//! Plans an automatic round under the policy `load`. Pure.
//!
//! Rounds run all day, and a plan from the last 30 seconds would sooner or later mistake noise for an
//! imbalance. So a round plans from each partition's median over ten idle windows, which ignores bursts and
//! lulls. It moves a partition that was moved recently only for twice the usual gain.

use std::collections::{BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use evenkeel_cluster::Load;
use evenkeel_protocol::PartitionId;

use super::decisions::Skipped;
use crate::planner::{ClusterView, Plan, PlanRequest, plan};

/// Two in each idle window.
const SAMPLES: usize = 20;
/// A move is recent for this many cool-downs.
pub(super) const RECENT_COOL_DOWNS: u32 = 6;

/// A plan, and what a run needs to arrive at it again.
pub(super) struct Proposal {
    pub(super) plan: Plan,
    pub(super) loads: Vec<Load>,
    pub(super) tolerance_percent: u32,
}

/// The recent loads of all partitions.
pub(super) struct LoadHistory {
    interval: Duration,
    sampled_at: Option<Instant>,
    /// Oldest first. In each, index 0 is partition 1.
    samples: VecDeque<Vec<Load>>,
}

impl LoadHistory {
    pub(super) fn new(idle_window: Duration) -> Self {
        Self { interval: idle_window / 2, sampled_at: None, samples: VecDeque::new() }
    }

    /// Starts again, because the recent load is unknown.
    pub(super) fn reset(&mut self) {
        self.samples.clear();
    }

    /// Takes a sample if one is due.
    pub(super) fn observe(&mut self, loads: impl Iterator<Item = Load>, now: Instant) {
        if self.sampled_at.is_some_and(|at| now.saturating_duration_since(at) < self.interval) {
            return;
        }
        self.sampled_at = Some(now);
        let loads: Vec<Load> = loads.collect();
        self.samples.retain(|sample| sample.len() == loads.len());
        if self.samples.len() == SAMPLES {
            self.samples.pop_front();
        }
        self.samples.push_back(loads);
    }

    /// `recent` are the partitions that were moved within [`RECENT_COOL_DOWNS`].
    pub(super) fn propose(
        &self,
        mut view: ClusterView,
        request: &PlanRequest,
        recent: &BTreeSet<PartitionId>,
    ) -> Result<Proposal, Skipped> {
        let total = |sample: &&Vec<Load>| sample.iter().copied().sum::<Load>().work();
        let busiest = self.samples.iter().max_by_key(total).filter(|_| self.samples.len() == SAMPLES);
        let busiest = busiest.ok_or(Skipped::LoadUnknown)?;
        let loads: Vec<Load> = (0..busiest.len()).map(|index| self.median(index)).collect();
        view.set_loads(&loads);
        let others = view.partitions.iter().map(|partition| partition.id).filter(|id| !recent.contains(id));
        let gentle = plan(&view, &PlanRequest { partitions: Some(others.collect()), ..request.clone() });
        if gentle.by_load && (!gentle.is_empty() || recent.is_empty()) {
            return Ok(Proposal { plan: gentle, loads, tolerance_percent: request.load_tolerance_percent });
        }
        let tolerance_percent = 2 * request.load_tolerance_percent;
        let bold = plan(&view, &PlanRequest { load_tolerance_percent: tolerance_percent, ..request.clone() });
        if !bold.by_load && !bold.is_empty() {
            // Load that comes and goes must not send leaders back to their priorities each time.
            view.set_loads(busiest);
            if plan(&view, request).by_load {
                return Err(Skipped::RecentlyLoaded);
            }
        }
        Ok(Proposal { plan: bold, loads, tolerance_percent })
    }

    fn median(&self, index: usize) -> Load {
        let mut loads: Vec<Load> = self.samples.iter().map(|sample| sample[index]).collect();
        loads.sort_by_key(|load| load.work());
        loads[loads.len() / 2]
    }
}

#[cfg(test)]
#[path = "day_tests.rs"]
mod tests;
