//! Keeps one [`Peer`] for each other member of the map.

use std::collections::BTreeMap;
use std::sync::Arc;

use evenkeel_cluster::map::ClusterMap;
use evenkeel_protocol::internal::v1::JoinRequest;
use evenkeel_protocol::{AgentPrefix, Dialer, NodeId};

use crate::config::{BrokerAddress, Validated};
use crate::disk::layout::LayoutFingerprint;
use crate::error::BrokerError;
use crate::replication::peer::Peer;
use crate::replication::peers::Peers;
use crate::watermarks::Watermarks;

/// How this broker reaches the others.
#[derive(Clone)]
pub struct Peering {
    me: NodeId,
    overrides: BTreeMap<NodeId, BrokerAddress>,
    layout: LayoutFingerprint,
    prefix: AgentPrefix,
    pub dialer: Dialer,
    watermarks: Watermarks,
}

impl Peering {
    pub fn new(validated: &Validated, map: &ClusterMap, prefix: AgentPrefix, dialer: Dialer) -> Self {
        let (me, overrides) = (validated.node, validated.brokers.clone());
        Self {
            me,
            overrides,
            layout: LayoutFingerprint::of(map),
            prefix,
            dialer,
            watermarks: Watermarks::default(),
        }
    }

    /// For a running broker, whose Raft calls must carry them.
    pub fn with_watermarks(self, watermarks: Watermarks) -> Self {
        Self { watermarks, ..self }
    }

    /// Where to connect to a broker that is said to be at `address`.
    pub fn address(&self, node: NodeId, address: &str) -> String {
        self.overrides.get(&node).map_or_else(|| address.to_owned(), ToString::to_string)
    }

    /// Prepares a connection, which is opened on first use.
    pub fn dial(&self, node: NodeId, address: String) -> Result<Arc<Peer>, BrokerError> {
        Peer::new(
            node,
            address.clone(),
            &self.layout.to_string(),
            &self.prefix,
            &self.dialer,
            self.watermarks.clone(),
        )
        .map_err(|source| BrokerError::Address { address, source })
    }

    /// Adds, readdresses and removes peers, and returns the new ones.
    ///
    /// An address that a member has just announced counts before the map shows it: without that member, the
    /// system group may be unable to store it.
    pub fn sync(
        &self,
        peers: &Peers,
        map: &ClusterMap,
        announced: &[JoinRequest],
    ) -> Vec<Result<Arc<Peer>, BrokerError>> {
        let mut wanted = BTreeMap::new();
        for (node, entry) in map.members().filter(|(node, _)| *node != self.me) {
            let announced = announced.iter().find(|request| request.node_id == node.0);
            wanted.insert(
                node,
                self.address(node, announced.map_or(&entry.address, |request| &request.address)),
            );
        }
        for peer in peers.iter().filter(|peer| !wanted.contains_key(&peer.node)) {
            peers.remove(peer.node);
        }
        wanted.retain(|node, address| peers.get(*node).is_none_or(|peer| peer.address != *address));
        let insert = |(node, address)| self.dial(node, address).inspect(|peer| peers.insert(peer.clone()));
        wanted.into_iter().map(insert).collect()
    }
}
