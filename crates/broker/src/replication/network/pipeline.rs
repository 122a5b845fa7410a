//! Replication of one partition to one follower: a stream of requests, many under way at once.
//!
//! openraft makes a request of whatever is new when it is asked for one: entries, or nothing but a higher
//! commit index. Two things depend on when it is asked.
//!
//! *The lease.* openraft keeps the time at which it made each request. When an answer names an entry,
//! openraft takes all requests up to that entry as answered, including those without entries behind it, and
//! counts the lease and ReadIndex from the newest of them. But a request that was made while the answer was
//! on its way says nothing about the follower: it may be lost, and the follower may have another leader by
//! now. So no request without entries is asked for while an answer is awaited. Should one come nevertheless,
//! earlier answers are kept back for the one that it gets. Only the last of them would vouch for it; keeping
//! back the others spares openraft's core work. But under load such requests come again and again, so
//! openraft hears of an answer every [`TOLD_EVERY`].
//!
//! *The cost.* A commit index by itself costs both brokers about as much as an entry. Nobody waits for it,
//! and under load the next entries carry it. So it waits for them, but no longer than until the commit
//! indexes of all partitions leave for the peer together ([`crate::replication::peer::Peer::departure`]). And
//! openraft is not told of the answer, which would tell it nothing and cost its core two messages.
//!
//! *The log.* openraft purges nothing that a follower still lacks, as long as the follower answers. So a
//! follower that takes less than is written would make the log grow for ever. If there is no room for what it
//! lacks, and that does not change soon, it is given up: then openraft purges, and sends it a snapshot.
//!
//! *The follower's memory.* A broker that was away lacks something of every partition, and holds what it is
//! sent until its disk has taken it. So the answers that it owes all partitions together are counted. While
//! it owes many, each partition has one request under way, and asks for the next one when that is answered:
//! no partition ever waits for the answers of others. [`crate::service::append_budget`] bounds what is left
//! of requests whose answers were lost.
//!
//! *The others' clients.* What such a broker lacks is sent at a pace that leaves them processors, see
//! [`crate::replication::catch_up_pace`].

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use evenkeel_protocol::internal::v1 as pb;
use evenkeel_raft_storage::TypeConfig;
use evenkeel_raft_storage::types::raft::LogId;
use futures::future::BoxFuture;
use futures::{Stream, StreamExt};
use openraft::RPCTypes;
use openraft::errors::{NetworkError, RPCError, Unreachable};
use openraft::raft::{AppendEntriesRequest, StreamAppendResult};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, Sleep, timeout_at};

use super::{Client, Counted, OUTSTANDING_MAX};
use crate::replication::catch_up_pace::CatchingUp;
use crate::replication::exchange::{AppendStream, Sending};
use crate::replication::wire;

type C = TypeConfig;

/// A peer that answers nothing for this long, with requests outstanding, is given up on: without a deadline,
/// one lost answer would stop replication for good.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// With more bytes outstanding nothing is added, so that a follower that lacks much does not keep others
/// waiting.
const OUTSTANDING_BYTES_MAX: u64 = 8 << 20;
/// With more bytes unanswered by one broker, of all partitions led here, each partition has one request under
/// way. 20,000 writes of 1 KiB a second come to this much when answers take a second and a half.
const UNANSWERED_BYTES_MAX: usize = 32 << 20;
/// Even the slowest links and disks take this many bytes a second from each leader. An answer may take longer
/// by the time that all unanswered bytes need at this rate, up to [`ROOM_TIMEOUT`] in all: answers are lost
/// only with the connection, and that shows by itself.
const TAKEN_BYTES_PER_S: usize = 1 << 20;

/// For this long after openraft was told of an answer, it is not told of others if the follower is behind
/// others, or if commit indexes follow its entries. No timer ends this, only the next answer. So a commit
/// that needs what was kept back may wait for that one: usually for one sync, longer if the disk stalls.
const TOLD_EVERY: Duration = Duration::from_millis(10);

/// A follower that lacks no more than this many entries gets them at once.
const NEARLY_THERE_ENTRIES: u64 = 1_024;

/// How long a follower may lack entries for which the log has no room. One that is only held up gets over it,
/// and needs no snapshot.
const ROOM_TIMEOUT: Duration = Duration::from_secs(30);

/// What was asked and not yet answered.
struct Outstanding {
    sent_at: Instant,
    /// How long its answer may take after the previous one.
    patience: Duration,
    entries: u64,
    bytes: u64,
    /// A commit index by itself.
    by_itself: bool,
    _counted: (Counted, Counted),
}

/// A request that waits until the connection has room for it.
struct Waiting {
    sending: BoxFuture<'static, bool>,
    asked: Outstanding,
}

/// A commit index that waits for entries to go with.
struct Held {
    request: AppendEntriesRequest<C>,
    send_at: Instant,
    _counted: Counted,
}

