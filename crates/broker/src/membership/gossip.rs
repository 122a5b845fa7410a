//! How maps reach this broker. Gateways push each new one. Brokers also exchange theirs when handshakes show that
//! one of them is behind, so a broker that no gateway reaches still learns that it has left, or lost its disk.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use evenkeel_cluster::map::ClusterMap;
use evenkeel_protocol::NodeId;
use evenkeel_protocol::internal::v1 as pb;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use crate::disk::layout::has_later_count;
use crate::disk::map_cache::MapCache;
use crate::identity::{LocalIdentity, rules};
use crate::registry::Registry;
use crate::replication::peer::Peer;
use crate::replication::peers::Peers;

const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause between rounds. A gateway's push usually arrives meanwhile.
const ROUND_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// An offer that no broker has backed came from a gateway whose brokers all lost their disks, and must not keep
/// those from beginning again.
const OFFER_EXPIRY: Duration = Duration::from_secs(10);

/// Accepts, fetches and passes on maps.
pub struct Gossip {
    pub identity: LocalIdentity,
    pub maps: MapCache,
    pub registry: Registry,
    pub peers: Peers,
    pub state: GossipState,
}

#[derive(Default)]
pub struct GossipState {
    /// The map versions that peers have reported since the last round.
    versions: Mutex<BTreeMap<NodeId, u64>>,
    /// The first map version that each peer has reported since the start, or since [`Gossip::doubt_map`].
    first_versions: Mutex<BTreeMap<NodeId, u64>>,
    offered_at: Mutex<Option<Instant>>,
    /// A member of an existing cluster has been heard, so no offer expires.
    is_claimed: AtomicBool,
    wake: Notify,
}

impl Gossip {
    /// Records the map version of a peer that is of this cluster, or may be.
    pub fn note(&self, node: NodeId, version: u64) {
        self.state.versions.lock().insert(node, version);
        self.state.first_versions.lock().entry(node).or_insert(version);
        self.wake();
    }

    /// Discards the peers' confirmations of the map. A broker with a stale directory may once have had a newer one.
    pub fn doubt_map(&self) {
        self.state.first_versions.lock().clear();
    }

    /// Whether every other member has reported a map version since the start or [`Self::doubt_map`], and none of
    /// their first reports was newer than `map`.
    pub fn confirms(&self, map: &ClusterMap) -> bool {
        let (me, versions) = (self.identity.get().node, self.state.first_versions.lock());
        let confirms = |node| versions.get(&node).is_some_and(|version| *version <= map.head.version);
        map.members().all(|(node, _)| node == me || confirms(node))
    }

    /// Records that a member of an existing cluster lists this broker.
    pub fn note_claim(&self) {
        self.state.is_claimed.store(true, Ordering::Relaxed);
    }

    /// Starts a round, for example because the directory now belongs to a cluster.
    pub fn wake(&self) {
        self.state.wake.notify_one();
    }

    /// Caches a map of this cluster if it is newer.
    ///
    /// # Errors
    /// If it is malformed or another cluster's, or cannot be written.
    pub async fn receive(&self, encoded: &pb::EncodedMap) -> Result<(), Status> {
        match ClusterMap::decode(encoded).map_err(|invalid| Status::invalid_argument(invalid.to_string()))? {
            Some(map) => self.accept(Arc::new(map)).await,
            None => Ok(()),
        }
    }

