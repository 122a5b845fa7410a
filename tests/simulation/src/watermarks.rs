//! Reads what brokers have stored about their own progress and their peers', to judge which reverts they must notice.

use serde_json::Value;

use crate::machine::Machine;

/// The id of a boot, and a batch of the WAL. Later ones are greater.
pub type Progress = (u64, u64);

fn stored(machine: &Machine) -> Option<Value> {
    serde_json::from_slice(&std::fs::read(machine.folder().join("watermarks.json")).ok()?).ok()
}

/// The id of the broker's last boot; 0 before the first.
pub fn last_boot(machine: &Machine) -> u64 {
    let id = || stored(machine)?["history"]["boots"].as_array()?.last()?["id"].as_u64();
    id().unwrap_or(0)
}

/// How far `peer` remembers that broker `node` had come, even after a crash.
pub fn remembered(peer: &Machine, node: usize) -> Option<Progress> {
    let boot = stored(peer)?["peers"][node.to_string()]["boot"].clone();
    boot["id"].as_u64().zip(boot["batch"].as_u64())
}
