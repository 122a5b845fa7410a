//! The state machines: what committed commands do to a partition's records, and what is remembered of them.
//!
//! [`state_machine`] is openraft's side of it, `partition_state` works out what each command does, and
//! [`state_store`] holds the state of all partitions. What is applied goes through [`write_behind`] into the
//! state database, whose contents [`state_layout`] describes.

mod answer_rows;
mod applier;
mod change_rows;
mod checksum;
mod exported;
mod fingerprint;
mod follower;
mod generation_cleaner;
mod kept_outcome;
mod known_versions;
mod markers;
mod partition_reader;
mod partition_state;
mod received_changes;
mod records;
mod records_hasher;
mod request_ids;
mod snapshot;
mod snapshot_receiver;
pub(crate) mod state_layout;
mod state_machine;
#[cfg(test)]
mod state_machine_tests;
pub(crate) mod state_store;
pub(crate) mod write_behind;

pub use checksum::{Checksum, entry_checksum};
pub use exported::{EXPORTER_NAME_BYTES_MAX, EXPORTERS_MAX};
pub use follower::Follower;
pub use markers::MarkerWait;
pub use partition_reader::{Changes, ChangesError, ChangesPage, ListPage, PartitionReader};
pub use records_hasher::RecordsHasher;
pub use request_ids::CLIENTS_MAX;
pub use snapshot::{CHUNK_BYTES_MAX, Snapshot, SnapshotChunks};
pub use snapshot_receiver::SnapshotReceiver;
pub use state_machine::{PartitionStateMachine, SnapshotBuilder};
pub use state_store::{OpenPartitionError, OpenStoreError, StateStore, StoreOptions};
