//! Asks the other brokers whether this one's empty replicas are new or have lost their data.
//!
//! A new replica may vote at once. One that lost its data must first recover ([`super::recovery`]). The disk
//! cannot tell them apart, so the broker asks all others in which groups they have hard state, and
//! [`super::origin`] decides. Until then, the replica is no voter.
//!
//! For each version of the map only a broker's *first* report counts, and a request carries the sender's own
//! report. So two new brokers know of each other before either can vote for the other, and no later vote is
//! mistaken for old hard state.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use evenkeel_cluster::Quorum;
use evenkeel_cluster::map::ClusterMap;
use evenkeel_protocol::NodeId;
use evenkeel_protocol::internal::v1 as pb;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tonic::Code;

use super::origin::{Evidence, Origin, Report};
use crate::disk::layout::nodes;
use crate::disk::map_cache::MapCache;
use crate::error::BrokerError;
use crate::identity::LocalIdentity;
use crate::registry::Registry;
use crate::replica::Replica;
use crate::replication::peer::Peer;
use crate::replication::peers::Peers;

/// How long to wait for brokers that are down.
pub const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Whether anything accepts the connection is known well before this.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Collects the other brokers' reports. Cheap handle.
#[derive(Clone)]
pub struct Bootstrap(Arc<Inner>);

struct Inner {
    me: NodeId,
    identity: LocalIdentity,
    maps: MapCache,
    registry: Registry,
    reports: Mutex<BTreeMap<NodeId, Report>>,
    has_waited: AtomicBool,
    changed: Notify,
    ask_again: Notify,
}

impl Bootstrap {
    pub fn new(identity: LocalIdentity, maps: MapCache, registry: Registry) -> Self {
        let (me, (reports, has_waited, changed, ask_again)) = (identity.get().node, Default::default());
        Self(Arc::new(Inner { me, identity, maps, registry, reports, has_waited, changed, ask_again }))
    }

    /// Records another broker's report, and returns this broker's.
    pub fn exchange(&self, theirs: pb::Introduction) -> pb::Introduction {
        self.record(theirs);
        self.own_report()
    }

    /// The brokers whose reports an undetermined replica waits for.
    pub fn awaited(&self) -> Vec<NodeId> {
        let (map, is_needed) = (self.0.maps.current(), self.is_needed());
        let others = map.members().map(|(node, _)| node).filter(|node| is_needed && *node != self.0.me);
        others.filter(|node| !self.has_reported(*node)).collect()
    }

    /// Returns when [`Self::origins`] may have changed. For one caller.
    pub async fn changed(&self) {
        self.0.changed.notified().await;
    }

    /// The map, the peers or the undetermined replicas have changed.
    pub fn ask_again(&self) {
        self.0.ask_again.notify_one();
    }

    /// The undetermined replicas that turn out to be new, and those that have lost their data.
    pub fn origins(&self, map: &ClusterMap) -> (Vec<Arc<Replica>>, Vec<Arc<Replica>>) {
        let (mut new, mut lost) = (Vec::new(), Vec::new());
        let known = self.0.maps.get();
        if known.offered.is_some() || known.current.head.version != map.head.version || !self.is_needed() {
            return (new, lost);
        }
        // A directory that adopted a UUID without having met anybody is new to a cluster that exists.
        let cluster = self.0.identity.get().cluster;
        let is_latecomer = cluster.uuid.is_some() && cluster.known_folders.is_empty();
        let others = map.members().map(|(node, _)| node).filter(|node| *node != self.0.me);
        let reports = self.0.reports.lock().clone();
        let evidence = Evidence {
            me: self.0.me,
            map_version: map.head.version,
            reports: others.map(|node| (node, reports.get(&node).cloned().unwrap_or_default())).collect(),
            has_waited: self.0.has_waited.load(Ordering::Relaxed) && !is_latecomer,
            is_replacement: self.0.identity.is_replacement(),
        };
        for replica in self.0.registry.iter().filter(|replica| replica.participation().is_undetermined()) {
            let partition = replica.partition();
            match map.group(partition).and_then(|entry| evidence.origin(partition.0, entry)) {
                Some(Origin::New) => new.push(replica),
                Some(Origin::LostData) => lost.push(replica),
                None => {}
            }
        }
        (new, lost)
    }

    /// Logs that this many replicas, which are still undetermined, are about to become voters of new groups.
    pub fn log_founded(&self, replicas: usize) {
        if replicas == 0 {
            return;
        }
        let down = nodes(self.awaited().into_iter());
        if down.is_empty() {
            tracing::info!(replicas, "all brokers are new: bootstrapped");
        } else {
            tracing::warn!(
                replicas,
                down,
                "bootstrapped without brokers that are down: if they have records, stop this one now"
            );
        }
    }

    /// Asks the peers whenever a replica is undetermined. Returns only when most of them refuse this broker.
    pub async fn run(&self, peers: &Peers) -> BrokerError {
        let timer = async {
            tokio::time::sleep(BOOTSTRAP_TIMEOUT).await;
            self.0.has_waited.store(true, Ordering::Relaxed);
            self.0.changed.notify_one();
            // The replicas that can do without the others are voters by then.
            tokio::time::sleep(BOOTSTRAP_TIMEOUT / 10).await;
            if self.is_needed() {
                tracing::warn!(
                    awaited = nodes(self.awaited().into_iter()),
                    "nothing is on the disk: these replicas take no part until the awaited brokers say whether the cluster is new, too"
                );
            }
            std::future::pending().await
        };
        let asking = async {
            loop {
                tokio::select! {
                    refused = self.ask(peers) => return refused,
                    () = self.0.ask_again.notified() => {}
                }
            }
        };
        tokio::select! {
            refused = asking => refused,
            never = timer => never,
        }
    }

