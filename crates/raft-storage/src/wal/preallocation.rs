//! Decides whether to write zeros ahead of the WAL's batches. Pure.
//!
//! A sync of preallocated space changes no metadata, but every byte is written twice. That pays only while
//! batches are small. It depends on the recent ones too: zeros that one small batch writes among large ones
//! would be overwritten by those.

pub(super) const PAGE_BYTES: u64 = 4096;
/// From this size on, batches extend the file by themselves. On ext4 that commits the journal, which writes
/// about as much.
const LARGE_BATCH_BYTES: u64 = 16 << 10;
/// Number of batches that the mean follows.
const RECENT_BATCHES: u64 = 8;

/// The sizes of recent batches.
pub(super) struct BatchSizes {
    large_bytes: u64,
    /// Exponentially weighted.
    mean_bytes: u64,
}

impl BatchSizes {
    /// Without a journal, extending a file writes only the page with its inode.
    pub(super) fn new(has_journal: bool) -> Self {
        Self { large_bytes: if has_journal { LARGE_BATCH_BYTES } else { PAGE_BYTES }, mean_bytes: 0 }
    }

    /// Counts a batch, and returns whether to preallocate after it.
    pub(super) fn add(&mut self, bytes: u64) -> bool {
        // Capped, so that one huge batch is soon forgotten.
        let counted = bytes.min(RECENT_BATCHES * self.large_bytes);
        self.mean_bytes = (self.mean_bytes * (RECENT_BATCHES - 1) + counted) / RECENT_BATCHES;
        bytes.max(self.mean_bytes) < self.large_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn preallocates_only_while_recent_batches_are_small() {
        let table: [(bool, &[u64], bool); 8] = [
            (true, &[400], true),
            (true, &[7_000; 20], true),
            (false, &[7_000; 20], false),
            (false, &[400; 20], true),
            (true, &[20_000], false),
            (true, &[20_000, 400], true),
            (true, &[90_000, 90_000, 90_000, 400], false),
            (true, &[64 << 20, 400], true),
        ];
        for (has_journal, batches, expected) in table {
            let mut sizes = BatchSizes::new(has_journal);
            let last = batches.iter().fold(false, |_, bytes| sizes.add(*bytes));
            assert_eq!(last, expected, "{has_journal} {batches:?}");
        }
    }
}
