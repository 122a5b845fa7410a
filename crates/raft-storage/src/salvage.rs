//! Reads the replicas of a stopped broker, with every write that they have on disk.
//!
//! A follower learns that an entry is committed only after the client has. So the whole log is applied, as its next
//! leader would do. That happens in a copy: the original may yet rejoin its group, and must not have applied an entry
//! that a leader replaces.

use std::io;
use std::path::Path;

use evenkeel_protocol::SYSTEM_GROUP;

use crate::data_dir::DataDirectory;
use crate::disk::RealDisk;
use crate::state::{PartitionReader, StateStore};
use crate::store_options::StoreOptions;
use crate::type_config::GroupId;
use crate::wal::for_each_intact;

/// For the block cache, and for each memtable. Records are read once, in order.
const BUFFER_BYTES: u64 = 4 << 20;

/// A copy of a data directory.
pub struct SalvagedDisk {
    pub data: DataDirectory,
    /// Leaves out those that are damaged, quarantined, empty or only partly rebuilt.
    pub replicas: Vec<SalvagedReplica>,
}

/// A replica that has applied its whole log.
pub struct SalvagedReplica {
    pub partition: GroupId,
    pub reader: PartitionReader,
    /// The term and the id of the leader that wrote its last entry.
    pub epoch: (u64, u64),
    pub position: u64,
    pub last_token: u64,
    /// 0 if that is unknown.
    pub last_write_unix_ms: u64,
}

impl SalvagedDisk {
    /// Copies `directory` into the new directory `scratch`, and checks all of it. Blocks.
    pub async fn open(directory: &Path, scratch: &Path) -> io::Result<Self> {
        let data = DataDirectory::open_copy(directory, scratch)?;
        let options = StoreOptions {
            cache_bytes: BUFFER_BYTES,
            memtable_bytes: BUFFER_BYTES,
            version_cache_bytes_max: 0,
            ..StoreOptions::default()
        };
        let store = StateStore::open_checked(data.state_directory(), options).map_err(io::Error::other)?;
        store.set_cluster_version(data.cluster_identity().version);
        // On a full disk the command must fail, not hang.
        store.stop_waiting();
        let marks = data.rebuilding()?;
        let unusable = &(&marks.groups - &marks.old_copies) | &marks.quarantined;
        let mut replicas = Vec::new();
        let applied = |partition| store.applied_at_open(partition);
        for_each_intact(&RealDisk, &data.log_directory(), applied, async |partition, entries| {
            if partition == SYSTEM_GROUP.0 || unusable.contains(&partition) {
                return Ok(());
            }
            let (mut machine, reader) = store.partition(partition).map_err(io::Error::other)?;
            machine
                .apply_all(futures::stream::iter(entries.map(|entry| Ok((entry?, None)))), |(), _| {})
                .await?;
            let row = reader.current_row()?;
            replicas.extend(row.applied.filter(|last| last.index > 0).map(|last| SalvagedReplica {
                partition,
                reader,
                epoch: (last.term, last.node_id),
                position: last.index,
                last_token: row.last_token,
                last_write_unix_ms: row.last_write_unix_ms,
            }));
            Ok(())
        })
        .await?;
        Ok(Self { data, replicas })
    }
}
