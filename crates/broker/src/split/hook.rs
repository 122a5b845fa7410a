//! The seam through which a simulation aims faults at the steps of a split.

use evenkeel_protocol::PartitionId;
use evenkeel_protocol::internal::v1::Command;

/// Sees each entry that this broker proposes for a split. The split waits for it.
#[tonic::async_trait]
pub trait SplitHook: Send + Sync {
    /// Replaces the size of an import.
    fn import_bytes(&self) -> usize;

    /// The entry is about to be sent to the log of `to`.
    async fn before(&self, to: PartitionId, command: &Command);

    /// That log's leader has applied it.
    async fn after(&self, to: PartitionId, command: &Command);
}
