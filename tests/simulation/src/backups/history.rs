//! The acknowledged writes, and what cuts and segments must make of them.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use evenkeel_cluster::chain::Positions;

/// A partition and a position.
pub type Change = (u32, u64);

/// The moments at which a call was sent and answered.
#[derive(Clone, Copy, Debug)]
pub struct Call {
    pub sent: u64,
    pub answered: u64,
}

#[derive(Default)]
pub struct History {
    moments: u64,
    writes: BTreeMap<Change, Call>,
    /// Every write that was sent has been acknowledged, and no more follow.
    pub is_complete: bool,
}

fn contains(cut: &Positions, (partition, position): &Change) -> bool {
    cut.get(partition).is_some_and(|last| position <= last)
}

impl History {
    /// Greater than all earlier ones, of any host.
    pub fn moment(&mut self) -> u64 {
        self.moments += 1;
        self.moments
    }

    pub fn has_writes(&self) -> bool {
        !self.writes.is_empty()
    }

    pub fn acknowledge(&mut self, change: Change, sent: u64) {
        let answered = self.moment();
        self.writes.insert(change, Call { sent, answered });
    }

    /// There must be an instant during the call when all writes in the cut had been sent, and no other one acknowledged.
    pub fn check_cut(&self, cut: &Positions, call: Call) -> Result<()> {
        let (inside, outside): (Vec<_>, Vec<_>) =
            self.writes.iter().partition(|(change, _)| contains(cut, change));
        let last = inside.into_iter().max_by_key(|(_, write)| write.sent);
        if let Some((has, write)) = last {
            ensure!(write.sent < call.answered, "the cut {cut:?} has {has:?}, which was sent after it");
        }
        let Some((lacks, first)) = outside.into_iter().min_by_key(|(_, write)| write.answered) else {
            return Ok(());
        };
        ensure!(
            call.sent < first.answered,
            "the cut {cut:?} lacks {lacks:?}, which was acknowledged before it"
        );
        if let Some((has, write)) = last {
            ensure!(
                write.sent < first.answered,
                "the cut {cut:?} has {has:?} and lacks {lacks:?}, which was acknowledged before that was sent"
            );
        }
        Ok(())
    }

    /// A segment must have exactly the writes between its cuts.
    pub fn check_segment(&self, after: &Positions, cut: &Positions, mut saved: Vec<Change>) -> Result<()> {
        saved.sort_unstable();
        let is_due = |change: &&Change| contains(cut, change) && !contains(after, change);
        let due: Vec<Change> = self.writes.keys().filter(is_due).copied().collect();
        let excess = saved.iter().find(|change| due.binary_search(change).is_err());
        let missing = due.iter().find(|change| saved.binary_search(change).is_err());
        ensure!(
            saved == due,
            "the segment from {after:?} to {cut:?} has {excess:?} in excess, and lacks {missing:?}"
        );
        Ok(())
    }
}
