//! A broker's part in a cut: it reads the last change of partitions that it leads, and may hold their writes from
//! one round to the next. A hold only helps the rounds to agree, so it can be refused or end at any time.

use std::sync::Arc;
use std::time::{Duration, Instant};

use evenkeel_cluster::{FREEZE_MS_MAX, FREEZE_SCALE_MAX, freeze_scale};
use evenkeel_protocol::has_bug;
use evenkeel_protocol::internal::v1::{LastChange, LastChangesRequest, LastChangesResponse, SplitState};
use futures::future::{join_all, try_join_all};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::Status;

use super::admission::readable;
use crate::registry::Registry;
use crate::replica::{ReadRefusal, Replica};
use crate::{clock, metric_definitions};

/// The longest pause of any transfer.
const HOLD_MAX: Duration = Duration::from_millis(FREEZE_MS_MAX * FREEZE_SCALE_MAX as u64);
/// After a hold there is none for so many times its length. Even a minute that begins and ends with the longest
/// one is then held for less than a tenth.
const COOLDOWN_FACTOR: u32 = 13;

/// When a hold ends unasked: after a transfer's pause, and two round trips for the slowest broker.
fn hold_limit(write_latency: Duration, round_trip: Duration) -> Duration {
    (Duration::from_millis(FREEZE_MS_MAX) * freeze_scale(write_latency) + round_trip * 2).min(HOLD_MAX)
}

/// Where a partition last gave keys to a child, or 0. `None` unless it serves the keys that the gateway expects.
fn last_seal(split: &SplitState, doublings: u32) -> Option<u64> {
    let released = split.handovers.iter().map(|handover| handover.sealed_at).max().unwrap_or(0);
    split.serves(doublings).then_some(if split.is_sealed() { split.sealed_at } else { released })
}

/// A broker has one hold at a time, for all gateways.
#[derive(Default)]
struct Budget {
    /// Its id, and what ends it.
    hold: Option<(u64, CancellationToken)>,
    cooldown_ends: Option<Instant>,
}

impl Budget {
    fn cooldown(&self, now: Instant) -> Duration {
        self.cooldown_ends.map_or(Duration::ZERO, |ends| ends.saturating_duration_since(now))
    }

    fn try_begin(&mut self, id: u64, now: Instant) -> Option<CancellationToken> {
        let may_hold = self.hold.is_none() && self.cooldown(now).is_zero();
        may_hold.then(|| self.hold.insert((id, CancellationToken::new())).1.clone())
    }

    fn end(&mut self, held: Duration, now: Instant) {
        assert!(self.hold.take().is_some(), "a hold ends once");
        // A process that was suspended has not held writes by its own choice.
        self.cooldown_ends = Some(now + held.min(HOLD_MAX) * COOLDOWN_FACTOR);
    }
}

/// Serves the rounds of all gateways.
#[derive(Default)]
pub struct Cuts(Arc<Mutex<Budget>>);

impl Cuts {
    pub async fn round(
        &self,
        registry: &Registry,
        request: LastChangesRequest,
    ) -> Result<LastChangesResponse, Status> {
        let LastChangesRequest { partition_ids, hold, round_trip_ms, release, doublings, history } = request;
        let _release = self.release_on_drop(release);
        // Before the gates close, while leases still serve. A first round that reads later than this may be behind, but
        // then the second differs.
        let replicas = try_join_all(partition_ids.into_iter().map(|id| confirmed(registry, id))).await?;
        if hold != 0 {
            self.hold(hold, replicas.clone(), Duration::from_millis(round_trip_ms.into())).await;
        }
        let mut changes =
            last_changes(replicas.clone()).await.map_err(|error| Status::unavailable(error.to_string()))?;
        // After the read: a parent that is not sealed even now had no child that served.
        for (index, (replica, change)) in replicas.iter().zip(&mut changes).enumerate() {
            let doublings = doublings.get(index).copied().unwrap_or(0);
            let seal = last_seal(&replica.reader().split(), doublings).ok_or_else(|| {
                Status::unavailable(format!("partition {} is being split", replica.partition()))
            })?;
            // A watch resumes in a child only with its parent past the seal.
            change.position = change.position.map(|position| position.max(seal));
        }
        let histories = super::histories::read(&replicas, history.unwrap_or_default()).await?;
        let cooldown = self.0.lock().cooldown(clock::now());
        Ok(LastChangesResponse {
            changes,
            histories,
            cooldown_ms: cooldown.as_micros().div_ceil(1_000) as u32,
        })
    }

    fn release_on_drop(&self, id: u64) -> Option<DropGuard> {
        let budget = self.0.lock();
        budget.hold.as_ref().filter(|(held, _)| *held == id).map(|(_, release)| release.clone().drop_guard())
    }

