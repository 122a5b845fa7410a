//! openraft's view of the other replicas of one partition.
//!
//! Implements openraft's network traits one by one rather than its all-in-one `RaftNetworkV2`, so that
//! replication is a pipelined stream: up to [`OUTSTANDING_MAX`] requests are under way before the first
//! answer.

mod pipeline;

use std::collections::HashMap;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use evenkeel_protocol::NodeId;
use evenkeel_raft_storage::types::raft::{CommittedLeaderId, LogId, Vote};
use evenkeel_raft_storage::{GroupId, GroupLog, Snapshot, TypeConfig, next_timeout_lasts};
use futures::{Stream, StreamExt};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{
    Backoff, NetBackoff, NetSnapshot, NetStreamAppend, NetTransferLeader, NetVote, RPCOption,
    RaftNetworkFactory,
};
use openraft::raft::{
    AppendEntriesRequest, SnapshotResponse, StreamAppendError, StreamAppendResult, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{EmptyNode, OptionalSend, RPCTypes, RaftMetrics};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep_until, timeout};

use self::pipeline::Pipeline;
use super::catch_up_pace::{CatchUpPace, CatchingUp};
use super::peer::{DEPARTURES_MS, Peer, Peers};
use super::snapshot_transfer;
use super::voter_logs::VoterLogs;
use super::wire;
use crate::metric_definitions::{FollowerMetrics, log_went_backwards};

type C = TypeConfig;

/// Requests of one partition to one peer that may wait for their answers.
pub const OUTSTANDING_MAX: usize = 64;
/// Bytes of entries in one request, unless it has a single one: a broker that returns has to hold one request
/// of each partition.
pub const APPEND_BYTES_MAX: u64 = 256 << 10;
/// How long to wait for a vote, which is reported once it is on the voter's disk. openraft would wait for
/// less than a lease, and if syncs take longer, nobody would ever win. A vote takes two of them at most, and
/// a disk that takes four leases for one counts as hanging. No vote counts after this time:
/// the recovery of a replica that lost its data relies on it.
pub const VOTE_TIMEOUT: Duration = Duration::from_secs(5);
/// There is no entry of this leader. openraft looks only at the index of a conflicting entry, unless that
/// entry could be part of the request: then it takes a lease from it.
const NOBODY: CommittedLeaderId = CommittedLeaderId { term: u64::MAX, node_id: u64::MAX };
/// openraft's own back-off grows to a second; a peer that returns should not wait for that.
const BACKOFF_MS_MIN: u64 = 20;
const BACKOFF_MS_MAX: u64 = 200;
/// Nor should one that refused entries, or a snapshot, and has room again. But each attempt reads and sends a
/// request's entries only for them to be thrown away, or begins with a look at the whole partition.
const REFUSED_PAUSE_MS_MAX: u64 = 2_000;

/// What a leader has under way with its followers, shared by a partition's replica and its network.
#[derive(Clone, Default)]
pub struct Traffic {
    /// Reads and writes that wait for a majority to answer the next heartbeat.
    pub awaited: Tally,
    /// Requests without an answer, including commit indexes that are waiting to leave.
    pub unanswered: Tally,
    /// Transfers under way: their targets are sent what they lack at once.
    pub transfers: Tally,
    /// Set while the broker is stopping: the replica must not become a candidate.
    pub campaign_barred: Arc<AtomicBool>,
    /// What followers had when they voted for this leader.
    pub voter_logs: VoterLogs,
    /// The log has no room for entries up to this one. A follower that lacks some of them for long gets a
    /// snapshot.
    pub without_room: Arc<AtomicU64>,
    /// The highest index that each follower has acknowledged in this leadership, to entries or heartbeats.
    acknowledged: Arc<Mutex<HashMap<NodeId, u64>>>,
}

