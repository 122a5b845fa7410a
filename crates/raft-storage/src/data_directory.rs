//! The folder that holds everything a broker must not lose, and the proof of which broker it belongs to.
//!
//! | in it | what |
//! | --- | --- |
//! | `identity.json` | format, cluster name, UUID and version, node id and broker uuid |
//! | `layout.json` | brokers and replica sets that the folder was created with; kept by the broker |
//! | `drained` | present while the broker must not lead any partition |
//! | `exporting-paused` | present while the broker's exporters must export nothing |
//! | `exporting-soft-paused` | present while they export without reporting their progress |
//! | `rebuilding.json` | groups whose replicas here are being rebuilt, may be new, or are quarantined |
//! | `rebuild-unfinished` | present while replicas are made to forget: nothing else may use the folder |
//! | `reserve` | no data: disk space that is released when the disk is full |
//! | `lock` | locked for as long as a broker runs on the folder |
//! | `log/` | the write-ahead log |
//! | `log.partial/` | a replacement log that was never completed: deleted at the next start |
//! | `state/` | the state database |
//! | `state/suspect` | present while the whole database must be read before it is trusted |
//!
//! A folder that belongs to another cluster or node is refused: its votes and log would make this broker
//! break its promises.

mod identity;
mod presence;

use std::collections::BTreeSet;
use std::fs::{DirBuilder, File, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use evenkeel_protocol::NodeId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use uuid::Uuid;

pub use self::identity::ClusterIdentity;
use self::identity::{FORMAT, IDENTITY_FILE, Identity};
pub use self::presence::Presence;
use crate::types::GroupId;

/// Version of `rebuilding.json`.
const REBUILDING_FORMAT: u32 = 1;
const DRAINED_FILE: &str = "drained";
const EXPORTING_PAUSED_FILE: &str = "exporting-paused";
const EXPORTING_SOFT_PAUSED_FILE: &str = "exporting-soft-paused";
const REBUILDING_FILE: &str = "rebuilding.json";
const UNFINISHED_FILE: &str = "rebuild-unfinished";
const RESERVE_FILE: &str = "reserve";
const LOCK_FILE: &str = "lock";
const LOG_FOLDER: &str = "log";
const PARTIAL_LOG_FOLDER: &str = "log.partial";
const STATE_FOLDER: &str = "state";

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

/// Why a data folder cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DataDirectoryError {
    #[error(
        "data folder {path}: locked by a running broker; stop that broker or give this one another folder"
    )]
    Locked { path: PathBuf },
    #[error(
        "data folder {path}: belongs to cluster \"{found}\", not \"{expected}\"; \
         give this broker its own folder or the right cluster id"
    )]
    OtherCluster { path: PathBuf, found: String, expected: String },
    #[error(
        "data folder {path}: belongs to node {found}, not {expected}; \
         give this broker its own folder or the right node id"
    )]
    OtherNode { path: PathBuf, found: u64, expected: u64 },
    #[error(
        "data folder {path}: its cluster has {found} partitions, not {expected}; set cluster.partitions = {found}, \
         since keys find their partition by that number"
    )]
    OtherPartitions { path: PathBuf, found: u32, expected: u32 },
    #[error(
        "data folder {path}: format {found} is newer than {FORMAT}, the newest that this version reads; \
         run the version that wrote it or a later one"
    )]
    NewerFormat { path: PathBuf, found: u32 },
    #[error(
        "data folder {path}: {IDENTITY_FILE} is missing beside data; \
         put the file back; from an empty folder the broker would begin with what the other brokers have"
    )]
    IdentityMissing { path: PathBuf },
    #[error(
        "data folder {path}: a rebuild was cut short; give the same `evenkeel broker rebuild` command again"
    )]
    RebuildUnfinished { path: PathBuf },
    #[error("data folder {path}: {IDENTITY_FILE} cannot be read ({source}); restore it from a copy")]
    IdentityDamaged { path: PathBuf, source: serde_json::Error },
    #[error("data folder {path}: {source}; {}", to_use(.source))]
    Io { path: PathBuf, source: io::Error },
}

/// What the user can do to make an unusable folder usable.
fn to_use(error: &io::Error) -> &'static str {
    match error.kind() {
        // Our systemd unit protects every folder but its own, which looks the same as a disk mounted
        // read-only.
        io::ErrorKind::ReadOnlyFilesystem => {
            "mount it writable, and under systemd name it in ReadWritePaths= and RequiresMountsFor= of the unit"
        }
        _ => "check that it can be created and written by this user",
    }
}

