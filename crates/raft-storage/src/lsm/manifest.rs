//! Ensures that the manifest with which lsm-tree is about to open a tree is durable and undamaged.
//!
//! lsm-tree trusts the manifest (3.1.14, `version/recovery.rs`), and deletes every table that it does not
//! name. One flipped bit could lose records, or let old values replace new ones. The file `current` names the
//! manifest and holds its checksum:
//!
//! ```text
//! current = number:u64 checksum:u128 type:u8
//! v…      = the manifest with that number
//! ```

use std::io;
use std::path::{Path, PathBuf};

use lsm_tree::file::CURRENT_VERSION_FILE;
use xxhash_rust::xxh3::xxh3_128;

use crate::disk::files::{read_if_present, sync_dir};

/// The type of all checksums.
const XXH3: u8 = 0;

/// After a killed process, the page cache may hold a newer manifest than the disk. That one must become
/// durable: lsm-tree deletes what it replaces, and the WAL is purged of what its tables hold.
pub(crate) fn make_durable(tree: &Path) -> io::Result<()> {
    std::fs::create_dir_all(tree)?;
    // This also makes durable that there is a tree.
    tree.ancestors().take(2).try_for_each(sync_dir)
}

/// Returns the manifest's path, or fails if its checksum is wrong. A tree without a manifest is new.
pub(crate) fn check(tree: &Path) -> io::Result<Option<PathBuf>> {
    let Some(current) = read_if_present(&tree.join(CURRENT_VERSION_FILE))? else { return Ok(None) };
    let number = current.first_chunk().map_or(0, |number| u64::from_le_bytes(*number));
    let path = tree.join(format!("v{number}"));
    // A missing manifest is damage, too: of the file, or of its number.
    let manifest = read_if_present(&path)?.unwrap_or_default();
    let expected = [&number.to_le_bytes()[..], &xxh3_128(&manifest).to_le_bytes()[..], &[XXH3][..]].concat();
    if current == expected {
        return Ok(Some(path));
    }
    let path = path.display();
    let text = format!("file {path} is corrupt, or {CURRENT_VERSION_FILE} beside it, which has its checksum");
    Err(io::Error::new(io::ErrorKind::InvalidData, text))
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::unix::fs::FileExt;

    use lsm_tree::file::TABLES_FOLDER;

    use super::*;
    use crate::StateStore;
    use crate::StoreOptions;
    use crate::lsm::failure::tests::with_table;

    #[test]
    fn damaged_manifest_is_refused_and_no_table_is_deleted() {
        let dir = tempfile::tempdir().unwrap();
        for key in [0, 1] {
            with_table(dir.path(), &[key]);
        }
        let open = || StateStore::open(dir.path(), StoreOptions::default());
        let tree = dir.path().join("tree");
        // Left by a process that was killed while it wrote a table. The next start deletes it.
        std::fs::write(tree.join(TABLES_FOLDER).join("1000"), [0; 100]).unwrap();
        let current = tree.join(CURRENT_VERSION_FILE);
        let number = u64::from_le_bytes(*std::fs::read(&current).unwrap().first_chunk().unwrap());
        for path in [tree.join(format!("v{number}")), current] {
            let intact = std::fs::read(&path).unwrap();
            let file = File::options().write(true).open(&path).unwrap();
            let put = |place: usize, byte: u8| file.write_all_at(&[byte], place as u64).unwrap();
            for (place, byte) in intact.iter().enumerate() {
                for bit in 0..8 {
                    put(place, byte ^ (1u8 << bit));
                    assert!(check(&tree).is_err(), "bit {bit} of byte {place} of {}", path.display());
                }
                put(place, *byte);
            }
            put(0, !intact[0]);
            let refused = open().err().unwrap();
            let names_the_list = refused.to_string().contains("or current beside it");
            assert!(refused.is_damage() && names_the_list, "{refused}");
            put(0, intact[0]);
        }
        assert_eq!(std::fs::read_dir(tree.join(TABLES_FOLDER)).unwrap().count(), 3);
        open().unwrap();
    }
}
