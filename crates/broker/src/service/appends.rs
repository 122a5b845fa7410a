//! The receiving end of an exchange ([`crate::replication`]): hands openraft the entries and heartbeats that
//! another broker sends, and sends back its answers.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use evenkeel_protocol::NodeId;
use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::internal::v1::entry::Payload;
use evenkeel_raft_storage::TypeConfig;
use futures::future::BoxFuture;
use futures::stream::{BoxStream, FuturesUnordered};
use futures::{FutureExt, Stream, StreamExt};
use openraft::raft::StreamAppendResult;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::{Status, Streaming};

use super::append_budget::{Admitted, AppendBudget, Request as AppendRequest};
use super::raft::{RaftService, not_hosted};
use crate::clock;
use crate::disk::free_space::{FreeSpace, Headroom};
use crate::election::elector::Elector;
use crate::election::ticker;
use crate::registry::Registry;
use crate::replica::Replica;
use crate::replica::spans::FollowerSpans;
use crate::replication::coalesce::coalesce;
use crate::replication::duplicate_id::Process;
use crate::replication::network::IN_FLIGHT_REQUESTS_MAX;
use crate::replication::peer::Peers;
use crate::replication::wire;

/// Results waiting for the connection. A full queue slows down the reading of requests, which is the bound.
const RESULTS_MAX: usize = 16_384;
const FRAME_RESULTS_MAX: usize = 1_024;
/// Answers to pulses waiting for the connection; one that finds no room is lost, and whoever waits for it
/// asks again.
const PULSES_MAX: usize = 4;

/// Receives what comes on a stream that another broker has begun, and yields the answers.
pub fn receive(
    service: &RaftService,
    address: Option<IpAddr>,
    inbound: Streaming<pb::AppendFrame>,
) -> BoxStream<'static, Result<pb::AppendResultFrame, Status>> {
    let (results, results_rx) = mpsc::channel(RESULTS_MAX);
    let (pulses, pulses_rx) = mpsc::channel(PULSES_MAX);
    let receiver = Receiver {
        registry: service.registry.clone(),
        elector: service.elector.clone(),
        peers: service.peers.clone(),
        free_space: service.free_space.clone(),
        results,
        pulses,
        newest: service.inbound.newest.clone(),
        nth: service.inbound.newest.begin(),
        append_budget: service.inbound.budget.clone(),
        address,
        heard: None,
        sent_entries: None,
        streams: HashMap::new(),
    };
    tokio::spawn(receiver.run(inbound));
    result_frames(results_rx, pulses_rx)
}

/// What the inbound streams of all peers share.
#[derive(Default)]
pub struct Inbound {
    newest: NewestExchanges,
    budget: AppendBudget,
}

/// The newest stream of each kind that each broker exchanges with this one. That a stream was cut may show
/// long after the next one has begun, so the next one ends it.
#[derive(Clone, Default)]
struct NewestExchanges {
    begun: Arc<AtomicU64>,
    newest: Arc<Mutex<HashMap<(NodeId, Carries), Newest>>>,
}

struct Newest {
    nth: Nth,
    /// Dropped when another one takes its place.
    _replaced: DropGuard,
}

/// Streams in the order in which they began. What was sent on a dead one can arrive after the first message
/// of the next one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Nth(u64);

/// What a stream of an exchange is for.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Carries {
    Entries,
    SignsOfLife,
}

/// Is cancelled when the other broker has begun another stream for the same purpose.
struct Replaced(CancellationToken);

impl NewestExchanges {
    fn begin(&self) -> Nth {
        Nth(self.begun.fetch_add(1, Ordering::Relaxed))
    }

    /// The stream has shown who sends on it, and what.
    fn known(&self, nth: Nth, broker: NodeId, carries: Carries) -> Replaced {
        let replaced = CancellationToken::new();
        let _replaced = replaced.clone().drop_guard();
        let mut newest = self.newest.lock();
        if newest.get(&(broker, carries)).is_none_or(|newest| newest.nth < nth) {
            newest.insert((broker, carries), Newest { nth, _replaced });
        }
        Replaced(replaced)
    }
}

