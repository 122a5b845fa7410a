//! One broker's copy of one partition: a Raft group member with its log and state machine.
//!
//! A [`Replica`] reports facts and carries out commands. It starts no election, transfer or export by itself:
//! the drivers above it decide those.
//!
//! - [`proposals`] and [`batcher`] group writes, `writes` proposes them, and `reads` confirms leadership.
//! - `members` says who belongs to the group, and [`lag`] how far each of them is behind.
//! - `gate` pauses both during a leader transfer.
//! - [`unlogged_time`] puts measured time into the log before each write.
//! - `check_quorum` says when a leader must stop leading.
//! - [`participation`] says whether the replica may vote, [`quiescence`] whether it sends heartbeats, and
//!   [`leader_scope`] ends leader-only services with the leadership.

pub mod barrier;
pub mod batcher;
mod check_quorum;
mod commits;
mod gate;
pub mod lag;
pub mod leader_scope;
pub mod lost_positions;
mod members;
pub mod participation;
pub mod penalties;
pub mod promise;
pub mod proposals;
pub mod quiescence;
mod reads;
mod role_changes;
pub mod rounds;
mod served;
pub mod spans;
mod splitting;
pub mod start;
pub mod unlogged_time;
mod vote_check;
mod votes;
mod write_latency;
mod writes;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use evenkeel_protocol::internal::v1::{NotLeader, Refused, refused::Reason};
use evenkeel_protocol::v1::Role;
use evenkeel_protocol::{Epoch, NodeId, PartitionId};
use evenkeel_raft_storage::type_config::raft::{LogId, Vote};
use evenkeel_raft_storage::{GroupLog, PartitionReader, PartitionStateMachine, TypeConfig};
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{Fatal, ForwardToLeader};
use parking_lot::Mutex;
use tokio::sync::watch;

use self::batcher::Batcher;
pub use self::check_quorum::CUT_OFF_LEASES;
use self::commits::CommitCounter;
pub use self::gate::ClosedGate;
use self::gate::Gate;
use self::leader_scope::{LeaderScope, Leadership};
use self::members::MemberCache;
use self::participation::Participation;
use self::penalties::Penalties;
use self::proposals::Writes;
use self::quiescence::Quiescence;
pub use self::reads::ReadRefusal;
use self::served::Served;
use self::splitting::Splitting;
use self::unlogged_time::UnloggedTime;
pub use self::writes::WriteResponse;
use crate::metric_definitions::ReplicaMetrics;
use crate::replication::in_flight::InFlightCounter;
use crate::replication::move_pace::MovePace;
use crate::replication::state::ReplicationState;

pub type Raft = openraft::Raft<TypeConfig, PartitionStateMachine>;
pub type RaftMetrics = openraft::RaftMetrics<TypeConfig>;

/// One member of a partition's Raft group.
pub struct Replica {
    role_changes: watch::Receiver<()>,
    partition: PartitionId,
    node: NodeId,
    members: MemberCache,
    raft: Raft,
    log: GroupLog,
    reader: PartitionReader,
    /// Shared with the network that `raft` uses.
    replication: ReplicationState,
    metrics: ReplicaMetrics,
    commits: CommitCounter,
    served: Served,

    participation: Participation,
    /// Brokers whose replicas differ from this one, while no majority decides which is right.
    differs_from: Mutex<BTreeSet<NodeId>>,
    /// The replica had never voted when it started.
    is_new: bool,
    promise: Mutex<promise::Promise>,
    /// The last term whose leader was asked, or asked this replica, to transfer the leadership; 0 if there is none.
    directed_term: AtomicU64,
    votes_awaiting_fsync: InFlightCounter,
    /// The last vote that it has granted since it started.
    granted: Mutex<Option<Vote>>,

    lease: Duration,
    /// `raft.lease_reads`. A clock that stops while others elect a new leader makes a lease last too long.
    lease_reads: bool,
    leadership: Leadership,
    quiescence: Quiescence,
    batcher: Batcher<Writes>,
    gate: Gate,
    unlogged_time: UnloggedTime,
    splitting: Splitting,
    /// Is told of clients' requests. The system group has none.
    move_pace: Option<Arc<MovePace>>,
    penalties: Mutex<Penalties>,
    /// This broker cannot serve as leader.
    is_ineligible: AtomicBool,
    /// The commit index at which this leader stalled; [`u64::MAX`] if it never did.
    stalled_at: AtomicU64,
}

impl Replica {
    pub fn partition(&self) -> PartitionId {
        self.partition
    }

    /// This broker.
    pub fn node(&self) -> NodeId {
        self.node
    }

    pub fn raft(&self) -> &Raft {
        &self.raft
    }

    pub fn log(&self) -> &GroupLog {
        &self.log
    }

    /// Reads the state machine.
    pub fn reader(&self) -> &PartitionReader {
        &self.reader
    }

    pub fn metrics(&self) -> &ReplicaMetrics {
        &self.metrics
    }

    pub fn served(&self) -> &Served {
        &self.served
    }

    pub fn splitting(&self) -> &Splitting {
        &self.splitting
    }

    pub fn lease(&self) -> Duration {
        self.lease
    }

    pub fn participation(&self) -> &Participation {
        &self.participation
    }

    pub fn quiescence(&self) -> &Quiescence {
        &self.quiescence
    }

    /// Whether the replica has all its hard state, so that it answers requests for votes. Its group counts the
    /// answer unless it [`is_learner`](Self::is_learner).
    pub fn is_voter(&self) -> bool {
        self.participation.is_voter()
    }

    pub fn is_quarantined(&self) -> bool {
        self.participation.is_quarantined()
    }

    /// Whether another replica differs from this one and no majority decides which is right.
    pub fn is_disputed(&self) -> bool {
        !self.differs_from.lock().is_empty()
    }

