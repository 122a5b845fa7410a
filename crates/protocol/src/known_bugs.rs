//! Planted bugs of pools. Each removes one safety rule, and is dormant until it is enabled by name.
//!
//! Compiled only with the feature `known-bugs`, which only the simulation enables. They are here because the
//! client and the controller have no other crate in common.

use std::sync::atomic::{AtomicU8, Ordering};

/// The bugs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum PoolBug {
    /// A heartbeat that does not decline a shard counts as its release.
    SilenceReleases = 1,
    /// A member loads a grant that it has released, if an assignment still has it.
    ReloadReleased,
    /// A member follows an assignment that is older than one it has seen.
    FollowOldAssignment,
    /// A member keeps its shards until it hears that it has expired.
    OutliveLease,
}

impl PoolBug {
    /// All of them, with the names that wake them.
    pub const ALL: [(Self, &str); 4] = [
        (Self::SilenceReleases, "silence-releases"),
        (Self::ReloadReleased, "reload-released"),
        (Self::FollowOldAssignment, "follow-old-assignment"),
        (Self::OutliveLease, "outlive-lease"),
    ];

    /// Gives this process the bug from now on.
    pub fn wake(self) {
        AWAKE.store(self as u8, Ordering::SeqCst);
    }

    /// Whether this process has the bug.
    pub fn is_awake(self) -> bool {
        AWAKE.load(Ordering::Relaxed) == self as u8
    }
}

static AWAKE: AtomicU8 = AtomicU8::new(0);