    /// Returns once the writes in flight have completed, or the hold is over or refused.
    async fn hold(&self, id: u64, replicas: Vec<Arc<Replica>>, round_trip: Duration) {
        let Some(release) = self.0.lock().try_begin(id, clock::now()) else { return };
        let write_latency = replicas.iter().map(|replica| replica.write_latency()).max().unwrap_or_default();
        let (budget, (draining, mut drained)) = (Arc::clone(&self.0), mpsc::channel::<()>(1));
        tokio::spawn(async move {
            let began = clock::now();
            let held = join_all(replicas.iter().map(|replica| replica.hold_writes(draining.clone())));
            drop(draining);
            let limit = hold_limit(write_latency, round_trip);
            let _ = tokio::time::timeout(limit, release.run_until_cancelled(held)).await;
            let ended = clock::now();
            budget.lock().end(ended - began, ended);
            metric_definitions::cut_paused(ended - began);
        });
        drained.recv().await;
    }
}

async fn confirmed(registry: &Registry, partition: u32) -> Result<Arc<Replica>, Status> {
    readable(registry, partition, has_bug!(CutReadsStale), None).await.map_err(|refusal| match refusal {
        ReadRefusal::NotLeader(_) => Status::unavailable(format!("it does not lead partition {partition}")),
        ReadRefusal::Refused(refused) => Status::unavailable(refused.detail),
    })
}

async fn last_changes(replicas: Vec<Arc<Replica>>) -> std::io::Result<Vec<LastChange>> {
    let Some(reader) = replicas.first().map(|replica| replica.reader().clone()) else {
        return Ok(Vec::new());
    };
    let read = |replica: &Arc<Replica>| -> std::io::Result<LastChange> {
        let (position, applied) = replica.reader().last_change()?;
        Ok(LastChange { position, applied, term: replica.leads().map_or(0, |epoch| epoch.term) })
    };
    reader.off_runtime(move |_| replicas.iter().map(read).collect::<std::io::Result<Vec<_>>>()).await?
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::internal::v1::Handover;
    use evenkeel_protocol::internal::v1::split_state::Phase;

    use super::*;

    const MS: fn(u64) -> Duration = Duration::from_millis;

    #[test]
    fn from_the_seal_on_a_cut_needs_the_child() {
        let handovers = vec![Handover { sealed_at: 9, ..Default::default() }];
        for (split, expected) in [
            (SplitState::default(), [Some(0), None]),
            (SplitState { phase: Phase::Sealed.into(), sealed_at: 9, ..Default::default() }, [None, Some(9)]),
            (SplitState { doublings: 1, handovers, ..Default::default() }, [None, Some(9)]),
            (SplitState { phase: Phase::Waiting.into(), doublings: 1, ..Default::default() }, [None, None]),
        ] {
            assert_eq!([0, 1].map(|doublings| last_seal(&split, doublings)), expected, "{split:?}");
        }
    }

    #[test]
    fn a_hold_lasts_a_transfers_pause_and_two_round_trips() {
        for (latency, round_trip, limit) in
            [(1, 1, 92), (1, 70, 230), (70, 70, 770), (0, 4_000_000_000, 1_800)]
        {
            assert_eq!(hold_limit(MS(latency), MS(round_trip)), MS(limit), "{latency} {round_trip}");
        }
    }

    #[test]
    fn no_minute_is_held_for_more_than_a_tenth() {
        const MINUTE_MS: usize = 60_000;
        for lengths in
            [&[1][..], &[90], &[1_800], &[1_800, 3], &[700, 1_800, 20], &[1_075, 1_075, 1_075, 1_075, 1_800]]
        {
            let (began, mut budget, mut lengths) = (clock::now(), Budget::default(), lengths.iter().cycle());
            // For each millisecond, how many were held until then. Gateways ask all the time.
            let mut held = vec![0_usize];
            while held.len() < 4 * MINUTE_MS {
                let (now, so_far) = (began + MS(held.len() as u64), held[held.len() - 1]);
                if budget.try_begin(1, now).is_none() {
                    held.push(so_far);
                    continue;
                }
                assert!(budget.try_begin(2, now).is_none(), "one hold at a time");
                let length: usize = *lengths.next().unwrap();
                held.extend(so_far + 1..=so_far + length);
                budget.end(MS(length as u64), now + MS(length as u64));
            }
            let worst = held.iter().zip(&held[MINUTE_MS..]).map(|(from, to)| to - from).max().unwrap();
            assert!((MINUTE_MS / 20..=MINUTE_MS / 10).contains(&worst), "{worst} ms");
        }
    }
}
