//! Zeebe's metrics of the write pauses that leader transfers cause.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use evenkeel_cluster::zeebe_metrics::{Timers, bounded_labels, partition_labels, write_gauge};
use evenkeel_protocol::{PartitionId, SYSTEM_GROUP};
use parking_lot::Mutex;

use crate::clock;
use crate::replica::Replica;

/// Prometheus's default buckets.
const PAUSE_SECONDS: &[f64] =
    &[0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1.0, 2.5, 5.0, 7.5, 10.0];

/// It outlives the replicas, so that a sum over partitions never falls.
static PAUSES: Mutex<Timers<PartitionId>> = Mutex::new(Timers::new(
    "zeebe_cluster_rebalance_partition_pause_duration_seconds",
    "How long this broker paused the partition's writes, for each attempt to transfer its leadership.",
    PAUSE_SECONDS,
));

/// Counts the pause of one attempt, unless it failed before it paused writes.
pub(super) fn record(partition: PartitionId, paused: Duration) {
    if partition != SYSTEM_GROUP && !paused.is_zero() {
        PAUSES.lock().record(partition, paused, clock::now());
    }
}

/// The metrics of this broker's replicas, in Prometheus's text format.
pub(crate) fn render(replicas: impl Iterator<Item = Arc<Replica>>, partitions_count: u32) -> String {
    let replicas: Vec<_> = replicas.filter(|replica| replica.partition() != SYSTEM_GROUP).collect();
    let paused = |replica: &Arc<Replica>| {
        (partition_labels(replica.partition()), f64::from(u8::from(replica.is_paused_for_transfer())))
    };
    let mut out = String::new();
    write_gauge(
        &mut out,
        "zeebe_cluster_rebalance_partition_paused",
        "1 while this broker leads the partition and a transfer makes its writes wait, else 0.",
        replicas.iter().map(paused),
    );
    let labels = |partition: &PartitionId| bounded_labels(*partition, partitions_count);
    let hosted = || replicas.iter().map(|replica| replica.partition());
    // A replica that has moved away loses its own series, but stays in the sum of a large cluster.
    let shown: BTreeSet<String> = hosted().map(|partition| labels(&partition)).collect();
    let if_shown = |partition: &PartitionId| Some(labels(partition)).filter(|labels| shown.contains(labels));
    PAUSES.lock().write(&mut out, hosted(), if_shown, clock::now());
    out
}
