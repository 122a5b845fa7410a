//! Splits the partitions that this broker leads. See `docs/internals/splitting.md`.
//!
//! `decisions` derives a leader's task from its partition's state and the cluster map alone, so a new leader needs
//! nothing from its predecessor. `handover` has the steps, `copy` sends the rows, and `pair` proposes to the two
//! logs.

mod copy;
mod decisions;
mod handover;
mod hook;
mod pair;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use evenkeel_protocol::PartitionId;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use self::decisions::{Duty, duty};
pub use self::hook::SplitHook;
pub use self::pair::Context;
use self::pair::Pair;
use crate::replica::Replica;

/// How often to poll for new leaderships during a doubling. It is short because a new leader may inherit a seal.
const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// The poll interval while no split is admitted, and the pause after a failed attempt.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Runs one task for each partition that this broker leads and that has work to do for a split. Never returns.
pub async fn run(context: Context) {
    let (mut maps, context) = (context.maps.subscribe(), Arc::new(context));
    let (mut tasks, mut driven) = (JoinSet::new(), BTreeSet::new());
    loop {
        let map = maps.borrow_and_update().current.clone();
        while let Some(ended) = tasks.try_join_next() {
            match ended {
                Ok(partition) => drop(driven.remove(&partition)),
                Err(error) => assert!(error.is_cancelled(), "split: {error}"),
            }
        }
        for replica in context.status.registry().iter().filter(|replica| replica.led_when_observed()) {
            if duty(replica.partition(), &replica.reader().split(), &map).is_some()
                && driven.insert(replica.partition())
            {
                tasks.spawn(lead(context.clone(), replica));
            }
        }
        let pause = match &map.head.growth {
            None => Duration::MAX,
            Some(growth) if growth.admitted.is_empty() => RETRY_INTERVAL,
            Some(_) => POLL_INTERVAL,
        };
        // The sender lives as long as the context.
        let _ = timeout(pause, maps.changed()).await;
    }
}

/// Returns when the leadership ends, or nothing is left to do.
async fn lead(context: Arc<Context>, replica: Arc<Replica>) -> PartitionId {
    if let Some(scope) = replica.leader_scope() {
        tokio::select! {
            biased;
            () = scope.ended() => *replica.splitting().progress.lock() = None,
            () = Box::pin(drive(&context, &replica)) => {}
        }
    }
    replica.splitting().set_delay(Duration::ZERO);
    replica.partition()
}

async fn drive(context: &Arc<Context>, replica: &Arc<Replica>) {
    if !replica.has_caught_up().await {
        return;
    }
    while let Some((duty, ids)) =
        duty(replica.partition(), &replica.reader().split(), &context.maps.current())
    {
        let mut pair = Pair::new(context.clone(), replica.clone(), ids);
        let result = match duty {
            Duty::HandOver => handover::attempt(&mut pair).await,
            Duty::DiscardCopy => handover::discard_copy(&mut pair).await,
            Duty::Sweep => handover::sweep(&pair).await,
            Duty::AwaitParent => {
                sleep(2 * RETRY_INTERVAL).await;
                handover::activate_if_released(&mut pair).await
            }
        };
        context.status.changed(replica.partition());
        if let Err(problem) = result {
            pair.report_stall(problem);
            // Retry sooner while the parent is sealed, because the moving keys may be unavailable.
            sleep(if replica.reader().split().is_sealed() { POLL_INTERVAL } else { RETRY_INTERVAL }).await;
        }
    }
}
