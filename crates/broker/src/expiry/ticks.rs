//! Advances one partition's clock and proposes its ticks, during one leadership.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use evenkeel_cluster::Quorum;
use evenkeel_protocol::internal::v1::{self as pb, outcome::Outcome};
use evenkeel_protocol::{PartitionId, TTL_MS, has_bug};
use evenkeel_raft_storage::{DEADLINE_MARGIN_MS, Deadline};
use tokio::sync::watch;
use tokio::time::timeout;

use super::clock_credit::{ClockCredit, Readings};
use super::clock_lag::ClockLag;
use super::next_deadline::NextDeadline;
use crate::disk::free_space::{FreeSpace, Headroom};
use crate::replica::unlogged_time::{ProposedTicks, tick_command};
use crate::replica::{Replica, WriteResponse};
use crate::{clock, metric_definitions as metric};

/// A broker's clock credit can hold two intervals, so a partition that skips a round loses no time.
pub const ROUND_INTERVAL: Duration = Duration::from_millis(240);
/// Most keys in one tick. All partitions' writes wait while it is applied.
const KEYS_MAX: usize = 128;
/// No later write gets a deadline within this time.
const HORIZON_MS: u64 = *TTL_MS.start() + DEADLINE_MARGIN_MS;

pub struct Round {
    pub began: Instant,
    pub readings: Readings,
}

/// Why ticks stopped during a leadership. The next round starts them again.
#[derive(Debug, thiserror::Error)]
enum TickError {
    #[error("deadlines cannot be read: {0}")]
    Storage(#[from] std::io::Error),
    /// Usual while the leader changes.
    #[error("a tick was not applied: {0:?}")]
    NotApplied(Option<Box<WriteResponse>>),
}

pub struct Ticks {
    replica: Arc<Replica>,
    free_space: FreeSpace,
    /// The partition's clock, with the unlogged time.
    clock_ms: u64,
    next: NextDeadline,
    /// The leader's clock and the partition's, when ticks began.
    began: (Instant, u64),
    lag: ClockLag,
}

impl Ticks {
    pub fn new(replica: Arc<Replica>, free_space: FreeSpace) -> Self {
        Self {
            replica,
            free_space,
            clock_ms: 0,
            next: Default::default(),
            began: (clock::now(), 0),
            lag: Default::default(),
        }
    }

    /// Returns when the leadership ends, no record has a TTL, or a tick has failed.
    pub async fn run(mut self, rounds: watch::Receiver<Arc<Round>>) -> PartitionId {
        let partition = self.replica.partition();
        if let Some(scope) = self.replica.leader_scope() {
            tokio::select! {
                () = scope.ended() => {}
                ended = Box::pin(self.follow(rounds)) => match ended {
                    Ok(()) => {}
                    Err(error @ TickError::Storage(_)) => tracing::warn!(%partition, "{error}"),
                    Err(error @ TickError::NotApplied(_)) => tracing::debug!(%partition, "{error}"),
                },
            }
        }
        partition
    }

    async fn follow(&mut self, mut rounds: watch::Receiver<Arc<Round>>) -> Result<(), TickError> {
        let replica = self.replica.clone();
        let Some(epoch) = replica.leads() else { return Ok(()) };
        if !replica.has_caught_up().await {
            return Ok(());
        }
        if has_bug!(RestartTtlOnElection) {
            let restart = pb::Tick { from: replica.reader().clock_ms(), ..pb::Tick::default() };
            replica.write(vec![tick_command(restart)], drop).await;
        }
        let leader_clock = replica.start_clock(epoch);
        self.clock_ms = leader_clock.advance(0);
        self.began = (clock::now(), self.clock_ms);
        // The first scan finds those that were set until now.
        replica.reader().take_earliest_new_deadline();
        self.next = NextDeadline::unknown(self.clock_ms);
        // The time of an earlier leader's ticks ends before this leader's first round.
        let (mut credits, mut advanced_at) = (ClockCredit::default(), None);
        let mut pause = Duration::MAX;
        while replica.reader().expiring() > 0 && self.free_space.headroom() != Headroom::Exhausted {
            if let Ok(changed) = timeout(pause, rounds.changed()).await {
                if changed.is_err() {
                    break;
                }
                let round = Arc::clone(&rounds.borrow_and_update());
                match leader_clock.proposed_ticks() {
                    ProposedTicks::Failed => return Err(TickError::NotApplied(None)),
                    ProposedTicks::Applied if Some(round.began) >= advanced_at => {
                        self.clock_ms = leader_clock.advance(self.spend(&mut credits, &round));
                        advanced_at = Some(clock::now());
                        self.record_lag();
                    }
                    // Time stands still while nothing commits, because no TTL can be renewed.
                    ProposedTicks::Applied | ProposedTicks::InFlight => {}
                }
            }
            let began = clock::now();
            let due = self.take_due().await?;
            if !due.is_empty() || self.must_log_time() {
                Box::pin(self.tick(due)).await?;
            }
            // While more records are due, pause for as long as this tick took, which leaves half of the time to
            // clients.
            pause = if self.next.may_be_due(self.clock_ms) { clock::now() - began } else { Duration::MAX };
        }
        Ok(())
    }

