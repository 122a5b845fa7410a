//! Claims a job whose owner has died or has released it.
//!
//! A live owner changes the active job's record every 200 ms. It cannot while the system group has no leader,
//! but does as soon as there is one again. Every gateway polls the record, and claims it by compare-and-set
//! once it is stale.

use std::time::Duration;

use tokio::time::Instant;

use super::ledger::{ActiveJob, Ledger};
use crate::system_store::{SystemStoreError, Versioned};

/// How often a gateway polls while another gateway owns a job, or while that is unknown.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// An owner is replaced after missing three heartbeats. With the poll before that, a takeover takes under a
/// second.
pub(crate) const OWNER_TIMEOUT: Duration = Duration::from_millis(700);
/// The most of [`OWNER_TIMEOUT`] that may pass in slow polls. The system group may have been leaderless, or
/// may be far away.
const UNOBSERVED_MAX: Duration = Duration::from_millis(400);

/// How long the active job's record has been unchanged. Pure.
#[derive(Clone, Copy, Debug)]
struct Staleness {
    job: u64,
    version: u64,
    polled_at: Instant,
    age: Duration,
}

impl Staleness {
    /// The staleness after a poll has found this job and version. Versions start at 1 with each job.
    fn after(before: Option<Self>, job: u64, version: u64, now: Instant) -> Self {
        let age = match before.filter(|before| (before.job, before.version) == (job, version)) {
            None => Duration::ZERO,
            Some(Self { polled_at, age, .. }) => {
                let most = UNOBSERVED_MAX.max(age + FAST_POLL_INTERVAL);
                most.min(age + now.saturating_duration_since(polled_at))
            }
        };
        Self { job, version, polled_at: now, age }
    }

    fn is_expired(&self) -> bool {
        self.age >= OWNER_TIMEOUT
    }
}

/// What a poll found.
pub(crate) enum Polled {
    /// No job is active.
    Idle,
    /// Another gateway owns the active job.
    Owned,
    /// This gateway owns it now, and must start its heartbeats at once.
    Claimed(Versioned<ActiveJob>),
}

/// Watches the owner of the active job.
pub(crate) struct Watcher {
    ledger: Ledger,
    /// The name under which this gateway claims a job.
    name: String,
    idle_interval: Duration,
    staleness: Option<Staleness>,
    has_polled: bool,
}

impl Watcher {
    pub(crate) fn new(ledger: Ledger, name: String, idle_interval: Duration) -> Self {
        Self { ledger, name, idle_interval, staleness: None, has_polled: false }
    }

    /// The wait before the next poll. The first is urgent: this gateway may have owned a job before it
    /// restarted.
    pub(crate) fn interval(&self) -> Duration {
        if self.has_polled && self.staleness.is_none() { self.idle_interval } else { FAST_POLL_INTERVAL }
    }

    /// Called in place of a poll while this gateway executes a job.
    pub(crate) fn reset(&mut self) {
        self.staleness = None;
    }

    /// Reads the active job's record, and claims the job if it is orphaned.
    pub(crate) async fn poll(&mut self) -> Result<Polled, SystemStoreError> {
        let active = self.ledger.active().await?;
        self.has_polled = true;
        let before = self.staleness.take();
        let Some(active) = active else { return Ok(Polled::Idle) };
        let id = active.value.id;
        let now = Staleness::after(before, id, active.version, Instant::now());
        if !active.value.owner.is_empty() && !now.is_expired() {
            self.staleness = Some(now);
            return Ok(Polled::Owned);
        }
        match self.claim(active).await {
            Ok(claimed) => return Ok(Polled::Claimed(claimed)),
            Err(error) if error.is_conflict() => {}
            Err(error) => tracing::warn!(run = id, "could not take over the {}: {error}", self.ledger.kind),
        }
        Ok(Polled::Owned)
    }

    async fn claim(&self, orphan: Versioned<ActiveJob>) -> Result<Versioned<ActiveJob>, SystemStoreError> {
        let ActiveJob { id, beat, cancel_requested, .. } = orphan.value;
        // The previous owner may have died before it saw the cancel marker.
        let cancel_requested = cancel_requested || self.ledger.is_cancel_requested(id).await?;
        let value = ActiveJob { id, owner: self.name.clone(), beat: beat + 1, cancel_requested };
        let version = self.ledger.store.commit(self.ledger.change_active(&value, orphan.version)?).await?;
        Ok(Versioned { value, version })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owner_expires_after_700_ms_of_writable_time() {
        let every_100_ms: Vec<(u64, u64)> = (0..10).map(|poll| (poll * 100, 1)).collect();
        let beats: Vec<(u64, u64)> = (0..20).map(|poll| (poll * 100, poll / 3)).collect();
        // When each poll returns, in milliseconds, and which version it finds.
        let table = [
            ("dead", every_100_ms, Some(700)),
            ("alive", beats, None),
            (
                "dead, as the system group's leader",
                vec![(0, 1), (100, 1), (700, 1), (800, 1), (900, 1), (1_000, 1)],
                Some(1_000),
            ),
            (
                "alive, and that leader dead",
                vec![(0, 1), (100, 1), (700, 1), (800, 2), (900, 2), (1_000, 2)],
                None,
            ),
            (
                "dead, seen from far away",
                vec![(0, 1), (400, 1), (800, 1), (1_200, 1), (1_600, 1)],
                Some(1_600),
            ),
        ];
        let began = Instant::now();
        for (name, polls, replaced_at) in table {
            let mut staleness = None;
            let expired = polls.into_iter().find(|(ms, version)| {
                let now = began + Duration::from_millis(*ms);
                let after = Staleness::after(staleness, 1, *version, now);
                staleness = Some(after);
                after.is_expired()
            });
            assert_eq!(expired.map(|(ms, _)| ms), replaced_at, "{name}");
        }
    }

    #[test]
    fn earlier_jobs_do_not_expire_an_owner() {
        let mut now = Instant::now();
        let mut staleness = None;
        for job in 0..20 {
            let after = Staleness::after(staleness, job, 1, now);
            assert!(!after.is_expired(), "job {job}");
            staleness = Some(after);
            now += FAST_POLL_INTERVAL;
        }
    }
}
