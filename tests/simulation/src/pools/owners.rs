//! What must hold for a pool: one process at a time has a shard loaded, and no write follows that of a later
//! owner.

use std::collections::BTreeMap;

use evenkeel_protocol::v1::Grant;

#[derive(Default)]
pub struct Owners {
    /// By shard: the process, from the start of its load to the end of its unload.
    loaded: BTreeMap<u32, (usize, u64)>,
    /// By shard: the token of each acknowledged write, by its position.
    writes: BTreeMap<u32, BTreeMap<u64, u64>>,
}

impl Owners {
    pub fn loaded(&self) -> usize {
        self.loaded.len()
    }

    pub fn load(&mut self, process: usize, Grant { shard, token }: Grant) -> Result<(), String> {
        match self.loaded.insert(shard, (process, token)) {
            None => Ok(()),
            Some((other, theirs)) => Err(format!(
                "shard {shard} has two owners: member {other} with token {theirs}, and member {process} with {token}"
            )),
        }
    }

    pub fn unload(&mut self, process: usize, Grant { shard, token }: Grant) {
        if self.loaded.get(&shard) == Some(&(process, token)) {
            self.loaded.remove(&shard);
        }
    }

    /// The process is dead, or paused beyond its lease. Only fences protect its shards from it now.
    pub fn excuse(&mut self, process: usize) {
        self.loaded.retain(|_, (owner, _)| *owner != process);
    }

    /// All writes for a shard go to one partition.
    pub fn written(&mut self, Grant { shard, token }: Grant, position: u64) -> Result<(), String> {
        let writes = self.writes.entry(shard).or_default();
        writes.insert(position, token);
        match writes.iter().zip(writes.values().skip(1)).find(|((_, earlier), later)| earlier > later) {
            Some(((at, earlier), later)) => Err(format!(
                "shard {shard} took a write with token {later} after one with token {earlier}, at position {at}"
            )),
            None => Ok(()),
        }
    }
}
