//! The pipeline with real channels and timers. The scripts in `testdata/progress` cover its decisions in
//! detail.

use std::sync::Arc;
use std::time::Duration;

use evenkeel_protocol::NodeId;
use evenkeel_raft_storage::Command;
use evenkeel_raft_storage::type_config::raft::{CommittedLeaderId, Entry, LogId, Payload, Vote};
use futures::channel::mpsc as input;
use openraft::storage::RaftLogStorage;
use openraft::vote::RaftLeaderId;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::super::tests::network;
use super::*;
use crate::replication::catch_up::CatchUpLimiter;
use crate::replication::peer_stream::QUEUE_BYTES_MAX;
use crate::replication::progress::{
    CATCH_UP_LAG_ENTRIES, COMMIT_FLUSH_INTERVAL, PEER_IN_FLIGHT_BYTES_MAX, PURGE_BLOCKED_TIMEOUT,
    SLOWEST_BYTES_PER_S,
};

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

struct Fixture {
    _folder: tempfile::TempDir,
    client: Box<Client>,
    peer: Arc<Peer>,
}

impl Fixture {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let client = network(folder.path()).client(2, false);
        Self { _folder: folder, client, peer: Peer::down(NodeId(2)) }
    }

    /// A new pipeline, and the far ends of its channels.
    fn pipeline(&mut self) -> (Pipeline<'_, input::UnboundedReceiver<AppendEntriesRequest<C>>>, Ends) {
        let (requested, requests) = input::unbounded();
        let (stream, sent, responses) = AppendStream::detached();
        (Pipeline::new(&mut self.client, &self.peer, requests, stream), Ends { requested, sent, responses })
    }
}

struct Ends {
    requested: input::UnboundedSender<AppendEntriesRequest<C>>,
    sent: mpsc::Receiver<pb::AppendRequest>,
    responses: mpsc::Sender<Box<pb::AppendResult>>,
}

impl Ends {
    fn respond(&self, index: u64) {
        self.deliver(wire::append_result_to_wire(1, 0, &Ok(Some(log_id(index)))).result.unwrap());
    }

    fn refuse(&self) {
        self.deliver(pb::append_result::Result::Unavailable("its disk is full".to_owned()));
    }

    fn deliver(&self, result: pb::append_result::Result) {
        let response = pb::AppendResult { group: 1, result: Some(result), ..Default::default() };
        self.responses.try_send(Box::new(response)).unwrap();
    }
}

/// Runs the pipeline until it yields a response or nothing happens for a tenth of a second.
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