/// Sends requests as openraft produces them and yields the answers in order, both at once.
pub struct Pipeline<'s, S> {
    client: &'s mut Client,
    /// `None` once openraft has no more to send.
    input: Option<S>,
    stream: AppendStream,
    /// An answer that was looked at while the previous one was dealt with.
    next_answer: Option<Box<pb::AppendResult>>,
    /// Index of the newest entry that this broker appended.
    appended: watch::Receiver<u64>,
    /// Index of the last entry that was asked for.
    asked: u64,
    outstanding: VecDeque<Outstanding>,
    outstanding_bytes: u64,
    /// Nothing else is asked for meanwhile. Answers are passed on as they come: a majority may have what they
    /// name.
    waiting: Option<Waiting>,
    /// When the last answer came.
    answered_at: Instant,
    /// When openraft was last told of one.
    told_at: Instant,
    /// Since when the follower lacks entries for which the log has no room.
    without_room_since: Option<Instant>,
    /// How many of the oldest outstanding answers are kept back for the one after them, if openraft was told
    /// of others lately.
    kept_back: usize,
    held: Option<Held>,
    catching_up: CatchingUp,
    /// Until then the follower is sent nothing more of what it lacks; after that, this is decided again.
    paused_until: Option<Instant>,
    /// Goes off when something is due, or earlier.
    alarm: Pin<Box<Sleep>>,
    /// Whether the first request was taken.
    begun: bool,
    /// Whether the peer knows of the stream.
    sent: bool,
    over: bool,
}

