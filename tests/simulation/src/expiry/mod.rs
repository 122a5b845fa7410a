//! Runs with TTLs, increments, key locks and co-location. Brokers crash one at a time, replicas move, and in half
//! of the runs one broker's clock races and jumps. The users' clock is true.

mod users;
mod world;

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use turmoil::Sim;

use crate::checker::Shared;
use crate::machine::{Machine, name};
use crate::nemesis::{GATEWAY, SYNC_FAST};
use crate::rng::SeededRng;
use crate::scripted;
use crate::shape::Shape;

/// Runs until the users are done, or something has failed. No fault begins after `length`.
pub fn drive(
    sim: &mut Sim<'_>,
    machines: &[Arc<Machine>],
    shared: &Shared,
    shape: Shape,
    seed: u64,
    length: Duration,
) {
    let (mut rng, of_users) = (SeededRng::new(seed, "expiry"), shared.clone());
    let racing = rng.percent(50).then(|| &machines[rng.index(machines.len())]);
    let only_elections = racing.is_none();
    sim.client(
        GATEWAY,
        async move { Ok(Box::pin(users::run(seed, shape, of_users, only_elections)).await?) },
    );
    machines.iter().for_each(|machine| machine.disk.slow_syncs(SYNC_FAST.0, SYNC_FAST.1, seed));
    let (mut next_at, mut down) = (Duration::from_secs(5), None);
    while scripted::step(sim, shared, machines.len()) {
        let now = sim.elapsed();
        shared.lock().check_now();
        if now < next_at {
            continue;
        }
        next_at = now + rng.millis(2_500, 6_000);
        if let Some(machine) = racing {
            shared.lock().event("clock jumps", &format!("broker {}'s clock races and jumps", machine.node));
            machine.drift_ppm.store(rng.between(0, 2_000_000), Relaxed);
            machine.jump_ms.store(rng.between(0, 4_000), Relaxed);
        }
        if let Some(node) = down.take() {
            sim.bounce(name(node));
        } else if now < length {
            let node = *down.insert(rng.index(machines.len()));
            shared.lock().event("crashes", &format!("broker {node} crashes"));
            scripted::crash(sim, &machines[node], shared);
        }
        shared.lock().quiet = now >= length;
    }
}
