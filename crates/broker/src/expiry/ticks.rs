//! Proposes one partition's ticks, during one leadership.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use evenkeel_cluster::Quorum;
use evenkeel_protocol::internal::v1::{self as pb, outcome::Outcome};
use evenkeel_protocol::{PartitionId, TTL_MS, has_bug};
use evenkeel_raft_storage::{Command, DEADLINE_MARGIN_MS, Deadline};
use prost::Message;
use tokio::sync::watch;
use tokio::time::timeout;

use super::clock_credit::{ClockCredit, Readings};
use super::clock_lag::ClockLag;
use crate::disk::free_space::{FreeSpace, Headroom};
use crate::replica::{Replica, WriteResponse};
use crate::{clock, metric_definitions as metric};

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
    clock_ms: u64,
    /// Nothing up to here is left. Scans begin behind it, so that they pass each tombstone once.
    swept: Deadline,
    /// The leader's clock and the partition's, when ticks began.
    began: (Instant, u64),
    lag: ClockLag,
}

impl Ticks {
    pub fn new(replica: Arc<Replica>, free_space: FreeSpace) -> Self {
        let (swept, lag) = Default::default();
        Self { replica, free_space, clock_ms: 0, swept, began: (clock::now(), 0), lag }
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
        if !self.replica.has_caught_up().await {
            return Ok(());
        }
        self.clock_ms = self.replica.reader().clock_ms();
        self.began = (clock::now(), self.clock_ms);
        // The time of an earlier leader's ticks ends before this leader's first round.
        let (mut credits, mut advanced_at) = (ClockCredit::default(), None);
        if has_bug!(RestartTtlOnElection) {
            self.tick(0).await?;
        }
        let mut pause = Duration::MAX;
        while self.replica.reader().expiring() > 0 && self.free_space.headroom() != Headroom::Exhausted {
            let mut spent = 0;
            if let Ok(changed) = timeout(pause, rounds.changed()).await {
                if changed.is_err() {
                    break;
                }
                let round = Arc::clone(&rounds.borrow_and_update());
                if Some(round.began) >= advanced_at {
                    let quorum = if has_bug!(TrustLeaderClock) {
                        Quorum::of([self.replica.node()])
                    } else {
                        self.replica.replica_set().quorum().clone()
                    };
                    spent = credits.spend(&round.readings, &quorum);
                }
            }
            if spent > 0 || self.has_backlog() {
                let began = clock::now();
                self.tick(self.clock_ms + spent).await?;
                advanced_at = if spent > 0 { Some(clock::now()) } else { advanced_at };
                // A backlog leaves half of the time to clients.
                pause = if self.has_backlog() { clock::now() - began } else { Duration::MAX };
            }
        }
        Ok(())
    }

    fn has_backlog(&self) -> bool {
        self.swept.0 <= self.clock_ms
    }

    async fn tick(&mut self, to: u64) -> Result<(), TickError> {
        let (deadlines, keys): (Vec<u64>, _) = self.take_due(to).await?.into_iter().unzip();
        let command = pb::Command {
            tick: Some(Box::new(pb::Tick { from: self.clock_ms, to, keys })),
            ..pb::Command::default()
        };
        let mut response = None;
        self.replica
            .write(vec![Command(command.encode_to_vec().into())], |given| response = Some(given))
            .await;
        let Some(WriteResponse::Outcome(pb::Outcome { outcome: Some(Outcome::Applied(applied)) })) = response
        else {
            return Err(TickError::NotApplied(response.map(Box::new)));
        };
        self.clock_ms = to;
        let elapsed_ms = (clock::now() - self.began.0).as_millis() as u64;
        self.lag.record(to, elapsed_ms.saturating_sub(to - self.began.1));
        let due = deadlines.into_iter().zip(applied.values).zip(applied.results);
        let expired = due.filter(|(_, result)| result.existed && result.version == 0);
        metric::expired(expired.map(|((deadline, ttl_ms), _)| {
            let written_ms = deadline.saturating_sub(DEADLINE_MARGIN_MS + ttl_ms.unsigned_abs());
            Duration::from_millis(to - deadline + DEADLINE_MARGIN_MS + self.lag.lost_since(written_ms))
        }));
        Ok(())
    }

    async fn take_due(&mut self, to: u64) -> std::io::Result<Vec<Deadline>> {
        if self.swept.0 > to {
            return Ok(Vec::new());
        }
        let (after, horizon) = (self.swept.clone(), self.clock_ms + HORIZON_MS);
        let read = self
            .replica
            .reader()
            .off_runtime(move |reader| reader.deadlines(&after, horizon, KEYS_MAX))
            .await;
        let mut found = read.flatten()?;
        let later = found.split_off(found.partition_point(|(deadline, _)| *deadline <= to));
        self.swept = match found.get(KEYS_MAX - 1) {
            Some(last) => last.clone(),
            None => (later.first().map_or(horizon, |(deadline, _)| *deadline), Bytes::new()),
        };
        Ok(found)
    }
}
