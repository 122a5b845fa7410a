//! Bounds the watches, of records, pools and the topology together, and the partitions that they cover.

use super::budget::{Budget, Permit};
use super::usage::Usage;
use crate::limit;
use crate::memory::Memory;
use crate::refusals::Refusal;

/// Watches that backups may have beyond all limits. One backup has two at most.
const RESERVED_WATCHES: usize = 8;

/// Clones share the budgets.
#[derive(Clone, Debug)]
pub(crate) struct Watchers {
    watches: Budget,
    /// Each partition counts once for each watch.
    pub(crate) partitions: Budget,
    pub(crate) reserve: Budget,
}

impl Watchers {
    pub(crate) fn new(usage: &Usage, watchers_max: usize, memory: Memory) -> Self {
        Self {
            watches: usage.budget(limit::WATCHES, watchers_max),
            partitions: usage.budget(limit::WATCHED_PARTITIONS, memory.watched_partitions),
            reserve: Budget::new(limit::WATCHES, RESERVED_WATCHES),
        }
    }

    /// A permit for one watch.
    pub(crate) fn admit(&self) -> Result<Permit, Refusal> {
        Ok(self.watches.acquire(1)?)
    }
}
