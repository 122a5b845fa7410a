//! The lock file of a continuous backup. It keeps others out of the directory, and remembers the backup's name.
//!
//! The cluster knows a continuous backup as `HOST:DIRECTORY#ID`. The name must outlast restarts, although a pod gets a
//! new host name each time, and a copy of the directory on another machine must get its own. So the stored name holds
//! while the path is the same, and so is either the host or the lock file's inode.

use std::fs::{File, TryLockError};
use std::io::Read;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use evenkeel_input::escape;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::error::Error;
use crate::part::shown;
use crate::save::not_created;

const LOCK_FILE: &str = ".evenkeel-follow.lock";
const CONTENT_BYTES_MAX: u64 = 64 << 10;
/// The longest name that a cluster takes.
const NAME_BYTES_MAX: usize = 256;

/// Stored, so the field names are fixed.
#[derive(Deserialize, Serialize)]
struct Identity {
    host: String,
    directory: String,
    inode: u64,
    /// Random, since machines may have the same host name.
    id: u16,
}

/// Held until it is dropped.
pub struct DirectoryLock {
    /// What the cluster calls this continuous backup.
    pub name: String,
    _file: File,
}

impl DirectoryLock {
    pub fn acquire(directory: &Path) -> Result<Self, Error> {
        let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        Self::acquire_on(&escape(host.trim()), directory)
    }

    fn acquire_on(host: &str, directory: &Path) -> Result<Self, Error> {
        let file = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(directory.join(LOCK_FILE));
        let (file, place) = (file.map_err(not_created(directory, directory))?, shown(directory));
        file.try_lock().map_err(|error| {
            Error::Directory(match error {
                TryLockError::WouldBlock => {
                    format!("another `evenkeel backup --follow` writes to {place}; stop it, or name another directory")
                }
                TryLockError::Error(error) => {
                    format!("{place} cannot be locked: {error}; name a directory on a file system with locks")
                }
            })
        })?;
        let directory = shown(&std::path::absolute(directory)?.components().collect::<PathBuf>());
        let new =
            Identity { host: host.to_owned(), directory, inode: file.metadata()?.ino(), id: rand::random() };
        let stored = serde_json::from_reader::<_, Identity>((&file).take(CONTENT_BYTES_MAX)).ok();
        let stored = stored
            .filter(|old| old.directory == new.directory && (old.host == new.host || old.inode == new.inode));
        Ok(Self { name: stored.unwrap_or_else(|| new.store(&file)).name(), _file: file })
    }
}

impl Identity {
    /// On a full disk it gives up its id, so that restarts do not leave one name after another in the cluster.
    fn store(self, file: &File) -> Self {
        let written = file.set_len(0).and_then(|()| file.write_all_at(json!(self).to_string().as_bytes(), 0));
        if written.and_then(|()| file.sync_all()).is_ok() { self } else { Self { id: 0, ..self } }
    }

    /// A long path loses its beginning.
    fn name(&self) -> String {
        let Self { host, directory, id, .. } = self;
        let mut names =
            directory.char_indices().map(|(start, _)| format!("{host}:{}#{id:04x}", &directory[start..]));
        names.find(|name| name.len() <= NAME_BYTES_MAX).unwrap_or_else(|| format!("{id:04x}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_follows_its_volume_but_not_a_copy() {
        let folder = tempfile::tempdir().unwrap();
        let name = |host| DirectoryLock::acquire_on(host, folder.path()).unwrap().name;
        let first = name("pod-1");
        assert!(first.starts_with(&format!("pod-1:{}#", folder.path().display())), "{first}");
        assert_eq!(name("pod-2"), first);
        let (lock, copy) = (folder.path().join(LOCK_FILE), folder.path().join("copy"));
        std::fs::copy(&lock, &copy).unwrap();
        std::fs::rename(&copy, &lock).unwrap();
        assert_eq!(name("pod-1"), first);
        assert!(name("other").starts_with("other:"));
    }
}
