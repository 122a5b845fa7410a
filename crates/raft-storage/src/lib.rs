//! Durable state of a broker's Raft replicas, behind openraft's storage traits. It knows no network.
//!
//! The layers, top down:
//!
//! | module | job |
//! | --- | --- |
//! | `testing` | fakes and fuzz entry points, behind the feature of that name |
//! | `rebuild`, `salvage` | wipe or read the replicas of a stopped broker |
//! | `state` | the state machines, their readers and snapshots |
//! | `lsm` | the state database: one LSM tree for all partitions, and its compaction |
//! | [`wal`] | one write-ahead log for all Raft groups |
//! | [`data_dir`] | the data directory, its lock and its identity |
//! | [`disk`] | the file system |
//!
//! `docs/internals/storage.md` describes the formats and the invariants.

mod background_priority;
pub mod data_dir;
pub mod disk;
mod dispatcher;
mod first_report;
mod lsm;
pub mod metric_definitions;
mod offload;
mod quiet_watch;
mod raft_runtime;
mod rebuild;
mod salvage;
mod state;
mod store_options;
#[cfg(feature = "testing")]
pub mod testing;
pub mod type_config;
pub mod wal;

pub use data_dir::{DataDirectory, DataDirectoryError, ExportingPhase, RecoveringReplicas};
pub use disk::DiskSpace;
pub use lsm::{Backlog, Damage, DamagedFile};
pub use metric_definitions::describe_metrics;
pub use offload::Offload;
pub use rebuild::{Rebuild, RebuildError, Wiped};
pub use salvage::{SalvagedDisk, SalvagedReplica};
pub use state::{
    CHUNK_BYTES_MAX, CLIENTS_MAX, ChangeTail, Changes, ChangesError, ChangesPage, Checksum,
    DEADLINE_MARGIN_MS, Deadline, EXPORTER_NAME_BYTES_MAX, EXPORTERS_MAX, ListPage, MarkerWait, MergedPage,
    MovingKeys, OpenPartitionError, OpenStoreError, PartitionReader, PartitionStateMachine, RecordsHasher,
    Scan, ScanView, Snapshot, SnapshotBuilder, SnapshotChunks, SnapshotReceiver, SplitSource, StateStore,
    Trim, entry_checksum, forget_replica, timelines,
};
pub use store_options::StoreOptions;
pub use type_config::{Command, GroupId, TypeConfig};
pub use wal::{
    Affected, CommitterDriver, GroupLog, OpenWalError, SLOW_SYNC, Syncs, Wal, WalFailure, WalOptions,
    WalUnavailable, last_write,
};
