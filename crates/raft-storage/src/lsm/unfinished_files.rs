//! Removes the partial output of a table write or a compaction that ran into a full disk.
//!
//! lsm-tree does this only when it opens a tree. Until then they would take space that others are waiting
//! for.

use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use lsm_tree::AbstractTree;
use lsm_tree::file::{BLOBS_FOLDER, CURRENT_VERSION_FILE, TABLES_FOLDER};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};

use super::failure::is_transient;
use super::tree::StateTree;

/// With this many files remembered, those that no longer exist are dropped.
const REMEMBERED_MAX: usize = 1_000;

pub(crate) struct UnfinishedFiles {
    tree: Arc<StateTree>,
    /// Shared by everybody who writes such files.
    writing: RwLock<()>,
    finished: Mutex<Finished>,
    are_there: AtomicBool,
}

/// Files that are or were part of the tree: a reader may need one that no longer is.
struct Finished {
    files: HashSet<PathBuf>,
    prune_at: usize,
}

impl UnfinishedFiles {
    pub(crate) fn new(tree: Arc<StateTree>) -> Self {
        let files: HashSet<_> = tree.files().into_iter().collect();
        let prune_at = REMEMBERED_MAX.max(2 * files.len());
        let finished = Mutex::new(Finished { files, prune_at });
        Self { tree, writing: RwLock::default(), finished, are_there: AtomicBool::new(false) }
    }

    /// Nothing is removed while the returned guard is held.
    pub(crate) fn writing(&self) -> RwLockReadGuard<'_, ()> {
        self.writing.read()
    }

    /// Notes that these files are part of the tree now. Must be called while they still count as being
    /// written.
    pub(crate) fn finish(&self, files: impl IntoIterator<Item = PathBuf>) {
        let mut finished = self.finished.lock();
        finished.files.extend(files);
        if finished.files.len() > finished.prune_at {
            finished.files.retain(|file| file.try_exists().unwrap_or(true));
            finished.prune_at = REMEMBERED_MAX.max(2 * finished.files.len());
        }
    }

    /// Notes that a writer has given up.
    pub(crate) fn leave(&self) {
        self.are_there.store(true, Relaxed);
    }

    /// Returns whether all unfinished files are gone: none are removed while others are being written.
    ///
    /// # Errors
    /// When the manifest on disk may name these files: lsm-tree's last step is to make it durable, and that
    /// can fail. Nothing may be written afterwards. The next start finds the files.
    pub(crate) fn remove(&self) -> io::Result<bool> {
        if !self.are_there.load(Relaxed) {
            return Ok(true);
        }
        let Some(_nobody_writes) = self.writing.try_write() else { return Ok(false) };
        let named = match std::fs::read(self.tree.path().join(CURRENT_VERSION_FILE)) {
            Err(error) if is_transient(&error) => return Ok(false),
            named => named?.first_chunk().map(|number| u64::from_le_bytes(*number)),
        };
        if named != Some(self.tree.current_version().id()) {
            return Err(io::Error::other("the manifest on disk may differ from the one in memory"));
        }
        let finished = self.finished.lock();
        let dirs = [TABLES_FOLDER, BLOBS_FOLDER].map(|name| std::fs::read_dir(self.tree.path().join(name)));
        for file in dirs.into_iter().flatten().flatten().flatten().map(|file| file.path()) {
            if finished.files.contains(&file) {
                continue;
            }
            // Emptied first: somebody may still have it open.
            drop(File::create(&file));
            if let Err(error) = std::fs::remove_file(&file) {
                tracing::warn!(file = %file.display(), %error, "a file that was never finished stays until the next start");
            }
        }
        self.are_there.store(false, Relaxed);
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::StoreOptions;
    use crate::lsm::database::{Rows, StateDatabase};
    use crate::lsm::tree_database::TreeDatabase;

    #[test]
    fn removes_only_unfinished_files_and_only_while_nobody_writes() {
        let dir = tempfile::tempdir().unwrap();
        let database = TreeDatabase::open(dir.path(), &StoreOptions::default()).unwrap();
        let write = |value: u8| {
            let mut rows = Rows::default();
            (0..100).for_each(|key: u8| rows.insert([key], vec![value; 3_000]));
            database.commit(rows, false).unwrap();
            database.persist().unwrap();
        };
        write(1);
        let files = UnfinishedFiles::new(database.tree().clone());
        // A reader of these rows needs files that have been replaced.
        let rows = database.view().unwrap().range(&[], &[0xff]);
        let replaced = database.tree().files();
        write(2);
        database.tree().major_compact(u64::MAX, database.tree().gc_watermark()).unwrap();
        files.finish(database.tree().files());
        let unfinished =
            [TABLES_FOLDER, BLOBS_FOLDER].map(|name| database.tree().path().join(name).join("1000"));
        unfinished.iter().for_each(|file| std::fs::write(file, "begun").unwrap());

        assert!(
            files.remove().unwrap() && unfinished.iter().all(|file| file.exists()),
            "nobody has left any"
        );
        files.leave();
        let writing = files.writing();
        assert!(!files.remove().unwrap() && unfinished.iter().all(|file| file.exists()));
        drop(writing);
        assert!(files.remove().unwrap() && !unfinished.iter().any(|file| file.exists()));
        assert!(replaced.iter().chain(&database.tree().files()).all(|file| file.exists()));
        assert!(rows.map(|row| row.unwrap().1).all(|value| *value == [1; 3_000]));
    }

    #[test]
    fn removes_nothing_if_the_manifest_on_disk_differs() {
        let dir = tempfile::tempdir().unwrap();
        let database = TreeDatabase::open(dir.path(), &StoreOptions::default()).unwrap();
        let (tree, files) = (database.tree(), UnfinishedFiles::new(database.tree().clone()));
        let next = tree.file_of_table(1_000);
        std::fs::write(&next, "a table").unwrap();
        std::fs::write(
            tree.path().join(CURRENT_VERSION_FILE),
            (tree.current_version().id() + 1).to_le_bytes(),
        )
        .unwrap();
        files.leave();
        assert!(files.remove().is_err() && next.exists());
    }
}
