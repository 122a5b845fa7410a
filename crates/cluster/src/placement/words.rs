//! Names groups and brokers in refusals and warnings.

use std::fmt::Display;

use evenkeel_protocol::{NodeId, PartitionId, SYSTEM_GROUP};

/// Longer lists end with the number of items left out.
const LISTED_MAX: usize = 8;

pub(super) fn listed<T: Display>(items: impl IntoIterator<Item = T>) -> String {
    let mut items = items.into_iter();
    let shown: Vec<String> = items.by_ref().take(LISTED_MAX).map(|item| item.to_string()).collect();
    match items.count() {
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}

pub(super) fn brokers(nodes: impl IntoIterator<Item = NodeId>) -> String {
    let nodes: Vec<NodeId> = nodes.into_iter().collect();
    format!("{} {}", if nodes.len() == 1 { "broker" } else { "brokers" }, listed(nodes))
}

/// `ids` ascend, and are not empty.
pub(super) fn groups(ids: &[PartitionId]) -> String {
    match ids {
        [SYSTEM_GROUP] => "the system group".to_owned(),
        [SYSTEM_GROUP, partitions @ ..] => format!("the system group and {}", groups(partitions)),
        [id] => format!("partition {id}"),
        _ => format!("partitions {}", listed(ids)),
    }
}

pub(super) fn group(id: PartitionId) -> String {
    groups(&[id])
}

pub(super) fn mebibytes(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20))
}
