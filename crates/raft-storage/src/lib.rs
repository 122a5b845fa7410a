//! Durable state of a broker's Raft replicas: one shared write-ahead log, the state machine store, snapshots.
//!
//! Depends on openraft's storage traits and on the disk, not on the network. See [`types`] for what the log
//! carries.

pub mod bad_input;
pub mod data_directory;
pub mod disk;
pub mod faulty_disk;
mod gradual_release;
#[cfg(feature = "known-bugs")]
pub mod known_bugs;
pub mod log;
pub mod metric_definitions;
mod offload;
mod raft_runtime;
mod rebuild;
mod state;
mod tables;
mod teller;
pub mod types;
mod watch_channel;

pub use data_directory::{DataDirectory, DataDirectoryError, DiskSpace, ExportingPhase, Uncounted};
pub use log::{
    Affected, CommitterDriver, GroupLog, LogFailure, LogOptions, LogRefusal, OpenLogError, SharedLog,
    last_write,
};
pub use metric_definitions::describe_metrics;
pub use offload::Offload;
pub use raft_runtime::next_timeout_lasts;
pub use rebuild::{Forgotten, Rebuild, RebuildError};
pub use state::{
    CHUNK_BYTES_MAX, CLIENTS_MAX, Changes, ChangesError, ChangesPage, Checksum, EXPORTER_NAME_BYTES_MAX,
    EXPORTERS_MAX, Follower, ListPage, MarkerWait, OpenPartitionError, OpenStoreError, PartitionReader,
    PartitionStateMachine, RecordsHasher, Snapshot, SnapshotBuilder, SnapshotChunks, SnapshotReceiver,
    StateStore, StoreOptions, entry_checksum,
};
pub use tables::{Damage, SimulatedState};
pub use types::{Command, GroupId, TypeConfig};
