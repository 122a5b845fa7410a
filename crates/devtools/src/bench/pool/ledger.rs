//! Who has loaded which shard, according to the members' own callbacks. Pure.

use std::collections::BTreeMap;
use std::time::Instant;

/// The loads and unloads of one pool. Members are numbered by the benchmark.
#[derive(Debug, Default)]
pub struct Ledger {
    owners: BTreeMap<u32, usize>,
    /// When each shard without an owner lost it.
    free_since: BTreeMap<u32, Instant>,
    /// How long shards had no owner, in milliseconds.
    gaps_ms: Vec<f64>,
    /// Loads of a shard that another member still had.
    pub overlaps: u64,
}

impl Ledger {
    pub fn load(&mut self, shard: u32, member: usize, now: Instant) {
        self.overlaps += u64::from(self.owners.insert(shard, member).is_some());
        self.gaps_ms.extend(self.free_since.remove(&shard).map(|since| (now - since).as_secs_f64() * 1e3));
    }

    pub fn unload(&mut self, shard: u32, member: usize, now: Instant) {
        if self.owners.get(&shard) == Some(&member) {
            self.owners.remove(&shard);
            self.free_since.insert(shard, now);
        }
    }

    /// Records the death of a member.
    pub fn kill(&mut self, member: usize, now: Instant) {
        for (shard, _) in self.owners.clone() {
            self.unload(shard, member, now);
        }
    }

    /// How many shards have an owner.
    pub fn owned(&self) -> usize {
        self.owners.len()
    }

    /// The gaps that have ended since the last call, in milliseconds.
    pub fn take_gaps_ms(&mut self) -> Vec<f64> {
        std::mem::take(&mut self.gaps_ms)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn gaps_and_overlaps_are_told_apart() {
        let (mut ledger, began) = (Ledger::default(), Instant::now());
        let at = |seconds| began + Duration::from_secs(seconds);
        (0..3).for_each(|shard| ledger.load(shard, 0, at(0)));
        ledger.unload(0, 0, at(1));
        ledger.load(0, 1, at(2));
        ledger.load(1, 1, at(2));
        ledger.unload(1, 0, at(3));
        assert_eq!((ledger.take_gaps_ms(), ledger.overlaps, ledger.owned()), (vec![1e3], 1, 3));
        ledger.kill(1, at(4));
        assert_eq!(ledger.owned(), 1);
        ledger.load(1, 0, at(7));
        assert_eq!(ledger.take_gaps_ms(), [3e3]);
    }
}
