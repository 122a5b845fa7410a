//! Keeps the hashes of revoked tokens in the data directory, so that they outlast every file of tokens.

use std::sync::Arc;
use std::time::Duration;

use evenkeel_raft_storage::{DataDirectory, Offload};
use evenkeel_transport::TokenHistory;
use serde::{Deserialize, Serialize};

const FILE: &str = "revoked-tokens.json";
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Serialize, Deserialize)]
struct Stored {
    revoked: Vec<String>,
}

/// Adds the stored tokens to `history`. A damaged file does not stop the start: other processes have copies.
pub fn load(data: &DataDirectory, history: &TokenHistory) {
    match data.read_file::<Stored>(FILE) {
        Ok(stored) => history.merge(&stored.map(|stored| stored.revoked).unwrap_or_default()),
        Err(error) => {
            tracing::warn!(%error, "{FILE} cannot be read; gateways will supply the revoked tokens")
        }
    }
}

/// Stores `history` whenever it has grown. Never returns.
pub async fn persist(data: Arc<DataDirectory>, offload: Offload, history: Arc<TokenHistory>) {
    loop {
        history.grown().await;
        loop {
            let (data, stored) = (data.clone(), Stored { revoked: history.revoked() });
            let written = offload.run(move || data.write_file(FILE, &stored)).await;
            let Err(error) = written.and_then(|written| written) else { break };
            tracing::warn!(%error, "{FILE} cannot be written; check the disk and its free space");
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}
