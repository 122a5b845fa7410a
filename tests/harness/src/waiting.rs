//! Waiting for conditions instead of fixed times.

use std::time::Duration;

use evenkeel_client::Client;
use evenkeel_protocol::v1::Consistency;
use tokio::time::Instant;

use crate::exits::watching;

/// Long enough for anything that works, even in a debug build on two busy cores with a disk that takes a
/// third of a second to sync.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(25);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(400);
/// A probe that starts a process would otherwise take the CPU from what it waits for.
const PAUSE_PER_PROBE_TIME: u32 = 4;

/// Polls until `probe` returns `Ok`. Panics with the last `Err` when `WAIT_TIMEOUT` runs out, and at once
/// when a process of the test fails.
pub async fn wait_until<T>(what: &str, mut probe: impl AsyncFnMut() -> Result<T, String>) -> T {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    let mut last = String::from("no answer yet");
    let polling = Box::pin(async {
        loop {
            let began = Instant::now();
            match probe().await {
                Ok(value) => return value,
                Err(state) => last = state,
            }
            let pause = began.elapsed() * PAUSE_PER_PROBE_TIME;
            tokio::time::sleep(pause.clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX)).await;
        }
    });
    let result = watching(what, tokio::time::timeout_at(deadline, polling)).await;
    result.unwrap_or_else(|_| panic!("waited {WAIT_TIMEOUT:?} in vain for {what}; last seen: {last}"))
}

/// Waits until a record has expired or been deleted.
pub async fn until_gone(client: &Client, key: &str) {
    wait_until(&format!("{key} to go"), async || {
        match client.get(key.to_owned(), Consistency::Linearizable).await {
            Ok(None) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}
