//! Reads an input whole, up to a limit.

use std::collections::btree_map::{BTreeMap, Entry};
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use crate::{Error, decode};

/// What each pipe held, by device and inode. It has one entry for each pipe that the user named.
static PIPES: Mutex<BTreeMap<(u64, u64), Vec<u8>>> = Mutex::new(BTreeMap::new());

/// Reads a text file of at most `bytes_max` bytes, and [decodes](decode) it.
///
/// A pipe, such as the shell's `<(command)`, yields its content only once. Later calls for the same pipe
/// return what the first one read. Other files are read again on each call.
///
/// # Errors
/// If the file cannot be read, is too large or is not text.
pub fn read_text(path: impl AsRef<Path>, bytes_max: u64) -> Result<String, Error> {
    let path = path.as_ref();
    let metadata = fs::metadata(path)?;
    if !metadata.file_type().is_fifo() {
        return Ok(decode(&read_bytes(File::open(path)?, bytes_max)?)?.into_owned());
    }
    let id = (metadata.dev(), metadata.ino());
    // The lock is held during the read, so that two threads do not each get a part of the content.
    let mut pipes = PIPES.lock().unwrap_or_else(PoisonError::into_inner);
    let bytes = match pipes.entry(id) {
        Entry::Occupied(known) => known.into_mut(),
        Entry::Vacant(unread) => unread.insert(read_bytes(File::open(path)?, bytes_max)?),
    };
    Ok(decode(bytes)?.into_owned())
}

/// Reads all of `input` unchanged.
///
/// # Errors
/// [`Error::TooLarge`] as soon as one byte more than `bytes_max` has arrived, even from an endless input.
pub fn read_bytes(input: impl Read, bytes_max: u64) -> Result<Vec<u8>, Error> {
    let mut bytes = Vec::new();
    input.take(bytes_max.saturating_add(1)).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > bytes_max {
        return Err(Error::TooLarge { bytes_max });
    }
    Ok(bytes)
}
