//! Waiting for conditions instead of fixed times.

use std::time::Duration;

use tokio::time::Instant;

/// Long enough for anything that works, even in a debug build on two busy cores with a disk that takes a
/// third of a second to sync.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// How often a scenario is tried. On a busy machine a spurious election may invalidate it. The number is low
/// so that a mostly failing test cannot pass by luck.
const SCENARIO_ATTEMPTS_MAX: u32 = 3;
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Polls until `probe` returns `Ok`. Panics with the last `Err` when `WAIT_TIMEOUT` runs out.
pub async fn wait_until<T>(what: &str, mut probe: impl AsyncFnMut() -> Result<T, String>) -> T {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    let mut last = String::from("no answer yet");
    while Instant::now() < deadline {
        match tokio::time::timeout_at(deadline, probe()).await {
            Ok(Ok(value)) => return value,
            Ok(Err(state)) => last = state,
            Err(_) => break,
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    panic!("waited {WAIT_TIMEOUT:?} in vain for {what}; last seen: {last}");
}

/// Runs a scenario, and retries it if timing invalidated it. Panics with every `Err` after
/// `SCENARIO_ATTEMPTS_MAX` attempts.
pub async fn retry_scenario<T>(mut story: impl AsyncFnMut() -> Result<T, String>) -> T {
    let mut spoilt = Vec::new();
    for _ in 0..SCENARIO_ATTEMPTS_MAX {
        match story().await {
            Ok(value) => return value,
            Err(state) => spoilt.push(state),
        }
    }
    panic!("begun {SCENARIO_ATTEMPTS_MAX} times in vain:\n\n{}", spoilt.join("\n\n"));
}
