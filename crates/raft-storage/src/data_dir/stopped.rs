//! The data directory of a stopped broker, which is only read. Any of its files may be damaged or missing.

use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};

use super::identity::Identity;
use super::rebuilding::{REBUILDING_FILE, UNFINISHED_FILE};
use super::{
    ClusterIdentity, DataDirectoryError, IDENTITY_FILE, LOCK_FILE, Lock, RecoveringReplicas, STATE_DIR,
    WAL_DIR, WATERMARKS_FILE, checked_json,
};
use crate::disk::rescue::unless_lost;

/// What a rebuild appends to the names of `log` and `state`, and `deploy` calls the data that it moves aside. A
/// number follows.
pub(crate) const REPLACED: &str = "replaced-";

/// Whose directory it is.
#[derive(Clone, Debug)]
pub struct Owner {
    pub cluster_id: String,
    pub node_id: u64,
    /// What `cluster.partitions` was when the directory was created.
    pub partitions: u32,
    pub cluster: ClusterIdentity,
}

/// What `watermarks.json` says about the directory's own progress.
#[derive(Deserialize)]
pub(crate) struct OwnWatermark {
    /// The id of the WAL.
    pub wal: u64,
    history: History,
    #[serde(default)]
    stopped_recovering: bool,
}

#[derive(Deserialize)]
struct History {
    boots: Vec<Boot>,
}

#[derive(Deserialize)]
struct Boot {
    batch: u64,
}

impl OwnWatermark {
    /// The last batch that is known to have become durable.
    pub fn batch(&self) -> u64 {
        self.history.boots.last().map_or(0, |boot| boot.batch)
    }
}

/// A data directory on which no broker can start until this is dropped.
#[derive(Debug)]
pub struct StoppedDirectory {
    path: PathBuf,
    /// `None` if its identity is damaged or missing.
    pub owner: Option<Owner>,
    names: Vec<String>,
    _lock: Option<Lock>,
}

impl StoppedDirectory {
    /// Fails if it is no data directory, if a newer version wrote it, or if it `must_be_stopped` and its broker runs.
    pub(crate) fn open(path: &Path, must_be_stopped: bool) -> io::Result<Self> {
        let misnamed = |problem: &dyn std::fmt::Display| {
            io::Error::other(format!("{problem}; name a broker's data.directory, as its owner or root"))
        };
        let entries = path.read_dir().map_err(|error| misnamed(&error))?;
        let names: Vec<String> =
            entries.map_while(Result::ok).filter_map(|entry| entry.file_name().into_string().ok()).collect();
        if !names.iter().any(|name| [IDENTITY_FILE, WAL_DIR, STATE_DIR].contains(&name.as_str())) {
            let aside = names.iter().find(|name| name.starts_with(REPLACED));
            let aside = aside.map(|name| format!(", but its subdirectory {name} may")).unwrap_or_default();
            return Err(misnamed(&format_args!("it has no broker's data{aside}")));
        }
        let lock = File::open(path.join(LOCK_FILE)).ok().filter(|_| must_be_stopped).map(Lock);
        if lock.as_ref().is_some_and(|lock| matches!(lock.0.try_lock_shared(), Err(TryLockError::WouldBlock)))
        {
            return Err(io::Error::other(
                "its broker runs; stop it first, as with `systemctl stop evenkeel-broker`",
            ));
        }
        let json = unless_lost(std::fs::read(path.join(IDENTITY_FILE))).map_err(|error| misnamed(&error))?;
        // The checksum comes first, because damage may look like a newer format.
        let json = json.filter(|json| checked_json::parse::<IgnoredAny>(json).is_ok());
        let owner = match json.map(|json| Identity::parse(path, &json)) {
            Some(Ok(Identity { cluster_id, node_id, partitions, cluster, .. })) => {
                Some(Owner { cluster_id, node_id, partitions, cluster })
            }
            Some(Err(error @ DataDirectoryError::NewerFormat { .. })) => return Err(io::Error::other(error)),
            Some(Err(_)) | None => None,
        };
        Ok(Self { path: path.to_owned(), owner, names, _lock: lock })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Reads what [`super::DataDirectory::write_file`] wrote. `None` if it is damaged or missing.
    pub fn read_file<T: DeserializeOwned>(&self, name: &str) -> Option<T> {
        checked_json::parse(&std::fs::read(self.path.join(name)).ok()?).ok()
    }

    /// The subdirectories to which `deploy` has moved the data of earlier clusters, newest first.
    pub fn moved_aside(&self) -> Vec<PathBuf> {
        self.numbered(REPLACED)
    }

    pub(crate) fn log(&self) -> PathBuf {
        self.path.join(WAL_DIR)
    }

    pub(crate) fn state(&self) -> PathBuf {
        self.path.join(STATE_DIR)
    }

    /// The WALs that rebuilds have replaced, newest first.
    pub(crate) fn replaced_logs(&self) -> Vec<PathBuf> {
        self.numbered(&format!("{WAL_DIR}.{REPLACED}"))
    }

    /// The same for the state databases.
    pub(crate) fn replaced_states(&self) -> Vec<PathBuf> {
        self.numbered(&format!("{STATE_DIR}.{REPLACED}"))
    }

    /// The data directory, if `path` is something in it that a rebuild has replaced.
    pub(crate) fn around_replaced(path: &Path) -> Option<PathBuf> {
        let path = path.canonicalize().ok()?;
        let (stem, suffix) = path.file_name()?.to_str()?.split_once('.')?;
        let is_replaced = [WAL_DIR, STATE_DIR].contains(&stem) && suffix.starts_with(REPLACED);
        path.parent().filter(|_| is_replaced).map(Path::to_owned)
    }

    pub(crate) fn is_rebuild_unfinished(&self) -> bool {
        self.has(UNFINISHED_FILE)
    }

    pub(crate) fn watermark(&self) -> Option<OwnWatermark> {
        self.read_file(WATERMARKS_FILE)
    }

    /// The replicas that are not voters. `None` if that list is lost.
    pub(crate) fn recovering(&self) -> Option<RecoveringReplicas> {
        if self.has(REBUILDING_FILE) {
            return self.read_file(REBUILDING_FILE);
        }
        self.watermark().is_none_or(|it| !it.stopped_recovering).then(RecoveringReplicas::default)
    }

    fn has(&self, name: &str) -> bool {
        self.names.iter().any(|found| found == name)
    }

    fn numbered(&self, prefix: &str) -> Vec<PathBuf> {
        let number =
            |name: &String| Some((name.strip_prefix(prefix)?.parse::<u32>().ok()?, self.path.join(name)));
        let mut found: Vec<_> = self.names.iter().filter_map(number).collect();
        found.sort();
        found.into_iter().rev().map(|(_, path)| path).collect()
    }
}