impl Traffic {
    /// The index up to which `follower` is known to have the leader's log; `None` if it has not answered this
    /// leader.
    pub fn matched(&self, metrics: &RaftMetrics<C>, follower: NodeId, log: &GroupLog) -> Option<u64> {
        let matched = metrics.replication.as_ref()?.get(&follower.0)?.as_ref()?.index;
        // openraft reports each step of its search for where the logs agree. Meanwhile the vote says more.
        let voted_with = self.voter_logs.last_held(follower, &metrics.vote, |index| log.log_id(index));
        Some(voted_with.map_or(matched, |last| matched.max(last.index)))
    }
}

/// Counts what is under way.
#[derive(Clone, Default)]
pub struct Tally(Arc<AtomicUsize>);

/// This many more in a [`Tally`], until it is dropped.
pub struct Counted(Tally, usize);

impl Tally {
    pub fn one(&self) -> Counted {
        self.many(1)
    }

    pub fn many(&self, count: usize) -> Counted {
        self.0.fetch_add(count, Ordering::AcqRel);
        Counted(self.clone(), count)
    }

    pub fn total(&self) -> usize {
        self.0.load(Ordering::Acquire)
    }

    pub fn any(&self) -> bool {
        self.total() > 0
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.0.fetch_sub(self.1, Ordering::AcqRel);
    }
}

/// A follower that refuses entries or snapshots.
#[derive(Clone, Copy)]
struct Refusing {
    since: Instant,
    /// Until then it is sent nothing.
    until: Instant,
}

/// Makes the clients that openraft asks for, for one partition.
pub struct Network {
    pub group: GroupId,
    pub me: NodeId,
    pub peers: Peers,
    pub traffic: Traffic,
    /// This broker's own log of the partition.
    pub log: GroupLog,
    pub snapshot_turns: snapshot_transfer::Turns,
}

impl Network {
    fn client(&self, target: u64, heartbeat: bool) -> Box<Client> {
        let peer = self.peers.get(NodeId(target)).cloned();
        let metrics = FollowerMetrics::new(self.group, NodeId(target));
        Box::new(Client {
            group: self.group,
            me: self.me,
            target: NodeId(target),
            unanswered_bytes: peer.as_ref().map(|peer| peer.unanswered_bytes.clone()).unwrap_or_default(),
            peer,
            catch_up_pace: self.peers.catch_up_pace.clone(),
            heartbeat,
            traffic: self.traffic.clone(),
            log: self.log.clone(),
            snapshot_turns: self.snapshot_turns.towards(NodeId(target)),
            snapshot_turn: None,
            matching: None,
            searched: false,
            refusing: None,
            metrics,
        })
    }
}

impl RaftNetworkFactory<C> for Network {
    // Boxed: openraft's tasks pass it from one future to the next, and each of those has room for it.
    type Network = Box<Client>;

    async fn new_client(&mut self, target: u64, _node: &EmptyNode) -> Box<Client> {
        // A later leader may have replaced what an earlier leadership had sent.
        self.traffic.acknowledged.lock().remove(&NodeId(target));
        self.client(target, false)
    }

    async fn new_heartbeat_client(&mut self, target: u64, _node: &EmptyNode) -> Box<Client> {
        self.client(target, true)
    }
}

/// Talks to one replica of the partition.
pub struct Client {
    group: GroupId,
    me: NodeId,
    target: NodeId,
    /// `None` when the membership names a broker that the configuration does not.
    peer: Option<Arc<Peer>>,
    /// See [`Peer::unanswered_bytes`].
    unanswered_bytes: Tally,
    catch_up_pace: CatchUpPace,
    heartbeat: bool,
    traffic: Traffic,
    log: GroupLog,
    /// Shared by all partitions that have a snapshot for this replica's broker.
    snapshot_turns: Arc<Semaphore>,
    /// The turn that came while it was waited for.
    snapshot_turn: Option<OwnedSemaphorePermit>,
    /// The newest entry that openraft was told is matching.
    matching: Option<LogId>,
    /// Whether openraft was told that there is nothing to search.
    searched: bool,
    refusing: Option<Refusing>,
    metrics: FollowerMetrics,
}

impl Client {
    fn peer(&self) -> Result<&Arc<Peer>, Unreachable<C>> {
        self.peer.as_ref().ok_or_else(|| {
            Unreachable::from_string(format!("broker {} is not in [cluster] brokers", self.target))
        })
    }

