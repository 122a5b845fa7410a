//! Counts the entries that a replica commits as leader. Counting happens at each scrape, so it needs no timer.

use parking_lot::Mutex;

use super::Replica;
use crate::metric_definitions as metric;

/// The index up to which commits are counted; `None` while another replica leads.
pub(super) type CommitCounter = Mutex<Option<u64>>;

impl Replica {
    /// Counts the commits up to `commit_index`, if this replica is counting.
    pub fn count_commits(&self, commit_index: u64) {
        if let Some(counted) = self.commits.lock().as_mut() {
            metric::committed(self.partition.0, commit_index.saturating_sub(*counted));
            *counted = commit_index.max(*counted);
        }
    }

    /// Starts or stops counting at `commit_index`.
    pub fn set_counting_commits(&self, leads: bool, commit_index: u64) {
        self.count_commits(commit_index);
        *self.commits.lock() = leads.then_some(commit_index);
    }
}
