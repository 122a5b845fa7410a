//! One broker's copy of one partition: writes, reads, and the gate that a transfer closes.
//!
//! Every proposal and every lease read passes the *gate* and holds it open until it is answered. A transfer
//! closes it: nothing new is proposed, everything that was is answered, and only then is the target told to
//! stand. So a planned change of leader leaves no write of unknown outcome, and no lease read can overlap the
//! next leader's writes.

mod giving_way;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use evenkeel_protocol::internal::v1::{NotLeader, Refused, refused::Reason};
use evenkeel_protocol::{Epoch, NodeId, PartitionId};
use evenkeel_raft_storage::types::raft::{LogId, Vote};
use evenkeel_raft_storage::{Command, GroupLog, PartitionReader, PartitionStateMachine, TypeConfig};
use futures::StreamExt;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, Fatal, ForwardToLeader, LinearizableReadError, RaftError};
use openraft::raft::linearizable_read::LinearizerOption;
use openraft::{Instant as _, ReadPolicy, ServerState};
use tokio::sync::{Mutex, OwnedMutexGuard, OwnedRwLockWriteGuard, RwLock};

use crate::clock;
use crate::leadership::resting::Rest;
use crate::leadership::step_down::Setbacks;
use crate::leadership::tenure::{Commits, Leadership, Tenure};
use crate::leadership::transfer::FREEZE_MS_MAX;
use crate::metric_definitions::ReplicaMetrics;
use crate::options::RaftOptions;
use crate::replication::network::{Tally, Traffic};
use crate::replication::peer::{Peer, Peers};
use crate::requests::inflow::Inflow;
use crate::requests::proposing::Arrived;
use crate::storage::rebuilding::Rebuilding;
use evenkeel_cluster::Member;

/// openraft, filled in.
pub type Raft = openraft::Raft<TypeConfig, PartitionStateMachine>;
pub type RaftServerMetrics = openraft::metrics::RaftServerMetrics<TypeConfig>;
pub type RaftMetrics = openraft::RaftMetrics<TypeConfig>;

/// A lease is no longer relied on during the last of this many equal parts of it: a proposal has to arrive
/// before it ends, and clocks differ.
const LEASE_PARTS: u32 = 8;
/// How many leases a read waits here to be confirmed before it is sent elsewhere: it is waiting for a
/// majority, or for a log that accepts nothing.
const READ_LEASES: u32 = 2;
/// The longest that a read waits for committed entries to be applied.
const READ_MS_MAX: u64 = 10_000;

/// How long an answer is relied on. Followers keep their promise for a lease by their own clocks, which may
/// run faster.
pub fn reliable_lease(lease: Duration) -> Duration {
    lease - lease / LEASE_PARTS
}

/// What a broker answers to a write.
pub use evenkeel_protocol::internal::v1::write_result::Result as Answer;

/// Why a read was not served here.
#[derive(Debug)]
pub enum ReadRefusal {
    NotLeader(NotLeader),
    Refused(Refused),
}

pub struct Replica {
    pub partition: PartitionId,
    pub me: NodeId,
    pub raft: Raft,
    pub log: GroupLog,
    pub reader: PartitionReader,
    /// The whole replica set, highest priority first.
    pub members: Vec<Member>,
    pub metrics: ReplicaMetrics,
    pub leadership: Leadership,
    /// Says whether the replica has forgotten its past and does not count yet.
    pub rebuilding: Rebuilding,
    /// Brokers whose replicas differ from this one, while no majority decides which is right.
    pub differs_from: parking_lot::Mutex<BTreeSet<NodeId>>,
    pub lease: Duration,
    /// Whether reads rely on the lease. A clock that stops while others elect a new leader would make it last
    /// too long.
    lease_reads: bool,
    /// The brokers of the other replicas.
    peers: Vec<Arc<Peer>>,
    /// Whether others should lead in place of this broker.
    pub is_unfit: AtomicBool,
    /// Whether it had never voted when it was started.
    is_new: bool,
    /// Until then a leader may rely on what this replica answered before it was restarted, which promised to
    /// elect nobody else. openraft remembers votes, not leases.
    promised_until: parking_lot::Mutex<Option<Instant>>,
    pub rest: Rest,
    /// Votes that it is granting and that are not on its disk yet.
    pub giving: Tally,
    traffic: Traffic,
    pub commits: Commits,
    gate: Arc<RwLock<()>>,
    pub inflow: Inflow<Arrived>,
    /// Held during a transfer.
    transfer: Arc<Mutex<()>>,
    /// What the next transfer has to know about earlier ones.
    pub setbacks: parking_lot::Mutex<Setbacks>,
    /// Term in which a transfer was given up after its target had been told to stand. The target might still
    /// win with the lease set aside, so this leadership answers reads only after asking a majority.
    lease_void_in_term: AtomicU64,
    /// The commit index at which this leader was found to be stuck; [`u64::MAX`] if it never was.
    stuck_at: AtomicU64,
}

