//! Which brokers a gateway connects to, and at which addresses. Pure.

use std::collections::BTreeMap;

use evenkeel_protocol::NodeId;

use crate::map::{ClusterMap, MemberState};

/// How to reach one broker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Contact {
    /// The broker.
    pub node: NodeId,
    /// Host name or address.
    pub host: String,
    /// gRPC port.
    pub port: u16,
}

/// A broker that a gateway knows of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listed {
    /// How to reach it.
    pub contact: Contact,
    /// `Active` while there is no map.
    pub state: MemberState,
}

/// The brokers of `map`, in order of node id. A configured address overrides the map's. A configured broker
/// that a stored map lacks is no member. It stays listed, because it may show that the map is the wrong cluster's.
pub(super) fn list(configured: &[Contact], map: Option<&ClusterMap>) -> Vec<Listed> {
    let state =
        if map.is_none_or(|map| map.head.version == 0) { MemberState::Active } else { MemberState::Left };
    let mut listed: BTreeMap<NodeId, Listed> =
        configured.iter().map(|contact| (contact.node, Listed { contact: contact.clone(), state })).collect();
    for (&node, entry) in map.into_iter().flat_map(|map| &map.brokers) {
        let given = configured.iter().find(|contact| contact.node == node).cloned();
        let contact = given.unwrap_or_else(|| contact_of(node, &entry.address));
        listed.insert(node, Listed { contact, state: entry.state });
    }
    listed.into_values().collect()
}

/// An address without a port gets port 0, so that its broker is shown as unreachable.
pub(super) fn contact_of(node: NodeId, address: &str) -> Contact {
    let parts = address.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let (host, port) = parts.unwrap_or((address, 0));
    Contact { node, host: host.to_owned(), port }
}
