//! Bounds the whole of a call that waits for a lock.

use std::time::Duration;

use parking_lot::Mutex;

use crate::call::Core;
use crate::error::ClientError;

/// However short a wait is, the cluster gets this long to say whether the lock is free.
const RESPONSE_TIME_MIN: Duration = Duration::from_secs(2);

/// What has last kept a wait from its lock, apart from a holder. The end of the wait cuts a call short, which then
/// reports nothing itself.
#[derive(Debug, Default)]
pub(crate) struct Obstacle(Mutex<Option<String>>);

impl Obstacle {
    pub(crate) fn set(&self, cause: Option<String>) {
        *self.0.lock() = cause;
    }
}

/// A single try sets no time limit, so it gets as long as any other call.
pub(crate) async fn bounded<T>(
    wait: Duration,
    core: &Core,
    obstacle: &Obstacle,
    acquire: impl Future<Output = Result<T, ClientError>>,
) -> Result<T, ClientError> {
    let timeout = if wait.is_zero() {
        core.options.call_timeout.max(RESPONSE_TIME_MIN)
    } else {
        wait.saturating_add(RESPONSE_TIME_MIN)
    };
    let began = tokio::time::Instant::now();
    tokio::time::timeout(timeout, acquire).await.unwrap_or_else(|_| {
        let last = match (&*core.last_limit.lock(), obstacle.0.lock().take()) {
            (Some((at, limit)), _) if *at >= began => format!("the cluster has refused this client: {limit}"),
            (_, Some(cause)) => cause,
            _ => "the cluster did not confirm the lock".to_owned(),
        };
        Err(ClientError::timed_out("lock", timeout, &last))
    })
}
