//! Free space on a disk.

use std::io;
use std::path::Path;

/// Space on a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// Bytes that the broker may still use.
    pub free_bytes: u64,
    /// Total size.
    pub size_bytes: u64,
}

impl DiskSpace {
    /// The space on the disk that holds this path.
    pub(crate) fn of(path: &Path) -> io::Result<Self> {
        let disk = rustix::fs::statvfs(path)?;
        // Space reserved for root is of no use to a broker.
        Ok(Self {
            free_bytes: disk.f_bavail.saturating_mul(disk.f_frsize),
            size_bytes: disk.f_blocks.saturating_mul(disk.f_frsize),
        })
    }
}
