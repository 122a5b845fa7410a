//! Names groups and brokers in messages.

use std::collections::BTreeSet;
use std::fmt::Display;

use evenkeel_protocol::{NodeId, PartitionId, SYSTEM_GROUP};

/// Most partitions that a message names.
pub const PARTITIONS_NAMED_MAX: usize = 8;

/// `1, 2, 3`.
pub fn listed<T: Display>(items: impl IntoIterator<Item = T>) -> String {
    shortened(items, usize::MAX)
}

/// `1, 2 and 7 more`, with at most `named_max` items named.
pub fn shortened<T: Display>(items: impl IntoIterator<Item = T>, named_max: usize) -> String {
    let mut items = items.into_iter();
    let shown: Vec<String> = items.by_ref().take(named_max).map(|item| item.to_string()).collect();
    match items.count() {
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}

/// `broker 3`, or `brokers 3, 4`.
pub fn brokers(nodes: impl IntoIterator<Item = NodeId>) -> String {
    let nodes: BTreeSet<NodeId> = nodes.into_iter().collect();
    format!("{} {}", if nodes.len() == 1 { "broker" } else { "brokers" }, listed(nodes))
}

/// `broker 3 is`, or `brokers 3, 4 are`: the brokers with whichever words agree with them.
pub fn brokers_with(nodes: impl IntoIterator<Item = NodeId>, one: &str, many: &str) -> String {
    let nodes: BTreeSet<NodeId> = nodes.into_iter().collect();
    let words = if nodes.len() == 1 { one } else { many };
    format!("{} {words}", brokers(nodes))
}

pub(crate) fn full_disks(nodes: &BTreeSet<u64>) -> String {
    disks_with(nodes, "is full", "are full")
}

pub(crate) fn hanging_disks(nodes: &BTreeSet<u64>) -> String {
    disks_with(nodes, "hangs", "hang")
}

/// `the disk of broker 3 is full`, or `the disks of brokers 3, 4 are full`.
fn disks_with(nodes: &BTreeSet<u64>, one: &str, many: &str) -> String {
    let disks = if nodes.len() == 1 { "disk" } else { "disks" };
    format!("the {disks} of {}", brokers_with(nodes.iter().copied().map(NodeId), one, many))
}

/// `1 partition`, or `4 partitions`.
pub fn counted(count: impl Display, noun: &str) -> String {
    let count = count.to_string();
    format!("{count} {noun}{}", if count == "1" { "" } else { "s" })
}

/// `ids` ascend, and are not empty.
pub fn groups(ids: &[PartitionId]) -> String {
    match ids {
        [SYSTEM_GROUP] => "the system group".to_owned(),
        [SYSTEM_GROUP, partitions @ ..] => format!("the system group and {}", groups(partitions)),
        [id] => format!("partition {id}"),
        _ => format!("partitions {}", shortened(ids, PARTITIONS_NAMED_MAX)),
    }
}

/// `partition 3`, or `the system group`.
pub fn group(id: PartitionId) -> String {
    groups(&[id])
}

pub(crate) fn mebibytes(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20))
}
