//! Checks the successive holders of one lock or shard.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

#[derive(Default)]
pub struct Holders {
    /// The latest holder's token, and until when its lease is certain to run.
    latest: Mutex<Option<(u64, Instant)>>,
    /// The token of each guarded write, by its position.
    writes: Mutex<BTreeMap<u64, u64>>,
}

impl Holders {
    /// Fails if this holder has a lease while another has one, or after one with a higher token had.
    pub fn holds(&self, token: u64, lease_left: impl FnOnce() -> Duration) {
        let mut latest = self.latest.lock();
        // The lease runs at some moment between these two.
        let (before, left, after) = (Instant::now(), lease_left(), Instant::now());
        if left.is_zero() {
            return;
        }
        if let Some((other, until)) = latest.filter(|(other, _)| *other != token) {
            assert!(other < token, "token {token} has a lease after token {other}");
            assert!(
                until <= after,
                "tokens {other} and {token} have leases at once, for {:?}",
                until - after
            );
        }
        *latest = Some((token, before + left));
    }

    /// Must precede the release.
    pub fn releases(&self, token: u64) {
        if let Some((_, until)) = self.latest.lock().as_mut().filter(|(latest, _)| *latest == token) {
            *until = Instant::now().min(*until);
        }
    }

    /// Fails if the partition has taken a write with a lower token after one with a higher token.
    pub fn wrote(&self, token: u64, position: u64) {
        let mut writes = self.writes.lock();
        writes.insert(position, token);
        let (before, after) = (writes.range(..position).next_back(), writes.range(position + 1..).next());
        assert!(
            before.is_none_or(|(_, earlier)| *earlier <= token)
                && after.is_none_or(|(_, later)| token <= *later),
            "token {token} wrote at position {position}, between {before:?} and {after:?}"
        );
    }
}
