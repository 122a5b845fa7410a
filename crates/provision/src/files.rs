//! Reads, compares, locks and atomically replaces the files of a folder or a machine.

use std::fs::{self, File, TryLockError};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use evenkeel_admin::atomic_file::{self, Mode};
use evenkeel_input::read_text;
use ring::digest::{Context, SHA256};

use crate::error::Error;

pub const TEXT_BYTES_MAX: u64 = 16 << 20;
const CHUNK_BYTES: u64 = 1 << 20;
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A file's permissions. Without a user or a group, it gets the writer's.
#[derive(Clone, Copy)]
pub struct Access {
    pub mode: u32,
    pub user: Option<u32>,
    pub group: Option<u32>,
}

impl Access {
    pub const PUBLIC: Self = Self { mode: 0o644, user: None, group: None };
    pub const PRIVATE: Self = Self { mode: 0o600, ..Self::PUBLIC };
    pub const PROGRAM: Self = Self { mode: 0o755, ..Self::PUBLIC };

    pub fn of(path: &Path) -> Option<Self> {
        let found = path.metadata().ok()?;
        Some(Self { mode: found.mode() & 0o777, user: Some(found.uid()), group: Some(found.gid()) })
    }
}

pub fn failed(path: &Path, error: impl std::fmt::Display) -> Error {
    Error::File { path: path.to_owned(), problem: error.to_string() }
}

/// `None` if there is no such file.
pub fn read_if_present(path: &Path) -> Result<Option<String>, Error> {
    if !path.try_exists().map_err(|error| failed(path, error))? {
        return Ok(None);
    }
    read_text(path, TEXT_BYTES_MAX).map(Some).map_err(|error| failed(path, error))
}

/// The names in a directory, sorted; none if it cannot be read.
pub fn names_in(directory: &Path) -> Vec<String> {
    let entries = directory.read_dir().into_iter().flatten().flatten();
    let mut names: Vec<String> =
        entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    names.sort_unstable();
    names
}

pub fn has_content(path: &Path, content: &[u8]) -> bool {
    File::open(path).and_then(|file| are_equal(file, content)).unwrap_or(false)
}

/// Replaces a file atomically, unless it has this content already.
pub fn write(path: &Path, content: impl AsRef<[u8]>, access: Access) -> Result<(), Error> {
    if has_content(path, content.as_ref()) { Ok(()) } else { replace(path, content.as_ref(), access) }
}

pub fn copy(from: &Path, to: &Path, access: Access) -> Result<(), Error> {
    if are_same(from, to) {
        return Ok(());
    }
    replace(to, File::open(from).map_err(|error| failed(from, error))?, access)
}

fn replace(path: &Path, content: impl Read, Access { mode, user, group }: Access) -> Result<(), Error> {
    fs::create_dir_all(atomic_file::directory_of(path))
        .and_then(|()| atomic_file::replace(path, content, Mode::Exact { bits: mode, user, group }))
        .map_err(|error| failed(path, error))
}

/// Removes a file or a whole directory, if it exists.
pub fn remove(path: &Path) -> Result<(), Error> {
    match if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) } {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed(path, error)),
        _ => Ok(()),
    }
}

/// Whether both files exist, with the same content.
pub fn are_same(one: &Path, other: &Path) -> bool {
    compare(one, other).unwrap_or(false)
}

/// Whether two files have the same content.
pub fn compare(one: &Path, other: &Path) -> io::Result<bool> {
    let one = File::open(one)?;
    let other = File::open(other)?;
    let a = one.metadata()?;
    let b = other.metadata()?;
    Ok((a.dev(), a.ino()) == (b.dev(), b.ino()) || a.len() == b.len() && are_equal(one, other)?)
}

fn are_equal(mut one: impl Read, mut other: impl Read) -> io::Result<bool> {
    loop {
        let a = next_chunk(&mut one)?;
        let b = next_chunk(&mut other)?;
        if a != b || a.is_empty() {
            return Ok(a == b);
        }
    }
}

fn next_chunk(input: impl Read) -> io::Result<Vec<u8>> {
    let mut chunk = Vec::with_capacity(CHUNK_BYTES as usize);
    input.take(CHUNK_BYTES).read_to_end(&mut chunk).map(|_| chunk)
}

/// SHA-256 in hexadecimal.
pub fn digest(content: impl AsRef<[u8]>) -> String {
    hex(ring::digest::digest(&SHA256, content.as_ref()).as_ref())
}

pub fn digest_of_file(path: &Path) -> io::Result<String> {
    let mut file = File::open(path)?;
    let mut context = Context::new(&SHA256);
    loop {
        match next_chunk(&mut file)? {
            chunk if chunk.is_empty() => return Ok(hex(context.finish().as_ref())),
            chunk => context.update(&chunk),
        }
    }
}

pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Locks a file or directory until the result is dropped.
pub fn lock(path: &Path, timeout: Duration) -> Result<File, Error> {
    let file = File::open(path).map_err(|error| failed(path, error))?;
    let began = Instant::now();
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::Error(error)) => return Err(failed(path, error)),
            Err(TryLockError::WouldBlock) if began.elapsed() < timeout => {
                std::thread::sleep(LOCK_POLL_INTERVAL)
            }
            Err(TryLockError::WouldBlock) => return Err(Error::Locked(path.to_owned())),
        }
    }
}