impl Replica {
    /// `traffic` belongs to the network that `raft` uses.
    pub fn new(
        me: NodeId,
        raft: Raft,
        log: GroupLog,
        reader: PartitionReader,
        members: Vec<Member>,
        rebuilding: Rebuilding,
        (raft_options, peers): (&RaftOptions, &Peers),
        traffic: Traffic,
    ) -> Self {
        let partition = PartitionId(log.group_id());
        let others = members.iter().filter(|member| member.node != me);
        let peers = others.filter_map(|member| peers.get(member.node).cloned()).collect();
        let &RaftOptions { lease, lease_reads, .. } = raft_options;
        let promised_until = log.vote().map(|_| clock::now() + lease);
        Self {
            partition,
            me,
            raft,
            log,
            reader,
            members,
            metrics: ReplicaMetrics::new(partition.0),
            leadership: Leadership::new(partition),
            rebuilding,
            differs_from: parking_lot::Mutex::default(),
            lease,
            lease_reads,
            peers,
            is_unfit: AtomicBool::new(false),
            is_new: promised_until.is_none(),
            promised_until: parking_lot::Mutex::new(promised_until),
            rest: Rest::new(clock::now()),
            giving: Tally::default(),
            traffic,
            commits: Commits::default(),
            gate: Arc::default(),
            inflow: Inflow::default(),
            transfer: Arc::default(),
            setbacks: parking_lot::Mutex::default(),
            lease_void_in_term: AtomicU64::new(0),
            stuck_at: AtomicU64::new(u64::MAX),
        }
    }

    pub fn is_disputed(&self) -> bool {
        !self.differs_from.lock().is_empty()
    }

    /// Whether a current leader's entry takes the place of one that this replica has applied. openraft would
    /// acknowledge it without looking, since it takes committed entries to be the same everywhere.
    pub fn contradicts_applied(&self, leader: &Vote, entry: LogId) -> bool {
        self.reader
            .checksum()
            .applied
            .is_some_and(|applied| entry.index <= applied.index && entry.leader_id > applied.leader_id)
            && self.log.vote().is_none_or(|own| own.leader_id <= leader.leader_id)
    }

    pub fn allow_campaigns(&self, allow: bool) {
        self.traffic.campaign_barred.store(!allow, Ordering::Release);
    }

    /// How many replicas have a higher priority.
    pub fn rank(&self) -> u32 {
        let rank = self.members.iter().position(|member| member.node == self.me).unwrap_or(0);
        u32::try_from(rank).unwrap_or(u32::MAX)
    }

    /// Whether followers have yet to answer something, or to be sent it.
    pub fn awaits_followers(&self) -> bool {
        self.traffic.unanswered.any()
    }

    /// Transfers of its leadership that are under way.
    pub fn transfers(&self) -> &Tally {
        &self.traffic.transfers
    }

    /// Notes that the log has no room for the entries up to `index`, which openraft was asked to purge.
    /// openraft keeps entries for as long as it is sending them to a follower, however slow.
    pub fn has_no_room_up_to(&self, index: u64) {
        self.traffic.without_room.store(index, Ordering::Release);
    }

    /// Whether nobody can have led when this replica was started, because it had never voted.
    pub fn is_new(&self) -> bool {
        self.is_new
    }

    /// Whether a leader may still rely on what this replica answered before it was started.
    pub fn may_have_promised(&self) -> bool {
        self.promised_until.lock().is_some_and(|until| clock::now() < until)
    }

    /// The leader with this vote no longer relies on any answer. With up to three replicas no other leader
    /// can be relying on one if this replica's vote is for this leader. With more, another one might: nobody
    /// waits for the disk to record whom a majority has elected, so this replica may have answered a newer
    /// leader before it crashed, and not know it.
    pub fn forget_promise(&self, leader: &Vote) {
        if self.members.len() <= 3 && self.log.given_vote().as_ref() == Some(leader) {
            *self.promised_until.lock() = None;
        }
    }

