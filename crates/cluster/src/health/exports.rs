//! Findings about changes that exporters have not exported. Pure.

use evenkeel_api::health::{Finding, FindingKind};
use evenkeel_protocol::PartitionId;
use evenkeel_protocol::internal::v1::ExportGaps;

use crate::topology::Topology;
use crate::words;

pub(super) fn findings(topology: &Topology) -> Vec<Finding> {
    let mut found = Vec::new();
    for broker in topology.brokers.iter().filter(|broker| broker.reachable) {
        let Some(exports) = &broker.vitals.exports else { continue };
        let node = broker.node;
        for ExportGaps { exporter, partitions } in &exports.gaps {
            let partitions: Vec<PartitionId> = partitions.iter().copied().map(PartitionId).collect();
            found.push(Finding::warning(
                FindingKind::ExportGap,
                format!(
                    "broker {node} has dropped changes of {} that exporter {exporter:?} had not exported, or whose files were \
                     not collected",
                    words::groups(&partitions)
                ),
                "make the exporter work, and remove its files once they are collected. Give its receiver a new copy of the records \
                 if it gets a gap line or misses a file; see docs/operations/exporters-and-traces.md",
            ));
        }
        if exports.backlog_bytes > 0 {
            found.push(Finding::warning(
                FindingKind::ExportBacklog,
                format!(
                    "broker {node} keeps {} of changes for exporters that are behind",
                    words::mebibytes(exports.backlog_bytes)
                ),
                "repair the receiver that the leaders' logs name, resume exporting, or remove the exporter; the oldest \
                 changes are dropped once the disk is nearly full",
            ));
        }
    }
    found
}