/// Groups whose replicas here do not count towards a quorum yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Uncounted {
    /// Those that forgot their past, or may have.
    pub groups: BTreeSet<GroupId>,
    /// Those that may never have counted: the folder was empty, and it is not known yet whether the cluster
    /// is just as new.
    #[serde(default)]
    pub may_be_new: BTreeSet<GroupId>,
    /// Those whose other replicas are all lost, except on the nodes named here: pairs of a group and a node
    /// to rely on.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub relies_on: BTreeSet<(GroupId, u64)>,
    /// Groups whose replicas here differ from the majority, and take no part until they are rebuilt. These
    /// are not in `groups`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub quarantined: BTreeSet<GroupId>,
}

impl Uncounted {
    /// Notes that this group's replica counts.
    pub fn remove(&mut self, group: GroupId) {
        self.groups.remove(&group);
        self.may_be_new.remove(&group);
        self.quarantined.remove(&group);
        self.relies_on.retain(|(relying, _)| *relying != group);
    }
}

/// What `rebuilding.json` holds.
#[derive(Serialize, Deserialize)]
struct Rebuilding {
    format: u32,
    #[serde(flatten)]
    uncounted: Uncounted,
}

/// Only the field that every format has, read before the rest.
#[derive(Deserialize)]
struct Format {
    format: u32,
}

/// Space on a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// Bytes that the broker may still use.
    pub free_bytes: u64,
    /// Total size.
    pub size_bytes: u64,
}

impl DiskSpace {
    /// The space on the disk that holds this path.
    pub(crate) fn of(path: &Path) -> io::Result<Self> {
        let disk = rustix::fs::statvfs(path)?;
        // Space reserved for root is of no use to a broker.
        Ok(Self {
            free_bytes: disk.f_bavail.saturating_mul(disk.f_frsize),
            size_bytes: disk.f_blocks.saturating_mul(disk.f_frsize),
        })
    }
}

/// Records are private to the user that runs the broker. An existing folder keeps the permissions its owner
/// gave it.
fn create_private(folder: &Path) -> io::Result<()> {
    if folder.is_dir() {
        return Ok(());
    }
    let parent = folder.parent().filter(|parent| !parent.as_os_str().is_empty());
    if let Some(parent) = parent {
        std::fs::create_dir_all(parent)?;
    }
    DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    sync_folder(parent.unwrap_or(Path::new(".")))
}

