//! The state machines: each partition's records, change history and request ids.
//!
//! [`state_machine`] is openraft's side of it, `partition_state` works out what each command does, and
//! [`store`] holds the state of all partitions. What is applied goes through [`write_behind`] into the
//! state database, whose contents [`layout`] describes.

mod applier;
mod apply_batch;
mod change_rows;
mod change_tail;
mod changes_page;
mod checksum;
mod exporter_positions;
mod fences;
mod fingerprint;
mod forget;
mod generation_cleaner;
mod incarnation;
pub(crate) mod layout;
mod markers;
mod merged_scan;
mod open;
mod packed_outcome;
mod partition_reader;
mod partition_state;
mod received_changes;
mod records;
mod records_hasher;
mod renewals;
mod request_ids;
mod response_rows;
mod size_estimate;
mod snapshot;
mod snapshot_frames;
mod snapshot_receiver;
mod split_delta;
mod split_phases;
mod split_source;
mod state_machine;
mod store;
mod store_inner;
#[cfg(test)]
mod tests;
pub mod timelines;
mod torn_batches;
mod version_cache;
pub(crate) mod write_behind;

pub use change_rows::Trim;
pub use change_tail::ChangeTail;
pub use changes_page::{Changes, ChangesPage};
pub use checksum::{Checksum, entry_checksum};
pub use exporter_positions::{EXPORTER_NAME_BYTES_MAX, EXPORTERS_MAX};
pub use forget::forget_replica;
pub use layout::DEADLINE_MARGIN_MS;
pub use markers::MarkerWait;
pub use merged_scan::{MergedPage, Scan, ScanView};
pub use open::OpenStoreError;
pub use partition_reader::{ChangesError, Deadline, ListPage, PartitionReader};
pub use records_hasher::RecordsHasher;
pub use request_ids::CLIENTS_MAX;
pub use snapshot::{CHUNK_BYTES_MAX, Snapshot, SnapshotChunks};
pub use snapshot_receiver::SnapshotReceiver;
pub use split_delta::MovingKeys;
pub use split_source::SplitSource;
pub use state_machine::{PartitionStateMachine, SnapshotBuilder};
pub use store::StateStore;
pub use store_inner::OpenPartitionError;
