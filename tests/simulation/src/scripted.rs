//! What the runs share in which an operator's script chooses the faults, and no broker may end.

use std::time::Duration;

use anyhow::{Result, bail};
use evenkeel_raft_storage::testing::faulty_disk::Crash;
use tokio::time::{Instant, sleep};
use turmoil::Sim;

use crate::checker::Shared;
use crate::machine::{Machine, name};
use crate::process;

const TIMEOUT: Duration = Duration::from_secs(60);
pub const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Runs one tick. Returns false once the script is done, or something has failed.
pub fn step(sim: &mut Sim<'_>, shared: &Shared, machines: usize) -> bool {
    process::set_elapsed(sim.elapsed());
    let stepped = sim.step();
    let mut checker = shared.lock();
    checker.now = sim.elapsed();
    for node in 0..machines {
        if let Some(ended) = checker.take_ended(node) {
            checker.fail(format!("broker {node} has ended: {ended:?}"));
        }
    }
    if let Err(error) = &stepped {
        checker.fail(error.to_string());
    }
    matches!(stepped, Ok(false)) && checker.failure.is_none()
}

pub async fn until<T>(what: &str, mut probe: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match probe().await {
            Ok(value) => return Ok(value),
            Err(last) if Instant::now() >= deadline => bail!("waited in vain for {what}: {last}"),
            Err(_) => sleep(POLL_INTERVAL).await,
        }
    }
}

/// A power loss.
pub fn crash(sim: &mut Sim<'_>, machine: &Machine, shared: &Shared) {
    sim.crash(name(machine.node));
    shared.lock().broker_reset(machine.node);
    machine.disk.crash(Crash::LosesUnsynced);
    machine.state.lock().crash(0);
}
