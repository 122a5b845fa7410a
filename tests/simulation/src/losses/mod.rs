//! Runs in which a cluster changes shape, and then loses more than Raft tolerates: all replicas of a partition, the
//! disks of its founders, or a digit of a small file. Every broker keeps its first configuration.
//!
//! Logs begin again here, so the invariants of the other runs do not apply. The check is that of [`crate::records`]: no
//! read contradicts an acknowledged write, unless the operator has accepted that loss.

mod accidents;
mod operator;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use turmoil::Sim;

use self::operator::Operator;
use crate::checker::Shared;
use crate::machine::Machine;
use crate::nemesis::GATEWAY;
use crate::rng::SeededRng;
use crate::scripted;
use crate::shape::Shape;

/// Runs until the operator is done, or something has failed. No accident begins after `length`.
pub fn drive(
    sim: &mut Sim<'_>,
    machines: &[Arc<Machine>],
    shared: &Shared,
    shape: Shape,
    seed: u64,
    length: Duration,
) -> anyhow::Result<()> {
    let (accidents, mut due) = mpsc::channel(machines.len());
    let of_operator = shared.clone();
    sim.client(GATEWAY, async move {
        Ok(Box::pin(Operator::new(seed, shape, of_operator, accidents)?.run(length)).await?)
    });
    let mut rng = SeededRng::new(seed, "damage");
    loop {
        while let Ok((node, accident)) = due.try_recv() {
            accidents::inflict(accident, &machines[node], sim, shared, &mut rng)?;
        }
        if !scripted::step(sim, shared, machines.len()) {
            return Ok(());
        }
    }
}
