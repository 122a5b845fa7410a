//! Counts requests, bytes and refusals for a bounded number of callers.
//!
//! Names beyond the bound share one tally. While they do, the least busy names give up their places at each rotation, so a
//! busy caller that comes late gets its own.

use std::collections::VecDeque;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use evenkeel_protocol::internal::v1::CallerRequests;
use foldhash::HashMap;
use parking_lot::RwLock;
use tonic::Code;

/// The name of a caller without valid credentials, and of everyone if authentication is off.
pub(crate) const ANONYMOUS: &str = "anonymous";
/// No token has this name, because it has a space.
const OTHERS: &str = "(other callers)";
pub(super) const NAMES_MAX: usize = 256;

/// What a caller has done since it was last counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    pub(crate) requests: u64,
    pub(crate) bytes: u64,
    pub(crate) refusals: u64,
}

impl Counts {
    /// Adds a request that has ended with this status.
    pub(crate) fn add_request(&mut self, code: Code) {
        self.requests += 1;
        let is_served = matches!(code, Code::Ok | Code::NotFound | Code::FailedPrecondition);
        // A caller that has cancelled gets no error.
        self.refusals += u64::from(!is_served && code != Code::Cancelled);
    }
}

#[derive(Default)]
struct Tally {
    requests: AtomicU64,
    bytes: AtomicU64,
    refusals: AtomicU64,
    /// The totals when the window began.
    before_window: Counts,
    /// The totals at each rotation since, oldest first.
    rotations: VecDeque<Counts>,
}

impl Tally {
    fn add(&self, counts: Counts) {
        let Counts { requests, bytes, refusals } = counts;
        for (total, count) in [(&self.requests, requests), (&self.bytes, bytes), (&self.refusals, refusals)] {
            if count > 0 {
                total.fetch_add(count, Relaxed);
            }
        }
    }

    fn totals(&self) -> Counts {
        Counts {
            requests: self.requests.load(Relaxed),
            bytes: self.bytes.load(Relaxed),
            refusals: self.refusals.load(Relaxed),
        }
    }

    fn in_window(&self) -> Counts {
        let (now, before) = (self.totals(), self.before_window);
        Counts {
            requests: now.requests - before.requests,
            bytes: now.bytes - before.bytes,
            refusals: now.refusals - before.refusals,
        }
    }

    fn has_grown_since_rotation(&self) -> bool {
        self.totals() != *self.rotations.back().unwrap_or(&self.before_window)
    }
}

/// Requests share the lock. Only a new name and a rotation take it for themselves.
pub(super) struct Callers(RwLock<Tallies>);

#[derive(Default)]
struct Tallies {
    named: HashMap<String, Tally>,
    others: Tally,
}

impl Callers {
    pub(super) fn new() -> Self {
        // So that the metrics exist from the start.
        let named = [(ANONYMOUS.to_owned(), Tally::default())].into_iter().collect();
        Self(RwLock::new(Tallies { named, others: Tally::default() }))
    }

    pub(super) fn add(&self, name: &str, counts: Counts) {
        let tallies = self.0.read();
        if let Some(tally) = tallies.find(name) {
            return tally.add(counts);
        }
        drop(tallies);
        let mut tallies = self.0.write();
        match tallies.find(name) {
            Some(tally) => tally.add(counts),
            None => tallies.named.entry(name.to_owned()).or_default().add(counts),
        }
    }

    /// Ends a bucket. The window then holds the last `buckets`, and the one that begins.
    pub(super) fn rotate(&self, buckets: usize) {
        let Tallies { named, others } = &mut *self.0.write();
        if others.has_grown_since_rotation() {
            let mut names: Vec<_> =
                named.iter().map(|(name, tally)| (tally.in_window().requests, name.clone())).collect();
            names.sort_unstable();
            for (_, name) in names.iter().take(NAMES_MAX / 4) {
                named.remove(name);
            }
        }
        for tally in named.values_mut().chain([others]) {
            tally.rotations.push_back(tally.totals());
            if tally.rotations.len() > buckets
                && let Some(oldest) = tally.rotations.pop_front()
            {
                tally.before_window = oldest;
            }
        }
    }

    /// Each caller's counts since it got its place.
    pub(super) fn totals(&self) -> Vec<CallerRequests> {
        self.0.read().list(Tally::totals)
    }

    pub(super) fn in_window(&self) -> Vec<CallerRequests> {
        let mut callers = self.0.read().list(Tally::in_window);
        callers.retain(|caller| caller.requests > 0 || caller.bytes > 0);
        callers
    }
}

impl Tallies {
    /// `None` if the name has no tally yet, and there is a place for it.
    fn find(&self, name: &str) -> Option<&Tally> {
        self.named.get(name).or_else(|| (self.named.len() >= NAMES_MAX).then_some(&self.others))
    }

    fn list(&self, counts_of: fn(&Tally) -> Counts) -> Vec<CallerRequests> {
        let others = (self.others.totals() != Counts::default()).then_some((OTHERS, &self.others));
        let tallies = self.named.iter().map(|(name, tally)| (name.as_str(), tally)).chain(others);
        let entry = |(name, tally): (&str, &Tally)| {
            let Counts { requests, bytes, refusals } = counts_of(tally);
            CallerRequests { name: name.to_owned(), requests, bytes, refusals }
        };
        tallies.map(entry).collect()
    }
}
