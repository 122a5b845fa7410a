//! How long the WAL's syncs take.

use std::time::Duration;

/// A sync that takes longer is slow. The alert `EvenkeelSlowFsync` has the same limit.
pub const SLOW_SYNC: Duration = Duration::from_millis(100);

/// The syncs of some period.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Syncs {
    pub count: u32,
    /// How many took longer than [`SLOW_SYNC`].
    pub slow: u32,
    /// Of all together.
    pub time: Duration,
}

impl Syncs {
    pub fn add(&mut self, took: Duration) {
        self.count = self.count.saturating_add(1);
        self.slow = self.slow.saturating_add(u32::from(took > SLOW_SYNC));
        self.time += took;
    }
}
