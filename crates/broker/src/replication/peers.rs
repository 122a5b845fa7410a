//! The other brokers of the cluster, which come and go while this one runs.

use std::sync::Arc;

use evenkeel_protocol::NodeId;
use parking_lot::RwLock;

use super::catch_up::CatchUpLimiter;
use super::move_pace::MovePace;
use super::peer::Peer;

/// All peers at one moment, in order of node id. It is the same allocation until they change.
pub type PeerList = Arc<[Arc<Peer>]>;

/// Every other broker. Clones share them.
#[derive(Clone, Default)]
pub struct Peers {
    list: Arc<RwLock<PeerList>>,
    /// Limits the catch-up traffic to all of them together.
    pub(super) catch_up_limiter: CatchUpLimiter,
}

impl Peers {
    /// These peers, with no limit on catch-up traffic.
    #[cfg(test)]
    pub fn new(peers: impl IntoIterator<Item = Arc<Peer>>) -> Self {
        let all = Self::default();
        peers.into_iter().for_each(|peer| all.insert(peer));
        all
    }

    pub fn with_catch_up_limiter(self, catch_up_limiter: CatchUpLimiter) -> Self {
        Self { catch_up_limiter, ..self }
    }

    pub fn move_pace(&self) -> Arc<MovePace> {
        self.catch_up_limiter.move_pace.clone()
    }

    /// Charges `bytes` as for a planned move. Returns when the sender may go on, if not at once.
    pub fn charge_move(&self, bytes: u64, now: std::time::Instant) -> Option<std::time::Instant> {
        self.catch_up_limiter.take(bytes, true, now)
    }

    /// Adds a peer that does not run yet. An earlier one with its node id is retired.
    pub fn insert(&self, peer: Arc<Peer>) {
        self.replace(peer.node, Some(peer));
    }

    /// Retires the peer, if there is one.
    pub fn remove(&self, node: NodeId) {
        self.replace(node, None);
    }

    fn replace(&self, node: NodeId, successor: Option<Arc<Peer>>) {
        let mut list = self.list.write();
        let (retired, mut kept): (Vec<_>, Vec<_>) = list.iter().cloned().partition(|peer| peer.node == node);
        retired.iter().for_each(|peer| peer.retire(successor.as_deref()));
        kept.extend(successor);
        kept.sort_by_key(|peer| peer.node);
        *list = kept.into();
    }

    pub fn get(&self, node: NodeId) -> Option<Arc<Peer>> {
        let list = self.list.read();
        list.binary_search_by_key(&node, |peer| peer.node).ok().map(|at| list[at].clone())
    }

    /// Whether the peer stream to `node` is up.
    pub fn is_connected(&self, node: NodeId) -> bool {
        self.get(node).is_some_and(|peer| peer.is_connected())
    }

    pub fn list(&self) -> PeerList {
        self.list.read().clone()
    }

    /// Iterates over [`Self::list`].
    pub fn iter(&self) -> impl Iterator<Item = Arc<Peer>> + use<> {
        let list = self.list();
        (0..list.len()).map(move |at| list[at].clone())
    }

    /// The ids of the peers that would accept and persist entries from a leader on this broker.
    pub fn writable(&self) -> Vec<u64> {
        self.list().iter().filter(|peer| peer.is_writable()).map(|peer| peer.node.0).collect()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_replaced_or_removed_peer_is_retired() {
        let [first, second, other] = [4, 4, 2].map(|node| Peer::down(NodeId(node)));
        let is_retired = |peer: &Peer| peer.retired().now_or_never().is_some();
        let peers = Peers::new([first.clone(), other.clone()]);
        assert!(!first.lease().is_zero());
        peers.insert(second.clone());
        assert_eq!([&first, &second, &other].map(|peer| is_retired(peer)), [true, false, false]);
        assert!(peers.get(NodeId(4)).unwrap().lease().is_zero(), "the first one may have had a short lease");
        peers.remove(NodeId(2));
        assert!(is_retired(&other) && peers.get(NodeId(2)).is_none());
    }
}