/// A broker's data folder, locked until this is dropped.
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
    /// Creates or opens the folder for a node of a cluster with this many partitions.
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
        remove_folder(&this.partial_log_directory()).map_err(io)?;
        for folder in [LOG_FOLDER, STATE_FOLDER] {
            std::fs::create_dir_all(path.join(folder)).map_err(io)?;
        }
        sync_folder(&path).map_err(io)?;
        Ok(this)
    }

    /// Like [`Self::open`], but also succeeds if a rebuild was interrupted; creates no folders for log and
    /// state.
    pub fn open_for_rebuild(
        path: impl AsRef<Path>,
        cluster_id: &str,
        node_id: u64,
        partitions: u32,
    ) -> Result<Self, DataDirectoryError> {
        let path = path.as_ref().to_path_buf();
        let io = |source| DataDirectoryError::Io { path: path.clone(), source };
        create_private(&path).map_err(io)?;
        let lock = File::options()
            .create(true)
            .truncate(false)
            .write(true)
            .open(path.join(LOCK_FILE))
            .map_err(io)?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(DataDirectoryError::Locked { path }),
            Err(TryLockError::Error(source)) => return Err(io(source)),
        }
        let lock = Lock(lock);
        let identity = match std::fs::read(path.join(IDENTITY_FILE)) {
            Ok(json) => Identity::parse(&path, &json)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                if has_data(&path).map_err(io)? {
                    return Err(DataDirectoryError::IdentityMissing { path });
                }
                let identity = Identity::new(cluster_id, node_id, partitions);
                identity.write(&path).map_err(io)?;
                identity
            }
            Err(error) => return Err(io(error)),
        };
        if identity.cluster_id != cluster_id {
            let found = identity.cluster_id;
            return Err(DataDirectoryError::OtherCluster { path, found, expected: cluster_id.into() });
        }
        if identity.node_id != node_id {
            return Err(DataDirectoryError::OtherNode { path, found: identity.node_id, expected: node_id });
        }
        if identity.partitions != partitions {
            let found = identity.partitions;
            return Err(DataDirectoryError::OtherPartitions { path, found, expected: partitions });
        }
        Ok(Self { path, identity: Mutex::new(identity), space: None, _lock: lock })
    }

    /// Reports this space in place of the disk's: a simulation must not depend on what else the disk holds.
    pub fn with_space(self, space: watch::Receiver<DiskSpace>) -> Self {
        Self { space: Some(space), ..self }
    }

    /// Created when the folder was first used; distinguishes a broker from one that lost its disk.
    pub fn broker_uuid(&self) -> Uuid {
        self.identity.lock().broker_uuid
    }

    /// The broker that the folder belongs to.
    pub fn node_id(&self) -> NodeId {
        NodeId(self.identity.lock().node_id)
    }

    /// What the folder knows about its cluster.
    pub fn cluster_identity(&self) -> ClusterIdentity {
        self.identity.lock().cluster.clone()
    }

    /// Records that durably. Blocks. Calls must not overlap.
    ///
    /// # Errors
    /// When the folder cannot be written; then either the earlier record or this one holds.
    pub fn set_cluster_identity(&self, cluster: ClusterIdentity) -> io::Result<()> {
        let changed = self.identity.lock().with_cluster(cluster);
        changed.write(&self.path)?;
        *self.identity.lock() = changed;
        Ok(())
    }

    /// The folder itself.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Whether the broker must not lead any partition.
    ///
    /// # Errors
    /// When the folder cannot be read.
    pub fn is_drained(&self) -> io::Result<bool> {
        self.path.join(DRAINED_FILE).try_exists()
    }

    /// Records, durably, whether the broker must not lead any partition.
    ///
    /// # Errors
    /// When the folder cannot be written; the earlier setting may or may not still hold.
    pub fn set_drained(&self, drained: bool) -> io::Result<()> {
        set_flag(&self.path, DRAINED_FILE, drained)
    }

    /// What the broker's exporters are to do.
    ///
    /// # Errors
    /// When the folder cannot be read.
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
    /// When the folder cannot be written; the earlier setting may or may not still hold.
    pub fn set_exporting(&self, phase: ExportingPhase) -> io::Result<()> {
        // The new file is created before the old one is removed.
        let soft = phase == ExportingPhase::SoftPaused;
        if soft {
            set_flag(&self.path, EXPORTING_SOFT_PAUSED_FILE, true)?;
        }
        set_flag(&self.path, EXPORTING_PAUSED_FILE, phase == ExportingPhase::Paused)?;
        if soft { Ok(()) } else { set_flag(&self.path, EXPORTING_SOFT_PAUSED_FILE, false) }
    }

    /// The groups whose replicas here forgot their past, or may have, and must not count until that is
    /// settled.
    ///
    /// # Errors
    /// When the file exists but cannot be read; a broker that does not know must not take part.
    pub fn rebuilding(&self) -> io::Result<Uncounted> {
        let path = self.path.join(REBUILDING_FILE);
        let json = match std::fs::read(&path) {
            Ok(json) => json,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Uncounted::default()),
            Err(error) => return Err(error),
        };
        let unreadable = |what: String| {
            let text = format!("{} {what}; restore it or rebuild every partition with --all", path.display());
            io::Error::new(io::ErrorKind::InvalidData, text)
        };
        let Format { format } =
            serde_json::from_slice(&json).map_err(|error| unreadable(format!("cannot be read ({error})")))?;
        if format > REBUILDING_FORMAT {
            return Err(unreadable(format!("has format {format}, newer than {REBUILDING_FORMAT}")));
        }
        let rebuilding: Rebuilding =
            serde_json::from_slice(&json).map_err(|error| unreadable(format!("cannot be read ({error})")))?;
        Ok(rebuilding.uncounted)
    }

    /// Records, durably, which groups' replicas do not count.
    ///
    /// # Errors
    /// When the folder cannot be written; then either the earlier record or this one holds.
    pub fn set_rebuilding(&self, uncounted: &Uncounted) -> io::Result<()> {
        let rebuilding = Rebuilding { format: REBUILDING_FORMAT, uncounted: uncounted.clone() };
        write_whole(&self.path, REBUILDING_FILE, &rebuilding)
    }

    /// Whether the process ended while replicas were being made to forget.
    pub(crate) fn is_rebuild_unfinished(&self) -> io::Result<bool> {
        self.path.join(UNFINISHED_FILE).try_exists()
    }

    /// Records, durably, whether replicas are being made to forget.
    pub(crate) fn set_rebuild_unfinished(&self, unfinished: bool) -> io::Result<()> {
        set_flag(&self.path, UNFINISHED_FILE, unfinished)
    }

    /// Writes a JSON file for the owner of the folder, durably: after a crash it is either complete or
    /// unchanged.
    ///
    /// # Errors
    /// When the folder cannot be written.
    pub fn write_file(&self, name: &str, content: &impl Serialize) -> io::Result<()> {
        write_whole(&self.path, name, content)
    }

    /// Space on the disk that holds the folder.
    ///
    /// # Errors
    /// When the system does not report it.
    pub fn disk_space(&self) -> io::Result<DiskSpace> {
        self.space.as_ref().map_or_else(|| DiskSpace::of(&self.path), |space| Ok(*space.borrow()))
    }

    /// Reserves this many bytes for when the disk is full, or releases them if 0. Blocks.
    ///
    /// # Errors
    /// When there is no space for them; then nothing is reserved.
    pub fn keep_reserve(&self, bytes: u64) -> io::Result<()> {
        let path = self.path.join(RESERVE_FILE);
        if bytes == 0 {
            return match std::fs::remove_file(path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
                _ => Ok(()),
            };
        }
        let file = File::options().create(true).truncate(false).write(true).open(&path)?;
        let kept = rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, bytes);
        if let Err(error) = kept {
            // Nothing depends on the reserve: without it there is only a little less time to react to a full
            // disk.
            let _ = std::fs::remove_file(path);
            return Err(error.into());
        }
        Ok(())
    }

    /// Where the write-ahead log is.
    pub fn log_directory(&self) -> PathBuf {
        self.path.join(LOG_FOLDER)
    }

    /// Where a replacement log is written.
    pub(crate) fn partial_log_directory(&self) -> PathBuf {
        self.path.join(PARTIAL_LOG_FOLDER)
    }

    /// Where the state database is.
    pub fn state_directory(&self) -> PathBuf {
        self.path.join(STATE_FOLDER)
    }
}

