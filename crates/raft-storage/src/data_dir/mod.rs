//! The data directory: everything that a broker must not lose, and which broker it belongs to.
//!
//! | file | content |
//! | --- | --- |
//! | `identity.json` | format, cluster name, UUID and version, node id and broker uuid |
//! | `layout.json` | brokers and replica sets that the directory was created with; kept by the broker |
//! | `map.json` | the cached cluster map; kept by the broker |
//! | `map-copy.json` | the same, while no other broker could supply it |
//! | `replicas.json` | the replicas that the directory holds or is deleting, once there is a map; kept by the broker |
//! | `drained` | present while the broker must not lead any partition |
//! | `exporting-paused` | present while the broker's exporters must export nothing |
//! | `exporting-soft-paused` | present while they export without reporting their progress |
//! | `rebuilding.json` | groups whose replicas here are being rebuilt, may be new, or are quarantined |
//! | `watermarks.json` | how far this directory and the peers' have come; kept by the broker |
//! | `revoked-tokens.json` | hashes of the tokens that were ever revoked; kept by the broker |
//! | `rebuild-unfinished` | present while replicas are being wiped: nothing else may use the directory |
//! | `reserve` | no data: disk space that is released when the disk is full |
//! | `lock` | locked for as long as a broker runs on the directory |
//! | `log/` | the write-ahead log |
//! | `log.partial/` | a replacement WAL that was never completed: deleted at the next start |
//! | `state/` | the state database |
//! | `state/suspect` | present while the whole database must be read before it is trusted |
//!
//! A directory that belongs to another cluster or node is refused: its hard state would make this broker
//! violate Raft's guarantees.

mod checked_json;
mod error;
mod identity;
mod permissions;
mod presence;
mod rebuilding;
mod reserve;
mod stopped;
#[cfg(test)]
mod tests;

use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use evenkeel_protocol::NodeId;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use uuid::Uuid;

pub use self::error::DataDirectoryError;
pub use self::identity::ClusterIdentity;
use self::identity::Identity;
pub use self::presence::Presence;
pub use self::rebuilding::RecoveringReplicas;
pub use self::stopped::{Owner, StoppedDirectory};
use crate::disk::files::{has_entries, read_if_present, remove_dir, set_flag, sync_dir};
use crate::disk::{DiskSpace, private};

const IDENTITY_FILE: &str = "identity.json";

/// The newest version of the directory's layout and of the identity file.
const FORMAT: u32 = 5;

/// The layout that the directory was bootstrapped with.
pub const LAYOUT_FILE: &str = "layout.json";
/// The cached cluster map.
pub const MAP_FILE: &str = "map.json";
/// The replicas that the directory holds.
pub const INVENTORY_FILE: &str = "replicas.json";
/// How far the directory has come.
pub const WATERMARKS_FILE: &str = "watermarks.json";
const DRAINED_FILE: &str = "drained";
const EXPORTING_PAUSED_FILE: &str = "exporting-paused";
const EXPORTING_SOFT_PAUSED_FILE: &str = "exporting-soft-paused";
const RESERVE_FILE: &str = "reserve";
const LOCK_FILE: &str = "lock";
const WAL_DIR: &str = "log";
const PARTIAL_WAL_DIR: &str = "log.partial";
const STATE_DIR: &str = "state";

/// State of a broker's exporters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ExportingPhase {
    /// They export.
    #[default]
    Exporting,
    /// They export without reporting their progress: the next leader exports the same records again.
    SoftPaused,
    /// They export nothing.
    Paused,
}

/// A broker's data directory, locked until this is dropped.
#[derive(Debug)]
pub struct DataDirectory {
    path: PathBuf,
    identity: Mutex<Identity>,
    /// Reported in place of what the system says.
    space: Option<watch::Receiver<DiskSpace>>,
    _lock: Lock,
}

/// Unlocks the file when dropped. Closing it is not enough while a child process that has not begun its
/// program yet holds it, too.
#[derive(Debug)]
struct Lock(File);

impl Drop for Lock {
    fn drop(&mut self) {
        let _ = self.0.unlock();
    }
}

