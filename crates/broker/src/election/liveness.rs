//! Which peers respond, and how often each has reconnected. Pure.

use std::collections::BTreeMap;

use evenkeel_protocol::NodeId;

#[derive(Default)]
pub(super) struct Liveness(BTreeMap<NodeId, PeerLiveness>);

#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct PeerLiveness {
    /// The number of the connection on which it responds, if it does.
    connection: Option<u64>,
    /// How often the peer has begun to respond, after a silence or on a new connection. It may have restarted each
    /// time, so a change unquiesces the leaders that it follows.
    reconnects: u64,
}

impl Liveness {
    /// Takes all peers, each with the connection on which it responds. Returns whether anything has changed.
    pub(super) fn observe(&mut self, peers: impl IntoIterator<Item = (NodeId, Option<u64>)>) -> bool {
        let observed = peers.into_iter().map(|(node, connection)| {
            let before = self.0.get(&node).copied().unwrap_or_default();
            let has_reconnected = connection.is_some() && connection != before.connection;
            (node, PeerLiveness { connection, reconnects: before.reconnects + u64::from(has_reconnected) })
        });
        let observed = observed.collect();
        std::mem::replace(&mut self.0, observed) != self.0
    }

    pub(super) fn responds(&self, node: NodeId) -> bool {
        self.0.get(&node).is_some_and(|peer| peer.connection.is_some())
    }

    pub(super) fn reconnects(&self, node: NodeId) -> u64 {
        self.0.get(&node).map_or(0, |peer| peer.reconnects)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_returns_after_a_silence_or_on_a_new_connection() {
        let (mut liveness, node) = (Liveness::default(), NodeId(1));
        for (connection, has_changed, reconnects) in [
            (Some(1), true, 1),
            (Some(1), false, 1),
            (None, true, 1),
            (None, false, 1),
            (Some(1), true, 2),
            (Some(2), true, 3),
        ] {
            assert_eq!(liveness.observe([(node, connection)]), has_changed);
            assert_eq!(
                (liveness.responds(node), liveness.reconnects(node)),
                (connection.is_some(), reconnects)
            );
        }
    }
}
