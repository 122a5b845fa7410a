//! Checks whether files of the state database are as they were written: lsm-tree has recorded a checksum of
//! each.
//!
//! Cost: one sequential read of the database; about a second per gigabyte that is in the page cache.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use lsm_tree::AbstractTree;
use xxhash_rust::xxh3::Xxh3Default;

use super::tree::StateTree;

const READ_BYTES: usize = 1 << 20;

/// A file that is not as it was written.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("state database: file {path} is corrupt: {what}", path = .path.display())]
pub struct DamagedFile {
    pub path: PathBuf,
    pub what: &'static str,
}

/// A file that was part of the database when it was listed.
pub(crate) struct StateFile {
    path: PathBuf,
    pub(crate) bytes: u64,
    /// Checksum of the whole file, as it was written.
    checksum: u128,
    /// The tree that the file is part of.
    tree: Option<Arc<StateTree>>,
}

impl StateFile {
    fn new(path: PathBuf, checksum: u128, tree: Option<Arc<StateTree>>) -> Self {
        let bytes = path.metadata().map_or(0, |file| file.len());
        Self { path, bytes, checksum, tree }
    }

    /// Whether the file is still part of the tree. Otherwise it may be deleted, and shrink while it is read.
    fn is_needed(&self) -> bool {
        self.tree.as_ref().is_none_or(|tree| tree.files().contains(&self.path))
    }

    /// Returns what is wrong with the file, if anything. Blocks. `pause` is called after each read with the
    /// number of bytes, and can abort the check.
    pub(crate) fn check(
        &self,
        pause: impl FnMut(usize) -> io::Result<()>,
    ) -> io::Result<Option<DamagedFile>> {
        let what = match checksum(&self.path, pause) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Some("it is missing"),
            checksum => (checksum? != self.checksum).then_some("its checksum is wrong"),
        };
        Ok(what.filter(|_| self.is_needed()).map(|what| DamagedFile { path: self.path.clone(), what }))
    }

    /// A file that is not as it was written, whatever it contains.
    #[cfg(test)]
    pub(crate) fn damaged(path: &Path) -> Self {
        Self::new(path.to_owned(), 0, None)
    }
}

/// The files of the tree as it is now. Listing them does not keep them from being compacted away.
pub(crate) fn files(tree: &Arc<StateTree>) -> Vec<StateFile> {
    let version = tree.current_version();
    let file = |path, checksum| StateFile::new(path, checksum, Some(tree.clone()));
    let tables =
        version.iter_tables().map(|table| file(tree.file_of_table(table.id()), table.checksum().into_u128()));
    let blobs =
        version.blob_files.iter().map(|blobs| file(blobs.path().to_owned(), blobs.checksum().into_u128()));
    tables.chain(blobs).collect()
}

/// The first damaged file of the tree, if there is one. Blocks for as long as it takes to read them all.
pub(crate) fn find_damage(tree: &Arc<StateTree>) -> io::Result<Option<DamagedFile>> {
    files(tree).iter().find_map(|file| file.check(|_| Ok(())).transpose()).transpose()
}

pub(super) fn checksum(path: &Path, mut pause: impl FnMut(usize) -> io::Result<()>) -> io::Result<u128> {
    let mut file = File::open(path)?;
    let mut buffer = vec![0; READ_BYTES];
    let mut hasher = Xxh3Default::new();
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(hasher.digest128()),
            read => {
                hasher.update(&buffer[..read]);
                pause(read)?;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use lsm_tree::file::{BLOBS_FOLDER, TABLES_FOLDER};

    use super::*;
    use crate::StoreOptions;
    use crate::lsm::database::{Rows, StateDatabase};
    use crate::lsm::tree_database::TreeDatabase;

    fn files(dir: &Path) -> Vec<PathBuf> {
        let files = std::fs::read_dir(dir).unwrap();
        files.map(|file| file.unwrap().path()).collect()
    }

    #[test]
    fn missing_file_is_damage_unless_compacted_away() {
        let dir = tempfile::tempdir().unwrap();
        let database = TreeDatabase::open(dir.path(), &StoreOptions::default()).unwrap();
        let tree = database.tree();
        for key in [1, 2] {
            let mut rows = Rows::default();
            rows.insert([key], [key; 100]);
            database.commit(rows, false).unwrap();
            database.persist().unwrap();
        }
        let listed = super::files(tree);
        let not_yet_deleted = tree.current_version();
        tree.major_compact(u64::MAX, tree.gc_watermark()).unwrap();
        listed.iter().for_each(|file| drop(File::create(&file.path).unwrap()));
        assert!(listed.iter().all(|file| file.check(|_| Ok(())).unwrap().is_none()));
        drop(not_yet_deleted);
        // lsm-tree may delete them at once or later.
        listed.iter().for_each(|file| drop(std::fs::remove_file(&file.path)));
        assert_eq!(listed.len(), 2);
        assert!(listed.iter().all(|file| file.check(|_| Ok(())).unwrap().is_none()));
        assert_eq!(find_damage(tree).unwrap(), None);

        let [compacted] = &super::files(tree)[..] else { panic!("there is one table") };
        std::fs::remove_file(&compacted.path).unwrap();
        assert!(find_damage(tree).unwrap().is_some_and(|damage| damage.path == compacted.path));
    }

    #[test]
    fn finds_flipped_bits_in_tables_and_blob_files() {
        let dir = tempfile::tempdir().unwrap();
        let database = TreeDatabase::open(dir.path(), &StoreOptions::default()).unwrap();
        for number in 0..60u32 {
            let mut rows = Rows::default();
            rows.insert(number.to_be_bytes(), vec![number as u8; if number % 2 == 0 { 100 } else { 5_000 }]);
            database.commit(rows, false).unwrap();
        }
        let tree = database.tree();
        database.persist().unwrap();
        assert_eq!(find_damage(tree).unwrap(), None);

        for kind in [TABLES_FOLDER, BLOBS_FOLDER] {
            let files = files(&tree.path().join(kind));
            assert!(!files.is_empty(), "no file of {kind:?}");
            for path in files {
                let intact = std::fs::read(&path).unwrap();
                for flipped in (0..intact.len()).step_by(intact.len() / 997) {
                    let mut bytes = intact.clone();
                    bytes[flipped] ^= 1;
                    std::fs::write(&path, &bytes).unwrap();
                    let found = find_damage(tree).unwrap();
                    assert!(found.is_some_and(|damage| damage.path == path), "{kind:?} at {flipped}");
                }
                std::fs::write(&path, &intact).unwrap();
            }
        }
    }
}