impl<'s, S> Pipeline<'s, S>
where
    S: Stream<Item = AppendEntriesRequest<C>> + Unpin,
{
    pub fn new(client: &'s mut Client, input: S, stream: AppendStream) -> Self {
        Self {
            appended: client.log.appended(),
            catching_up: client.catching_up(),
            client,
            input: Some(input),
            stream,
            next_answer: None,
            asked: 0,
            outstanding: VecDeque::new(),
            outstanding_bytes: 0,
            waiting: None,
            answered_at: Instant::now(),
            told_at: Instant::now(),
            without_room_since: None,
            kept_back: 0,
            held: None,
            paused_until: None,
            alarm: Box::pin(tokio::time::sleep(ANSWER_TIMEOUT)),
            begun: false,
            sent: false,
            over: false,
        }
    }

    /// The next answer; `None` once openraft has no more to send and everything is answered.
    pub async fn next(&mut self) -> Option<Result<StreamAppendResult<C>, RPCError<C>>> {
        if self.over {
            return None;
        }
        if !self.begun
            && let Err(lost) = self.leave_alone().await
        {
            self.over = true;
            return Some(Err(lost.into()));
        }
        loop {
            let is_done = self.outstanding.is_empty() && self.waiting.is_none() && self.held.is_none();
            if self.input.is_none() && is_done {
                self.over = true;
                return None;
            }
            let idle = self.outstanding.is_empty() && self.held.is_none();
            let news = *self.appended.borrow_and_update() > self.asked;
            let wanted = self.input.is_some()
                && self.paused_until.is_none()
                && self.waiting.is_none()
                && self.outstanding.len() < OUTSTANDING_MAX
                && self.outstanding_bytes < OUTSTANDING_BYTES_MAX
                && (self.outstanding.is_empty()
                    || self.client.unanswered_bytes.total() < UNANSWERED_BYTES_MAX);
            let due = self.due();
            if due.is_some_and(|due| due < self.alarm.deadline()) {
                self.set_alarm();
            }
            tokio::select! {
                biased;
                result = next_answer(&mut self.next_answer, &mut self.stream.results) => {
                    if let Some(item) = self.answered(result) {
                        // A heartbeat's answer ends its stream.
                        self.over = self.client.heartbeat || !matches!(item, Ok(Ok(_)));
                        return Some(item);
                    }
                }
                queued = queued(&mut self.waiting), if self.waiting.is_some() => match queued {
                    Some(asked) => self.sent(asked),
                    None => {
                        self.over = true;
                        return Some(Err(self.lost().into()));
                    }
                },
                request = next_request(&mut self.input), if wanted && (idle || news) => match request {
                    Some(request) => match self.take(request) {
                        Ok(None) => {}
                        Ok(Some(answer)) => {
                            self.over = answer.is_err();
                            return Some(Ok(answer));
                        }
                        Err(error) => {
                            self.over = true;
                            return Some(Err(error));
                        }
                    },
                    None => {
                        self.input = None;
                        if let Some(held) = self.held.take()
                            && let Err(error) = self.send(held.request, true)
                        {
                            self.over = true;
                            return Some(Err(error));
                        }
                    }
                },
                Ok(()) = self.appended.changed(), if wanted && !(idle || news) => {}
                () = &mut self.alarm, if due.is_some() => if let Err(error) = self.alarmed() {
                    self.over = true;
                    return Some(Err(error));
                },
            }
        }
    }

    /// Waits until a follower that refuses entries should be sent some again. Until then openraft is asked
    /// for nothing, and reads nothing. Fails if the connection breaks: a follower that comes back may have
    /// room.
    async fn leave_alone(&mut self) -> Result<(), Unreachable<C>> {
        if let Some(refusing) = self.client.refusing
            && timeout_at(refusing.until, self.stream.results.recv()).await.is_ok()
        {
            self.client.refusing = None;
            return Err(self.lost());
        }
        Ok(())
    }

    /// When something has to be done even if nothing comes.
    fn due(&self) -> Option<Instant> {
        let held = self.held.as_ref().map(|held| held.send_at);
        self.overdue().into_iter().chain(held).chain(self.paused_until).min()
    }

    /// Until when the next answer is waited for. A peer that lacks much may take long for all of it, and
    /// answers one by one.
    fn overdue(&self) -> Option<Instant> {
        self.outstanding.front().map(|asked| asked.sent_at.max(self.answered_at) + asked.patience)
    }

    fn set_alarm(&mut self) {
        if let Some(due) = self.due() {
            self.alarm.as_mut().reset(due);
        }
    }

    fn alarmed(&mut self) -> Result<(), RPCError<C>> {
        let now = Instant::now();
        if self.overdue().is_some_and(|overdue| overdue <= now) {
            return Err(self.client.timeout(RPCTypes::AppendEntries, ANSWER_TIMEOUT).into());
        }
        if let Some(held) = self.held.take_if(|held| held.send_at <= now) {
            self.send(held.request, true)?;
        }
        if self.paused_until.is_some_and(|until| until <= now) {
            self.paused_until = self.catching_up.look(now.into_std()).map(Instant::from_std);
        }
        self.set_alarm();
        Ok(())
    }

    /// Sends what openraft asks for, holds it, or answers it from what the follower said when it voted.
    fn take(
        &mut self,
        mut request: AppendEntriesRequest<C>,
    ) -> Result<Option<StreamAppendResult<C>>, RPCError<C>> {
        let first = !std::mem::replace(&mut self.begun, true);
        if first && let Some(answer) = self.client.answered_by_vote(&mut request) {
            return Ok(Some(answer));
        }
        let last = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
        self.asked = last.map_or(0, |last| last.index);
        if request.entries.is_empty() && !first {
            if self.outstanding.is_empty() {
                // If one is held already, that is the older one, and due earlier.
                let send_at = self.held.as_ref().map(|held| held.send_at);
                let send_at = send_at.unwrap_or_else(|| self.client.departure());
                self.held = Some(Held { request, send_at, _counted: self.client.traffic.unanswered.one() });
                return Ok(None);
            }
            self.kept_back = self.outstanding.len();
        }
        self.held = None;
        let bytes = self.send(request, false)?;
        // The first request may be part of a search, which ends with it.
        if !first {
            self.keep_pace(last, bytes);
        }
        Ok(None)
    }

    /// Makes what comes after `last` wait, if others have that already and this follower lacks much.
    fn keep_pace(&mut self, last: Option<LogId>, bytes: u64) {
        let sent_at = Instant::now().into_std();
        let lacks_much = *self.appended.borrow() > self.asked + NEARLY_THERE_ENTRIES;
        if lacks_much && last <= self.client.log.committed() {
            self.paused_until = self.catching_up.sent(bytes, sent_at).map(Instant::from_std);
        } else {
            self.client.catch_up_pace.sent_new(bytes, sent_at);
        }
    }

    /// Returns the bytes of its entries.
    fn send(&mut self, request: AppendEntriesRequest<C>, by_itself: bool) -> Result<u64, RPCError<C>> {
        let client = &*self.client;
        let wire = wire::append_to_wire(client.group, self.stream.id, client.heartbeat, request)
            .map_err(|e| NetworkError::new(&e))?;
        let (entries, bytes) = (wire.entries.len() as u64, wire::payload_bytes(&wire.entries));
        client.metrics.append_sent();
        let _counted = (client.traffic.unanswered.one(), client.unanswered_bytes.many(bytes as usize));
        let queued_s = client.unanswered_bytes.total() / TAKEN_BYTES_PER_S;
        let patience = (ANSWER_TIMEOUT + Duration::from_secs(queued_s as u64)).min(ROOM_TIMEOUT);
        let asked = Outstanding { sent_at: Instant::now(), patience, entries, bytes, by_itself, _counted };
        self.sent = true;
        match self.stream.send(wire, client.traffic.awaited.any()) {
            Sending::Sent => self.sent(asked),
            Sending::Waits(sending) => self.waiting = Some(Waiting { sending, asked }),
            Sending::Broke => return Err(self.lost().into()),
        }
        Ok(bytes)
    }

    fn sent(&mut self, asked: Outstanding) {
        self.outstanding_bytes += asked.bytes;
        self.outstanding.push_back(asked);
    }

    /// What openraft is told of an answer; `None` if it is kept back.
    fn answered(
        &mut self,
        result: Option<Box<pb::AppendResult>>,
    ) -> Option<Result<StreamAppendResult<C>, RPCError<C>>> {
        let Some(result) = result else { return Some(Err(self.lost().into())) };
        let answer = match wire::append_result_from_wire(result.result) {
            Ok(answer) => answer,
            Err(reason) => {
                if self.outstanding.iter().any(|asked| asked.entries > 0) {
                    self.client.refused();
                }
                return Some(Err(Unreachable::from_string(reason).into()));
            }
        };
        let asked = self.outstanding.pop_front();
        self.answered_at = Instant::now();
        self.outstanding_bytes -= asked.as_ref().map_or(0, |asked| asked.bytes);
        if let (Some(asked), Ok(_)) = (&asked, &answer) {
            self.client.metrics.appended(asked.entries, asked.bytes, asked.sent_at.elapsed());
            if asked.entries > 0 {
                self.client.refusing = None;
            }
        }
        self.client.learn(&answer);
        if let Ok(matching) = &answer
            && self.has_no_room_for_rest(matching.map_or(0, |id| id.index))
        {
            let (partition, follower) = (self.client.group, self.client.target);
            tracing::info!(partition, %follower, "the log has no room for what a follower lacks: it gets a snapshot");
            return Some(Err(NetworkError::from_string("the log has no room for what it lacks").into()));
        }
        let by_itself = asked.is_some_and(|asked| asked.by_itself);
        let can_wait = if self.kept_back > 0 {
            self.was_told_lately() || self.vouches_for_next()
        } else {
            self.can_wait(&answer)
        };
        let untold = (by_itself || can_wait) && answer.is_ok();
        self.kept_back = self.kept_back.saturating_sub(1);
        if !untold {
            self.told_at = self.answered_at;
        }
        (!untold).then_some(Ok(answer))
    }

    /// Whether openraft would learn nothing from this answer that a later one will not tell it as well: each
    /// costs its core a turn. The last answer for entries is always told.
    fn can_wait(&mut self, answer: &StreamAppendResult<C>) -> bool {
        let Ok(Some(matching)) = answer else { return false };
        let others_are_ahead = |pipeline: &Self| {
            pipeline.outstanding.iter().any(|asked| !asked.by_itself)
                && pipeline.was_told_lately()
                && pipeline.client.log.committed() >= Some(*matching)
        };
        self.is_next_there() || others_are_ahead(self)
    }

    fn was_told_lately(&self) -> bool {
        self.answered_at < self.told_at + TOLD_EVERY
    }

    /// Whether openraft would take the next request as answered, too, because it has no entries.
    fn vouches_for_next(&self) -> bool {
        let waiting = self.waiting.as_ref().map(|waiting| &waiting.asked);
        self.outstanding.front().or(waiting).is_none_or(|next| next.entries == 0)
    }

    /// Whether the next answer has come, and is about entries as well. An error would end the stream, and say
    /// nothing about what the follower has.
    fn is_next_there(&mut self) -> bool {
        if self.outstanding.front().is_none_or(|next| next.by_itself) {
            return false;
        }
        self.next_answer = self.next_answer.take().or_else(|| self.stream.results.try_recv().ok());
        let next = self.next_answer.as_ref().and_then(|next| next.result.as_ref());
        matches!(next, Some(pb::append_result::Result::Matched(_)))
    }

    /// Whether the log should long have been purged of what a follower lacks that has everything up to
    /// `matching`.
    fn has_no_room_for_rest(&mut self, matching: u64) -> bool {
        if matching >= self.client.traffic.without_room.load(Ordering::Acquire) {
            self.without_room_since = None;
            return false;
        }
        self.without_room_since.get_or_insert(self.answered_at).elapsed() >= ROOM_TIMEOUT
    }

    fn lost(&self) -> Unreachable<C> {
        Unreachable::from_string(format!("lost the connection to broker {}", self.client.target))
    }
}

