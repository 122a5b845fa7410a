//! Syncs tables and blob files part by part, while they are being written.
//!
//! lsm-tree syncs a file once, when it is complete, and the WAL's syncs wait behind all of it: 50 ms for 25
//! MB. In parts of 256 KiB they wait for 4 ms at most. RocksDB calls this `bytes_per_sync`.
//!
//! lsm-tree does not tell which files it writes (3.1.14). But it numbers them, so they are among the newest.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use lsm_tree::file::{BLOBS_FOLDER, TABLES_FOLDER};

const PART_BYTES_MIN: u64 = 256 << 10;
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Files of a directory that are watched. Others may be begun and finished while one is written.
const NEWEST_MAX: usize = 8;

/// For one table from a memtable, or one compaction.
pub(crate) struct IncrementalSync {
    dirs: [Directory; 2],
    next_poll: Instant,
}

struct Directory {
    path: PathBuf,
    /// When it had last changed as it was listed.
    changed: Option<SystemTime>,
    /// Bytes that need no sync, by the numbers of the newest files.
    synced: BTreeMap<u64, u64>,
}

impl IncrementalSync {
    /// For what is written from now on to the tree in this directory.
    pub(crate) fn new(tree: &Path) -> Self {
        let dirs = [TABLES_FOLDER, BLOBS_FOLDER].map(|name| Directory::new(tree.join(name)));
        Self { dirs, next_poll: Instant::now() }
    }

    /// Syncs what has accumulated, if it is time to. To be called often, by the thread that writes.
    ///
    /// # Errors
    /// When a sync fails. Files that cannot be listed or opened are left to lsm-tree's own sync.
    pub(crate) fn sync_if_due(&mut self) -> io::Result<()> {
        let began = Instant::now();
        if began >= self.next_poll {
            self.dirs.iter_mut().try_for_each(Directory::sync_parts)?;
            // On a slow disk parts grow, so that syncs take no more than half of the writer's time.
            self.next_poll = Instant::now() + began.elapsed().max(POLL_INTERVAL);
        }
        Ok(())
    }
}

impl Directory {
    fn new(path: PathBuf) -> Self {
        let mut dir = Self { path, changed: None, synced: BTreeMap::new() };
        dir.find_newest();
        for (number, synced) in &mut dir.synced {
            *synced = length_of(&dir.path.join(number.to_string()));
        }
        dir
    }

    /// Lists the directory only if it has changed: it may have thousands of files.
    fn find_newest(&mut self) {
        let changed = self.path.metadata().and_then(|dir| dir.modified()).ok();
        if std::mem::replace(&mut self.changed, changed) == changed {
            return;
        }
        let files = std::fs::read_dir(&self.path).into_iter().flatten().flatten();
        for number in files.filter_map(|file| file.file_name().to_str()?.parse().ok()) {
            self.synced.entry(number).or_default();
            if self.synced.len() > NEWEST_MAX {
                self.synced.pop_first();
            }
        }
    }

    /// Returns the files that have a part to sync, which from now on counts as synced.
    fn take_grown(&mut self) -> Vec<PathBuf> {
        self.find_newest();
        let grown = self.synced.iter_mut().filter_map(|(number, synced)| {
            let file = self.path.join(number.to_string());
            let length = length_of(&file);
            (length >= *synced + PART_BYTES_MIN).then(|| {
                *synced = length;
                file
            })
        });
        grown.collect()
    }

    fn sync_parts(&mut self) -> io::Result<()> {
        self.take_grown().into_iter().flat_map(File::open).try_for_each(|file| file.sync_data())
    }
}

fn length_of(file: &Path) -> u64 {
    file.metadata().map_or(0, |file| file.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn syncs_only_the_newest_files_that_have_grown() {
        let temporary = tempfile::tempdir().unwrap();
        let file = |number: usize| temporary.path().join(number.to_string());
        let grow = |number, bytes| {
            let opened = File::options().create(true).append(true).open(file(number)).unwrap();
            opened.set_len(length_of(&file(number)) + bytes).unwrap();
        };
        (1..=20).for_each(|number| grow(number, PART_BYTES_MIN));
        // Long ago, so that the next file changes the directory's time however coarse that is.
        File::open(temporary.path()).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
        let mut dir = Directory::new(temporary.path().to_owned());
        assert!(dir.take_grown().is_empty());

        grow(21, PART_BYTES_MIN - 1);
        assert!(dir.take_grown().is_empty());
        grow(21, 1);
        grow(20, PART_BYTES_MIN);
        grow(21 - NEWEST_MAX, PART_BYTES_MIN);
        assert_eq!(dir.take_grown(), [file(20), file(21)]);
        assert!(dir.take_grown().is_empty());
    }
}
