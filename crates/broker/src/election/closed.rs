//! Starts elections early when the connection to a broker closes and stays closed, as after a crash.

use std::sync::Arc;
use std::time::Duration;

use evenkeel_protocol::has_bug;
use tokio::time::timeout;

use super::elector::Elector;
use crate::registry::Registry;
use crate::replication::peer::Peer;

/// A broker's last requests come on its own connection, and may be read after the close of ours.
const LAST_REQUESTS: Duration = Duration::from_millis(15);

/// Runs until the peer is retired. One that reconnects within `read_lease` keeps its leaderships.
pub async fn watch(peer: Arc<Peer>, read_lease: Duration, elector: Elector, registry: Registry) {
    let mut connected = peer.connected();
    let first = if has_bug!(TrustClosedConnection) { Duration::ZERO } else { read_lease };
    let watching = async {
        while connected.wait_for(|is_up| *is_up).await.is_ok()
            && connected.wait_for(|is_up| !is_up).await.is_ok()
        {
            for wait in [first, LAST_REQUESTS, LAST_REQUESTS * 4] {
                if timeout(wait, connected.wait_for(|is_up| *is_up)).await.is_ok() {
                    break;
                }
                elector.broker_gone(peer.node, &registry).await;
            }
        }
    };
    tokio::select! {
        biased;
        () = peer.retired() => {}
        () = watching => {}
    }
}
