//! Ends a second process with a member's id. Its peers refuse it, but it would still serve stale records to an
//! embedded gateway.

use std::time::Duration;

use evenkeel_protocol::NodeId;
use tokio::time::sleep;

use crate::error::BrokerError;
use crate::replication::peers::Peers;
use crate::watermarks::Watermarks;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// By then a peer has noticed that the connection to this broker's previous process is dead.
const POLLS_BEFORE_EXIT: u32 = 5;

/// Returns once this process must exit because another has its node id.
pub async fn until_displaced(node: NodeId, peers: &Peers, watermarks: &Watermarks) -> BrokerError {
    tokio::select! {
        biased;
        () = watermarks.displaced() => {}
        () = until_refused(peers) => {}
    }
    BrokerError::Duplicate { node }
}

/// Returns once, for several polls in a row, no peer is connected and at least one reports a duplicate node id.
async fn until_refused(peers: &Peers) {
    let mut polls = 0;
    while polls < POLLS_BEFORE_EXIT {
        sleep(POLL_INTERVAL).await;
        let is_displaced =
            peers.iter().any(|peer| peer.knows_duplicate()) && !peers.iter().any(|peer| peer.is_connected());
        polls = if is_displaced { polls + 1 } else { 0 };
    }
}