    fn catching_up(&self) -> CatchingUp {
        CatchingUp::new(self.catch_up_pace.clone(), self.log.clone(), self.traffic.transfers.clone())
    }

    /// When commit indexes next leave for the other broker.
    fn departure(&self) -> Instant {
        let now = Instant::now();
        self.peer.as_ref().map_or(now + Duration::from_millis(DEPARTURES_MS), |peer| peer.departure(now))
    }

    fn timeout(&self, action: RPCTypes, timeout: Duration) -> Timeout<C> {
        Timeout { action, id: self.me.0, target: self.target.0, timeout }
    }

    /// Spares the follower openraft's search for where its log and the leader's agree, as far as its vote has
    /// shown that ([`crate::replication::voter_logs`]). Returns the answer to a request that need not be sent;
    /// otherwise leaves in the request only what the follower may lack. Only the first request of a stream
    /// can be part of a search.
    ///
    /// openraft halves the range of entries that may be the last in common, and sends the first entries of
    /// the upper half. Once the range is short it sends all of it, eight entries at a time, and only then
    /// whatever is new. So a probe is answered with the entry before it, and in the short range with a
    /// conflict that leaves nothing to search. Reporting more as matching would answer the request itself,
    /// and openraft would take a lease from that.
    fn answered_by_vote(&mut self, request: &mut AppendEntriesRequest<C>) -> Option<StreamAppendResult<C>> {
        let next = request.entries.first()?.log_id.index;
        let entry_at = |index| self.log.log_id(index);
        let held = self.traffic.voter_logs.last_held(self.target, &request.vote, entry_at);
        let held = held.filter(|_| !self.heartbeat)?;
        let before = request.prev_log_id;
        if before > self.matching && before.is_some_and(|before| before.index <= held.index) {
            self.matching = before;
            return Some(Ok(before));
        }
        if before == self.matching && !std::mem::replace(&mut self.searched, true) {
            return Some(Err(StreamAppendError::Conflict(LogId::new(NOBODY, next))));
        }
        if next <= held.index && request.entries.last().is_some_and(|last| last.log_id > held) {
            request.entries.retain(|entry| entry.log_id > held);
            request.prev_log_id = Some(held);
        }
        None
    }

    fn learn(&mut self, answer: &StreamAppendResult<C>) {
        match answer {
            Ok(matching) => {
                self.matching = self.matching.max(*matching);
                let mut acknowledged = self.traffic.acknowledged.lock();
                let highest = acknowledged.entry(self.target).or_default();
                *highest = matching.map_or(*highest, |id| id.index.max(*highest));
            }
            Err(StreamAppendError::Conflict(conflict)) => {
                let acknowledged = self.traffic.acknowledged.lock().remove(&self.target);
                if let Some(index) = acknowledged.filter(|index| conflict.index <= *index) {
                    log_went_backwards(self.group, self.target, index);
                }
                self.matching = None;
                self.traffic.voter_logs.forget(self.target);
            }
            Err(StreamAppendError::HigherVote(_)) => {}
        }
    }

    /// Leaves a follower that has just refused something alone for as long as it has been refusing already.
    /// Returns until when.
    fn refused(&mut self) -> Instant {
        let now = Instant::now();
        let since = self.refusing.map_or(now, |refusing| refusing.since);
        let (least, most) =
            (Duration::from_millis(BACKOFF_MS_MIN), Duration::from_millis(REFUSED_PAUSE_MS_MAX));
        let until = now + (now - since).clamp(least, most);
        self.refusing = Some(Refusing { since, until });
        until
    }

