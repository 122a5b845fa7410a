//! The receiving end of a peer stream ([`crate::replication`]). Passes another broker's entries and
//! heartbeats to openraft, and returns the responses.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Instant;

use evenkeel_protocol::NodeId;
use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::internal::v1::entry::Payload;
use evenkeel_raft_storage::TypeConfig;
use futures::future::BoxFuture;
use futures::stream::{BoxStream, FuturesUnordered};
use futures::{FutureExt, Stream, StreamExt};
use openraft::raft::AppendResult;
use tokio::sync::{mpsc, oneshot};
use tonic::{Status, Streaming};

use super::append_budget::{Admitted, Request as AppendRequest};
use super::newest_streams::{Replaced, StreamKind, StreamNumber};
use super::raft_service::{RaftService, not_hosted};
use crate::clock;
use crate::disk::free_space::Headroom;
use crate::election::elector::Elector;
use crate::election::ticker;
use crate::registry::Registry;
use crate::replica::Replica;
use crate::replica::promise::Declaration;
use crate::replica::spans::FollowerSpans;
use crate::replication::coalesce::coalesce;
use crate::replication::network::IN_FLIGHT_REQUESTS_MAX;
use crate::replication::presence::InboundStream;
use crate::replication::vote_checks::ROUNDS_IN_FLIGHT_MAX;
use crate::replication::wire;
use crate::watermarks::Caller;

/// Results waiting for the connection. A full queue slows the reading of requests.
const RESULTS_MAX: usize = 16_384;
const FRAME_RESULTS_MAX: usize = 1_024;
/// Responses to node heartbeats waiting for the connection. Further ones are dropped, and the sender retries.
const NODE_HEARTBEATS_MAX: usize = 4;

/// Serves a stream that another broker has opened, and yields the responses.
pub fn receive(
    service: &RaftService,
    caller: Option<Caller>,
    inbound: Streaming<pb::AppendFrame>,
) -> BoxStream<'static, Result<pb::AppendResultFrame, Status>> {
    let (results, results_rx) = mpsc::channel(RESULTS_MAX);
    let (node_heartbeats, node_heartbeats_rx) = mpsc::channel(NODE_HEARTBEATS_MAX);
    let (vote_checks, vote_checks_rx) = mpsc::channel(ROUNDS_IN_FLIGHT_MAX);
    let peer = caller.as_ref().and_then(|caller| service.peers.get(caller.node));
    let receiver = Receiver {
        service: service.clone(),
        results,
        node_heartbeats,
        vote_checks,
        number: service.newest.begin(),
        caller,
        heard: None,
        sent_entries: None,
        streams: HashMap::new(),
        _presence: peer.map(|peer| peer.presence.inbound_stream()),
    };
    tokio::spawn(receiver.run(inbound));
    result_frames(results_rx, node_heartbeats_rx, vote_checks_rx)
}

/// A replication stream that a leader has opened. Dropping it cancels it.
struct OpenStream {
    /// The queue of its requests, and the channel for the reason of a refusal. `None` after a refusal,
    /// because later requests would leave a gap.
    inlet: Option<(mpsc::Sender<Box<AppendRequest>>, oneshot::Sender<String>)>,
    _cancel_on_drop: oneshot::Sender<Infallible>,
    spans: FollowerSpans,
}

/// A heartbeat and its arrival time.
type Heartbeat = (pb::AppendRequest, Instant);

/// The groups with a heartbeat in flight to openraft, each with the newest one that has arrived since.
/// openraft does not respond while a vote or a full WAL blocks it, and leaders do not wait for that. So heartbeats
/// would otherwise pile up while the disk hangs.
#[derive(Default)]
struct PendingHeartbeats(HashMap<u32, Option<Heartbeat>>);

