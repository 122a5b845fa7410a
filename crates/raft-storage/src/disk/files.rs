//! Durable operations on small files and directories.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

use super::private;

/// Writes the file under a temporary name, syncs and renames it, so that it appears complete or not at all.
pub(crate) fn write_atomically(dir: &Path, name: &str, content: &[u8]) -> io::Result<()> {
    let unfinished = dir.join(format!("{name}.new"));
    let mut file = private::writing().truncate(true).open(&unfinished)?;
    file.write_all(content)?;
    file.sync_all()?;
    std::fs::rename(&unfinished, dir.join(name))?;
    sync_dir(dir)
}

/// Creates or removes, durably, a file whose mere presence is the flag.
pub(crate) fn set_flag(dir: &Path, name: &str, set: bool) -> io::Result<()> {
    let path = dir.join(name);
    if set {
        private::writing().truncate(true).open(path)?;
    } else {
        remove_file(&path)?;
    }
    sync_dir(dir)
}

/// The file's content; `None` if there is no such file.
pub(crate) fn read_if_present(path: &Path) -> io::Result<Option<Vec<u8>>> {
    default_if_missing(std::fs::read(path).map(Some))
}

/// Removes the file, if it exists.
pub(crate) fn remove_file(path: &Path) -> io::Result<()> {
    default_if_missing(std::fs::remove_file(path))
}

/// Removes the directory and everything in it, if it exists.
pub(crate) fn remove_dir(dir: &Path) -> io::Result<()> {
    default_if_missing(std::fs::remove_dir_all(dir))
}

/// Whether the directory exists and is not empty.
pub(crate) fn has_entries(dir: &Path) -> io::Result<bool> {
    default_if_missing(std::fs::read_dir(dir).map(|mut entries| entries.next().is_some()))
}

pub(crate) fn sync_dir(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

fn default_if_missing<T: Default>(result: io::Result<T>) -> io::Result<T> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        result => result,
    }
}