impl DataDirectory {
    /// Creates or opens the directory for a node of a cluster with this many partitions. Once it has had a
    /// cluster map, that has the count, and any number is accepted.
    pub fn open(
        path: impl AsRef<Path>,
        cluster_id: &str,
        node_id: u64,
        partitions: u32,
    ) -> Result<Self, DataDirectoryError> {
        let this = Self::open_for_rebuild(path, cluster_id, node_id, partitions)?;
        let path = this.path.clone();
        let io = |source| DataDirectoryError::Io { path: path.clone(), source };
        if this.is_rebuild_unfinished().map_err(io)? {
            return Err(DataDirectoryError::RebuildUnfinished { path });
        }
        remove_dir(&this.partial_wal_directory()).map_err(io)?;
        for dir in [WAL_DIR, STATE_DIR] {
            private::create_dir(&path.join(dir)).map_err(io)?;
        }
        sync_dir(&path).map_err(io)?;
        for name in [IDENTITY_FILE, LAYOUT_FILE, MAP_FILE, INVENTORY_FILE, rebuilding::REBUILDING_FILE] {
            // A full disk must not prevent the start. The next one tries again.
            if let Err(error) = checked_json::migrate(&path, name) {
                tracing::warn!(%error, "{name} has no checksum yet; check the disk and its free space");
            }
        }
        Ok(this)
    }