impl Replaced {
    fn is_newest(&self) -> bool {
        !self.0.is_cancelled()
    }

    async fn wait(&self) {
        self.0.cancelled().await;
    }
}

/// A replication stream that a leader has opened. Dropping it ends it: nobody awaits its answers any more.
struct OpenStream {
    /// Where its requests go, and where to say why one was refused. After that there is neither, since
    /// whatever follows would leave a gap.
    takes: Option<(mpsc::Sender<Box<AppendRequest>>, oneshot::Sender<String>)>,
    _awaits_answers: oneshot::Sender<Infallible>,
    spans: FollowerSpans,
}

/// A heartbeat, and when it came.
type Heartbeat = (pb::AppendRequest, Instant);

/// The groups whose heartbeats openraft has yet to answer, each with the newest one that has come meanwhile.
/// openraft answers once the entries before are durable. A leader does not wait for that and sends the next
/// one, so while the disk hangs they would pile up.
#[derive(Default)]
struct UnansweredHeartbeats(HashMap<u32, Option<Heartbeat>>);

impl UnansweredHeartbeats {
    /// Returns the heartbeat if openraft should have it now. Otherwise it replaces an older one, whose answer
    /// nobody awaits any more.
    fn came(&mut self, heartbeat: Heartbeat) -> Option<Heartbeat> {
        match self.0.entry(heartbeat.0.group) {
            Entry::Vacant(group) => {
                group.insert(None);
                Some(heartbeat)
            }
            Entry::Occupied(mut group) => {
                group.insert(Some(heartbeat));
                None
            }
        }
    }

    /// The group's next heartbeat, if another one has come.
    fn answered(&mut self, group: u32) -> Option<Heartbeat> {
        let next = self.0.get_mut(&group).and_then(Option::take);
        if next.is_none() {
            self.0.remove(&group);
        }
        next
    }
}

/// One stream of a peer's exchange, as it arrives.
struct Receiver {
    registry: Registry,
    elector: Elector,
    peers: Peers,
    free_space: FreeSpace,
    results: mpsc::Sender<pb::AppendResult>,
    pulses: mpsc::Sender<pb::PulseAnswer>,
    newest: NewestExchanges,
    nth: Nth,
    append_budget: AppendBudget,
    /// Where the stream comes from.
    address: Option<IpAddr>,
    /// The broker at the other end, once it has sent a pulse.
    heard: Option<(NodeId, Replaced)>,
    /// Set once it has sent entries.
    sent_entries: Option<Replaced>,
    /// Open replication streams: (group, stream) to the queue that openraft reads.
    streams: HashMap<(u32, u64), OpenStream>,
}

impl Drop for Receiver {
    fn drop(&mut self) {
        // Partitions that rested on this connection have to hear from their leaders directly again.
        if let Some((broker, replaced)) = &self.heard
            && replaced.is_newest()
        {
            self.elector.broker_lost(*broker);
        }
    }
}

