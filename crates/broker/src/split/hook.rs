//! A hook through which the simulation injects faults at the steps of a split.

use evenkeel_protocol::PartitionId;
use evenkeel_protocol::internal::v1::Command;

/// Sees each entry that this broker proposes for a split. The split waits for it.
#[tonic::async_trait]
pub trait SplitHook: Send + Sync {
    /// Overrides the size of an import, in bytes.
    fn import_bytes(&self) -> usize;

    /// The entry is about to be sent to the log of `to`.
    async fn before(&self, to: PartitionId, command: &Command);

    /// The leader of `to` has applied the entry.
    async fn after(&self, to: PartitionId, command: &Command);
}