/// Sends the first entry, and leaves it in flight.
async fn send_first<S>(pipeline: &mut Pipeline<'_, S>, ends: &mut Ends)
where
    S: Stream<Item = AppendEntriesRequest<C>> + Unpin,
{
    append(&mut pipeline.client.log, 1).await;
    ends.requested.unbounded_send(request(1, true)).unwrap();
    assert_eq!(next(pipeline).await, None);
    assert_eq!(ends.sent.try_recv().unwrap().entries.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn responses_are_reported_while_a_request_is_blocked() {
    let mut fixture = Fixture::new();
    let (mut pipeline, mut ends) = fixture.pipeline();
    send_first(&mut pipeline, &mut ends).await;
    for (index, bytes) in [(2, QUEUE_BYTES_MAX - 1), (3, 2)] {
        append(&mut pipeline.client.log, index).await;
        let mut next = request(index, true);
        next.entries[0].payload = Payload::Normal(Command(vec![0; bytes].into()));
        ends.requested.unbounded_send(next).unwrap();
    }
    assert_eq!(next(&mut pipeline).await, None);
    ends.sent.try_recv().unwrap();
    assert!(ends.sent.try_recv().is_err(), "the third request is not blocked");
    ends.respond(1);
    assert_eq!(next(&mut pipeline).await, Some(1));
}

#[tokio::test(start_paused = true)]
async fn entries_carry_a_deferred_commit_index() {
    let mut fixture = Fixture::new();
    let mut log = fixture.client.log.clone();
    let (mut pipeline, mut ends) = fixture.pipeline();
    send_first(&mut pipeline, &mut ends).await;
    ends.respond(1);
    assert_eq!(next(&mut pipeline).await, Some(1));

    ends.requested.unbounded_send(request(1, false)).unwrap();
    let moment = COMMIT_FLUSH_INTERVAL / 2;
    assert!(tokio::time::timeout(moment, pipeline.next()).await.is_err());
    append(&mut log, 2).await;
    ends.requested.unbounded_send(request(2, true)).unwrap();
    assert_eq!(next(&mut pipeline).await, None);
    let sent = ends.sent.try_recv().unwrap();
    assert_eq!((sent.entries.len(), sent.leader_commit.unwrap().index), (1, 1));
    assert!(ends.sent.try_recv().is_err(), "the commit index went by itself too");
}

#[tokio::test(start_paused = true)]
async fn a_deferred_commit_index_is_flushed() {
    let mut fixture = Fixture::new();
    let (mut pipeline, mut ends) = fixture.pipeline();
    send_first(&mut pipeline, &mut ends).await;
    ends.respond(1);
    assert_eq!(next(&mut pipeline).await, Some(1));

    ends.requested.unbounded_send(request(1, false)).unwrap();
    let started = Instant::now();
    let waited = tokio::select! {
        sent = ends.sent.recv() => sent.map(|request| (request.entries.len(), started.elapsed())),
        response = pipeline.next() => panic!("{response:?} without a response"),
    };
    assert_eq!(waited, Some((0, COMMIT_FLUSH_INTERVAL)));
    assert!(pipeline.client.state.in_flight.any());
    ends.respond(1);
    assert_eq!(next(&mut pipeline).await, None, "openraft knows already");
    assert!(!pipeline.client.state.in_flight.any());
}

#[tokio::test(start_paused = true)]
async fn no_empty_request_is_built_while_a_response_is_due() {
    let mut fixture = Fixture::new();
    let (mut pipeline, mut ends) = fixture.pipeline();
    send_first(&mut pipeline, &mut ends).await;
    ends.requested.unbounded_send(request(1, false)).unwrap();
    assert_eq!(next(&mut pipeline).await, None);
    assert!(ends.sent.try_recv().is_err());
    assert_eq!(ends.requested.len(), 1);
    ends.respond(1);
    assert_eq!(next(&mut pipeline).await, Some(1));
    assert_eq!(next(&mut pipeline).await, None);
    assert!(ends.sent.try_recv().unwrap().entries.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_silent_follower_times_out_and_a_slow_one_does_not() {
    let mut fixture = Fixture::new();
    let (mut pipeline, mut ends) = fixture.pipeline();
    send_first(&mut pipeline, &mut ends).await;
    for index in 2..=5 {
        append(&mut pipeline.client.log, index).await;
        ends.requested.unbounded_send(request(index, true)).unwrap();
        assert_eq!(next(&mut pipeline).await, None);
    }
    for index in 1..=4 {
        let nothing = tokio::time::timeout(RESPONSE_TIMEOUT * 2 / 3, pipeline.next()).await;
        assert!(nothing.is_err(), "timed out with {} responses due: {nothing:?}", 6 - index);
        ends.respond(index);
        assert_eq!(next(&mut pipeline).await, Some(index));
    }
    let silent = tokio::time::timeout(RESPONSE_TIMEOUT * 2, pipeline.next()).await.unwrap().unwrap();
    assert!(matches!(silent, Err(RPCError::Timeout(_))), "{silent:?}");
}

#[tokio::test(start_paused = true)]
async fn a_backlogged_peer_gets_one_request_and_more_time() {
    let mut fixture = Fixture::new();
    let in_flight = fixture.peer.in_flight_bytes.clone();
    let to_others = in_flight.many(PEER_IN_FLIGHT_BYTES_MAX);
    let (mut pipeline, mut ends) = fixture.pipeline();
    send_first(&mut pipeline, &mut ends).await;
    for index in 2..=4 {
        append(&mut pipeline.client.log, index).await;
        let mut next = request(index, true);
        next.entries[0].payload = Payload::Normal(Command(vec![0; 100].into()));
        ends.requested.unbounded_send(next).unwrap();
    }
    assert_eq!(next(&mut pipeline).await, None);
    assert!(ends.sent.try_recv().is_err());
    ends.respond(1);
    assert_eq!(next(&mut pipeline).await, Some(1));
    assert_eq!(next(&mut pipeline).await, None);
    assert_eq!(ends.sent.len(), 1, "a partition never waits for another's responses");

    let longer = Duration::from_secs((PEER_IN_FLIGHT_BYTES_MAX / SLOWEST_BYTES_PER_S) as u64);
    let nothing = tokio::time::timeout(RESPONSE_TIMEOUT + longer / 2, pipeline.next()).await;
    assert!(nothing.is_err(), "a slow disk needs longer for the bytes in flight: {nothing:?}");
    drop(to_others);
    ends.respond(2);
    assert_eq!(next(&mut pipeline).await, Some(2));
    assert_eq!(next(&mut pipeline).await, None);
    assert_eq!((ends.sent.len(), in_flight.total()), (3, 200));
    drop(pipeline);
    assert_eq!(in_flight.total(), 0, "nothing is in flight");
}

/// Milliseconds to send 11 requests of 400 kB to a follower that lags by `lag` more entries.
async fn send_ms(bytes_per_s: u64, lag: u64, others_commit: bool, transfers: usize) -> u128 {
    const TICK: Duration = Duration::from_millis(10);
    let mut fixture = Fixture::new();
    fixture.client.peers.catch_up_limiter = CatchUpLimiter::new(bytes_per_s, 1);
    let _transfers = fixture.client.state.transfers.many(transfers);
    let mut log = fixture.client.log.clone();
    let (mut pipeline, mut ends) = fixture.pipeline();
    send_first(&mut pipeline, &mut ends).await;
    for index in 2..=12 {
        let mut next = request(index, true);
        next.entries[0].payload = Payload::Normal(Command(vec![0; 400_000].into()));
        log.append(next.entries.clone(), openraft::storage::IOFlushed::noop()).await.unwrap();
        ends.requested.unbounded_send(next).unwrap();
    }
    for index in 13..=12 + lag {
        append(&mut log, index).await;
    }
    let started = Instant::now();
    for tick in 20.. {
        log.save_committed(Some(log_id(if others_commit { tick } else { 20 }))).await.unwrap();
        assert!(tokio::time::timeout(TICK, pipeline.next()).await.is_err());
        if ends.sent.len() == 11 {
            break;
        }
    }
    started.elapsed().as_millis()
}

#[tokio::test(start_paused = true)]
async fn only_a_lagging_follower_that_nothing_waits_for_is_throttled() {
    const LIMIT: u64 = 4_000_000;
    const FAR: u64 = CATCH_UP_LAG_ENTRIES + 10;
    let ms = send_ms(LIMIT, FAR, true, 0).await;
    assert!((750..=850).contains(&ms), "{ms} ms at the limit");
    let ms = send_ms(0, FAR, true, 0).await;
    assert!(ms <= 10, "{ms} ms without a limit");
    let ms = send_ms(LIMIT, 100, true, 0).await;
    assert!(ms <= 10, "{ms} ms for a follower that keeps up");
    let ms = send_ms(LIMIT, FAR, false, 0).await;
    assert!(ms <= 210, "{ms} ms while a commit waits for it");
    let ms = send_ms(LIMIT, FAR, true, 1).await;
    assert!(ms <= 10, "{ms} ms during a transfer");
}

#[tokio::test(start_paused = true)]
async fn refusals_cause_a_growing_backoff() {
    let mut fixture = Fixture::new();
    let started = Instant::now();
    let mut attempts = 0;
    while started.elapsed() < Duration::from_secs(60) {
        let (mut pipeline, mut ends) = fixture.pipeline();
        ends.requested.unbounded_send(request(1, true)).unwrap();
        let refused = tokio::join!(pipeline.next(), async {
            ends.sent.recv().await.unwrap();
            ends.refuse();
        });
        assert!(matches!(refused.0, Some(Err(RPCError::Unreachable(_)))), "{refused:?}");
        attempts += 1;
    }
    assert!((30..=42).contains(&attempts), "{attempts} attempts in a minute");

    let (mut pipeline, ends) = fixture.pipeline();
    drop(ends);
    let (at, lost) = (Instant::now(), pipeline.next().await);
    assert!(matches!(lost, Some(Err(RPCError::Unreachable(_)))), "{lost:?}");
    assert_eq!(at.elapsed(), Duration::ZERO);
    drop(pipeline);
    let (mut pipeline, mut ends) = fixture.pipeline();
    send_first(&mut pipeline, &mut ends).await;
}

#[tokio::test(start_paused = true)]
async fn a_match_is_reported_before_a_refusal() {
    let mut fixture = Fixture::new();
    let (mut pipeline, mut ends) = fixture.pipeline();
    send_first(&mut pipeline, &mut ends).await;
    for index in 2..=3 {
        append(&mut pipeline.client.log, index).await;
        ends.requested.unbounded_send(request(index, true)).unwrap();
        assert_eq!(next(&mut pipeline).await, None);
    }
    ends.respond(1);
    ends.respond(2);
    ends.refuse();
    assert_eq!(next(&mut pipeline).await, Some(2), "nobody else may have the second entry");
    let refused = pipeline.next().await;
    assert!(matches!(refused, Some(Err(RPCError::Unreachable(_)))), "{refused:?}");
}

#[tokio::test(start_paused = true)]
async fn blocking_a_purge_for_long_fails_the_stream() {
    let mut fixture = Fixture::new();
    let purge_index = fixture.client.state.purge_index.clone();
    let (mut pipeline, mut ends) = fixture.pipeline();
    send_first(&mut pipeline, &mut ends).await;
    let started = Instant::now();
    for index in 1.. {
        // Up to the third entry it keeps up with the purge index, and then it lags.
        purge_index.store(if index <= 3 { index } else { index + 1 }, Ordering::Release);
        append(&mut pipeline.client.log, index + 1).await;
        ends.requested.unbounded_send(request(index + 1, true)).unwrap();
        assert_eq!(next(&mut pipeline).await, None);
        assert_eq!(ends.sent.try_recv().unwrap().entries.len(), 1);
        tokio::time::advance(RESPONSE_TIMEOUT / 2).await;
        ends.respond(index);
        match pipeline.next().await.unwrap() {
            Ok(response) => assert_eq!(response.unwrap().unwrap().index, index),
            Err(error) => {
                assert!(matches!(error, RPCError::Network(_)), "{error:?}");
                assert!(started.elapsed() >= PURGE_BLOCKED_TIMEOUT + RESPONSE_TIMEOUT);
                break;
            }
        }
        assert!(
            started.elapsed() < PURGE_BLOCKED_TIMEOUT * 2,
            "a follower that is too slow stops every purge"
        );
    }
    assert!(pipeline.next().await.is_none());
}
