//! A flipped bit in the synced part of a broker's WAL.
//!
//! A damaged last write cannot be told from a torn one, so the bit is before the last write, and also before
//! the one preceding it. With those two after it, the broker must refuse to start, and name the file. Then
//! the bit is put back, and the broker must start.

use std::path::PathBuf;

use evenkeel_raft_storage::last_write;
use evenkeel_raft_storage::testing::faulty_disk::FaultyDisk;

use crate::rng::SeededRng;

pub struct FlippedBit {
    pub node: usize,
    pub file: PathBuf,
    pub offset: usize,
    mask: u8,
    /// The byte as it is now.
    byte: u8,
}

impl FlippedBit {
    /// Flips a bit anywhere in the WAL except in a segment's last two writes. `None` if there is nothing
    /// else.
    pub fn flip(node: usize, disk: &FaultyDisk, rng: &mut SeededRng) -> Option<Self> {
        let files: Vec<PathBuf> = disk.files().into_iter().filter(|file| is_segment(file)).collect();
        let index = rng.index(files.len());
        let file = files.get(index)?.clone();
        let mut content = disk.content(&file)?;
        // A segment's preallocated space holds nothing that could be damaged. A running broker may not have
        // synced its last write: if a crash lost it, the write before it would be the last.
        let end = last_write(&content[..last_write(&content)?])?;
        let (offset, mask) = (rng.index(end), 1 << rng.index(8));
        content[offset] ^= mask;
        let byte = content[offset];
        disk.set_content(&file, content);
        Some(Self { node, file, offset, mask, byte })
    }

    /// Whether the flipped bit is still in the WAL: segments are deleted once nothing in them is needed.
    pub fn is_present(&self, disk: &FaultyDisk) -> bool {
        disk.content(&self.file).is_some_and(|content| content.get(self.offset) == Some(&self.byte))
    }

    /// Puts the bit back.
    pub fn undo(&self, disk: &FaultyDisk) {
        if let Some(mut content) = disk.content(&self.file).filter(|_| self.is_present(disk)) {
            content[self.offset] ^= self.mask;
            disk.set_content(&self.file, content);
        }
    }
}

fn is_segment(file: &std::path::Path) -> bool {
    file.extension().is_some_and(|extension| extension == "log")
}