    /// Whether a vote for another replica, or entries, are still on their way to this replica's disk. Until
    /// they are there it could not win, and openraft handles nothing else: whatever it is asked in the
    /// meantime it does right afterwards, and a candidacy would depose the leader that it has just helped to
    /// elect.
    pub fn awaits_disk(&self) -> bool {
        self.giving.any() || self.log.durable() < self.log.state().last_log_id
    }

    /// Whether the leader's broker answers this one.
    pub fn hears_leader(&self) -> bool {
        let leader = self.raft.metrics().borrow_watched().current_leader;
        let now = clock::now();
        self.peers.iter().any(|peer| Some(peer.node.0) == leader && peer.answered(now, self.lease))
    }

    /// The brokers of the other replicas.
    pub fn others(&self) -> impl Iterator<Item = NodeId> {
        self.members.iter().map(|member| member.node).filter(|node| *node != self.me)
    }

    /// A copy of openraft's newest metrics.
    pub fn raft_metrics(&self) -> RaftMetrics {
        self.raft.metrics().borrow_watched().clone()
    }

    /// The epoch of this replica's own leadership, if it leads now.
    pub fn leads(&self) -> Option<Epoch> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let leads = metrics.state == ServerState::Leader && metrics.current_leader == Some(self.me.0);
        leads.then_some(Epoch { term: metrics.current_term, node: self.me })
    }

    /// What the leader-side services of this replica hold; `None` if it does not lead or is about to hand
    /// over.
    pub fn tenure(&self) -> Option<Tenure> {
        self.leadership.observe(|| self.leads())
    }

    /// Names the leader or, if there is none, the candidate that this replica has voted for, which is about
    /// to lead if it wins.
    fn not_leader(&self, forward: &ForwardToLeader<TypeConfig>) -> NotLeader {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let candidate = (!metrics.vote.committed).then_some(metrics.vote.leader_id.node_id);
        let other = candidate.filter(|candidate| *candidate != self.me.0);
        NotLeader { leader: forward.leader_id.or(other), term: metrics.current_term }
    }

    /// Makes requests to a candidate wait for the result of its election: they were sent here early, on the
    /// word of a replica that has voted for this one.
    pub async fn await_election(&self) {
        let is_decided = |metrics: &RaftMetrics| metrics.state != ServerState::Candidate;
        if !is_decided(&self.raft.metrics().borrow_watched()) {
            let patience = Some(Duration::from_millis(FREEZE_MS_MAX));
            // The caller's next request to openraft shows how it ended.
            let _ = self.raft.wait(patience).metrics(is_decided, "the election is decided").await;
        }
    }

    /// Proposes commands in order, and answers each, in the same order, once it is applied. Waits at the gate
    /// during a transfer.
    pub async fn write(&self, commands: Vec<Command>, mut answer: impl FnMut(Answer)) {
        let total = commands.len();
        if self.gives_way() || self.waits_for_disks() {
            // Followers that were sent entries would go on following this leader.
            (0..total).for_each(|_| answer(Answer::NotLeader(self.leads_nobody())));
            return;
        }
        let _awake = self.rest.write();
        if self.has_lapsed_lease() {
            // Boxed because it takes kilobytes, and hardly any write needs it.
            Box::pin(self.renew_lease()).await;
        }
        let _open = self.gate.read().await;
        let mut results = match self.raft.client_write_many(commands).await {
            // A replica that stops ends the results early, and openraft's stream must not be polled again
            // after its end.
            Ok(results) => results.fuse(),
            Err(fatal) => {
                // Nothing was handed over, so nothing can have been written.
                (0..total).for_each(|_| answer(Answer::Refused(stopped(&fatal))));
                return;
            }
        };
        for _ in 0..total {
            answer(match results.next().await {
                Some(Ok(Ok(response))) => Answer::Outcome(response.response),
                Some(Ok(Err(ClientWriteError::ForwardToLeader(f)))) => Answer::NotLeader(self.not_leader(&f)),
                Some(Ok(Err(error))) => Answer::Refused(unknown(error.to_string())),
                Some(Err(fatal)) => Answer::Refused(unknown(fatal.to_string())),
                None => Answer::Refused(unknown("the replica stopped before it answered".to_owned())),
            });
        }
    }

    /// openraft accepts proposals only from a leader that a majority has answered within the lease. That is
    /// not so after the partition has rested, or when it has just been won. Followers are
    /// asked first, which costs a round trip in
    /// these cases and nothing otherwise. openraft itself is asked whether this replica leads, since its
    /// metrics lag behind: a replica that does not lead learns so at once. If this fails, the proposal will
    /// show it.
    async fn renew_lease(&self) {
        self.await_election().await;
        self.rest.disturb();
        let _awaited = self.traffic.awaited.one();
        // Unlike a read, a proposal need not wait until everything before it is applied.
        let asked = self.raft.get_read_linearizer(ReadPolicy::ReadIndex);
        let _ = tokio::time::timeout(self.lease, asked).await;
    }

    /// Whether no majority has answered this leader lately.
    fn has_lapsed_lease(&self) -> bool {
        // A leader that is cut off has been asking for a long time, and requests waiting for it should soon
        // go elsewhere.
        self.members.len() > 1
            && !self.was_answered_lately(&self.raft.metrics().borrow_watched())
            && !self.is_cut_off()
    }

    /// Whether a majority has answered openraft recently enough, as far as its metrics show. They lag behind,
    /// so a majority may have answered since.
    fn was_answered_lately(&self, metrics: &RaftMetrics) -> bool {
        answered_ago(metrics).is_some_and(|ago| ago < reliable_lease(self.lease))
    }

    /// How long a read may rely on an answer: the replica with the shortest lease may help to elect another
    /// leader after that. Zero until all leases are known.
    fn lease_for_reads(&self) -> Duration {
        reliable_lease(self.peers.iter().map(|peer| peer.lease()).fold(self.lease, Duration::min))
    }

    /// Whether this replica may serve a read without asking openraft. Whatever earlier leaders acknowledged
    /// lies before the first entry of this leader's term, and it has applied whatever it acknowledged itself.
    fn may_read(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.state == ServerState::Leader
            && self.has_applied_entry_of(&metrics, metrics.current_term)
            // Checked last, so that the time that passed before it counts.
            && answered_ago(&metrics).is_some_and(|ago| ago < self.lease_for_reads())
    }

    /// Whether the last applied entry is one that this replica proposed itself, as the leader in `term`.
    pub fn has_applied_entry_of(&self, metrics: &RaftMetrics, term: u64) -> bool {
        let last = metrics.last_applied.as_ref().map(|id| id.committed_leader_id());
        last.is_some_and(|last| last.term == term && last.node_id == self.me.0)
    }

    /// Stands for election with pre-vote, so that a replica that cannot win, say because its log is behind,
    /// disturbs nobody.
    pub async fn stand(&self) {
        self.metrics.election_began();
        if let Err(fatal) = self.raft.trigger().elect(true).await {
            tracing::warn!(partition = %self.partition, %fatal, "the replica cannot stand: it has stopped");
        }
    }

    /// Waits until this leader has applied its first entry, and with it everything that earlier leaders
    /// committed. Returns `false` if it does not lead, or no longer does.
    pub async fn has_caught_up(&self) -> bool {
        let Some(Epoch { term, .. }) = self.leads() else { return false };
        let over =
            |metrics: &RaftMetrics| metrics.state != ServerState::Leader || metrics.current_term != term;
        let known = |metrics: &RaftMetrics| over(metrics) || self.has_applied_entry_of(metrics, term);
        let known = self.raft.wait(None).metrics(known, "the leader's first entry is applied").await;
        known.is_ok_and(|metrics| !over(&metrics))
    }

    /// Returns once this replica may answer a linearizable read from what it has applied, or refuses soon if
    /// it may not.
    pub async fn confirm_leadership(&self) -> Result<(), ReadRefusal> {
        let began = clock::now();
        let mut confirmed = std::pin::pin!(self.ask_whether_it_leads());
        loop {
            match tokio::time::timeout(self.lease * READ_LEASES, confirmed.as_mut()).await {
                Ok(confirmed) => return confirmed,
                // A majority answers it: it is only waiting for committed entries to be applied.
                Err(_)
                    if clock::now() - began < Duration::from_millis(READ_MS_MAX)
                        && self.was_answered_lately(&self.raft.metrics().borrow_watched()) => {}
                Err(_) => return Err(ReadRefusal::NotLeader(self.leads_nobody())),
            }
        }
    }

    async fn ask_whether_it_leads(&self) -> Result<(), ReadRefusal> {
        let open = self.gate.try_read();
        let term = self.raft.metrics().borrow_watched().current_term;
        let lease =
            self.lease_reads && open.is_ok() && self.lease_void_in_term.load(Ordering::Acquire) != term;
        #[cfg(feature = "known-bugs")]
        if self.leads().is_some() && evenkeel_raft_storage::known_bugs::KnownBug::ServeExpiredLease.is_awake()
        {
            return Ok(());
        }
        if lease {
            self.rest.disturb();
            if self.may_read() {
                return Ok(());
            }
        }
        if self.gives_way() {
            // Followers that were asked would go on following this leader.
            return Err(ReadRefusal::NotLeader(self.leads_nobody()));
        }
        self.await_election().await;
        if lease {
            // Like `ReadPolicy::LeaseRead`, which would rely on the whole lease.
            let relied_on = self.lease_for_reads();
            let by_lease = LinearizerOption::new(Some(relied_on), false);
            match self.raft.ensure_linearizable(by_lease.with_wait_timeout(Duration::ZERO)).await {
                Ok(_) if relied_on <= self.lease_for_reads() => return Ok(()),
                Ok(_) | Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {}
                Err(error) => return Err(self.read_refusal(error)),
            }
        }
        drop(open);
        self.rest.disturb();
        let _awaited = self.traffic.awaited.one();
        // A follower answers only once everything it has received is on its disk, which may take longer
        // than a lease.
        let by_majority = LinearizerOption::from(ReadPolicy::ReadIndex);
        let by_majority = by_majority.with_wait_timeout(self.lease * READ_LEASES);
        self.raft.ensure_linearizable(by_majority).await.map_err(|error| self.read_refusal(error))?;
        self.metrics.read_confirmed();
        Ok(())
    }

    fn read_refusal(&self, error: RaftError<TypeConfig, LinearizableReadError<TypeConfig>>) -> ReadRefusal {
        match error {
            RaftError::APIError(LinearizableReadError::ForwardToLeader(f)) => {
                ReadRefusal::NotLeader(self.not_leader(&f))
            }
            RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)) => {
                ReadRefusal::NotLeader(self.leads_nobody())
            }
            RaftError::Fatal(fatal) => ReadRefusal::Refused(stopped(&fatal)),
        }
    }

    pub fn leads_nobody(&self) -> NotLeader {
        NotLeader { leader: None, term: self.raft.metrics().borrow_watched().current_term }
    }

    /// Reserves this replica for one transfer; `None` while another is under way.
    pub fn try_begin_transfer(&self) -> Option<OwnedMutexGuard<()>> {
        self.transfer.clone().try_lock_owned().ok()
    }

    /// Closes the gate: returns once everything proposed before is answered. `None` if that takes longer than
    /// `patience`; then the gate is open again.
    pub async fn freeze(&self, patience: Duration) -> Option<OwnedRwLockWriteGuard<()>> {
        tokio::time::timeout(patience, self.gate.clone().write_owned()).await.ok()
    }

    /// From now on, this leadership answers linearizable reads only after asking a majority.
    pub fn void_lease(&self, term: u64) {
        if self.lease_void_in_term.swap(term, Ordering::AcqRel) != term {
            tracing::info!(
                partition = %self.partition, term,
                "a transfer was given up and its target may still win: until the leader changes, reads ask a majority first"
            );
        }
    }

    /// Whether this replica leads but asks a majority before each read, because a transfer was given up.
    pub fn has_void_lease(&self) -> bool {
        self.leads().is_some_and(|epoch| epoch.term == self.lease_void_in_term.load(Ordering::Acquire))
    }

    /// What `node` lacks, as (entries, bytes), if this replica leads and the node has answered it. The bytes
    /// are `None` if the log no longer holds all of these entries: then a snapshot has to be sent, whatever
    /// its size.
    pub fn lag_of(&self, metrics: &RaftMetrics, node: NodeId) -> Option<(u64, Option<u64>)> {
        let matched = self.traffic.matched(metrics, node, &self.log)?;
        let last = metrics.last_log_index.unwrap_or(0);
        let held = metrics.purged.is_none_or(|purged| purged.index() <= matched);
        Some((last.saturating_sub(matched), held.then(|| self.log.bytes_after(Some(matched)))))
    }
}

/// How long ago the latest request that a majority has answered was sent.
fn answered_ago(metrics: &RaftMetrics) -> Option<Duration> {
    metrics.last_quorum_acked.as_ref().map(|acked| acked.elapsed())
}

fn stopped(fatal: &Fatal<TypeConfig>) -> Refused {
    Refused { reason: Reason::Stopped as i32, detail: fatal.to_string() }
}

pub fn unknown(detail: String) -> Refused {
    Refused { reason: Reason::UnknownOutcome as i32, detail }
}