impl PendingHeartbeats {
    /// Returns the heartbeat if openraft should get it now. Otherwise it replaces an older, obsolete one.
    fn push(&mut self, heartbeat: Heartbeat) -> Option<Heartbeat> {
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

    /// Completes the group's heartbeat, and returns the next one if it has arrived.
    fn complete(&mut self, group: u32) -> Option<Heartbeat> {
        let next = self.0.get_mut(&group).and_then(Option::take);
        if next.is_none() {
            self.0.remove(&group);
        }
        next
    }
}

/// The state of one inbound peer stream.
struct Receiver {
    service: RaftService,
    results: mpsc::Sender<pb::AppendResult>,
    node_heartbeats: mpsc::Sender<pb::PulseAnswer>,
    vote_checks: mpsc::Sender<pb::VoteCheckResponse>,
    number: StreamNumber,
    caller: Option<Caller>,
    /// The broker at the other end, once it has sent a node heartbeat.
    heard: Option<(NodeId, Replaced)>,
    /// Set once it has sent entries.
    sent_entries: Option<Replaced>,
    /// Open replication streams: (group, stream) to the queue that openraft reads.
    streams: HashMap<(u32, u64), OpenStream>,
    /// Dropped last, so that the broker counts as gone only once its partitions have unquiesced.
    _presence: Option<InboundStream>,
}

impl Drop for Receiver {
    fn drop(&mut self) {
        // The partitions that this peer has quiesced must hear from their leaders directly again.
        if let Some((broker, replaced)) = &self.heard
            && replaced.is_newest()
        {
            self.service.elector.broker_lost(*broker);
        }
    }
}

impl Receiver {
    async fn run(mut self, mut inbound: Streaming<pb::AppendFrame>) {
        let mut heartbeats = FuturesUnordered::<BoxFuture<'static, pb::AppendResult>>::new();
        let mut pending = PendingHeartbeats::default();
        let registry = self.service.registry.clone();
        let elector = self.service.elector.clone();
        let serve_heartbeat =
            |(request, arrived)| heartbeat(registry.clone(), elector.clone(), request, arrived).boxed();
        loop {
            tokio::select! {
                Some(result) = heartbeats.next(), if !heartbeats.is_empty() => {
                    heartbeats.extend(pending.complete(result.group).map(serve_heartbeat));
                    if self.results.send(result).await.is_err() {
                        return;
                    }
                }
                () = self.replaced() => return,
                frame = inbound.message() => {
                    // The connection has failed. Its replication streams end with this receiver.
                    let Ok(Some(frame)) = frame else { return };
                    let arrived = clock::now();
                    if let Some(pulse) = frame.pulse {
                        if !self.compare_watermarks(&pulse) {
                            return;
                        }
                        self.on_node_heartbeat(pulse);
                    }
                    if let Some(check) = frame.vote_check {
                        self.on_vote_check(check);
                    }
                    for request in frame.requests {
                        if request.heartbeat {
                            heartbeats.extend(pending.push((request, arrived)).map(serve_heartbeat));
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

    /// Returns whether the stream may stay open. If not, the sender reconnects, and the new RPC's watermarks are
    /// checked.
    fn compare_watermarks(&self, heartbeat: &pb::Pulse) -> bool {
        let RaftService { peers, watermarks, .. } = &self.service;
        let broker = NodeId(heartbeat.node_id);
        let is_peer = |node| peers.get(node).is_some();
        if !is_peer(broker) {
            return true;
        }
        watermarks.record(broker, heartbeat.watermark);
        watermarks.record_report(broker, &heartbeat.seen, is_peer)
            && self.caller.as_ref().is_none_or(|caller| watermarks.matches_reports(caller))
    }

    fn on_node_heartbeat(&mut self, heartbeat: pb::Pulse) {
        let RaftService { registry, elector, peers, free_space, flow, watermarks, .. } = &self.service;
        let broker = NodeId(heartbeat.node_id);
        if self.heard.is_none() {
            let newest = self.service.newest.register(self.number, broker, StreamKind::NodeHeartbeats);
            if newest.is_newest() {
                // The peer may have restarted before its last stream ended here, and lost its disk with its
                // leaderships. So its partitions unquiesce. Live leaders are heard again soon.
                elector.broker_heard(broker);
                elector.broker_lost(broker);
            }
            self.heard = Some((broker, newest));
            // It runs, so the next attempt to connect to it need not wait.
            if let Some(peer) = peers.get(broker) {
                peer.retry_now();
            }
        }
        let full = free_space.headroom() == Headroom::Exhausted;
        let takers = peers.writable();
        let response = ticker::respond(registry, elector, heartbeat);
        let _ = self.node_heartbeats.try_send(pb::PulseAnswer {
            full,
            takers,
            storage: Some(flow.load()),
            watermark: watermarks.own(),
            process: Some(watermarks.process()),
            checks_votes: true,
            ..response
        });
    }

    fn on_vote_check(&self, pb::VoteCheck { round, groups }: pb::VoteCheck) {
        let votes = self.service.registry.votes(groups);
        // The queue has a place for each round that the sender may have in flight.
        let _ = self.vote_checks.try_send(pb::VoteCheckResponse { round, votes });
    }

    /// Completes when the other broker has opened a newer stream.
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

    /// Passes a request to its stream, which the first request opens. Returns a refusal to send at once, if
    /// any.
    fn route(&mut self, request: pb::AppendRequest) -> Option<pb::AppendResult> {
        let key @ (group, stream) = (request.group, request.stream);
        if request.close {
            self.streams.remove(&key);
            return None;
        }
        if let (None, Some(leader)) = (&self.sent_entries, &request.vote) {
            let leader = NodeId(leader.node_id);
            self.sent_entries = Some(self.service.newest.register(self.number, leader, StreamKind::Entries));
        }
        let Some(replica) = &self.service.registry.get(group) else {
            return Some(unavailable(group, stream, not_hosted(group)));
        };
        replica.metrics().append_received();
        // A new leader's first entry has no command. It is small, and elections must still work.
        let grows = request.entries.iter().any(|entry| matches!(entry.payload, Some(Payload::Command(_))));
        if grows && self.service.free_space.headroom() == Headroom::Exhausted {
            return self.refuse_for_full_disk(group, stream);
        }
        let declaration = Declaration::of(&request);
        let request = match wire::append_from_wire(request) {
            Ok(request) => request,
            Err(error) => return Some(unavailable(group, stream, error.to_string())),
        };
        if let Some(refusal) =
            refusal(replica, &request).or_else(|| replica.admit_leader(&request.vote, declaration))
        {
            self.streams.remove(&key);
            return Some(unavailable(group, stream, refusal));
        }
        let open = || OpenStream::spawn(replica, stream, &self.service, &self.results);
        let OpenStream { inlet, spans, .. } = self.streams.entry(key).or_insert_with(open);
        let (queue, _) = inlet.as_ref()?;
        spans.arrived(group, &request);
        match queue.try_send(Box::new(request)) {
            // A stream that failed has reported its error. Requests still in flight get no response.
            Ok(()) | Err(mpsc::error::TrySendError::Closed(_)) => None,
            Err(mpsc::error::TrySendError::Full(_)) => {
                self.streams.remove(&key);
                Some(unavailable(group, stream, "too many requests in flight".to_owned()))
            }
        }
    }

    fn refuse_for_full_disk(&mut self, group: u32, stream: u64) -> Option<pb::AppendResult> {
        let reason = self.service.free_space.refusal();
        let Some(open) = self.streams.get_mut(&(group, stream)) else {
            return Some(unavailable(group, stream, reason));
        };
        // The refusal follows the responses to earlier requests, whose entries other followers may lack.
        if let Some((queue, refusal)) = open.inlet.take() {
            let _ = refusal.send(reason);
            drop(queue);
        }
        None
    }
}

impl OpenStream {
    fn spawn(
        replica: &Arc<Replica>,
        stream: u64,
        service: &RaftService,
        results: &mpsc::Sender<pb::AppendResult>,
    ) -> Self {
        let (queue, requests) = mpsc::channel(IN_FLIGHT_REQUESTS_MAX + 1);
        let (refusal, refused) = oneshot::channel();
        let (_cancel_on_drop, abandoned) = oneshot::channel();
        let spans = FollowerSpans::default();
        let admitted = service.append_budget.admit(requests, abandoned);
        tokio::spawn(serve_stream(
            replica.clone(),
            service.elector.clone(),
            stream,
            admitted,
            spans.clone(),
            refused,
            results.clone(),
        ));
        Self { inlet: Some((queue, refusal)), _cancel_on_drop, spans }
    }
}

/// Feeds one replication stream to openraft until either side ends it and all requests have a response.
async fn serve_stream(
    replica: Arc<Replica>,
    elector: Elector,
    stream: u64,
    (requests, permits): Admitted<impl Stream<Item = AppendRequest> + Send + 'static>,
    spans: FollowerSpans,
    mut refused: oneshot::Receiver<String>,
    results: mpsc::Sender<pb::AppendResult>,
) {
    let group = replica.partition().0;
    let mut responses = std::pin::pin!(replica.raft().stream_append(requests));
    while let Some(response) = responses.next().await {
        drop(permits.lock().pop_front());
        if results.is_closed() {
            // Nobody reads this response, but the remaining requests must keep their permits until they
            // complete.
            continue;
        }
        let result = match response {
            Ok(response) => {
                heard_if_accepted(&elector, &replica, &response, clock::now());
                spans.durable(response.as_ref().ok().map(|durable| durable.map_or(0, |id| id.index)));
                wire::append_result_to_wire(group, stream, &response)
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
    let declaration = Declaration::of(&request);
    let request = match wire::append_from_wire(request) {
        Ok(request) => request,
        Err(error) => return unavailable(group, stream, error.to_string()),
    };
    if let Some(refusal) =
        refusal(replica, &request).or_else(|| replica.admit_leader(&request.vote, declaration))
    {
        return unavailable(group, stream, refusal);
    }
    match replica.raft().append_entries(request).await {
        Ok(response) => {
            heard_if_accepted(&elector, replica, &response, arrived);
            pb::AppendResult { closed: true, ..wire::append_result_to_wire(group, stream, &response) }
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
    response: &AppendResult<TypeConfig>,
    arrived: Instant,
) {
    // A live leader may get a conflict too. Only a stale one gets a higher vote.
    if !matches!(response, Err(openraft::raft::AppendError::HigherVote(_)))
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
        hint: None,
    }
}

/// Coalesces waiting results into frames.
fn result_frames(
    results: mpsc::Receiver<pb::AppendResult>,
    node_heartbeats: mpsc::Receiver<pb::PulseAnswer>,
    vote_checks: mpsc::Receiver<pb::VoteCheckResponse>,
) -> BoxStream<'static, Result<pb::AppendResultFrame, Status>> {
    futures::stream::unfold((results, node_heartbeats, vote_checks), |mut queues| async move {
        let (results, node_heartbeats, vote_checks) = &mut queues;
        let mut frame = pb::AppendResultFrame::default();
        tokio::select! {
            first = results.recv() => frame.results.push(first?),
            Some(response) = node_heartbeats.recv() => frame.pulse = Some(response),
            Some(response) = vote_checks.recv() => frame.vote_check = Some(response),
        }
        // Reads wait for a vote check, and nothing is gained by holding it back.
        if frame.vote_check.is_none() {
            coalesce(results, &mut frame.results, FRAME_RESULTS_MAX).await;
        }
        Some((Ok(frame), queues))
    })
    .boxed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_has_one_heartbeat_in_flight_and_keeps_the_newest() {
        let now = Instant::now();
        let heartbeat = |group, stream| (pb::AppendRequest { group, stream, ..Default::default() }, now);
        let stream = |heartbeat: Option<Heartbeat>| heartbeat.map(|(request, _)| request.stream);
        let mut pending = PendingHeartbeats::default();
        assert_eq!(stream(pending.push(heartbeat(1, 10))), Some(10));
        for later in 11..1_000 {
            assert_eq!(stream(pending.push(heartbeat(1, later))), None);
        }
        assert_eq!(stream(pending.push(heartbeat(2, 20))), Some(20), "others do not wait for it");
        assert_eq!(stream(pending.complete(1)), Some(999));
        assert_eq!(stream(pending.push(heartbeat(1, 1_000))), None);
        assert_eq!(stream(pending.complete(1)), Some(1_000));
        assert_eq!([stream(pending.complete(1)), stream(pending.complete(2))], [None, None]);
        assert!(pending.0.is_empty());
    }
}
