//! Calls the brokers of the map that this member has no peer stream to, including those that have left.
//!
//! One of them may have lost its disk, and know none of the present members. It is sent the map before it
//! bootstraps a second cluster. If it has done that already, the handshake tells it so.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use evenkeel_protocol::{NodeId, has_bug, unclaimed};
use futures::future::join_all;
use tokio::time::{sleep, timeout};

use super::handshake::Handshake;
use super::peering::Peering;
use crate::replication::peer::Peer;

/// Together well below the default of `cluster.bootstrap_delay`.
const INTERVAL: Duration = Duration::from_millis(500);
const HELLO_TIMEOUT: Duration = Duration::from_secs(1);

/// Never returns.
pub async fn run(handshake: Arc<Handshake>, peering: Peering) {
    if has_bug!(IgnoreClaims) {
        return std::future::pending().await;
    }
    let me = handshake.identity.get().node;
    let mut called: BTreeMap<NodeId, Arc<Peer>> = BTreeMap::new();
    loop {
        sleep(INTERVAL).await;
        let map = handshake.gossip.maps.current();
        if map.head.version == 0 || map.members().all(|(node, _)| node != me) {
            continue;
        }
        let mut before = std::mem::take(&mut called);
        for (&node, entry) in &map.brokers {
            if node != me && !handshake.peers.is_connected(node) {
                let address = peering.address(node, &entry.address);
                let known = before.remove(&node).filter(|peer| peer.address == address);
                called.extend(known.or_else(|| peering.dial(node, address).ok()).map(|peer| (node, peer)));
            }
        }
        join_all(called.values().map(|peer| claim(&handshake, peer))).await;
    }
}

async fn claim(handshake: &Handshake, peer: &Peer) {
    let needs_map = match timeout(HELLO_TIMEOUT, peer.handshake_client().hello(handshake.own())).await {
        Ok(Ok(theirs)) => {
            // After a doubling, a founder may have been given the new count.
            let has_grown = handshake.gossip.maps.current().head.growth.is_some();
            theirs.get_ref().cluster_uuid.is_empty()
                && (has_grown || theirs.get_ref().layout == handshake.layout)
        }
        Ok(Err(refused)) => unclaimed::is_refusal(&refused),
        Err(_) => false,
    };
    if needs_map {
        handshake.gossip.push(peer).await;
    }
}
