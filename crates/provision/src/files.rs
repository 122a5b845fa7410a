//! Reads, compares, locks, edits and atomically replaces the files of a folder or a machine.

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use evenkeel_admin::atomic_file::{self, AtomicFile, Mode};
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

    fn exactly(self) -> Mode {
        Mode::Exact { bits: self.mode, user: self.user, group: self.group }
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
    if has_content(path, content.as_ref()) {
        return Ok(());
    }
    fs::create_dir_all(atomic_file::directory_of(path))
        .and_then(|()| atomic_file::replace(path, content.as_ref(), access.exactly()))
        .map_err(|error| failed(path, error))
}

/// Changes a file that people edit too. `change` gets its present text, which is empty if there is no file.
pub fn edit(
    path: &Path,
    access: Access,
    mut change: impl FnMut(&str) -> Result<String, Error>,
) -> Result<(), Error> {
    let changed = || change(&read_if_present(path)?.unwrap_or_default()).map(Some);
    atomic_file::edit(path, access.exactly(), changed).map_err(|error| failed(path, error))?
}

/// What the files that people edit held when a command began. The command works from that for a long time, so it must not
/// write its result over a later edit.
pub struct Originals(BTreeMap<PathBuf, Option<Vec<u8>>>);

impl Originals {
    /// Call it before the files are read.
    pub fn of(paths: impl IntoIterator<Item = PathBuf>) -> Self {
        Self(paths.into_iter().map(|path| (path.clone(), Self::content(&path))).collect())
    }

    /// Whoever needs a file reports that it cannot be read.
    fn content(path: &Path) -> Option<Vec<u8>> {
        atomic_file::content_of(path).ok().flatten()
    }

    /// Fails if somebody else has changed one of the files.
    pub fn check(&self) -> Result<(), Error> {
        match self.0.iter().find(|(path, original)| Self::content(path) != **original) {
            Some((path, _)) => Err(Error::Edited(path.clone())),
            None => Ok(()),
        }
    }

    /// As [`write()`], but only while [`Self::check`] passes.
    pub fn write(&mut self, path: &Path, text: &str, access: Access) -> Result<(), Error> {
        atomic_file::edit(path, access.exactly(), || self.check().map(|()| Some(text.to_owned())))
            .map_err(|error| failed(path, error))??;
        if let Some(original) = self.0.get_mut(path) {
            *original = Some(text.into());
        }
        Ok(())
    }
}

/// Copies a program. It replaces a link at `to`, whose target may be a package's file or another version.
pub fn copy(from: &Path, to: &Path, access: Access) -> Result<(), Error> {
    if are_same(from, to) {
        return Ok(());
    }
    let mut source = File::open(from).map_err(|error| failed(from, error))?;
    let directory = atomic_file::directory_of(to);
    let copied = fs::create_dir_all(directory).and_then(|()| {
        let file = AtomicFile::create(directory, ".tmp", "", access.exactly())?;
        io::copy(&mut source, &mut file.as_file())?;
        file.commit(to)
    });
    copied.map_err(|error| failed(to, error))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_does_not_write_over_a_later_edit() {
        let directory = tempfile::tempdir().unwrap();
        let [tokens, absent] = ["tokens", "absent"].map(|name| directory.path().join(name));
        for edited in [&tokens, &absent] {
            let mut originals = Originals::of([tokens.clone(), absent.clone()]);
            originals.write(&tokens, "first", Access::PUBLIC).unwrap();
            originals.write(&tokens, "second", Access::PUBLIC).unwrap();
            fs::write(edited, "by hand").unwrap();
            let refusal = originals.write(edited, "third", Access::PUBLIC).unwrap_err();
            assert!(matches!(&refusal, Error::Edited(path) if path == edited), "{refusal}");
            assert_eq!(fs::read_to_string(edited).unwrap(), "by hand");
        }
    }
}