    async fn vote_or_pre_vote(
        &self,
        request: VoteRequest<C>,
        pre_vote: bool,
        option: RPCOption,
    ) -> Result<VoteResponse<C>, RPCError<C>> {
        self.metrics.message_sent(if pre_vote { "PollRequest" } else { "VoteRequest" });
        let mut client = self.peer()?.client();
        let wire = wire::vote_request_to_wire(self.group, pre_vote, &request);
        // A vote waits for the voter's disk. One that is thrown away has to be synced again.
        let answer = match timeout(option.hard_ttl(), client.vote(wire)).await {
            Ok(Ok(answer)) => answer.into_inner(),
            Ok(Err(status)) if status.code() == tonic::Code::Unavailable => {
                return Err(Unreachable::from_string(status.message()).into());
            }
            Ok(Err(status)) => return Err(NetworkError::from_string(status.message()).into()),
            Err(_) => return Err(self.timeout(RPCTypes::Vote, option.hard_ttl()).into()),
        };
        if pre_vote && self.traffic.campaign_barred.load(Ordering::Acquire) {
            // Asked before the broker began to stop. A stopping broker waits only for replicas that are
            // candidates already: this one is not yet, and must not become one.
            return Err(Unreachable::from_string("this broker is stopping").into());
        }
        let response =
            wire::vote_response_from_wire(self.group, &answer).map_err(|e| NetworkError::new(&e))?;
        if let (true, false, Some(last)) = (answer.durable && answer.granted, pre_vote, response.last_log_id)
        {
            self.traffic.voter_logs.note(self.target, request.vote, last);
        }
        Ok(response)
    }
}

impl NetBackoff<C> for Box<Client> {
    fn backoff(&self) -> Option<Backoff> {
        let steps = std::iter::successors(Some(BACKOFF_MS_MIN), |ms| Some((ms * 2).min(BACKOFF_MS_MAX)));
        Some(Backoff::new(steps.map(Duration::from_millis)))
    }
}

impl NetVote<C> for Box<Client> {
    fn vote(
        &mut self,
        request: VoteRequest<C>,
        option: RPCOption,
    ) -> impl Future<Output = Result<VoteResponse<C>, RPCError<C>>> + Send {
        // Voters set a leader's lease aside for the replica that it hands over to. Asked much later, they
        // might set aside that of another leader.
        let patience = if request.leadership_transfer { option.hard_ttl() } else { VOTE_TIMEOUT };
        next_timeout_lasts(patience);
        async move {
            let (asked_at, candidacy) = (Instant::now(), request.vote.leader_id);
            let answer = self.vote_or_pre_vote(request, false, RPCOption::new(patience)).await?;
            // openraft would lead in a term even though it has taken up a later one of its own, of which a
            // voter reminded it after a crash.
            let is_over = self.log.vote().is_some_and(|own| own.leader_id != candidacy);
            // A process that was paused finds answers for which the time was up.
            if answer.vote_granted && (is_over || asked_at.elapsed() > patience) {
                return Err(self.timeout(RPCTypes::Vote, patience).into());
            }
            Ok(answer)
        }
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<C>,
        option: RPCOption,
    ) -> Result<VoteResponse<C>, RPCError<C>> {
        self.vote_or_pre_vote(request, true, option).await
    }
}

impl NetTransferLeader<C> for Box<Client> {
    async fn transfer_leader(
        &mut self,
        _: TransferLeaderRequest<C>,
        _: RPCOption,
    ) -> Result<TransferLeaderResponse<C>, RPCError<C>> {
        // Only openraft's own trigger calls this, and nobody pulls it: `handover` asks the target itself.
        Err(Unreachable::from_string("leaderships are handed over in another way").into())
    }
}

