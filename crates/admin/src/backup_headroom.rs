//! Keeps backups from filling a file system that a broker may share. `deploy` checks a machine by the same rule.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::fstatvfs;

/// Four times the default of `data.free_bytes_min`, so that a broker can still compact.
const HEADROOM_BYTES_MAX: u64 = 2 << 30;
/// Where an installed broker has its data.
const BROKER_HOME: &str = "/var/lib/evenkeel";
const BYTES_BETWEEN_CHECKS: u64 = 1 << 20;

/// Writes a file, and fails as on a full disk before it takes the file system's headroom.
pub struct SparingWriter<'a> {
    file: &'a File,
    /// Whether a broker may share the file system. Otherwise it may be filled.
    is_shared: bool,
    /// How much the last check has allowed that is not written yet.
    allowed_bytes: u64,
}

impl<'a> SparingWriter<'a> {
    /// For a `file` in a `directory` of backups, which grows unattended. Only a mount point has a volume to itself.
    pub fn new(file: &'a File, directory: &Path) -> Self {
        let single = Self::for_single(file);
        Self { is_shared: single.is_shared || is_beside(file, &directory.join("..")), ..single }
    }

    /// For a `file` that the operator has named. It spares only the disk of an installed broker.
    pub fn for_single(file: &'a File) -> Self {
        Self { file, is_shared: is_beside(file, Path::new(BROKER_HOME)), allowed_bytes: 0 }
    }
}

/// Fails if a backup could not even begin in this directory for lack of space. Neither the directory nor the broker has to
/// exist yet. A file system that does not report its space passes.
pub fn check_directory(directory: &Path) -> io::Result<()> {
    let Ok(opened) = File::open(nearest_existing(directory)) else { return Ok(()) };
    let Some([size, free]) = size_and_free_bytes(&opened) else { return Ok(()) };
    let neighbours = [&directory.join(".."), Path::new(BROKER_HOME)];
    if neighbours.iter().any(|path| is_beside(&opened, nearest_existing(path))) {
        return check(size, free.saturating_sub(BYTES_BETWEEN_CHECKS));
    }
    if size > 0 && free == 0 {
        return Err(io::Error::new(
            io::ErrorKind::StorageFull,
            "its file system is full; enlarge it, or move old backups away",
        ));
    }
    Ok(())
}

fn nearest_existing(path: &Path) -> &Path {
    path.ancestors().find(|path| path.exists()).unwrap_or(path)
}

fn size_and_free_bytes(file: &File) -> Option<[u64; 2]> {
    let space = fstatvfs(file).ok()?;
    Some([space.f_blocks, space.f_bavail].map(|blocks| blocks.saturating_mul(space.f_frsize)))
}

/// Whether both are on one file system.
fn is_beside(file: &File, path: &Path) -> bool {
    file.metadata().is_ok_and(|file| path.metadata().is_ok_and(|other| file.dev() == other.dev()))
}

impl Write for SparingWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = bytes.len() as u64;
        if self.is_shared
            && length > self.allowed_bytes
            && let Some([size, free]) = size_and_free_bytes(self.file)
        {
            let wanted = length.max(BYTES_BETWEEN_CHECKS);
            check(size, free.saturating_sub(wanted))?;
            self.allowed_bytes = wanted;
        }
        self.allowed_bytes = self.allowed_bytes.saturating_sub(length);
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// Fails if a file system of `size` bytes would have too few `left`.
fn check(size: u64, left: u64) -> io::Result<()> {
    let headroom = (size / 4).min(HEADROOM_BYTES_MAX);
    if left >= headroom {
        return Ok(());
    }
    let problem = format!(
        "no space for backups, which leave {} MiB of this file system free for brokers; free space, move old backups \
         away, or mount another disk on the directory",
        headroom >> 20
    );
    Err(io::Error::new(io::ErrorKind::StorageFull, problem))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quarter_stays_free_up_to_two_gibibytes() {
        // Some network file systems report no size.
        for (size, left, is_allowed) in [
            (4_000, 1_000, true),
            (4_000, 999, false),
            (99_000, 2_048, true),
            (99_000, 2_047, false),
            (0, 0, true),
        ] {
            assert_eq!(check(size << 20, left << 20).is_ok(), is_allowed, "{left} of {size} MiB");
        }
    }
}
