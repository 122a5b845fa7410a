//! How messages name brokers and groups.

use std::collections::BTreeSet;

use evenkeel_protocol::{NodeId, PartitionId, SYSTEM_GROUP};

/// `broker 3`, or `brokers 3, 4`.
pub(crate) fn brokers(nodes: impl IntoIterator<Item = NodeId>) -> String {
    let nodes: BTreeSet<NodeId> = nodes.into_iter().collect();
    let nodes: Vec<String> = nodes.iter().map(ToString::to_string).collect();
    format!("{} {}", if nodes.len() == 1 { "broker" } else { "brokers" }, nodes.join(", "))
}

/// `partition 3`, or `the system group`.
pub(crate) fn group(id: PartitionId) -> String {
    if id == SYSTEM_GROUP { "the system group".to_owned() } else { format!("partition {id}") }
}
