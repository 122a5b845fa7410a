//! Takes over a run whose owner has died or has released it.
//!
//! A live owner changes the active run's record every 200 ms. It cannot while the system group has no leader,
//! but does as soon as there is one again. Every gateway polls the record, and claims it by compare-and-set
//! once it is stale.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::journal::Journal;
use super::model::ActiveRun;
use super::owner::Owner;
use crate::metric_definitions;
use crate::system_store::{SystemStoreError, Versioned};

/// How often a gateway polls for an active run.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The same while another gateway owns a run, or while that is unknown.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// An owner is replaced after missing three heartbeats. With the poll before that, a takeover takes under a
/// second.
pub(super) const OWNER_TIMEOUT: Duration = Duration::from_millis(700);
/// The most of [`OWNER_TIMEOUT`] that may pass in slow polls. The system group may have been leaderless, or
/// may be far away.
const UNOBSERVED_MAX: Duration = Duration::from_millis(400);

/// How long the active run's record has been unchanged. Pure.
#[derive(Clone, Copy, Debug)]
struct Staleness {
    run: u64,
    version: u64,
    polled_at: Instant,
    age: Duration,
}

impl Staleness {
    /// The staleness after a poll has found this run and version. Versions start at 1 with each run.
    fn after(before: Option<Self>, run: u64, version: u64, now: Instant) -> Self {
        let age = match before.filter(|before| (before.run, before.version) == (run, version)) {
            None => Duration::ZERO,
            Some(Self { polled_at, age, .. }) => {
                let most = UNOBSERVED_MAX.max(age + FAST_POLL_INTERVAL);
                most.min(age + now.saturating_duration_since(polled_at))
            }
        };
        Self { run, version, polled_at: now, age }
    }

    fn is_expired(&self) -> bool {
        self.age >= OWNER_TIMEOUT
    }
}

/// Takes over orphaned runs until the gateway stops. The same polls keep the metric of an active run current.
pub(super) async fn watch(owner: Arc<Owner>) {
    let mut staleness: Option<Staleness> = None;
    // The first poll is urgent: this gateway may have owned a run before it restarted.
    let mut has_polled = false;
    while !owner.stopping.is_cancelled() {
        let interval = if has_polled && staleness.is_none() { POLL_INTERVAL } else { FAST_POLL_INTERVAL };
        tokio::select! {
            () = owner.stopping.cancelled() => return,
            () = sleep(interval) => {}
        }
        if owner.is_executing() {
            metric_definitions::rebalance_active(true);
            staleness = None;
            continue;
        }
        if !owner.topology().has_system_leader() {
            continue;
        }
        let active = match owner.runs.active().await {
            Ok(active) => active,
            Err(error) => {
                tracing::debug!("could not poll for an active rebalance: {error}");
                continue;
            }
        };
        metric_definitions::rebalance_active(active.is_some());
        has_polled = true;
        let before = staleness.take();
        let Some(active) = active else { continue };
        let now = Staleness::after(before, active.value.id, active.version, Instant::now());
        if active.value.owner.is_empty() || now.is_expired() {
            take_over(&owner, active).await;
        } else {
            staleness = Some(now);
        }
    }
}

async fn take_over(owner: &Arc<Owner>, orphan: Versioned<ActiveRun>) {
    let id = orphan.value.id;
    // Claim the run before reading its journal, so that nobody else appends to it.
    let claimed = match claim(owner, orphan).await {
        Ok(claimed) => claimed,
        Err(error) if error.is_conflict() => return,
        Err(error) => return tracing::warn!(run = id, "could not take over the rebalance: {error}"),
    };
    // Start the heartbeats now: reading the run may take longer than the owner timeout.
    let journal = Journal::start(owner.runs.clone(), claimed);
    let because = match owner.runs.load(id).await {
        Ok(Some(run)) => {
            tracing::warn!(run = id, "the owner of this rebalance is gone: taking over");
            return owner.execute(run, journal);
        }
        Ok(None) => "its plan is missing".to_owned(),
        // Until it is cancelled, leave it to a gateway of the version that wrote it.
        Err(error @ SystemStoreError::Unreadable { .. }) if journal.cancelled.is_cancelled() => {
            error.to_string()
        }
        // The heartbeats end, and the run is taken over again.
        Err(error) => {
            return tracing::warn!(
                run = id,
                "could not read the rebalance; retrying until it is cancelled: {error}"
            );
        }
    };
    tracing::error!(run = id, "abandoning this rebalance: {because}");
    if journal.abandon().await.is_ok()
        && let Err(error) = owner.runs.delete_run(id).await
    {
        tracing::warn!(run = id, "could not delete the abandoned rebalance: {error}");
    }
}

async fn claim(
    owner: &Owner,
    orphan: Versioned<ActiveRun>,
) -> Result<Versioned<ActiveRun>, SystemStoreError> {
    let ActiveRun { id, beat, cancel_requested, .. } = orphan.value;
    // The previous owner may have died before it saw the cancel marker.
    let cancel_requested = cancel_requested || owner.runs.is_cancel_requested(id).await?;
    let value = ActiveRun { id, owner: owner.name.clone(), beat: beat + 1, cancel_requested };
    let version = owner.runs.change_active(&value, orphan.version).await?;
    Ok(Versioned { value, version })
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
    fn earlier_runs_do_not_expire_an_owner() {
        let mut now = Instant::now();
        let mut staleness = None;
        for run in 0..20 {
            let after = Staleness::after(staleness, run, 1, now);
            assert!(!after.is_expired(), "run {run}");
            staleness = Some(after);
            now += FAST_POLL_INTERVAL;
        }
    }
}
