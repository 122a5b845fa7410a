//! The policy `load`: lowers the work of the busiest brokers, with the fewest transfers.
//!
//! Measured loads are noisy, so three rules keep leaders from moving back and forth:
//!
//! - **Tolerance.** A broker is relieved only if that lowers the peak by more than the tolerance.
//! - **Hysteresis.** The plan then comes within half the tolerance of the best assignment that was found.
//! - **A gap between idle and busy.** Below [`IDLE_WORK`] leaders follow their priorities. A broker counts as
//!   overloaded only from [`BUSY_WORK`]. In between, nothing moves.
//!
//! If the busiest broker cannot be relieved, it is set aside with its partitions, and the others are evened
//! out among themselves. Each step lowers the loads, sorted from the largest. Whether there is a step depends
//! only on where partitions are, so a second plan finds none.

mod exhaustive;
mod note;
mod packing;

use evenkeel_cluster::Load;

pub(super) use self::note::{explain, idle_note};
use self::packing::Packing;
use super::cluster_view::{ClusterView, PartitionState};
use super::constraints::Brokers;
use super::records::Problem;

/// A cluster with less work than this in total is idle. Like all work, in thousandths of a read per second.
const IDLE_WORK: u64 = 50_000;
/// Below this, a broker is not worth relieving, and its few requests are mostly noise.
const BUSY_WORK: u64 = 200_000;
/// Keeps sums from overflowing, whatever brokers report.
const WORK_MAX: u64 = 1 << 40;
/// Most improvements in one plan. One or two suffice.
const STEPS_MAX: usize = 16;
/// Most brokers that one step tries in vain to relieve.
const SEARCHES_MAX: usize = 4;

/// The weight of a partition.
pub(super) fn work(partition: &PartitionState) -> u64 {
    partition.load.work().min(WORK_MAX)
}

/// Whether there is too little load to balance by.
pub(super) fn is_idle(cluster: &ClusterView) -> bool {
    cluster.partitions.iter().map(work).sum::<u64>() < IDLE_WORK
}

/// Work as people and the API count it.
pub(super) fn shown(work: u64) -> u64 {
    work.saturating_add(500) / 1000
}

/// A broker's fair share of the work, and how far it may be exceeded.
#[derive(Clone, Copy)]
pub(super) struct Share {
    /// Of the brokers that may lead.
    pub(super) mean: u64,
    pub(super) tolerance_percent: u64,
}

impl Share {
    pub(super) fn of(loads: &[Load], brokers: &Brokers, tolerance_percent: u32) -> Self {
        let total = loads.iter().copied().sum::<Load>().work();
        let may_lead = brokers.sharing().count() as u64;
        Self { mean: total / may_lead.max(1), tolerance_percent: tolerance_percent.into() }
    }

    /// The most work that a broker may have without being overloaded.
    pub(super) fn most(self) -> u64 {
        (self.mean.saturating_mul(100 + self.tolerance_percent) / 100).max(BUSY_WORK - 1)
    }

    /// The highest peak that is better than `peak` by more than the tolerance.
    pub(super) fn worthwhile(self, peak: u64) -> u64 {
        peak.saturating_mul(100).saturating_sub(1) / (100 + self.tolerance_percent)
    }

    /// The highest peak that is close enough to the best.
    fn close_to(self, best: u64) -> u64 {
        best.saturating_mul(200 + self.tolerance_percent) / 200
    }
}

/// Changes `goal` for free partitions until no overloaded broker can be relieved.
pub(super) fn even_out(problem: &Problem, brokers: &Brokers, share: Share, goal: &mut Vec<Option<usize>>) {
    let open = brokers.iter().map(|broker| broker.may_lead()).collect();
    let packing = Packing { problem: problem.clone(), open };
    let mut steps = 0;
    while steps < STEPS_MAX
        && let Some(better) = improve(packing.clone(), share, goal)
    {
        *goal = better;
        steps += 1;
    }
    if steps == 0 {
        return;
    }
    // Each step has the fewest moves, but their sum may not. Another assignment is safe to take only if it
    // overloads no broker, since the next plan might otherwise improve on it.
    if let Some((_, peak)) = packing.busiest(goal).filter(|(_, peak)| *peak <= share.most()) {
        *goal = packing.fewest_moves(std::mem::take(goal), peak);
    }
}

/// An assignment that relieves the busiest broker that can be relieved.
fn improve(mut packing: Packing, share: Share, goal: &[Option<usize>]) -> Option<Vec<Option<usize>>> {
    let mut searches = 0;
    while searches < SEARCHES_MAX {
        let (_, peak) = packing.busiest(goal).filter(|(_, peak)| *peak > share.most())?;
        let worthwhile = share.worthwhile(peak);
        let (holder, heaviest) = packing.heaviest(goal)?;
        if heaviest > worthwhile {
            packing.set_aside(holder, goal);
            continue;
        }
        let floor = packing.mean(goal).max(heaviest);
        if floor > worthwhile {
            return None;
        }
        let best = packing.lowest_peak(goal, floor, worthwhile);
        let (busiest, lowest) = packing.busiest(&best)?;
        if lowest <= worthwhile {
            return Some(packing.fewest_moves(best, share.close_to(lowest).min(worthwhile)));
        }
        packing.set_aside(busiest, goal);
        searches += 1;
    }
    None
}
