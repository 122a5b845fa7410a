//! Asks the other brokers whether this one's empty replicas are new or have lost their data.
//!
//! A new replica may vote at once. One that lost its data must first recover ([`super::recovery`]). The disk
//! cannot tell them apart, so the broker asks all others in which groups they have hard state, and
//! [`super::origin`] decides. Until then, the replica is no voter. No timeout gives a broker up.
//!
//! For each version of the map only a broker's *first* report counts, and a request carries the sender's own
//! report. So two new brokers know of each other before either can vote for the other, and no later vote is
//! mistaken for old hard state.

use std::collections::BTreeMap;
use std::sync::Arc;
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

/// When the log first names the brokers that are awaited, and how often from then on.
pub const WARN_AFTER: Duration = Duration::from_secs(5);
const WARNING_INTERVAL: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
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
    changed: Notify,
    ask_again: Notify,
}

impl Bootstrap {
    pub fn new(identity: LocalIdentity, maps: MapCache, registry: Registry) -> Self {
        let (me, (reports, changed, ask_again)) = (identity.get().node, Default::default());
        Self(Arc::new(Inner { me, identity, maps, registry, reports, changed, ask_again }))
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
        let others = map.members().map(|(node, _)| node).filter(|node| *node != self.0.me);
        let reports = self.0.reports.lock().clone();
        let evidence = Evidence {
            me: self.0.me,
            map_version: map.head.version,
            reports: others.map(|node| (node, reports.get(&node).cloned())).collect(),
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

    /// Asks the peers whenever a replica is undetermined. Returns only when most of them refuse this broker.
    pub async fn run(&self, peers: &Peers) -> BrokerError {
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
            never = self.warn_while_waiting() => never,
        }
    }

    /// Never returns.
    async fn warn_while_waiting(&self) -> BrokerError {
        tokio::time::sleep(WARN_AFTER).await;
        loop {
            let awaited = self.awaited();
            if !awaited.is_empty() {
                tracing::warn!(
                    "waiting for broker {}: the data directory is empty, and a cluster bootstraps only once every \
                     founder has reported that it is empty too; start the founders in cluster.brokers. If this broker \
                     has had data, mount its disk and restart it",
                    nodes(awaited.into_iter())
                );
            }
            tokio::time::sleep(WARNING_INTERVAL).await;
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
        self.0.reports.lock().get(&node).is_some_and(|report| report.map_version >= version)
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
        if reports.get(&NodeId(node_id)).is_none_or(|known| known.map_version < map_version) {
            reports.insert(NodeId(node_id), Report { groups: groups.into_iter().collect(), map_version });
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
