//! A gateway whose requests have been failing for 10 s does not call the cluster healthy.

use std::time::{Duration, Instant};

use futures::future::join_all;

use crate::chaos::caller::{Caller, key_in};

const FAILING_MAX: Duration = Duration::from_secs(10);
/// More than one packet.
const VALUE: &[u8] = &[b'.'; 3_000];
const PAUSE_MS: u64 = 200;

pub async fn run(caller: Caller) {
    join_all((0..caller.site.shape.machines()).map(|machine| write_through(&caller, machine))).await;
}

/// Writes to one partition after another, and stays with one that fails.
async fn write_through(caller: &Caller, machine: usize) {
    let client = caller.site.client_of(machine);
    for partition in (1..=caller.site.shape.last_partitions()).cycle() {
        let (key, mut began) = (key_in(partition, &format!("verdicts/{machine}")), Instant::now());
        let mut was_healthy = false;
        loop {
            let Err(error) = client.put(key.clone(), VALUE, None).await else { break };
            // Only a failure after the verdict shows that the fault had not just ended.
            assert!(
                !was_healthy,
                "gateway {machine} says healthy, and its writes to partition {partition} have failed for {:?}: {error}",
                began.elapsed()
            );
            caller.answer::<()>(Err(error));
            let is_due = began.elapsed() >= FAILING_MAX;
            match caller.site.health(machine).await {
                Ok(health) => was_healthy = is_due && health.healthy,
                // A gateway that was down cannot know of the writes that failed meanwhile.
                Err(_) => began = Instant::now(),
            }
            if !caller.goes_on_after(PAUSE_MS).await {
                return;
            }
        }
        caller.progressed();
        if !caller.goes_on_after(PAUSE_MS).await {
            return;
        }
    }
}