impl NetSnapshot<C> for Box<Client> {
    type SnapshotData = Snapshot;

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: openraft::type_config::alias::SnapshotOf<C, Snapshot>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<C>, StreamingError<C>> {
        let peer = self.peer()?.clone();
        let mut connected = peer.connected();
        let turns = self.snapshot_turns.clone();
        let turn = self.snapshot_turn.take().or_else(|| turns.clone().try_acquire_owned().ok());
        let Some(turn) = turn.filter(|_| *connected.borrow()) else {
            // As long as there is a snapshot, the log is kept for its sake.
            drop(snapshot);
            let (began, catching_up) = (Instant::now(), self.catching_up());
            let turn = async {
                // However long this takes: openraft would otherwise make one snapshot after another, and
                // nothing is applied meanwhile.
                drop(connected.wait_for(|connected| *connected).await);
                tokio::select! {
                    biased;
                    turn = turns.acquire_owned() => turn,
                    // Boxed because openraft's task has room for this future, and hardly ever needs it.
                    never = Box::pin(catching_up.hurry_others()) => match never {},
                }
            };
            tokio::select! {
                closed = cancel => return Err(closed.into()),
                turn = turn => self.snapshot_turn = turn.ok(),
            }
            // openraft comes back at once, with a new snapshot.
            return Err(self.timeout(RPCTypes::InstallSnapshot, began.elapsed()).into());
        };
        self.metrics.message_sent("InstallRequest");
        let sent = async {
            let sent =
                snapshot_transfer::send(&peer, self.group, vote, snapshot, turn, self.catching_up()).await;
            if sent.is_err() {
                sleep_until(self.refused()).await;
            }
            sent
        };
        tokio::select! {
            closed = cancel => Err(closed.into()),
            sent = sent => sent,
        }
    }
}

