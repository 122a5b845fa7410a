//! Bounds the whole of a call that waits for a lock.

use std::time::Duration;

use crate::error::ClientError;

/// However short a wait is, the cluster gets this long to say whether the lock is free.
const RESPONSE_TIME_MIN: Duration = Duration::from_secs(2);

/// A single try sets no time limit, so it gets as long as any other call.
pub(crate) async fn bounded<T>(
    wait: Duration,
    call_timeout: Duration,
    acquire: impl Future<Output = Result<T, ClientError>>,
) -> Result<T, ClientError> {
    let timeout = if wait.is_zero() {
        call_timeout.max(RESPONSE_TIME_MIN)
    } else {
        wait.saturating_add(RESPONSE_TIME_MIN)
    };
    tokio::time::timeout(timeout, acquire).await.unwrap_or_else(|_| {
        let last = "the cluster did not confirm the lock".to_owned();
        Err(ClientError::DeadlineExceeded { call: "lock", timeout, attempts: 1, in_doubt: false, last })
    })
}
