//! Stops a broker whose data directory has disappeared.

use std::time::Duration;

use evenkeel_raft_storage::data_dir::Presence;

use crate::error::BrokerError;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Returns once part of the directory is gone; never without a `presence`, as on a simulated disk.
pub async fn watch(presence: Option<Presence>, directory: &str) -> BrokerError {
    let Some(presence) = presence else { return std::future::pending().await };
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let presence = presence.clone();
        if let Ok(Some(missing)) = tokio::task::spawn_blocking(move || presence.missing()).await {
            return BrokerError::Vanished { directory: directory.to_owned(), missing };
        }
    }
}