    fn spend(&self, credits: &mut ClockCredit, round: &Round) -> u64 {
        if has_bug!(TrustLeaderClock) {
            return credits.spend(&round.readings, &Quorum::of([self.replica.node()]));
        }
        credits.spend(&round.readings, self.replica.replica_set().quorum())
    }

    /// Whether another round would exceed the limit. A transfer may end the leadership before that round.
    fn must_log_time(&self) -> bool {
        let limit = if self.replica.is_transferring() {
            0
        } else {
            self.next.unlogged_ms_max(self.replica.partition())
        };
        self.replica.unlogged_ms() > limit.saturating_sub(ROUND_INTERVAL.as_millis() as u64)
    }

    fn record_lag(&mut self) {
        let elapsed_ms = (clock::now() - self.began.0).as_millis() as u64;
        self.lag.record(self.clock_ms, elapsed_ms.saturating_sub(self.clock_ms - self.began.1));
    }

    async fn tick(&mut self, due: Vec<Deadline>) -> Result<(), TickError> {
        let (deadlines, keys): (Vec<u64>, _) = due.into_iter().unzip();
        let response = self.replica.tick(keys).await;
        let Some(WriteResponse::Outcome(pb::Outcome { outcome: Some(Outcome::Applied(applied)) })) = response
        else {
            return Err(TickError::NotApplied(response.map(Box::new)));
        };
        self.record_lag();
        let due = deadlines.into_iter().zip(applied.values).zip(applied.results);
        let expired = due.filter(|(_, result)| result.existed && result.version == 0);
        metric::expired(expired.map(|((deadline, ttl_ms), _)| {
            let written_ms = deadline.saturating_sub(DEADLINE_MARGIN_MS + ttl_ms.unsigned_abs());
            Duration::from_millis(
                self.clock_ms - deadline + DEADLINE_MARGIN_MS + self.lag.lost_since(written_ms),
            )
        }));
        Ok(())
    }

    async fn take_due(&mut self) -> std::io::Result<Vec<Deadline>> {
        let now = self.clock_ms;
        if let Some(deadline) = self.replica.reader().take_earliest_new_deadline() {
            self.next.note_set(deadline, now);
        }
        if !self.next.may_be_due(now) {
            return Ok(Vec::new());
        }
        let mut horizon = now + HORIZON_MS;
        let mut due = self.scan(self.next.swept.clone(), horizon, KEYS_MAX).await?;
        let mut later = due.split_off(due.partition_point(|(deadline, _)| *deadline <= now));
        if let Some(last) = due.get(KEYS_MAX - 1) {
            self.next.swept = last.clone();
            return Ok(due);
        }
        if let Some(far) = self.next.far_horizon(now).filter(|_| later.is_empty()) {
            later = self.scan((horizon, Bytes::new()), far, 1).await?;
            horizon = far;
        }
        self.next.swept = (later.first().map_or(horizon, |(deadline, _)| *deadline), Bytes::new());
        Ok(due)
    }

    async fn scan(&self, after: Deadline, before: u64, limit: usize) -> std::io::Result<Vec<Deadline>> {
        self.replica
            .reader()
            .off_runtime(move |reader| reader.deadlines(&after, before, limit))
            .await
            .flatten()
    }
}