impl Receiver {
    async fn run(mut self, mut inbound: Streaming<pb::AppendFrame>) {
        let mut heartbeats = FuturesUnordered::<BoxFuture<'static, pb::AppendResult>>::new();
        let mut unanswered = UnansweredHeartbeats::default();
        let (registry, elector) = (self.registry.clone(), self.elector.clone());
        let answer =
            |(request, arrived)| heartbeat(registry.clone(), elector.clone(), request, arrived).boxed();
        loop {
            tokio::select! {
                Some(result) = heartbeats.next(), if !heartbeats.is_empty() => {
                    heartbeats.extend(unanswered.answered(result.group).map(answer));
                    if self.results.send(result).await.is_err() {
                        return;
                    }
                }
                () = self.replaced() => return,
                frame = inbound.message() => {
                    // The peer's death or our own: either way its streams end with this receiver.
                    let Ok(Some(frame)) = frame else { return };
                    let arrived = clock::now();
                    if let Some(pulse) = frame.pulse {
                        let broker = NodeId(pulse.node_id);
                        if self.heard.is_none() {
                            let newest = self.newest.known(self.nth, broker, Carries::SignsOfLife);
                            if newest.is_newest() {
                                // It may have been restarted before the end of its last stream showed, and
                                // without its disk it does not know what it led. Whoever leads is heard soon.
                                self.elector.broker_heard(broker);
                                self.elector.broker_lost(broker);
                            }
                            self.heard = Some((broker, newest));
                            let process = Process { id: pulse.process, address: self.address };
                            self.peers.get(broker).inspect(|peer| peer.on_inbound_connection(process));
                        }
                        let (full, takers) = (self.free_space.headroom() == Headroom::Exhausted, self.peers.writable());
                        let answer = ticker::respond(&self.registry, &self.elector, pulse);
                        let _ = self.pulses.try_send(pb::PulseAnswer { full, takers, ..answer });
                    }
                    for request in frame.requests {
                        if request.heartbeat {
                            heartbeats.extend(unanswered.came((request, arrived)).map(answer));
                        } else if let Some(refusal) = self.route(request)
                            && self.results.send(refusal).await.is_err()
                        {
                            return;
                        }
                    }
                }
            }
        }
    }

    /// Completes when the other broker has begun another exchange.
    async fn replaced(&self) {
        let by_next = async |newest: Option<&Replaced>| match newest {
            Some(replaced) => replaced.wait().await,
            None => std::future::pending().await,
        };
        tokio::select! {
            () = by_next(self.heard.as_ref().map(|(_, newest)| newest)) => {}
            () = by_next(self.sent_entries.as_ref()) => {}
        }
    }

    /// Hands a request to its stream, which the first request opens.
    fn route(&mut self, request: pb::AppendRequest) -> Option<pb::AppendResult> {
        let key @ (group, stream) = (request.group, request.stream);
        if request.close {
            self.streams.remove(&key);
            return None;
        }
        if let (None, Some(leader)) = (&self.sent_entries, &request.vote) {
            let leader = NodeId(leader.node_id);
            self.sent_entries = Some(self.newest.known(self.nth, leader, Carries::Entries));
        }
        let Some(replica) = &self.registry.get(group) else {
            return Some(unavailable(group, stream, not_hosted(group)));
        };
        replica.metrics().append_received();
        // An entry without a command is how a new leader begins: it is small, and elections must go on.
        let grows = request.entries.iter().any(|entry| matches!(entry.payload, Some(Payload::Command(_))));
        if grows && self.free_space.headroom() == Headroom::Exhausted {
            let reason = self.free_space.refusal();
            let Some(open) = self.streams.get_mut(&key) else {
                return Some(unavailable(group, stream, reason));
            };
            // The leader is told after the answers to earlier requests: other followers may not have those
            // entries.
            if let Some((queue, refusal)) = open.takes.take() {
                let _ = refusal.send(reason);
                drop(queue);
            }
            return None;
        }
        let request = match wire::append_from_wire(request) {
            Ok(request) => request,
            Err(error) => return Some(unavailable(group, stream, error.to_string())),
        };
        if let Some(refusal) = refusal(replica, &request) {
            self.streams.remove(&key);
            return Some(unavailable(group, stream, refusal));
        }
        let OpenStream { takes, spans, .. } = self.streams.entry(key).or_insert_with(|| {
            let (queue, requests) = mpsc::channel(IN_FLIGHT_REQUESTS_MAX + 1);
            let (refusal, refused) = oneshot::channel();
            let (_awaits_answers, abandoned) = oneshot::channel();
            let spans = FollowerSpans::default();
            tokio::spawn(serve_stream(
                replica.clone(),
                self.elector.clone(),
                stream,
                (self.append_budget.admit(requests, abandoned), spans.clone()),
                refused,
                self.results.clone(),
            ));
            OpenStream { takes: Some((queue, refusal)), _awaits_answers, spans }
        });
        let (queue, _) = takes.as_ref()?;
        spans.arrived(group, &request);
        match queue.try_send(Box::new(request)) {
            // A stream that ended with an error has said so; what was still under way gets no answer.
            Ok(()) | Err(mpsc::error::TrySendError::Closed(_)) => None,
            Err(mpsc::error::TrySendError::Full(_)) => {
                self.streams.remove(&key);
                Some(unavailable(group, stream, "more requests outstanding than agreed".to_owned()))
            }
        }
    }
}