    pub fn differs_from(&self) -> BTreeSet<NodeId> {
        self.differs_from.lock().clone()
    }

    /// Returns whether that is a change.
    pub fn set_differs_from(&self, others: &BTreeSet<NodeId>) -> bool {
        std::mem::replace(&mut *self.differs_from.lock(), others.clone()) != *others
    }

    /// Whether a current leader's entry replaces one that this replica has applied. openraft would acknowledge
    /// it unchecked, because it assumes that committed entries are the same everywhere.
    pub fn contradicts_applied(&self, leader: &Vote, entry: LogId) -> bool {
        let applied = self.reader.checksum().applied;
        applied.is_some_and(|applied| entry.index <= applied.index && entry.leader_id > applied.leader_id)
            && self.log.vote().is_none_or(|own| own.leader_id <= leader.leader_id)
    }

    /// A copy of openraft's newest metrics.
    pub fn raft_metrics(&self) -> RaftMetrics {
        self.raft.metrics().borrow_watched().clone()
    }

    /// Notifies of changes of role, leader, vote or members. Closes when the replica stops.
    pub fn role_changes(&self) -> watch::Receiver<()> {
        self.role_changes.clone()
    }

    /// Completes when the replica has stopped.
    pub async fn stopped(&self) {
        let mut changes = self.role_changes();
        while changes.changed().await.is_ok() {}
    }

    /// The epoch of this replica's own leadership, if it leads now.
    pub fn leads(&self) -> Option<Epoch> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let leads = metrics.state == ServerState::Leader && metrics.current_leader == Some(self.node.0);
        leads.then_some(Epoch { term: metrics.current_term, node: self.node })
    }

    /// Whether it led when its role was last observed. Cheaper than [`Self::leads`].
    pub fn led_when_observed(&self) -> bool {
        self.leadership.has_begun()
    }

    /// Opens or closes the leader scope to match the role. `None` if the replica does not lead, or is
    /// transferring its leadership.
    pub fn leader_scope(&self) -> Option<LeaderScope> {
        self.leadership.observe(|| self.leads())
    }

    /// Ends the leader scope of a replica that has stopped.
    pub fn close_leader_scope(&self) {
        self.leadership.observe(|| None);
    }

    /// Whether the last applied entry is one that this replica proposed as the leader of `term`.
    pub fn has_applied_entry_of(&self, metrics: &RaftMetrics, term: u64) -> bool {
        let last = metrics.last_applied.as_ref().map(|id| id.committed_leader_id());
        last.is_some_and(|last| last.term == term && last.node_id == self.node.0)
    }

    /// Waits until this leader has applied its first entry, and with it all that earlier leaders committed.
    /// Returns `false` if it does not lead, or no longer does.
    pub async fn has_caught_up(&self) -> bool {
        let Some(Epoch { term, .. }) = self.leads() else { return false };
        let over =
            |metrics: &RaftMetrics| metrics.state != ServerState::Leader || metrics.current_term != term;
        let known = |metrics: &RaftMetrics| over(metrics) || self.has_applied_entry_of(metrics, term);
        let known = self.raft.wait(None).metrics(known, "the leader's first entry is applied").await;
        known.is_ok_and(|metrics| !over(&metrics))
    }

    /// Whether a request to a follower is unsent or in flight.
    pub fn awaits_followers(&self) -> bool {
        self.replication.in_flight.any()
    }

    /// Whether a follower was sent a request since the last call.
    pub fn take_has_sent(&self) -> bool {
        let has_sent = &self.replication.has_sent;
        has_sent.load(Ordering::Acquire) && has_sent.swap(false, Ordering::AcqRel)
    }

    /// Purges the log up to `index`, even if a slow follower then needs a snapshot. openraft alone keeps entries
    /// for as long as it is sending them.
    pub async fn force_purge(&self, index: u64) -> Result<(), Fatal<TypeConfig>> {
        self.raft.trigger().purge_log(index).await?;
        self.replication.purge_index.store(index, Ordering::Release);
        Ok(())
    }

    /// Makes the broker's planned copies yield. Not for its own entries, or a split would yield to itself.
    fn note_client(&self) {
        if let Some(pace) = &self.move_pace {
            pace.note_client();
        }
    }

    /// Names the leader or, if there is none, the candidate that this replica voted for.
    fn not_leader(&self, forward: &ForwardToLeader<TypeConfig>) -> NotLeader {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let candidate = (!metrics.vote.committed).then_some(metrics.vote.leader_id.node_id);
        let other = candidate.filter(|candidate| *candidate != self.node.0);
        NotLeader { leader: forward.leader_id.or(other), term: metrics.current_term }
    }

    /// Redirects a request to the leader, unless that is this replica.
    pub fn other_leader(&self) -> NotLeader {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let leader = metrics.current_leader.filter(|leader| *leader != self.node.0);
        NotLeader { leader, term: metrics.current_term }
    }

    /// Turns a request away without naming a leader.
    pub fn unknown_leader(&self) -> NotLeader {
        NotLeader { leader: None, term: self.raft.metrics().borrow_watched().current_term }
    }
}

/// The role by the name that gateways and metrics use.
pub fn role_of(metrics: &RaftMetrics) -> Role {
    match metrics.state {
        _ if metrics.running_state.is_err() => Role::Inactive,
        ServerState::Leader => Role::Leader,
        ServerState::Candidate => Role::Candidate,
        ServerState::Follower | ServerState::Learner => Role::Follower,
        ServerState::Shutdown => Role::Inactive,
    }
}

pub fn refused(reason: Reason, detail: impl Into<String>) -> Refused {
    Refused { reason: reason as i32, detail: detail.into(), misrouted: None }
}