/// Writes the file under a temporary name, syncs and renames it, so that it appears complete or not at all.
fn write_whole(folder: &Path, name: &str, content: &impl Serialize) -> io::Result<()> {
    let unfinished = folder.join(format!("{name}.new"));
    let mut file = File::create(&unfinished)?;
    serde_json::to_writer_pretty(&mut file, content)?;
    file.write_all(b"\n")?;
    file.sync_all()?;
    std::fs::rename(&unfinished, folder.join(name))?;
    sync_folder(folder)
}

/// Creates or removes, durably, a file whose mere presence is the flag.
pub(crate) fn set_flag(folder: &Path, name: &str, set: bool) -> io::Result<()> {
    let path = folder.join(name);
    if set {
        File::create(path)?;
    } else {
        match std::fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    sync_folder(folder)
}

/// Removes the folder and everything in it, if it exists.
pub(crate) fn remove_folder(folder: &Path) -> io::Result<()> {
    match std::fs::remove_dir_all(folder) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

pub(crate) fn sync_folder(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

fn has_data(path: &Path) -> io::Result<bool> {
    for folder in [LOG_FOLDER, STATE_FOLDER] {
        match std::fs::read_dir(path.join(folder)) {
            Ok(mut entries) => {
                if entries.next().is_some() {
                    return Ok(true);
                }
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_uuid_stays_over_restarts() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("deep/data");
        let first = DataDirectory::open(&path, "c", 1, 12).unwrap();
        let uuid = first.broker_uuid();
        assert!(first.log_directory().is_dir() && first.state_directory().is_dir());
        drop(first);
        assert_eq!(DataDirectory::open(&path, "c", 1, 12).unwrap().broker_uuid(), uuid);
    }

    #[test]
    fn a_new_folder_is_its_users_alone_and_an_old_one_stays_as_it_was() {
        use std::os::unix::fs::PermissionsExt;
        let folder = tempfile::tempdir().unwrap();
        let mode = |path: &Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
        let (new, old) = (folder.path().join("new"), folder.path().join("old"));
        std::fs::create_dir(&old).unwrap();
        std::fs::set_permissions(&old, PermissionsExt::from_mode(0o750)).unwrap();
        for (path, expected) in [(new, 0o700), (old, 0o750)] {
            DataDirectory::open(&path, "c", 1, 12).unwrap();
            assert_eq!(mode(&path), expected, "{}", path.display());
        }
    }

    #[test]
    fn that_a_broker_is_drained_outlives_restarts() {
        let folder = tempfile::tempdir().unwrap();
        let open = || DataDirectory::open(folder.path(), "c", 1, 12).unwrap();
        assert!(!open().is_drained().unwrap());
        for drained in [true, true, false, false] {
            open().set_drained(drained).unwrap();
            assert_eq!(open().is_drained().unwrap(), drained);
        }
    }

    #[test]
    fn a_disk_has_no_more_free_than_it_is_large() {
        let folder = tempfile::tempdir().unwrap();
        let data = DataDirectory::open(folder.path(), "c", 1, 12).unwrap();
        let space = data.disk_space().unwrap();
        assert!(0 < space.free_bytes && space.free_bytes <= space.size_bytes, "{space:?}");
        let told = std::process::Command::new("df").arg("-PB1").arg(folder.path()).output().unwrap();
        let told = String::from_utf8(told.stdout).unwrap();
        let size = told.lines().last().and_then(|line| line.split_whitespace().nth(1)).unwrap();
        assert_eq!(space.size_bytes.to_string(), size, "{told}");
    }

    #[test]
    fn a_folder_in_use_is_refused_with_its_path_and_the_remedy() {
        let folder = tempfile::tempdir().unwrap();
        let _open = DataDirectory::open(folder.path(), "c", 1, 12).unwrap();
        let error = DataDirectory::open(folder.path(), "c", 1, 12).unwrap_err();
        assert!(matches!(error, DataDirectoryError::Locked { .. }));
        let text = error.to_string();
        assert!(
            text.contains(&folder.path().display().to_string()) && text.contains("stop that broker"),
            "{text}"
        );
    }

    #[test]
    fn a_folder_of_another_cluster_node_or_shape_is_refused_and_left_alone() {
        let folder = tempfile::tempdir().unwrap();
        drop(DataDirectory::open(folder.path(), "ours", 1, 12).unwrap());
        let before = std::fs::read(folder.path().join(IDENTITY_FILE)).unwrap();
        let error = DataDirectory::open(folder.path(), "theirs", 1, 12).unwrap_err();
        assert!(error.to_string().contains("belongs to cluster \"ours\", not \"theirs\""), "{error}");
        let error = DataDirectory::open(folder.path(), "ours", 2, 12).unwrap_err();
        assert!(error.to_string().contains("belongs to node 1, not 2"), "{error}");
        let error = DataDirectory::open(folder.path(), "ours", 1, 24).unwrap_err();
        assert!(error.to_string().contains("12 partitions, not 24"), "{error}");
        assert_eq!(std::fs::read(folder.path().join(IDENTITY_FILE)).unwrap(), before);
    }

    #[test]
    fn a_newer_format_is_refused_even_when_the_rest_cannot_be_read() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join(IDENTITY_FILE), r#"{"format": 9, "novelty": []}"#).unwrap();
        let error = DataDirectory::open(folder.path(), "c", 1, 12).unwrap_err();
        assert!(matches!(error, DataDirectoryError::NewerFormat { found: 9, .. }), "{error}");
    }

    #[test]
    fn a_damaged_or_missing_identity_beside_data_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join(IDENTITY_FILE), "{").unwrap();
        let error = DataDirectory::open(folder.path(), "c", 1, 12).unwrap_err();
        assert!(matches!(error, DataDirectoryError::IdentityDamaged { .. }), "{error}");
        std::fs::remove_file(folder.path().join(IDENTITY_FILE)).unwrap();
        std::fs::create_dir_all(folder.path().join(LOG_FOLDER)).unwrap();
        std::fs::write(folder.path().join(LOG_FOLDER).join("1"), "x").unwrap();
        let error = DataDirectory::open(folder.path(), "c", 1, 12).unwrap_err();
        assert!(matches!(error, DataDirectoryError::IdentityMissing { .. }), "{error}");
    }

    #[test]
    fn a_folder_whose_first_start_was_cut_off_is_used() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join(format!("{IDENTITY_FILE}.new")), "{").unwrap();
        assert!(DataDirectory::open(folder.path(), "c", 1, 12).is_ok());
    }

    #[test]
    fn a_folder_that_cannot_be_written_has_the_remedy_of_its_kind() {
        for (kind, remedy) in [
            (io::ErrorKind::ReadOnlyFilesystem, "ReadWritePaths="),
            (io::ErrorKind::PermissionDenied, "written by this user"),
        ] {
            let error = DataDirectoryError::Io { path: "/mnt/nvme".into(), source: kind.into() }.to_string();
            assert!(error.starts_with("data folder /mnt/nvme: ") && error.contains(remedy), "{error}");
        }
    }

    #[test]
    fn a_path_that_is_a_file_is_refused_by_name() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        std::fs::write(&path, "").unwrap();
        let error = DataDirectory::open(&path, "c", 1, 12).unwrap_err();
        assert!(error.to_string().contains("file"), "{error}");
    }
}