    async fn ask(&self, peers: &Peers) -> BrokerError {
        let mut requests: FuturesUnordered<_> = peers.iter().map(|peer| self.request(peer)).collect();
        let mut refusals_left = Quorum::majority_of(requests.len());
        while let Some(result) = requests.next().await {
            let Err(refused) = result else { continue };
            refusals_left -= 1;
            if refusals_left == 0 {
                return refused;
            }
            tracing::error!(%refused, "another broker is configured for a different cluster: correct one of the two");
        }
        std::future::pending().await
    }

    fn is_needed(&self) -> bool {
        self.0.registry.iter().any(|replica| replica.participation().is_undetermined())
    }

    /// Whether the broker has reported since it has had this broker's map.
    fn has_reported(&self, node: NodeId) -> bool {
        let version = self.0.maps.version();
        self.0.reports.lock().get(&node).is_some_and(|report| report.map_version() >= Some(version))
    }

    fn own_report(&self) -> pb::Introduction {
        let map = self.0.maps.current();
        let has_hard_state = |replica: &Arc<Replica>| {
            let incoming = map.group(replica.partition()).and_then(|entry| entry.incoming());
            if replica.is_voter() || incoming.is_some_and(|placed| placed.node == self.0.me) {
                replica.log().vote().is_some()
            } else {
                !replica.participation().is_undetermined()
            }
        };
        let groups =
            self.0.registry.iter().filter(has_hard_state).map(|replica| replica.partition().0).collect();
        // Read after the groups: a newer map may have removed one of them.
        pb::Introduction { node_id: self.0.me.0, groups, map_version: self.0.maps.version() }
    }

    fn record(&self, theirs: pb::Introduction) {
        let pb::Introduction { node_id, groups, map_version } = theirs;
        if !self.0.maps.get().newest().brokers.contains_key(&NodeId(node_id)) {
            return;
        }
        let mut reports = self.0.reports.lock();
        let report = reports.entry(NodeId(node_id)).or_default();
        if report.map_version() < Some(map_version) {
            *report = Report::HardState { groups: groups.into_iter().collect(), map_version };
            self.0.changed.notify_one();
        }
    }

    /// Asks another broker until it has reported.
    async fn request(&self, peer: Arc<Peer>) -> Result<(), BrokerError> {
        while self.is_needed() && !self.has_reported(peer.node) {
            // With a map this broker's configuration is not in doubt.
            self.request_once(&peer)
                .await
                .or_else(|refused| if self.0.maps.version() > 0 { Ok(()) } else { Err(refused) })?;
            if !self.has_reported(peer.node) {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
        Ok(())
    }

    async fn request_once(&self, peer: &Peer) -> Result<(), BrokerError> {
        let response =
            tokio::time::timeout(REQUEST_TIMEOUT, peer.client().introduce(self.own_report())).await;
        if let Ok(Err(failure)) = &response
            && self.0.reports.lock().entry(peer.node).or_default().failed(failure)
        {
            self.0.changed.notify_one();
        }
        match response {
            Ok(Ok(response)) if response.get_ref().node_id == peer.node.0 => {
                self.record(response.into_inner())
            }
            Ok(Err(refused)) if refused.code() == Code::FailedPrecondition => {
                let (node, address) = (peer.node, peer.address.clone());
                return Err(BrokerError::RefusedByPeer { node, address, reason: refused.message().into() });
            }
            // No response, or another broker's.
            _ => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::{ClusterVersion, Dialer};
    use evenkeel_raft_storage::{DataDirectory, Offload};
    use tokio::net::TcpListener;

    use super::*;
    use crate::config::Options;
    use crate::disk::layout::seed;

    #[tokio::test(start_paused = true)]
    async fn a_broker_that_accepted_a_connection_never_counts_as_down() {
        let (folder, mut options) = (tempfile::tempdir().unwrap(), Options::default());
        options.cluster.replication_factor = 1;
        let data = Arc::new(DataDirectory::open(folder.path(), "c", 0, 12).unwrap());
        let identity = LocalIdentity::new(data.clone(), Offload::InPlace, ClusterVersion::NEWEST);
        let maps =
            MapCache::new(data, Offload::InPlace, seed(&options, &options.validate().unwrap()).unwrap());
        let bootstrap = Bootstrap::new(identity, maps, Registry::default());
        let peer = |address| Peer::at(NodeId(1), address, &Dialer::network());
        // The port is open, and nothing serves yet.
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let starting = peer(listener.local_addr().unwrap().to_string());
        let free = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap().to_string();
        let down = peer(free);
        for (peer, expected) in
            [(&down, Report::Down), (&starting, Report::Starting), (&down, Report::Starting)]
        {
            bootstrap.request_once(peer).await.unwrap();
            assert_eq!(bootstrap.0.reports.lock()[&NodeId(1)], expected);
        }
    }
}
