//! Zeebe's gauge of balance. It goes by the priorities alone, whatever `rebalance.policy` is.

use evenkeel_cluster::topology::{PartitionView, Topology};
use evenkeel_cluster::zeebe_metrics::{partition_labels, write_gauge};

/// The gauge in Prometheus's text format.
pub(crate) fn render(topology: &Topology) -> String {
    let series = |partition: &PartitionView| {
        let is_balanced = partition.leader.is_some() && partition.leader == partition.preferred_leader;
        (partition_labels(partition.id), f64::from(u8::from(is_balanced)))
    };
    let help = "1 if the preferred leader leads, whatever rebalance.policy is; else 0.";
    let mut out = String::new();
    write_gauge(&mut out, "zeebe_cluster_partition_balanced", help, topology.partitions.iter().map(series));
    out
}
