//! Notices that an open data directory was deleted, emptied, moved, unmounted or mounted over. Open files go
//! on accepting writes then, and everything in them is lost at the next start.

use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::{DataDirectory, IDENTITY_FILE, LOCK_FILE, STATE_DIR, WAL_DIR};
use crate::disk::files::has_entries;

/// Device and inode.
type FileId = (u64, u64);

/// The files that make up a data directory, as they were when the WAL and the state database had been opened.
#[derive(Clone, Debug)]
pub struct Presence {
    dir: PathBuf,
    files: Vec<(&'static str, FileId)>,
}

impl Presence {
    /// Notes which files the directory consists of now.
    ///
    /// # Errors
    /// If one of them cannot be found.
    pub fn of(data: &DataDirectory) -> io::Result<Self> {
        let dir = data.path().to_owned();
        let note = |name| Ok((name, file_id(&dir.join(name))?));
        let files = [LOCK_FILE, WAL_DIR, STATE_DIR].into_iter().map(note).collect::<io::Result<_>>()?;
        Ok(Self { dir, files })
    }

    /// The name of a file or directory that is gone, replaced or emptied. Blocks.
    pub fn missing(&self) -> Option<&'static str> {
        let path = |name: &str| self.dir.join(name);
        let replaced = self.files.iter().find(|(name, id)| fails(file_id(&path(name)).map(|now| now == *id)));
        (replaced.map(|(name, _)| *name))
            .or_else(|| fails(path(IDENTITY_FILE).try_exists()).then_some(IDENTITY_FILE))
            .or_else(|| [WAL_DIR, STATE_DIR].into_iter().find(|name| fails(has_entries(&path(name)))))
    }
}

fn file_id(path: &Path) -> io::Result<FileId> {
    std::fs::metadata(path).map(|metadata| (metadata.dev(), metadata.ino()))
}

/// Other errors, such as too many open files, say nothing about the directory.
fn fails(check: io::Result<bool>) -> bool {
    use ErrorKind::{NotADirectory, NotConnected, NotFound, StaleNetworkFileHandle};
    match check {
        Ok(holds) => !holds,
        Err(error) => {
            matches!(error.kind(), NotFound | NotADirectory | StaleNetworkFileHandle | NotConnected)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn detects_every_way_of_losing_the_directory() {
        type Accident = fn(&Path) -> io::Result<()>;
        let table: [(Accident, Option<&str>); 6] = [
            (|data| fs::write(data.join("drained"), ""), None),
            (|data| fs::remove_dir_all(data), Some("lock")),
            (|data| fs::remove_dir_all(data.join("state")), Some("state")),
            (|data| fs::remove_file(data.join("log/file")), Some("log")),
            (|data| fs::remove_file(data.join("identity.json")), Some("identity.json")),
            (
                |data| {
                    fs::rename(data, data.with_extension("moved"))?;
                    DataDirectory::open(data, "c", 0, 1).map(drop).map_err(io::Error::other)
                },
                Some("lock"),
            ),
        ];
        for (accident, expected) in table {
            let scratch = tempfile::tempdir().unwrap();
            let data = DataDirectory::open(scratch.path().join("data"), "c", 0, 1).unwrap();
            for dir in [data.log_directory(), data.state_directory()] {
                fs::write(dir.join("file"), "").unwrap();
            }
            let presence = Presence::of(&data).unwrap();
            accident(data.path()).unwrap();
            assert_eq!(presence.missing(), expected);
        }
    }
}
