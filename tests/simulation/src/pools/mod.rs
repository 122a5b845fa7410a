//! An application whose processes share a pool while the faults go on, and an operator who rebalances it.

mod member;
mod owners;

use std::sync::Arc;
use std::time::Duration;

use evenkeel_gateway::InProcess;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use self::member::{POOL, Process, SHARDS, World};
use self::owners::Owners;
use crate::checker::Shared;
use crate::http_call;
use crate::rng::SeededRng;

const MEMBERS: usize = 4;
/// After the last fault, every shard must be loaded within this time.
const OWNED_WITHIN: Duration = Duration::from_secs(25);

/// Returns once the faults have ended and every shard has an owner. Both gateways expire members.
pub async fn share_out(seed: u64, shared: Shared, gateways: [Arc<InProcess>; 2]) {
    let world = Arc::new(World { gateways, shared: shared.clone(), owners: Mutex::new(Owners::default()) });
    let mut tasks = tokio::task::JoinSet::new();
    for number in 0..MEMBERS {
        let rng = SeededRng::new(seed, &format!("member {number}"));
        tasks.spawn(Box::pin(Process::new(world.clone(), number, rng).run()));
    }
    tasks.spawn(Box::pin(rebalance(world.clone(), SeededRng::new(seed, "pool operator"))));
    while !shared.lock().quiet {
        sleep(Duration::from_millis(100)).await;
    }
    let deadline = Instant::now() + OWNED_WITHIN;
    while world.owners.lock().loaded() < SHARDS as usize {
        if Instant::now() >= deadline {
            shared
                .lock()
                .fail(format!("{OWNED_WITHIN:?} after the last fault, a shard of the pool has no owner"));
            return;
        }
        sleep(Duration::from_millis(100)).await;
    }
}

async fn rebalance(world: Arc<World>, mut rng: SeededRng) {
    while !world.shared.lock().quiet {
        sleep(rng.millis(200, 1_500)).await;
        let routes = world.gateways[rng.index(2)].api();
        let answer = http_call::call(routes, "PUT", &format!("/v1/pools/{POOL}/rebalance"), Vec::new()).await;
        let counted = if answer.status.is_success() { "pool rebalances" } else { "pool rebalances refused" };
        world.shared.lock().event(counted, &format!("operator: rebalance of the pool: {answer}"));
    }
}
