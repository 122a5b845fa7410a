//! Moves leaderships off a broker that keeps running with a full, slow or damaged disk.

use std::sync::Arc;
use std::time::Duration;

use evenkeel_protocol::Backoff;
use evenkeel_protocol::internal::v1::step_down_response::Result as Code;
use futures::StreamExt;
use tokio::time::{sleep, timeout};

use super::step_down::{Purpose, Transfers};
use crate::disk::free_space::{FreeSpace, Headroom, POLL_INTERVAL};
use crate::election::elector::{Elector, Impediment};
use crate::registry::Registry;
use crate::replica::Replica;

/// The first interval between rounds. It doubles while leaderships remain, up to the maximum for the cause.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const FULL_RETRY_INTERVAL_MAX: Duration = Duration::from_secs(60);
const DAMAGED_RETRY_INTERVAL_MAX: Duration = Duration::from_secs(600);
const SLOW_RETRY_INTERVAL_MAX: Duration = Duration::from_secs(10);
const CONCURRENCY: usize = 8;

/// Transfers all leaderships to brokers with space whenever this disk is short of it.
pub async fn while_disk_is_full(free_space: &FreeSpace, registry: &Registry, transfers: &Transfers) {
    let peer_states = || {
        transfers.peers().iter().map(|peer| (peer.is_deprioritized(), peer.is_writable())).collect::<Vec<_>>()
    };
    let mut headroom = free_space.subscribe();
    let fresh = Backoff::new(RETRY_INTERVAL, FULL_RETRY_INTERVAL_MAX);
    let mut backoff = fresh;
    while headroom.wait_for(|headroom| *headroom != Headroom::Enough).await.is_ok() {
        let before = peer_states();
        if transfer_all(registry.iter().collect(), transfers).await {
            backoff = fresh;
        }
        // Gateways wait only a second for a leader with space, so a change is acted on at once.
        let changed = async {
            loop {
                sleep(POLL_INTERVAL).await;
                if free_space.headroom() == Headroom::Enough
                    || peer_states() != before
                    || registry.iter().any(|replica| transfers.has_successor(&replica))
                {
                    return;
                }
            }
        };
        if timeout(backoff.next_delay(rand::random(), None), changed).await.is_ok() {
            backoff = fresh;
        }
    }
}

/// Transfers leaderships to faster brokers whenever this one's storage lags. Never returns.
pub async fn while_storage_lags(elector: Elector, registry: Registry, transfers: Transfers) {
    // One pause costs clients less than a leader that stays slow.
    let transfers = transfers.with_long_pause();
    let fresh = Backoff::new(RETRY_INTERVAL, SLOW_RETRY_INTERVAL_MAX);
    let mut backoff = fresh;
    loop {
        if !elector.has_impediment(Impediment::StorageLags)
            || transfer_all(
                registry.iter().filter(|replica| transfers.has_successor(replica)).collect(),
                &transfers,
            )
            .await
        {
            backoff = fresh;
        }
        sleep(backoff.next_delay(rand::random(), None)).await;
    }
}

/// Returns whether all leaderships were transferred.
async fn transfer_all(replicas: Vec<Arc<Replica>>, transfers: &Transfers) -> bool {
    let led = futures::stream::iter(replicas.into_iter().filter(|replica| replica.leads().is_some()));
    let transferred = led.map(|replica| async move {
        let is_transferred =
            transfers.step_down(&replica, 0, Purpose::Evacuate).await.result() == Code::Transferred;
        if is_transferred {
            tracing::info!(partition = %replica.partition(), "leadership transferred to a broker with a better disk");
        }
        is_transferred
    });
    transferred.buffer_unordered(CONCURRENCY).fold(true, |all, one| std::future::ready(all && one)).await
}

/// Transfers every leadership for which a broker that is not deprioritized is connected. Never returns.
pub async fn after_damage(registry: &Registry, transfers: &Transfers) {
    let has_willing_peer = |replica: &Replica| {
        let mut peers = replica.others().filter_map(|node| transfers.peers().get(node));
        peers.any(|peer| peer.is_connected() && !peer.is_deprioritized())
    };
    let (backoff, mut tries) = (Backoff::new(RETRY_INTERVAL, DAMAGED_RETRY_INTERVAL_MAX), 0);
    loop {
        let mut has_tried = false;
        for replica in registry.iter() {
            if has_willing_peer(&replica) && replica.leads().is_some() {
                has_tried |= transfers.step_down(&replica, 0, Purpose::Evacuate).await.to.is_some();
            }
        }
        sleep(backoff.delay_after(tries, rand::random())).await;
        if has_tried {
            // Two damaged brokers may pass a leadership back and forth. Snapshots must get through in between.
            tries += 1;
        }
    }
}
