//! Starts elections early when the connection to a broker closes, as after a crash.

use std::sync::Arc;
use std::time::Duration;

use evenkeel_protocol::has_bug;
use futures::future::join;
use tokio::time::sleep;

use super::elector::Elector;
use crate::registry::Registry;
use crate::replica::promise::Loss;
use crate::replication::peer::Peer;

/// A broker's last requests may be read or completed after the close, and then renew its lease. So its leaders are
/// released again after each of these pauses.
const PAUSES: [Duration; 3] =
    [Duration::from_millis(15), Duration::from_millis(20), Duration::from_millis(40)];

/// Runs until the peer is retired. Unless it is gone, one that reconnects within `read_lease` keeps its leaderships.
pub async fn watch(peer: Arc<Peer>, read_lease: Duration, elector: Elector, registry: Registry) {
    let mut connected = peer.connected();
    let release = |loss| elector.release_leaders(peer.node, loss, &registry);
    let watching = async {
        while connected.wait_for(|is_up| *is_up).await.is_ok()
            && connected.wait_for(|is_up| !is_up).await.is_ok()
        {
            let if_gone = async {
                for pause in [Duration::ZERO].into_iter().chain(PAUSES) {
                    sleep(pause).await;
                    peer.presence.gone().await;
                    release(Loss::Gone).await;
                }
            };
            let if_disconnected = async {
                let first = if has_bug!(TrustClosedConnection) { Duration::ZERO } else { read_lease };
                for pause in [first].into_iter().chain(PAUSES) {
                    sleep(pause).await;
                    release(Loss::Disconnected).await;
                }
            };
            tokio::select! {
                biased;
                _ = async { connected.wait_for(|is_up| *is_up).await.is_ok() } => {}
                _ = join(if_gone, if_disconnected) => {}
            }
        }
    };
    tokio::select! {
        biased;
        () = peer.retired() => {}
        () = watching => {}
    }
}
