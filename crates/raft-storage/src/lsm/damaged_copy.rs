//! Finds the damaged files in a copy of a state database, and makes lsm-tree open it despite lost values.
//!
//! lsm-tree opens no tree unless every blob file of its manifest exists and ends with valid metadata. It needs that only
//! for statistics, and every value has a checksum of its own. So a damaged blob file gets the metadata of another one.
//! Then only the reads of its lost values fail. Nothing can stand in for a table: older rows would take the place of its own.
//!
//! The manifest has these sections, in little-endian order (3.1.14, `version/recovery.rs`):
//!
//! ```text
//! tables     = levels:u8 (runs:u8 (tables:u32 (file seqno:u64)*)*)*
//! blob_files = files:u32 file*
//! file       = id:u64 type:u8 checksum:u128
//! ```

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use lsm_tree::file::{BLOBS_FOLDER, TABLES_FOLDER};
use lsm_tree::{AbstractTree, Config, KvSeparationOptions, SequenceNumberCounter};

use super::file_check::checksum;
use super::manifest;
use super::tree::{TREE_DIR, io_error};

/// A file of the manifest: its path within the tree, and its checksum.
type Listed = (PathBuf, u128);

/// Returns the files that are missing or not as they were written, by their paths within `directory`. It changes the
/// blob files among them, so `directory` must be a copy. Blocks for as long as it takes to read all files.
pub(crate) fn mend(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let tree = directory.join(TREE_DIR);
    let manifest = match manifest::check(&tree) {
        Ok(Some(manifest)) => manifest,
        Err(error) if error.kind() != io::ErrorKind::InvalidData => return Err(error),
        _ => return Ok(vec![Path::new(TREE_DIR).join(lsm_tree::file::CURRENT_VERSION_FILE)]),
    };
    let mut damaged = Vec::new();
    for (name, expected) in listed_files(&manifest)? {
        match checksum(&tree.join(&name), |_| Ok(())) {
            Ok(found) if found == expected => {}
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => damaged.push(name),
        }
    }
    let blob_files: Vec<&PathBuf> = damaged.iter().filter(|name| name.starts_with(BLOBS_FOLDER)).collect();
    if !blob_files.is_empty() {
        let metadata = some_metadata(&directory.join("stand-in"))?;
        std::fs::create_dir_all(tree.join(BLOBS_FOLDER))?;
        blob_files.into_iter().try_for_each(|name| append_metadata(&tree.join(name), &metadata))?;
    }
    Ok(damaged.into_iter().map(|name| Path::new(TREE_DIR).join(name)).collect())
}

fn listed_files(manifest: &Path) -> io::Result<Vec<Listed>> {
    let mut files = Vec::new();
    let tables = &mut &section(manifest, b"tables")?[..];
    for _level in 0..u8::from_le_bytes(next(tables)?) {
        for _run in 0..u8::from_le_bytes(next(tables)?) {
            for _table in 0..u32::from_le_bytes(next(tables)?) {
                files.push(next_file(tables, TABLES_FOLDER)?);
                let _seqno: [u8; 8] = next(tables)?;
            }
        }
    }
    let blob_files = &mut &section(manifest, b"blob_files")?[..];
    for _file in 0..u32::from_le_bytes(next(blob_files)?) {
        files.push(next_file(blob_files, BLOBS_FOLDER)?);
    }
    Ok(files)
}

fn next_file(input: &mut &[u8], folder: &str) -> io::Result<Listed> {
    let id = u64::from_le_bytes(next(input)?);
    let _checksum_type: [u8; 1] = next(input)?;
    Ok((Path::new(folder).join(id.to_string()), u128::from_le_bytes(next(input)?)))
}

fn next<const BYTES: usize>(input: &mut &[u8]) -> io::Result<[u8; BYTES]> {
    let mut bytes = [0; BYTES];
    input.read_exact(&mut bytes).map(|()| bytes)
}

fn section(file: &Path, name: &[u8]) -> io::Result<Vec<u8>> {
    let archive = sfa::Reader::new(file).map_err(sfa_error)?;
    let missing = || io::Error::other(format!("{} has no section {}", file.display(), name.escape_ascii()));
    let mut bytes = Vec::new();
    archive.toc().section(name).ok_or_else(missing)?.reader(file)?.read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// The metadata of a blob file, from a new tree in `scratch`. Its only value is smaller than any that a broker puts into
/// such a file, so lsm-tree never counts all its bytes as dead.
fn some_metadata(scratch: &Path) -> io::Result<Vec<u8>> {
    let config = Config::new(scratch, SequenceNumberCounter::default(), SequenceNumberCounter::default());
    let separated = KvSeparationOptions::default().separation_threshold(1);
    let tree = config.with_kv_separation(Some(separated)).open().map_err(io_error)?;
    tree.insert("key", "value", 0);
    tree.flush_active_memtable(0).map_err(io_error)?;
    let version = tree.current_version();
    let file =
        version.blob_files.iter().next().ok_or_else(|| io::Error::other("lsm-tree wrote no blob file"))?;
    section(file.path(), b"meta")
}

/// Keeps the values that are left at their offsets.
fn append_metadata(path: &Path, metadata: &[u8]) -> io::Result<()> {
    let mut file = File::options().write(true).create(true).truncate(false).open(path)?;
    file.seek(SeekFrom::End(0))?;
    let mut archive = sfa::Writer::from_writer(file);
    archive.start("meta")?;
    archive.write_all(metadata)?;
    archive.finish().map_err(sfa_error)
}

fn sfa_error(error: sfa::Error) -> io::Error {
    match error {
        sfa::Error::Io(error) => error,
        error => io::Error::other(format!("{error:?}")),
    }
}