    async fn accept(&self, map: Arc<ClusterMap>) -> Result<(), Status> {
        let (known, me) = (self.maps.get(), self.identity.get());
        let (ours, theirs) = (&known.current.head, &map.head);
        let Some(uuid) = theirs.cluster_uuid.filter(|_| theirs.version > 0) else {
            return Err(Status::invalid_argument(
                "only a map that the system group has stored can be cached",
            ));
        };
        let began_alike = (&ours.cluster_id, &ours.layout, known.current.first_count())
            == (&theirs.cluster_id, &theirs.layout, map.first_count());
        let must_join = me.cluster.uuid.is_none() && has_later_count(&known.current, &map);
        if !began_alike && !must_join {
            return Err(Status::failed_precondition(format!(
                "broker {} was configured for another cluster name or layout; start it with cluster.join",
                me.node
            )));
        }
        match me.cluster.uuid {
            Some(own) if own != uuid => {
                Err(Status::failed_precondition(rules::other_cluster(me.node, own, uuid)))
            }
            Some(_) if theirs.version <= ours.version => Ok(()),
            Some(_) if map.groups.len() < known.current.groups.len() => Err(Status::failed_precondition(
                format!("the map lacks partitions that broker {} knows of; a gateway restores them", me.node),
            )),
            Some(_) => self.maps.store(map).await.map_err(|error| {
                tracing::warn!(%error, "the cluster map cannot be cached; check the disk and its free space");
                Status::unavailable(format!("the data directory cannot be written: {error}"))
            }),
            // Which cluster an empty directory belongs to is for a majority to say, not for one sender.
            None => {
                *self.state.offered_at.lock() = Some(Instant::now());
                if self.registry.is_blank() && theirs.version > known.newest().head.version {
                    self.maps.set_offered(Some(map));
                    self.wake();
                }
                Ok(())
            }
        }
    }

    /// Never returns.
    pub async fn run(self: Arc<Self>) {
        let mut settled = 0;
        loop {
            let _ = timeout(OFFER_EXPIRY, self.state.wake.notified()).await;
            if let Some(offered) = self.maps.get().offered {
                self.settle_offer(offered).await;
            }
            let versions = std::mem::take(&mut *self.state.versions.lock());
            let known = self.maps.get().newest().head.version;
            let ahead =
                versions.iter().filter(|(_, version)| **version > known).max_by_key(|(_, version)| **version);
            if let Some((node, _)) = ahead {
                self.pull(*node, known).await;
            }
            // A peer that is behind usually pulls. It cannot if it knows none of the present members.
            let behind = versions.iter().filter(|(_, version)| **version < settled);
            let behind: Vec<_> = behind.filter_map(|(node, _)| self.peers.get(*node)).collect();
            futures::future::join_all(behind.iter().map(|peer| self.push(peer))).await;
            settled = self.maps.version();
            sleep(ROUND_INTERVAL_MIN).await;
        }
    }

    async fn settle_offer(&self, offered: Arc<ClusterMap>) {
        let is_settled = match self.identity.uuid() {
            // If it is ours and cannot be written yet, it goes on forbidding a bootstrap.
            Some(ours) => offered.head.cluster_uuid != Some(ours) || self.accept(offered).await.is_ok(),
            None if self.state.is_claimed.load(Ordering::Relaxed) => false,
            None => self.state.offered_at.lock().is_none_or(|at| at.elapsed() >= OFFER_EXPIRY),
        };
        if is_settled {
            self.maps.set_offered(None);
        }
    }

    async fn pull(&self, node: NodeId, known_version: u64) {
        let Some(mut client) = self.peers.get(node).map(|peer| peer.membership_client()) else { return };
        let request = pb::GetMapRequest { known_version, or_seed: false };
        if let Ok(Ok(map)) = timeout(CALL_TIMEOUT, client.get_map(request)).await
            && let Err(refused) = self.receive(map.get_ref()).await
        {
            tracing::debug!(peer = %node, reason = refused.message(), "its map was not accepted");
        }
    }

    /// Sends this broker's map to another.
    pub async fn push(&self, peer: &Peer) {
        let node = peer.node;
        let mut client = peer.membership_client();
        if let Ok(Err(refused)) = timeout(CALL_TIMEOUT, client.put_map(self.maps.current().encode())).await {
            tracing::debug!(peer = %node, reason = refused.message(), "it did not accept the map");
        }
    }
}