/// Feeds one replication stream to openraft until either side ends it, and openraft has answered everything
/// that it was given.
async fn serve_stream(
    replica: Arc<Replica>,
    elector: Elector,
    stream: u64,
    ((requests, room_taken), spans): (
        Admitted<impl Stream<Item = AppendRequest> + Send + 'static>,
        FollowerSpans,
    ),
    mut refused: oneshot::Receiver<String>,
    results: mpsc::Sender<pb::AppendResult>,
) {
    let group = replica.partition().0;
    let mut answers = std::pin::pin!(replica.raft().stream_append(requests));
    while let Some(answer) = answers.next().await {
        drop(room_taken.lock().pop_front());
        if results.is_closed() {
            // Nobody awaits this answer. But whatever else openraft has of this stream takes room until it is
            // answered, too.
            continue;
        }
        let result = match answer {
            Ok(answer) => {
                heard_if_accepted(&elector, &replica, &answer, clock::now());
                spans.durable(answer.as_ref().ok().map(|durable| durable.map_or(0, |id| id.index)));
                let closed = answer.is_err();
                pb::AppendResult { group, stream, closed, result: Some(wire::append_result_to_wire(&answer)) }
            }
            Err(fatal) => unavailable(group, stream, fatal.to_string()),
        };
        let _ = results.send(result).await;
    }
    if let Ok(reason) = refused.try_recv() {
        let _ = results.send(unavailable(group, stream, reason)).await;
    }
}

async fn heartbeat(
    registry: Registry,
    elector: Elector,
    request: pb::AppendRequest,
    arrived: Instant,
) -> pb::AppendResult {
    let (group, stream) = (request.group, request.stream);
    let Some(replica) = &registry.get(group) else {
        return unavailable(group, stream, not_hosted(group));
    };
    replica.metrics().append_received();
    let request = match wire::append_from_wire(request) {
        Ok(request) => request,
        Err(error) => return unavailable(group, stream, error.to_string()),
    };
    if let Some(refusal) = refusal(replica, &request) {
        return unavailable(group, stream, refusal);
    }
    let prev = request.prev_log_id;
    match replica.raft().append_entries(request).await {
        Ok(openraft::raft::AppendEntriesResponse::Conflict) if prev.is_none() => {
            unavailable(group, stream, "conflict with an empty log".to_owned())
        }
        Ok(response) => {
            let answer = response.into_stream_result(prev, prev);
            heard_if_accepted(&elector, replica, &answer, arrived);
            let result = Some(wire::append_result_to_wire(&answer));
            pb::AppendResult { group, stream, closed: true, result }
        }
        Err(error) => unavailable(group, stream, error.to_string()),
    }
}

/// Why openraft must not see this request, if it must not.
fn refusal(replica: &Replica, request: &AppendRequest) -> Option<String> {
    replica.participation().refusal(replica.partition(), &request.vote).or_else(|| {
        // Leaders only grow along a log, so it is enough to check where the applied part ends.
        let applied = *replica.reader().applied().borrow();
        let ids = request.prev_log_id.into_iter().chain(request.entries.iter().map(|entry| entry.log_id));
        let last = ids.take_while(|id| id.index <= applied).last()?;
        let contradicts = replica.contradicts_applied(&request.vote, last);
        contradicts
            .then(|| format!("the replica of partition {} has applied other entries", replica.partition()))
    })
}