impl NetStreamAppend<C> for Box<Client> {
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<StreamAppendResult<C>, RPCError<C>>>, RPCError<C>>>
    where
        S: Stream<Item = AppendEntriesRequest<C>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            let peer = self.peer()?;
            let stream = match peer.open_stream(OUTSTANDING_MAX + 1) {
                Ok(stream) => stream,
                Err(error) => {
                    // openraft backs off while it makes a request, after it has read the entries. So it is
                    // not asked for one here. Once this has failed, the log is purged of what the follower
                    // lacks.
                    if !self.heartbeat {
                        let mut connected = peer.connected();
                        let comes_back = connected.wait_for(|connected| *connected);
                        let _ = timeout(Duration::from_millis(BACKOFF_MS_MAX), comes_back).await;
                    }
                    return Err(Unreachable::new(&error).into());
                }
            };
            let pipeline = Pipeline::new(self, input, stream);
            let results = futures::stream::unfold(pipeline, |mut p| async move {
                let item = p.next().await?;
                Some((item, p))
            });
            Ok(results.boxed() as BoxStream<'s, _>)
        })
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use evenkeel_raft_storage::types::raft::{Entry, Payload};
    use evenkeel_raft_storage::{
        LogOptions, PartitionStateMachine, SharedLog, SimulatedState, StateStore, StoreOptions,
    };
    use futures::FutureExt;
    use futures::future::pending;
    use openraft::storage::RaftStateMachine;

    use super::*;

    /// The network of a broker that reaches no other.
    pub fn network(folder: &Path) -> Network {
        Network {
            group: 1,
            me: NodeId(1),
            peers: Peers::default(),
            traffic: Traffic::default(),
            log: SharedLog::open_on_disk(LogOptions::new(folder)).unwrap().group(1),
            snapshot_turns: snapshot_transfer::Turns::default(),
        }
    }

    /// A state machine with something to take a snapshot of.
    async fn state() -> PartitionStateMachine {
        let store = StateStore::open_simulated(&SimulatedState::new(), StoreOptions::default()).unwrap();
        let (mut state, _) = store.partition(1).unwrap();
        let entry = Entry {
            log_id: LogId::new(CommittedLeaderId { term: 1, node_id: 1 }, 1),
            payload: Payload::Blank,
        };
        state.apply(futures::stream::iter([Ok((entry, None))])).await.unwrap();
        state
    }

    /// The network of a broker that could reach one other.
    fn network_with(peer: &Arc<Peer>, folder: &Path) -> Network {
        Network { peers: Peers::new([peer.clone()]), ..network(folder) }
    }

    #[tokio::test(start_paused = true)]
    async fn nothing_is_read_for_a_broker_that_is_away_until_it_comes_back() {
        let folder = tempfile::tempdir().unwrap();
        let peer = Peer::away(NodeId(2));
        let mut client = network_with(&peer, folder.path()).client(2, false);
        let option = || RPCOption::new(Duration::from_secs(1));
        let asked = Arc::new(AtomicUsize::new(0));
        let requests = || {
            let asked = asked.clone();
            futures::stream::poll_fn(move |_| {
                asked.fetch_add(1, Ordering::Relaxed);
                std::task::Poll::Pending
            })
        };
        let began = Instant::now();
        let mut attempts = 0;
        while began.elapsed() < Duration::from_secs(60) {
            assert!(client.stream_append(requests(), option()).await.is_err());
            attempts += 1;
        }
        assert_eq!((attempts, asked.load(Ordering::Relaxed)), (300, 0));

        let mut waits = client.stream_append(requests(), option());
        assert!(waits.as_mut().now_or_never().is_none());
        let _there = peer.comes_back();
        assert!(waits.now_or_never().is_some_and(|waited| waited.is_err()), "openraft is not held up");
        let mut stream = client.stream_append(requests(), option()).await.unwrap();
        assert!(stream.next().now_or_never().is_none());
        assert!(asked.load(Ordering::Relaxed) > 0);
    }

    #[tokio::test]
    async fn a_snapshot_for_a_broker_that_is_away_is_taken_when_it_comes_back() {
        let folder = tempfile::tempdir().unwrap();
        let peer = Peer::away(NodeId(2));
        let network = network_with(&peer, folder.path());
        let turns = network.snapshot_turns.towards(NodeId(2));
        let (mut client, mut state) = (network.client(2, false), state().await);
        let snapshot = state.get_current_snapshot().await.unwrap().unwrap();
        let option = RPCOption::new(Duration::from_secs(1));
        let mut waits =
            Box::pin(client.full_snapshot(Vote::new_committed(1, 1), snapshot, pending(), option));
        assert!(waits.as_mut().now_or_never().is_none());
        assert!(state.try_create_snapshot_builder(false).await.is_some(), "the log may be purged meanwhile");
        assert_eq!(turns.available_permits(), snapshot_transfer::AT_ONCE_MAX);
        let _there = peer.comes_back();
        assert!(matches!(waits.await, Err(StreamingError::Timeout(_))), "openraft takes another at once");
    }

    #[tokio::test]
    async fn a_snapshot_that_waits_for_its_turn_holds_nothing_back_and_a_newer_one_has_the_turn() {
        let folder = tempfile::tempdir().unwrap();
        let peer = Peer::away(NodeId(2));
        let _there = peer.comes_back();
        let network = network_with(&peer, folder.path());
        let mut client = network.client(2, false);
        let turns = network.snapshot_turns.towards(NodeId(2));
        let all = turns.available_permits();
        let others = || std::iter::from_fn(|| turns.clone().try_acquire_owned().ok()).collect::<Vec<_>>();

        let mut state = state().await;
        let vote = Vote::new_committed(1, 1);
        let option = || RPCOption::new(Duration::from_secs(1));

        let sent_by_others = others();
        let snapshot = state.get_current_snapshot().await.unwrap().unwrap();
        let mut waits = Box::pin(client.full_snapshot(vote, snapshot, pending(), option()));
        assert!(waits.as_mut().now_or_never().is_none());
        assert!(state.try_create_snapshot_builder(false).await.is_some(), "the log may be purged meanwhile");
        drop(sent_by_others);
        let waited = waits.await;
        assert!(
            matches!(waited, Err(StreamingError::Timeout(_))),
            "openraft tries again at once: {waited:?}"
        );
        assert_eq!(turns.available_permits(), all - 1, "the turn is kept for that");

        let snapshot = state.get_current_snapshot().await.unwrap().unwrap();
        let sent = client.full_snapshot(vote, snapshot, pending(), option()).await;
        assert!(matches!(sent, Err(StreamingError::Unreachable(_))), "{sent:?}");
        assert_eq!(turns.available_permits(), all, "who fails gives it back");

        let sent_by_others = others();
        let snapshot = state.get_current_snapshot().await.unwrap().unwrap();
        let waits = client.full_snapshot(vote, snapshot, pending(), option());
        assert!(waits.now_or_never().is_none());
        drop(sent_by_others);
        assert_eq!(turns.available_permits(), all, "who is given up while it waits takes none");
    }
}