    /// Like [`Self::open`], but also succeeds after an interrupted rebuild. Does not create `log/` and
    /// `state/`.
    pub fn open_for_rebuild(
        path: impl AsRef<Path>,
        cluster_id: &str,
        node_id: u64,
        partitions: u32,
    ) -> Result<Self, DataDirectoryError> {
        let path = path.as_ref().to_path_buf();
        let io = |source| DataDirectoryError::Io { path: path.clone(), source };
        permissions::create(&path).map_err(io)?;
        let lock = private::writing().open(path.join(LOCK_FILE)).map_err(io)?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(DataDirectoryError::Locked { path }),
            Err(TryLockError::Error(source)) => return Err(io(source)),
        }
        let lock = Lock(lock);
        let identity = match Identity::read(&path)? {
            Some(identity) => identity,
            None if has_data(&path).map_err(io)? => return Err(DataDirectoryError::IdentityMissing { path }),
            None => {
                let identity = Identity::new(cluster_id, node_id, partitions);
                identity.write(&path).map_err(io)?;
                identity
            }
        };
        if identity.cluster_id != cluster_id {
            let found = identity.cluster_id;
            return Err(DataDirectoryError::OtherCluster { path, found, expected: cluster_id.into() });
        }
        if identity.node_id != node_id {
            return Err(DataDirectoryError::OtherNode { path, found: identity.node_id, expected: node_id });
        }
        let had_map = || [MAP_FILE, INVENTORY_FILE].iter().any(|name| path.join(name).exists());
        if identity.partitions != partitions && !had_map() {
            let found = identity.partitions;
            return Err(DataDirectoryError::OtherPartitions { path, found, expected: partitions });
        }
        permissions::restrict_data(&path)?;
        Ok(Self { path, identity: Mutex::new(identity), space: None, _lock: lock })
    }

    /// The cluster name and partition count that a directory was created for; `None` for a new one. Changes nothing.
    ///
    /// # Errors
    /// When its identity cannot be read.
    pub fn stored_cluster(path: impl AsRef<Path>) -> Result<Option<(String, u32)>, DataDirectoryError> {
        Ok(Identity::read(path.as_ref())?.map(|identity| (identity.cluster_id, identity.partitions)))
    }

    /// Reports this space in place of the disk's: a simulation must not depend on what else the disk holds.
    pub fn with_space(self, space: watch::Receiver<DiskSpace>) -> Self {
        Self { space: Some(space), ..self }
    }

    /// Created when the directory was first used; distinguishes a broker from one that lost its disk.
    pub fn broker_uuid(&self) -> Uuid {
        self.identity.lock().broker_uuid
    }

    /// The broker that the directory belongs to.
    pub fn node_id(&self) -> NodeId {
        NodeId(self.identity.lock().node_id)
    }

    /// What the directory knows about its cluster.
    pub fn cluster_identity(&self) -> ClusterIdentity {
        self.identity.lock().cluster.clone()
    }

    /// Stores the cluster's identity durably. Blocks. Calls must not overlap.
    ///
    /// # Errors
    /// When the directory cannot be written; then either the earlier record or this one holds.
    pub fn set_cluster_identity(&self, cluster: ClusterIdentity) -> io::Result<()> {
        let known = self.identity.lock().clone();
        debug_assert!(
            known.cluster.uuid.is_none_or(|uuid| cluster.uuid == Some(uuid)),
            "the cluster UUID changed"
        );
        debug_assert!(cluster.version >= known.cluster.version, "the cluster version fell");
        let changed = known.with_cluster(cluster);
        changed.write(&self.path)?;
        *self.identity.lock() = changed;
        Ok(())
    }

    /// The directory itself.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Whether the broker must not lead any partition.
    ///
    /// # Errors
    /// When the directory cannot be read.
    pub fn is_drained(&self) -> io::Result<bool> {
        self.path.join(DRAINED_FILE).try_exists()
    }

    /// Records, durably, whether the broker must not lead any partition.
    ///
    /// # Errors
    /// When the directory cannot be written; the earlier setting may or may not still hold.
    pub fn set_drained(&self, drained: bool) -> io::Result<()> {
        set_flag(&self.path, DRAINED_FILE, drained)
    }

    /// What the broker's exporters are to do.
    ///
    /// # Errors
    /// When the directory cannot be read.
    pub fn exporting(&self) -> io::Result<ExportingPhase> {
        let is_there = |file| self.path.join(file).try_exists();
        // Both files exist if a change was interrupted: then the phase that exports less is the safe one.
        Ok(match (is_there(EXPORTING_PAUSED_FILE)?, is_there(EXPORTING_SOFT_PAUSED_FILE)?) {
            (true, _) => ExportingPhase::Paused,
            (false, true) => ExportingPhase::SoftPaused,
            (false, false) => ExportingPhase::Exporting,
        })
    }

    /// Records, durably, what the broker's exporters are to do.
    ///
    /// # Errors
    /// When the directory cannot be written; the earlier setting may or may not still hold.
    pub fn set_exporting(&self, phase: ExportingPhase) -> io::Result<()> {
        // The new file is created before the old one is removed.
        let soft = phase == ExportingPhase::SoftPaused;
        if soft {
            set_flag(&self.path, EXPORTING_SOFT_PAUSED_FILE, true)?;
        }
        set_flag(&self.path, EXPORTING_PAUSED_FILE, phase == ExportingPhase::Paused)?;
        if soft { Ok(()) } else { set_flag(&self.path, EXPORTING_SOFT_PAUSED_FILE, false) }
    }

    /// Writes a JSON file for the owner of the directory, durably: after a crash it is either complete or
    /// unchanged. On a full disk it takes its space from the reserve.
    ///
    /// # Errors
    /// When the directory cannot be written.
    pub fn write_file(&self, name: &str, content: &impl Serialize) -> io::Result<()> {
        reserve::with_space(&self.path.join(RESERVE_FILE), || checked_json::write(&self.path, name, content))
    }

    /// Like [`Self::write_file`], but leaves the reserve to more important files.
    ///
    /// # Errors
    /// When the directory cannot be written.
    pub fn write_file_if_space(&self, name: &str, content: &impl Serialize) -> io::Result<()> {
        checked_json::write(&self.path, name, content)
    }

    /// Reads what [`Self::write_file`] wrote; `None` if there is no such file.
    ///
    /// # Errors
    /// [`io::ErrorKind::InvalidData`] if it is damaged.
    pub fn read_file<T: DeserializeOwned>(&self, name: &str) -> io::Result<Option<T>> {
        let Some(json) = read_if_present(&self.path.join(name))? else { return Ok(None) };
        checked_json::parse(&json)
            .map(Some)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
    }

    /// Removes a file durably, if it exists.
    ///
    /// # Errors
    /// When the directory cannot be written.
    pub fn remove_file(&self, name: &str) -> io::Result<()> {
        if self.path.join(name).try_exists()? { set_flag(&self.path, name, false) } else { Ok(()) }
    }

    /// Space on the disk that holds the directory.
    ///
    /// # Errors
    /// When the system does not report it.
    pub fn disk_space(&self) -> io::Result<DiskSpace> {
        self.space.as_ref().map_or_else(|| DiskSpace::of(&self.path), |space| Ok(*space.borrow()))
    }

    /// Reserves this many bytes for when the disk is full, or releases them if 0. Blocks.
    ///
    /// # Errors
    /// When there is no space for them; then the reserve stays as it was.
    pub fn keep_reserve(&self, bytes: u64) -> io::Result<()> {
        reserve::keep(&self.path.join(RESERVE_FILE), bytes)
    }

    /// Releases the reserve beyond this many bytes, which remain for [`Self::write_file`]. Blocks.
    ///
    /// # Errors
    /// When the directory cannot be written.
    pub fn shrink_reserve(&self, bytes: u64) -> io::Result<()> {
        reserve::shrink(&self.path.join(RESERVE_FILE), bytes)
    }

    /// Where the write-ahead log is.
    pub fn log_directory(&self) -> PathBuf {
        self.path.join(WAL_DIR)
    }

    /// Where a replacement WAL is written.
    pub(crate) fn partial_wal_directory(&self) -> PathBuf {
        self.path.join(PARTIAL_WAL_DIR)
    }

    /// Where the state database is.
    pub fn state_directory(&self) -> PathBuf {
        self.path.join(STATE_DIR)
    }
}

fn has_data(path: &Path) -> io::Result<bool> {
    Ok(has_entries(&path.join(WAL_DIR))? || has_entries(&path.join(STATE_DIR))?)
}