fn heard_if_accepted(
    elector: &Elector,
    replica: &Replica,
    answer: &StreamAppendResult<TypeConfig>,
    arrived: Instant,
) {
    // A live leader may meet a conflict, too; only a stale one is told of a higher vote.
    if !matches!(answer, Err(openraft::raft::StreamAppendError::HigherVote(_)))
        && let Some(gap) = elector.heard_with(replica.partition(), arrived)
    {
        replica.metrics().leader_heard(gap);
    }
}

fn unavailable(group: u32, stream: u64, reason: String) -> pb::AppendResult {
    pb::AppendResult {
        group,
        stream,
        closed: true,
        result: Some(pb::append_result::Result::Unavailable(reason)),
    }
}

/// Makes frames of whatever results are waiting.
fn result_frames(
    results: mpsc::Receiver<pb::AppendResult>,
    pulses: mpsc::Receiver<pb::PulseAnswer>,
) -> BoxStream<'static, Result<pb::AppendResultFrame, Status>> {
    futures::stream::unfold((results, pulses), |(mut results, mut pulses)| async move {
        let mut frame = pb::AppendResultFrame::default();
        tokio::select! {
            first = results.recv() => frame.results.push(first?),
            Some(answer) = pulses.recv() => frame.pulse = Some(answer),
        }
        coalesce(&mut results, &mut frame.results, FRAME_RESULTS_MAX).await;
        Some((Ok(frame), (results, pulses)))
    })
    .boxed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_a_groups_heartbeats_one_waits_for_the_disk_and_the_newest_for_that() {
        let now = Instant::now();
        let heartbeat = |group, stream| (pb::AppendRequest { group, stream, ..Default::default() }, now);
        let stream = |heartbeat: Option<Heartbeat>| heartbeat.map(|(request, _)| request.stream);
        let mut unanswered = UnansweredHeartbeats::default();
        assert_eq!(stream(unanswered.came(heartbeat(1, 10))), Some(10));
        for later in 11..1_000 {
            assert_eq!(stream(unanswered.came(heartbeat(1, later))), None);
        }
        assert_eq!(stream(unanswered.came(heartbeat(2, 20))), Some(20), "others do not wait for it");
        assert_eq!(stream(unanswered.answered(1)), Some(999));
        assert_eq!(stream(unanswered.came(heartbeat(1, 1_000))), None);
        assert_eq!(stream(unanswered.answered(1)), Some(1_000));
        assert_eq!([stream(unanswered.answered(1)), stream(unanswered.answered(2))], [None, None]);
        assert!(unanswered.0.is_empty());
    }

    #[test]
    fn an_exchange_that_ends_after_the_next_one_began_takes_nobody_with_it() {
        let newest = NewestExchanges::default();
        let [first, second] = [newest.begin(), newest.begin()];
        let known = |nth, broker, carries| newest.known(nth, NodeId(broker), carries);
        let (cut, only) = (known(first, 1, Carries::SignsOfLife), known(first, 2, Carries::SignsOfLife));
        let entries = known(first, 1, Carries::Entries);
        assert!(cut.is_newest() && only.is_newest());
        let next = known(second, 1, Carries::SignsOfLife);
        assert!(!cut.is_newest() && next.is_newest() && only.is_newest() && entries.is_newest());
    }

    #[tokio::test]
    async fn a_replaced_stream_can_be_checked_and_then_awaited() {
        let newest = NewestExchanges::default();
        let [dead, next] = [newest.begin(), newest.begin()];
        let _next = newest.known(next, NodeId(1), Carries::SignsOfLife);
        let late = newest.known(dead, NodeId(1), Carries::SignsOfLife);
        assert!(!late.is_newest());
        assert_eq!(late.wait().now_or_never(), Some(()));
        assert!(!late.is_newest());
    }

    #[test]
    fn what_comes_late_on_a_dead_exchange_does_not_end_the_next_one() {
        let newest = NewestExchanges::default();
        let [dead, next] = [newest.begin(), newest.begin()];
        let next = newest.known(next, NodeId(1), Carries::Entries);
        let late = newest.known(dead, NodeId(1), Carries::Entries);
        assert!(next.is_newest() && !late.is_newest());
    }
}
