//! Confirms leadership before a linearizable read.
//!
//! The leader [checks the votes](super::vote_check) of a majority. If that proves nothing, openraft's ReadIndex decides,
//! and names the leader in its refusal. With `raft.lease_reads`, a valid lease saves both.

use std::time::Duration;

use evenkeel_protocol::has_bug;
use evenkeel_protocol::internal::v1::{NotLeader, PiggybackedVotes, Refused, refused::Reason};
use evenkeel_raft_storage::TypeConfig;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{LinearizableReadError, RaftError};
use openraft::raft::linearizable_read::LinearizerOption;
use openraft::{Instant as _, ReadPolicy, ServerState};

use super::{RaftMetrics, Replica, refused};
use crate::clock;

/// The last of this many equal parts of a lease is not relied on.
const LEASE_PARTS: u32 = 8;
/// How many leases a read waits for a majority, or for a full WAL queue, before it is sent elsewhere.
const READ_LEASES: u32 = 2;
/// The longest that a read waits for committed entries to be applied.
const APPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a leader relies on an acknowledgement. Followers measure the lease by their own clocks, which may
/// run faster, and a proposal has to arrive before it ends.
pub(super) fn reliable_lease(lease: Duration) -> Duration {
    lease - lease / LEASE_PARTS
}

/// The age of the newest request that a majority has acknowledged.
pub(super) fn quorum_ack_age(metrics: &RaftMetrics) -> Option<Duration> {
    metrics.last_quorum_acked.as_ref().map(|acked| acked.elapsed())
}

/// Why a read was not served here.
#[derive(Debug)]
pub enum ReadRefusal {
    NotLeader(NotLeader),
    Refused(Refused),
}

impl Replica {
    /// Returns once this replica may serve a linearizable read from its state machine.
    pub async fn confirm_leadership(
        &self,
        piggybacked: Option<&PiggybackedVotes>,
    ) -> Result<(), ReadRefusal> {
        self.note_client();
        if self.lease_reads {
            // Heartbeats keep the lease for further reads.
            self.quiescence.note_read();
        }
        let began = clock::now();
        let mut confirmed = std::pin::pin!(self.confirm(piggybacked));
        loop {
            match tokio::time::timeout(self.lease * READ_LEASES, confirmed.as_mut()).await {
                Ok(confirmed) => return confirmed,
                // A majority responds, so the read only waits for committed entries to be applied.
                Err(_) if clock::now() - began < APPLY_TIMEOUT && self.has_recent_quorum_ack() => {}
                Err(_) => return Err(ReadRefusal::NotLeader(self.unknown_leader())),
            }
        }
    }

    /// Whether a majority has acknowledged this leader within the lease. openraft's metrics lag, so this may be
    /// `false` for a moment longer.
    pub(super) fn has_recent_quorum_ack(&self) -> bool {
        let age = quorum_ack_age(&self.raft.metrics().borrow_watched());
        age.is_some_and(|age| age < reliable_lease(self.lease))
    }

    async fn confirm(&self, piggybacked: Option<&PiggybackedVotes>) -> Result<(), ReadRefusal> {
        let open = (self.lease_reads || has_bug!(TrustStoppedClock)).then(|| self.gate.try_pass()).flatten();
        let may_use_lease =
            open.is_some() && !self.gate.is_lease_void(self.raft.metrics().borrow_watched().current_term);
        if self.leads().is_some() && has_bug!(ServeExpiredLease) {
            return Ok(());
        }
        if may_use_lease && self.metrics_show_lease() {
            return Ok(());
        }
        if self.must_step_down() {
            // Followers that were asked would keep following this leader.
            return Err(ReadRefusal::NotLeader(self.unknown_leader()));
        }
        self.await_election().await;
        if may_use_lease && self.confirm_by_lease().await? {
            return Ok(());
        }
        drop(open);
        if !self.confirm_by_votes(piggybacked).await {
            // Boxed because it is large and rarely needed.
            Box::pin(self.confirm_by_read_index()).await?;
        }
        self.metrics.read_confirmed();
        Ok(())
    }

    /// The fast path, without a message to openraft. Whatever earlier leaders acknowledged precedes the first
    /// entry of this term, and this leader has applied whatever it acknowledged itself.
    fn metrics_show_lease(&self) -> bool {
        // Also before the age is taken, since it grows with time.
        let declared = reliable_lease(self.read_lease());
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.state == ServerState::Leader
            && self.has_applied_entry_of(&metrics, metrics.current_term)
            // Checked last, so that the time spent on the other checks counts.
            && quorum_ack_age(&metrics).is_some_and(|age| age < declared.min(self.lease_for_reads()))
    }

    /// Like `ReadPolicy::LeaseRead`, which would rely on the whole lease. `false` if the lease has expired.
    async fn confirm_by_lease(&self) -> Result<bool, ReadRefusal> {
        let relied_on = self.lease_for_reads();
        let by_lease = LinearizerOption::new(Some(relied_on), false).with_wait_timeout(Duration::ZERO);
        match self.raft.ensure_linearizable(by_lease).await {
            Ok(_) => Ok(relied_on <= self.lease_for_reads()),
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => Ok(false),
            Err(error) => Err(self.read_refusal(error)),
        }
    }

    async fn confirm_by_read_index(&self) -> Result<(), ReadRefusal> {
        let _awaited = self.replication.heartbeat_waiters.one();
        // A follower does not respond while its WAL blocks it, which may take longer than a lease.
        let by_quorum =
            LinearizerOption::from(ReadPolicy::ReadIndex).with_wait_timeout(self.lease * READ_LEASES);
        self.raft.ensure_linearizable(by_quorum).await.map(drop).map_err(|error| self.read_refusal(error))
    }

    /// The shortest lease of all voters, after which one may help to elect another leader. Zero until all
    /// leases are known.
    fn lease_for_reads(&self) -> Duration {
        reliable_lease(self.members().shortest_lease(self.node).min(self.read_lease()))
    }

    fn read_lease(&self) -> Duration {
        self.replication.read_lease.lock().covered(clock::now()).min(self.lease)
    }

    fn read_refusal(&self, error: RaftError<TypeConfig, LinearizableReadError<TypeConfig>>) -> ReadRefusal {
        match error {
            RaftError::APIError(LinearizableReadError::ForwardToLeader(to)) => {
                ReadRefusal::NotLeader(self.not_leader(&to))
            }
            RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)) => {
                ReadRefusal::NotLeader(self.unknown_leader())
            }
            RaftError::Fatal(fatal) => ReadRefusal::Refused(refused(Reason::Stopped, fatal.to_string())),
        }
    }
}