impl<S> Drop for Pipeline<'_, S> {
    fn drop(&mut self) {
        if self.sent && !self.client.heartbeat {
            self.stream.close(self.client.group);
        }
    }
}

async fn next_answer(
    looked_at: &mut Option<Box<pb::AppendResult>>,
    results: &mut mpsc::Receiver<Box<pb::AppendResult>>,
) -> Option<Box<pb::AppendResult>> {
    match looked_at.take() {
        Some(answer) => Some(answer),
        None => results.recv().await,
    }
}

/// The request that waits, once it is queued and an answer is outstanding; `None` if the connection broke.
async fn queued(waiting: &mut Option<Waiting>) -> Option<Outstanding> {
    let sending = &mut waiting.as_mut()?.sending;
    let is_sent = sending.await;
    let asked = waiting.take()?.asked;
    is_sent.then(|| Outstanding { sent_at: Instant::now(), ..asked })
}

async fn next_request<S>(input: &mut Option<S>) -> Option<AppendEntriesRequest<C>>
where
    S: Stream<Item = AppendEntriesRequest<C>> + Unpin,
{
    match input {
        Some(input) => input.next().await,
        None => None,
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::NodeId;
    use evenkeel_raft_storage::Command;
    use evenkeel_raft_storage::types::raft::{CommittedLeaderId, Entry, Payload, Vote};
    use futures::channel::mpsc as input;
    use openraft::raft::StreamAppendError;
    use openraft::storage::RaftLogStorage;
    use openraft::vote::RaftLeaderId;

    use super::super::tests::network;
    use super::*;
    use crate::clock;
    use crate::replication::catch_up_pace::CatchUpPace;
    use crate::replication::catch_up_pace::tests::crowded;
    use crate::replication::exchange;
    use crate::replication::peer::DEPARTURES_MS;

    fn log_id(index: u64) -> LogId {
        LogId::new(CommittedLeaderId::new(1, 1), index)
    }

    /// A request with the entry `index`, or with none, that names everything before it as committed.
    fn request(index: u64, entry: bool) -> AppendEntriesRequest<C> {
        let prev = if entry { index - 1 } else { index };
        AppendEntriesRequest {
            vote: Vote::new_committed(1, 1),
            prev_log_id: Some(log_id(prev)),
            entries: entry
                .then(|| Entry { log_id: log_id(index), payload: Payload::Blank })
                .into_iter()
                .collect(),
            leader_commit: Some(log_id(prev)),
        }
    }

    struct Bench {
        _folder: tempfile::TempDir,
        client: Box<Client>,
    }

    impl Bench {
        fn new() -> Self {
            let folder = tempfile::tempdir().unwrap();
            let client = network(folder.path()).client(2, false);
            Self { _folder: folder, client }
        }

        /// The pipeline, where its requests come from, where they go, and where answers come from.
        fn pipeline(&mut self) -> (Pipeline<'_, input::UnboundedReceiver<AppendEntriesRequest<C>>>, Ends) {
            let (asked, requests) = input::unbounded();
            let (stream, sent, answers) = AppendStream::to_nobody();
            (Pipeline::new(&mut self.client, requests, stream), Ends { asked, sent, answers })
        }
    }

    struct Ends {
        asked: input::UnboundedSender<AppendEntriesRequest<C>>,
        sent: mpsc::Receiver<pb::AppendRequest>,
        answers: mpsc::Sender<Box<pb::AppendResult>>,
    }

    impl Ends {
        fn answer(&self, index: u64) {
            self.tell(wire::append_result_to_wire(&Ok(Some(log_id(index)))));
        }

        fn refuse(&self) {
            self.tell(pb::append_result::Result::Unavailable("its disk is full".to_owned()));
        }

        fn tell(&self, result: pb::append_result::Result) {
            let answer = pb::AppendResult { group: 1, result: Some(result), ..Default::default() };
            self.answers.try_send(Box::new(answer)).unwrap();
        }
    }

    /// Runs the pipeline until it has an answer or nothing happens for a tenth of a second.
    async fn next<S>(pipeline: &mut Pipeline<'_, S>) -> Option<u64>
    where
        S: Stream<Item = AppendEntriesRequest<C>> + Unpin,
    {
        let next = tokio::time::timeout(Duration::from_millis(100), pipeline.next()).await.ok()?;
        Some(next.unwrap().unwrap().unwrap().unwrap().index)
    }

    async fn append(log: &mut evenkeel_raft_storage::GroupLog, index: u64) {
        let entry = Entry { log_id: log_id(index), payload: Payload::Blank };
        log.append([entry], openraft::storage::IOFlushed::noop()).await.unwrap();
    }

    /// Sends the first entry, which is not answered yet.
    async fn begin<S>(pipeline: &mut Pipeline<'_, S>, ends: &mut Ends)
    where
        S: Stream<Item = AppendEntriesRequest<C>> + Unpin,
    {
        append(&mut pipeline.client.log, 1).await;
        ends.asked.unbounded_send(request(1, true)).unwrap();
        assert_eq!(next(pipeline).await, None);
        assert_eq!(ends.sent.try_recv().unwrap().entries.len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn answers_are_told_while_the_next_request_waits_for_room() {
        let mut bench = Bench::new();
        let (mut pipeline, mut ends) = bench.pipeline();
        begin(&mut pipeline, &mut ends).await;
        for (index, bytes) in [(2, exchange::QUEUE_BYTES_MAX - 1), (3, 2)] {
            append(&mut pipeline.client.log, index).await;
            let mut next = request(index, true);
            next.entries[0].payload = Payload::Normal(Command(vec![0; bytes].into()));
            ends.asked.unbounded_send(next).unwrap();
        }
        assert_eq!(next(&mut pipeline).await, None);
        ends.sent.try_recv().unwrap();
        assert!(ends.sent.try_recv().is_err(), "there is room for the third");
        ends.answer(1);
        assert_eq!(next(&mut pipeline).await, Some(1));
    }

    #[tokio::test(start_paused = true)]
    async fn a_commit_index_waits_for_entries_and_goes_with_them() {
        let mut bench = Bench::new();
        let mut log = bench.client.log.clone();
        let (mut pipeline, mut ends) = bench.pipeline();
        begin(&mut pipeline, &mut ends).await;
        ends.answer(1);
        assert_eq!(next(&mut pipeline).await, Some(1));

        ends.asked.unbounded_send(request(1, false)).unwrap();
        let moment = Duration::from_millis(DEPARTURES_MS / 2);
        assert!(tokio::time::timeout(moment, pipeline.next()).await.is_err());
        append(&mut log, 2).await;
        ends.asked.unbounded_send(request(2, true)).unwrap();
        assert_eq!(next(&mut pipeline).await, None);
        let sent = ends.sent.try_recv().unwrap();
        assert_eq!((sent.entries.len(), sent.leader_commit.unwrap().index), (1, 1));
        assert!(ends.sent.try_recv().is_err(), "the commit index went by itself too");
    }

    #[tokio::test(start_paused = true)]
    async fn a_commit_index_that_no_entries_follow_goes_after_a_moment() {
        let mut bench = Bench::new();
        let (mut pipeline, mut ends) = bench.pipeline();
        begin(&mut pipeline, &mut ends).await;
        ends.answer(1);
        assert_eq!(next(&mut pipeline).await, Some(1));

        ends.asked.unbounded_send(request(1, false)).unwrap();
        let began = Instant::now();
        let waited = tokio::select! {
            sent = ends.sent.recv() => sent.map(|request| (request.entries.len(), began.elapsed())),
            answer = pipeline.next() => panic!("{answer:?} without an answer"),
        };
        assert_eq!(waited, Some((0, Duration::from_millis(DEPARTURES_MS))));
        assert!(pipeline.client.traffic.unanswered.any());
        ends.answer(1);
        assert_eq!(next(&mut pipeline).await, None, "openraft knows already");
        assert!(!pipeline.client.traffic.unanswered.any());
    }

    #[tokio::test(start_paused = true)]
    async fn nothing_without_entries_is_asked_for_while_an_answer_is_awaited() {
        let mut bench = Bench::new();
        let (mut pipeline, mut ends) = bench.pipeline();
        begin(&mut pipeline, &mut ends).await;
        ends.asked.unbounded_send(request(1, false)).unwrap();
        assert_eq!(next(&mut pipeline).await, None);
        assert!(ends.sent.try_recv().is_err());
        assert_eq!(ends.asked.len(), 1, "openraft's time of it would begin before the answer");
        ends.answer(1);
        assert_eq!(next(&mut pipeline).await, Some(1));
        assert_eq!(next(&mut pipeline).await, None);
        assert!(ends.sent.try_recv().unwrap().entries.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn the_end_of_a_heartbeats_stream_is_no_lost_connection() {
        let mut bench = Bench::new();
        bench.client.heartbeat = true;
        let (mut pipeline, ends) = bench.pipeline();
        ends.asked.unbounded_send(request(1, false)).unwrap();
        assert_eq!(next(&mut pipeline).await, None);
        ends.answer(1);
        drop(ends);
        assert_eq!(next(&mut pipeline).await, Some(1));
        let more = pipeline.next().await;
        assert!(more.is_none(), "{more:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn an_answer_that_was_on_its_way_does_not_vouch_for_a_request_made_since() {
        let mut bench = Bench::new();
        let mut log = bench.client.log.clone();
        let (mut pipeline, mut ends) = bench.pipeline();
        begin(&mut pipeline, &mut ends).await;
        // The log has more, so openraft is asked; but it has not noticed that yet.
        append(&mut log, 2).await;
        ends.asked.unbounded_send(request(1, false)).unwrap();
        assert_eq!(next(&mut pipeline).await, None);
        assert_eq!(ends.sent.len(), 1);
        ends.answer(1);
        assert_eq!(next(&mut pipeline).await, None, "a lease would begin at the time of the second request");
        ends.answer(1);
        assert_eq!(next(&mut pipeline).await, Some(1));
    }

    #[tokio::test(start_paused = true)]
    async fn openraft_hears_of_entries_though_commit_indexes_slip_in_again_and_again() {
        let mut bench = Bench::new();
        let (mut pipeline, mut ends) = bench.pipeline();
        begin(&mut pipeline, &mut ends).await;
        for index in 2..=4 {
            append(&mut pipeline.client.log, index).await;
            for request in [request(index - 1, false), request(index, true)] {
                ends.asked.unbounded_send(request).unwrap();
                assert_eq!(next(&mut pipeline).await, None);
            }
        }
        assert_eq!(ends.sent.len(), 6);
        for index in 1..=3 {
            ends.answer(index);
            assert_eq!(next(&mut pipeline).await, None, "it would vouch for the commit index behind it");
            ends.answer(index);
            assert_eq!(next(&mut pipeline).await, Some(index));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_follower_that_answers_one_by_one_is_waited_for_and_a_silent_one_given_up() {
        let mut bench = Bench::new();
        let (mut pipeline, mut ends) = bench.pipeline();
        begin(&mut pipeline, &mut ends).await;
        for index in 2..=5 {
            append(&mut pipeline.client.log, index).await;
            ends.asked.unbounded_send(request(index, true)).unwrap();
            assert_eq!(next(&mut pipeline).await, None);
        }
        for index in 1..=4 {
            let nothing = tokio::time::timeout(ANSWER_TIMEOUT * 2 / 3, pipeline.next()).await;
            assert!(nothing.is_err(), "given up with {} answers to come: {nothing:?}", 6 - index);
            ends.answer(index);
            assert_eq!(next(&mut pipeline).await, Some(index));
        }
        let silent = tokio::time::timeout(ANSWER_TIMEOUT * 2, pipeline.next()).await.unwrap().unwrap();
        assert!(matches!(silent, Err(RPCError::Timeout(_))), "{silent:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn who_owes_many_answers_is_sent_one_request_of_each_partition_and_waited_for_longer() {
        let mut bench = Bench::new();
        let owed = bench.client.unanswered_bytes.clone();
        let to_others = owed.many(UNANSWERED_BYTES_MAX);
        let (mut pipeline, mut ends) = bench.pipeline();
        begin(&mut pipeline, &mut ends).await;
        for index in 2..=4 {
            append(&mut pipeline.client.log, index).await;
            let mut next = request(index, true);
            next.entries[0].payload = Payload::Normal(Command(vec![0; 100].into()));
            ends.asked.unbounded_send(next).unwrap();
        }
        assert_eq!(next(&mut pipeline).await, None);
        assert!(ends.sent.try_recv().is_err());
        ends.answer(1);
        assert_eq!(next(&mut pipeline).await, Some(1));
        assert_eq!(next(&mut pipeline).await, None);
        assert_eq!(ends.sent.len(), 1, "a partition never waits for the answers of others");

        let longer = Duration::from_secs((UNANSWERED_BYTES_MAX / TAKEN_BYTES_PER_S) as u64);
        let nothing = tokio::time::timeout(ANSWER_TIMEOUT + longer / 2, pipeline.next()).await;
        assert!(
            nothing.is_err(),
            "what it has to take before is more than a disk takes by then: {nothing:?}"
        );
        drop(to_others);
        ends.answer(2);
        assert_eq!(next(&mut pipeline).await, Some(2));
        assert_eq!(next(&mut pipeline).await, None);
        assert_eq!((ends.sent.len(), owed.total()), (3, 200));
        drop(pipeline);
        assert_eq!(owed.total(), 0, "no answer comes any more");
    }

    /// How long it takes to send 4 MB to a follower that lacks much, while others are sent 2.5 MB of new
    /// entries a second.
    async fn held_back(pace: CatchUpPace, others_commit: bool, transfers: usize) -> Duration {
        const TICK: Duration = Duration::from_millis(10);
        let mut bench = Bench::new();
        bench.client.catch_up_pace = pace.clone();
        let _transfers = bench.client.traffic.transfers.many(transfers);
        let mut log = bench.client.log.clone();
        let (mut pipeline, mut ends) = bench.pipeline();
        begin(&mut pipeline, &mut ends).await;
        for index in 2..=NEARLY_THERE_ENTRIES + 20 {
            append(&mut log, index).await;
        }
        let mut asked_at = Instant::now();
        for tick in 3.. {
            pace.sent_new(25_000, clock::now());
            log.save_committed(Some(log_id(if others_commit { tick } else { 20 }))).await.unwrap();
            if tick == 50 {
                asked_at = Instant::now();
                for index in 2..=12 {
                    let mut next = request(index, true);
                    next.entries[0].payload = Payload::Normal(Command(vec![0; 400_000].into()));
                    ends.asked.unbounded_send(next).unwrap();
                }
            }
            assert!(tokio::time::timeout(TICK, pipeline.next()).await.is_err());
            if ends.sent.len() == 11 {
                break;
            }
        }
        asked_at.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn who_lacks_much_waits_only_while_processors_are_short_and_others_commit_without_it() {
        let waited = held_back(crowded(), true, 0).await.as_millis();
        assert!((750..=850).contains(&waited), "{waited} ms at twice the rate of new entries");
        let waited = held_back(CatchUpPace::default(), true, 0).await.as_millis();
        assert!(waited <= 10, "{waited} ms though processors have time");
        let waited = held_back(crowded(), false, 0).await.as_millis();
        assert!(waited <= 210, "{waited} ms, and then the others wait for it");
        let waited = held_back(crowded(), true, 1).await.as_millis();
        assert!(waited <= 10, "{waited} ms though somebody is to lead");
    }

    #[tokio::test(start_paused = true)]
    async fn who_refuses_entries_is_left_alone_for_longer_and_longer() {
        let mut bench = Bench::new();
        let began = Instant::now();
        let mut attempts = 0;
        while began.elapsed() < Duration::from_secs(60) {
            let (mut pipeline, mut ends) = bench.pipeline();
            ends.asked.unbounded_send(request(1, true)).unwrap();
            let refused = tokio::join!(pipeline.next(), async {
                ends.sent.recv().await.unwrap();
                ends.refuse();
            });
            assert!(matches!(refused.0, Some(Err(RPCError::Unreachable(_)))), "{refused:?}");
            attempts += 1;
        }
        assert!((30..=42).contains(&attempts), "{attempts} attempts in a minute");

        let (mut pipeline, ends) = bench.pipeline();
        drop(ends);
        let (at, lost) = (Instant::now(), pipeline.next().await);
        assert!(matches!(lost, Some(Err(RPCError::Unreachable(_)))), "{lost:?}");
        assert_eq!(at.elapsed(), Duration::ZERO);
        drop(pipeline);
        let (mut pipeline, mut ends) = bench.pipeline();
        begin(&mut pipeline, &mut ends).await;
    }

    #[tokio::test(start_paused = true)]
    async fn openraft_hears_of_what_a_follower_has_before_that_it_refuses_more() {
        let mut bench = Bench::new();
        let (mut pipeline, mut ends) = bench.pipeline();
        begin(&mut pipeline, &mut ends).await;
        for index in 2..=3 {
            append(&mut pipeline.client.log, index).await;
            ends.asked.unbounded_send(request(index, true)).unwrap();
            assert_eq!(next(&mut pipeline).await, None);
        }
        ends.answer(1);
        ends.answer(2);
        ends.refuse();
        assert_eq!(next(&mut pipeline).await, Some(2), "nobody else may have the second entry");
        let refused = pipeline.next().await;
        assert!(matches!(refused, Some(Err(RPCError::Unreachable(_)))), "{refused:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn who_lacks_for_long_what_the_log_has_no_room_for_is_given_up() {
        let mut bench = Bench::new();
        let without_room = bench.client.traffic.without_room.clone();
        let (mut pipeline, mut ends) = bench.pipeline();
        begin(&mut pipeline, &mut ends).await;
        let began = Instant::now();
        for index in 1.. {
            // Up to the third entry it keeps up with what has to go, and then no longer.
            without_room.store(if index <= 3 { index } else { index + 1 }, Ordering::Release);
            append(&mut pipeline.client.log, index + 1).await;
            ends.asked.unbounded_send(request(index + 1, true)).unwrap();
            assert_eq!(next(&mut pipeline).await, None);
            assert_eq!(ends.sent.try_recv().unwrap().entries.len(), 1);
            tokio::time::advance(ANSWER_TIMEOUT / 2).await;
            ends.answer(index);
            match pipeline.next().await.unwrap() {
                Ok(answer) => assert_eq!(answer.unwrap().unwrap().index, index),
                Err(error) => {
                    assert!(matches!(error, RPCError::Network(_)), "{error:?}");
                    assert!(began.elapsed() >= ROOM_TIMEOUT + ANSWER_TIMEOUT);
                    break;
                }
            }
            assert!(began.elapsed() < ROOM_TIMEOUT * 2, "a follower that is too slow stops every purge");
        }
        assert!(pipeline.next().await.is_none());
    }

    /// What openraft 0.10 asks of a follower about which it knows nothing, until it knows where their logs
    /// agree: eight entries from the middle of the range that is left, and everything from its beginning once
    /// nothing is left to search.
    async fn search(bench: &mut Bench, last: u64) -> (pb::AppendRequest, usize) {
        let (mut matching, mut end, mut steps) = (0, last, 0);
        loop {
            let (mut pipeline, mut ends) = bench.pipeline();
            let after = matching + (end - 1 - matching) / 16 * 8;
            let until = if matching + 1 == end { last } else { last.min(after + 8) };
            let entry = |index| Entry { log_id: log_id(index), payload: Payload::Blank };
            let asked = AppendEntriesRequest {
                vote: Vote::new_committed(2, 1),
                prev_log_id: (after > 0).then(|| log_id(after)),
                entries: (after + 1..=until).map(entry).collect(),
                leader_commit: None,
            };
            ends.asked.unbounded_send(asked).unwrap();
            let answer = tokio::time::timeout(Duration::from_millis(100), pipeline.next()).await;
            let Ok(answer) = answer else { return (ends.sent.try_recv().unwrap(), steps) };
            match answer.unwrap().unwrap() {
                Ok(upto) => {
                    assert_eq!(upto, Some(log_id(after)), "openraft would take a lease from more");
                    matching = after;
                }
                Err(StreamAppendError::Conflict(id)) => {
                    assert!(
                        id > log_id(until),
                        "openraft would take a lease from an entry that it asked for"
                    );
                    end = id.index;
                }
                Err(other) => panic!("{other:?}"),
            }
            steps += 1;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_voter_is_sent_nothing_but_what_it_lacks() {
        for (held, last) in [(1, 2), (5, 6), (14, 15), (40, 41), (400, 403)] {
            let mut bench = Bench::new();
            for index in 1..=last {
                append(&mut bench.client.log, index).await;
            }
            bench.client.traffic.voter_logs.note(NodeId(2), Vote::new(2, 1), log_id(held));
            let (sent, steps) = search(&mut bench, last).await;
            let indexes: Vec<u64> = sent.entries.iter().map(|entry| entry.log_id.unwrap().index).collect();
            assert_eq!(indexes, (held + 1..=last).collect::<Vec<_>>(), "{last} entries, {steps} steps");
            assert_eq!(sent.prev_log_id.unwrap().index, held);
        }
    }

    #[tokio::test]
    async fn a_step_of_openrafts_search_is_not_taken_for_all_that_a_voter_has() {
        let mut bench = Bench::new();
        for index in 1..=41 {
            append(&mut bench.client.log, index).await;
        }
        let (traffic, log) = (&bench.client.traffic, &bench.client.log);
        let mut metrics = openraft::RaftMetrics::<C>::new_initial(1);
        metrics.vote = Vote::new_committed(2, 1);
        let mut matched = |reported: Option<u64>| {
            metrics.replication = Some([(2, reported.map(log_id))].into());
            traffic.matched(&metrics, NodeId(2), log)
        };
        assert_eq!(matched(Some(20)), Some(20));
        traffic.voter_logs.note(NodeId(2), Vote::new(2, 1), log_id(40));
        assert_eq!(matched(Some(20)), Some(40));
        assert_eq!(matched(Some(41)), Some(41));
        assert_eq!(matched(None), None, "it has not answered this leader");
    }
}
