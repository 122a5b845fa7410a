//! Writes on request streams: results by tag, errors of individual writes, replays, and how much a stream may have in
//! flight.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::v1::{BatchDelete, Precondition, RequestId, precondition};
use evenkeel_protocol::v2::BatchPut;
use evenkeel_protocol::v3::requests_client::RequestsClient;
use evenkeel_protocol::v3::streamed_response::Result as WriteResult;
use evenkeel_protocol::v3::{
    BatchOperation, StreamedRequest, StreamedRequests, StreamedResponses, batch_operation,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Streaming};

use crate::fake_cluster::Manner;
use crate::harness::{self, Harness, PATIENCE, error_info, until};

/// The number that the gateway documents.
const STREAM_WRITES_MAX: usize = 4_096;

/// A client's stream.
struct Writes {
    messages: mpsc::Sender<StreamedRequests>,
    results: Streaming<StreamedResponses>,
}

impl Writes {
    async fn open(harness: &Harness) -> Self {
        Self::open_by(harness.requests()).await
    }

    async fn open_by(mut client: RequestsClient<Channel>) -> Self {
        let (messages, receiver) = mpsc::channel(1);
        let results = client.stream(ReceiverStream::new(receiver)).await.unwrap();
        Self { messages, results: results.into_inner() }
    }

    async fn send(&self, writes: Vec<StreamedRequest>) {
        self.messages.send(StreamedRequests { requests: writes }).await.unwrap();
    }

    /// The next `count` results, by tag.
    async fn results(&mut self, count: usize) -> BTreeMap<u64, WriteResult> {
        let mut results = BTreeMap::new();
        let all = async {
            while results.len() < count {
                let message = self.results.message().await.unwrap().expect("a result for each write");
                assert!(!message.responses.is_empty());
                for result in message.responses {
                    assert!(results.insert(result.tag, result.result.unwrap()).is_none(), "two results");
                }
            }
        };
        tokio::time::timeout(PATIENCE, all).await.unwrap();
        results
    }
}

fn put(key: &Bytes, value: &'static str) -> BatchOperation {
    let put =
        BatchPut { key: key.clone(), value: Bytes::from_static(value.as_bytes()), ..Default::default() };
    BatchOperation { operation: Some(batch_operation::Operation::Put(put)) }
}

fn write(tag: u64, operations: Vec<BatchOperation>) -> StreamedRequest {
    StreamedRequest { tag, operations, ..StreamedRequest::default() }
}

fn error(result: &WriteResult) -> (Code, &str) {
    match result {
        WriteResult::Error(error) => (Code::from(error.code), &error.reason),
        other => panic!("{other:?}"),
    }
}

fn versions(result: &WriteResult) -> Vec<u64> {
    match result {
        WriteResult::Written(written) => written.results.iter().map(|result| result.version).collect(),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn streamed_writes_get_results_by_tag() {
    let harness = Harness::start(3).await;
    let mut writes = Writes::open(&harness).await;
    let keys = [1, 2, 3].map(|partition| harness.key(partition, 3));
    let batch = vec![put(&keys[2], "a"), put(&keys[2], "b")];
    writes
        .send(vec![write(7, vec![put(&keys[0], "a")]), write(5, vec![put(&keys[1], "a")]), write(0, batch)])
        .await;
    let results = writes.results(3).await;
    assert_eq!(
        (versions(&results[&7]), versions(&results[&5]), versions(&results[&0])),
        (vec![1], vec![1], vec![1, 2])
    );
    for (tag, partition) in [(7, 1), (5, 2), (0, 3)] {
        let WriteResult::Written(written) = &results[&tag] else { panic!() };
        assert_eq!(written.partition_id, partition);
        assert_eq!(written.position, harness.cluster.position(partition));
    }
    let received = harness.cluster.received();
    let leaders: BTreeSet<u64> = received.iter().map(|(node, _)| *node).collect();
    assert_eq!((received.len(), leaders), (3, BTreeSet::from([0, 1, 2])));
    // A tag may be used again once it has a result. A client that is done gets the rest of its
    // responses, and then the end.
    let delete = BatchDelete { key: keys[0].clone(), precondition: None };
    let delete = BatchOperation { operation: Some(batch_operation::Operation::Delete(delete)) };
    writes.send(vec![write(7, vec![delete])]).await;
    let Writes { messages, results } = writes;
    drop(messages);
    let (messages, _) = mpsc::channel(1);
    let mut writes = Writes { messages, results };
    assert_eq!(versions(&writes.results(1).await[&7]), [0]);
    assert!(writes.results.message().await.unwrap().is_none());
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_write_that_cannot_be_has_its_own_error_and_the_stream_goes_on() {
    let harness = Harness::with_options(2, |o| o.limits.value_bytes_max = 8).await;
    let mut writes = Writes::open(&harness).await;
    let (key, other) = (harness.key(1, 2), harness.key(2, 2));
    let must_not_exist = Precondition { condition: Some(precondition::Condition::MustNotExist(true)) };
    let conditional =
        BatchPut { key: key.clone(), value: Bytes::new(), precondition: Some(must_not_exist), ttl_ms: None };
    let conditional = BatchOperation { operation: Some(batch_operation::Operation::Put(conditional)) };
    let without_sequence = Some(RequestId { client_id: 7, sequence: 0 });
    writes.send(vec![write(1, vec![put(&key, "a")])]).await;
    writes.results(1).await;
    writes
        .send(vec![
            write(2, Vec::new()),
            write(3, vec![put(&Bytes::new(), "a")]),
            write(4, vec![put(&key, "123456789")]),
            write(5, vec![put(&key, "a"), put(&other, "a")]),
            write(6, vec![conditional]),
            write(7, vec![BatchOperation { operation: None }]),
            write(8, vec![put(&key, "b")]),
            StreamedRequest { request_id: without_sequence, ..write(9, vec![put(&key, "c")]) },
        ])
        .await;
    let results = writes.results(8).await;
    let errors = [
        (2, Code::InvalidArgument, "EMPTY_BATCH"),
        (3, Code::InvalidArgument, "EMPTY_KEY"),
        (4, Code::InvalidArgument, "VALUE_TOO_LARGE"),
        (5, Code::InvalidArgument, "SEVERAL_PARTITIONS"),
        (6, Code::FailedPrecondition, "PRECONDITION_FAILED"),
        (7, Code::InvalidArgument, "EMPTY_OPERATION"),
        (9, Code::InvalidArgument, "BAD_REQUEST_ID"),
    ];
    for (tag, code, reason) in errors {
        assert_eq!(error(&results[&tag]), (code, reason));
    }
    let WriteResult::Error(refused) = &results[&6] else { panic!() };
    assert_eq!(refused.metadata["current_version"], "1");
    assert_eq!(versions(&results[&8]), [2]);
    harness.cluster.set_manner(0, Manner::Overloaded);
    writes.send(vec![write(9, vec![put(&key, "c")])]).await;
    let results = writes.results(1).await;
    assert_eq!(error(&results[&9]), (Code::ResourceExhausted, "BROKER_OVERLOADED"));
    let WriteResult::Error(overloaded) = &results[&9] else { panic!() };
    assert!(overloaded.retry_after_ms.is_some_and(|ms| ms > 0));
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn streamed_writes_with_lost_responses_apply_once() {
    const WRITES: u64 = 300;
    for manner in [Manner::ApplyAndBreak, Manner::ApplyAndDoubt, Manner::Silent] {
        let harness = Harness::start(1).await;
        harness.cluster.set_manner(0, manner);
        let mut writes = Writes::open(&harness).await;
        let keys: Vec<Bytes> = (0..WRITES).map(|n| Bytes::from(format!("k{n}"))).collect();
        let all = keys.iter().zip(0..).map(|(key, tag)| write(tag, vec![put(key, "a")]));
        writes.send(all.collect()).await;
        until("the first leader to receive something", async || !harness.cluster.received().is_empty()).await;
        harness.cluster.set_leader(1, Some(1));
        let results = writes.results(WRITES as usize).await;
        assert!(results.values().all(|result| versions(result) == [1]), "{manner:?}: applied once");
        let received = harness.cluster.received();
        let ids: BTreeSet<u64> = received.iter().map(|(_, id)| id.client_id).collect();
        assert_eq!(ids.len() as u64, WRITES, "{manner:?}: one request id for each write");
        assert!(received.len() as u64 > WRITES, "{manner:?}: some were sent twice");
        harness.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn writes_parked_while_their_partition_has_no_leader_go_to_the_next_and_hold_up_no_others() {
    let harness = Harness::start(2).await;
    harness.cluster.set_leader(1, None);
    harness.until_leader(1, None).await;
    let mut writes = Writes::open(&harness).await;
    let (parked, other) = (harness.key(1, 2), harness.key(2, 2));
    writes.send(vec![write(1, vec![put(&parked, "a")]), write(2, vec![put(&other, "a")])]).await;
    assert_eq!(writes.results(1).await.into_keys().collect::<Vec<_>>(), [2]);
    harness.cluster.set_leader(1, Some(2));
    assert_eq!(versions(&writes.results(1).await[&1]), [1]);
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_write_sent_again_on_another_stream_is_applied_once() {
    let harness = Harness::start(1).await;
    let key = harness.key(1, 1);
    let request_id = Some(RequestId { client_id: 3, sequence: 1 });
    let again = || StreamedRequest { request_id, ..write(1, vec![put(&key, "a")]) };
    // The first stream goes away with its write in flight.
    harness.cluster.set_manner(0, Manner::Silent);
    let first = Writes::open(&harness).await;
    first.send(vec![again()]).await;
    until("the write to arrive", async || !harness.cluster.received().is_empty()).await;
    drop(first);
    harness.cluster.set_manner(0, Manner::Proper);
    for _ in 0..2 {
        let mut next = Writes::open(&harness).await;
        next.send(vec![again()]).await;
        assert_eq!(versions(&next.results(1).await[&1]), [1]);
    }
    assert_eq!(harness.cluster.version(1, &key), Some(1));
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_full_stream_is_not_read() {
    const WRITES: usize = 3 * STREAM_WRITES_MAX;
    let harness = Harness::with_options(1, |o| {
        o.routing.in_flight_max = 100_000;
        // A write that timed out would make room for the next.
        o.routing.park_timeout = 3 * PATIENCE;
    })
    .await;
    harness.cluster.set_manner(0, Manner::Silent);
    let writes = Writes::open(&harness).await;
    let Writes { messages, results } = writes;
    let key = harness.key(1, 1);
    let sending = tokio::spawn(async move {
        for tag in 0..WRITES as u64 {
            let message = StreamedRequests { requests: vec![write(tag, vec![put(&key, "a")])] };
            if messages.send(message).await.is_err() {
                break;
            }
        }
    });
    // On a busy machine the gateway may send a write to the silent broker again.
    let received = || {
        let ids = harness.cluster.received().into_iter().map(|(_, id)| (id.client_id, id.sequence));
        ids.collect::<BTreeSet<_>>().len()
    };
    until("the stream to be full", async || received() >= STREAM_WRITES_MAX).await;
    // Another stream's write passes through the same gateway and broker: had more been sent, they would have
    // arrived first.
    let second = Writes::open(&harness).await;
    let request_id = Some(RequestId { client_id: 1, sequence: 1 });
    let probe = StreamedRequest { request_id, ..write(1, vec![put(&harness.key(1, 1), "b")]) };
    second.send(vec![probe]).await;
    until("the probe to arrive", async || harness.cluster.received().iter().any(|(_, id)| id.client_id == 1))
        .await;
    assert_eq!(received(), STREAM_WRITES_MAX + 1);
    harness.cluster.set_leader(1, Some(1));
    let (messages, _) = mpsc::channel(1);
    let results = Writes { messages, results }.results(WRITES).await;
    assert!(results.values().all(|result| versions(result).len() == 1));
    sending.await.unwrap();
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_full_stream_blocks_neither_calls_nor_other_streams() {
    const WRITES_MAX: u64 = 8;
    const WRITES: u64 = 100;
    let harness = Harness::with_options(2, |o| o.routing.in_flight_max = WRITES_MAX as i64).await;
    harness.cluster.set_manner(0, Manner::Silent);
    let (silent, other) = (harness.key(1, 2), harness.key(2, 2));
    let mut first = Writes::open(&harness).await;
    first.send((0..WRITES).map(|tag| write(tag, vec![put(&silent, "a")])).collect()).await;
    until("the limit to be reached", async || harness.cluster.received().len() as u64 >= WRITES_MAX).await;
    harness.records().put(harness::put(&other, "a")).await.unwrap();
    let mut second = Writes::open(&harness).await;
    second.send((0..WRITES).map(|tag| write(tag, vec![put(&other, "b")])).collect()).await;
    let results = second.results(WRITES as usize).await;
    assert!(results.values().all(|result| versions(result).len() == 1));
    let held_back = harness.cluster.received().iter().filter(|(node, _)| *node == 0).count() as u64;
    assert_eq!(held_back, WRITES_MAX);
    harness.cluster.set_leader(1, Some(1));
    let results = first.results(WRITES as usize).await;
    assert!(results.values().all(|result| versions(result).len() == 1), "none is refused");
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_blocked_stream_resumes_when_others_finish() {
    let harness = Harness::with_options(3, |o| {
        o.routing.in_flight_max = 2;
        // Nothing here ends by itself, and no stream is woken to see whether it is being read.
        o.routing.park_timeout = 3 * PATIENCE;
        o.limits.slow_watcher_timeout = 10 * PATIENCE;
    })
    .await;
    let keys = [1, 2, 3].map(|partition| harness.key(partition, 3));
    harness.cluster.set_manner(0, Manner::Silent);
    harness.cluster.set_manner(1, Manner::Silent);
    let until_received = async |count| {
        until("the write to arrive", async || harness.cluster.received().len() == count).await;
    };
    let mut held_back = Writes::open(&harness).await;
    held_back.send(vec![write(1, vec![put(&keys[0], "a")])]).await;
    until_received(1).await;
    harness.cluster.set_leader(1, Some(1));
    until_received(2).await;
    let other = Writes::open(&harness).await;
    other.send(vec![write(1, vec![put(&keys[1], "a")])]).await;
    until_received(3).await;
    held_back.send(vec![write(2, vec![put(&keys[2], "a")])]).await;
    // On the same connection, and so after it.
    harness.records().put(harness::put(&keys[2], "b")).await.unwrap();
    drop(other);
    assert_eq!(held_back.results(1).await.into_keys().collect::<Vec<_>>(), [2]);
    drop(held_back);
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn streams_that_are_not_read_hold_up_nothing_else_on_their_connection() {
    const STREAMS: usize = 40;
    let harness = Harness::with_options(2, |o| {
        o.routing.in_flight_max = 1;
        o.routing.park_timeout = 3 * PATIENCE;
    })
    .await;
    harness.cluster.set_manner(0, Manner::Silent);
    let (silent, healthy) = (harness.key(1, 2), harness.key(2, 2));
    let large = BatchPut { key: silent.clone(), value: vec![0; 1 << 20].into(), ..Default::default() };
    let large = BatchOperation { operation: Some(batch_operation::Operation::Put(large)) };
    let mut streams = Vec::new();
    let written = async {
        for _ in 0..STREAMS {
            let writes = Writes::open(&harness).await;
            // What follows the write in flight is not read. The last message is sent once the one before it
            // is on its way.
            for operation in [put(&silent, "a"), large.clone(), put(&silent, "b")] {
                writes.send(vec![write(1, vec![operation])]).await;
            }
            streams.push(writes);
        }
        harness.records().put(harness::put(&healthy, "a")).await
    };
    tokio::time::timeout(PATIENCE, written).await.unwrap().unwrap();
    drop(streams);
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn an_unread_stream_is_dropped_and_frees_its_budget() {
    const WRITES_MAX: u64 = 10;
    // Less than its share if there are two streams, so it is not held back.
    const HELD: u64 = 4;
    let harness = Harness::with_options(1, |o| {
        o.routing.in_flight_max = WRITES_MAX as i64;
        o.routing.park_timeout = 3 * PATIENCE;
        o.limits.slow_watcher_timeout = Duration::from_millis(200);
    })
    .await;
    harness.cluster.set_manner(0, Manner::Silent);
    let silent = harness.key(1, 1);
    // Less than one response needs.
    let channel = harness.channel_with(|endpoint| endpoint.initial_stream_window_size(64));
    let mut writes = Writes::open_by(RequestsClient::new(channel)).await;
    writes.send((0..HELD).map(|tag| write(tag, vec![put(&silent, "a")])).collect()).await;
    until("its writes to arrive", async || harness.cluster.received().len() as u64 == HELD).await;
    let other = Writes::open(&harness).await;
    other.send((0..WRITES_MAX).map(|tag| write(tag, vec![put(&silent, "a")])).collect()).await;
    until("the whole budget for another", async || {
        // A refused write gets its result at once, and nobody reads it.
        let refused = StreamedRequests { requests: vec![write(HELD, Vec::new())] };
        let _ = writes.messages.try_send(refused);
        harness.cluster.received().len() as u64 == HELD + WRITES_MAX
    })
    .await;
    drop(other);
    let final_error = loop {
        match tokio::time::timeout(PATIENCE, writes.results.message()).await.unwrap() {
            Ok(message) => assert!(message.is_some(), "the stream ended without a word"),
            Err(status) => break status,
        }
    };
    assert_eq!(error_info(&final_error).reason, "ANSWERS_UNTAKEN");
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_message_of_too_many_writes_ends_the_stream() {
    let harness = Harness::start(1).await;
    let mut writes = Writes::open(&harness).await;
    writes.send(vec![StreamedRequest::default(); 200_001]).await;
    let final_error = tokio::time::timeout(PATIENCE, writes.results.message()).await.unwrap().unwrap_err();
    let reason = error_info(&final_error).reason;
    assert_eq!((final_error.code(), reason.as_str()), (Code::InvalidArgument, "TOO_MANY_OPERATIONS"));
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn streams_are_bounded_and_finish_on_shutdown() {
    const STREAMS_MAX: usize = 1_024;
    let harness = Harness::start(1).await;
    let key = harness.key(1, 1);
    let mut open = Vec::new();
    // Fewer are accepted if there is little memory.
    let mut optional = None;
    let refused = loop {
        let (messages, receiver) = mpsc::channel(1);
        let mut request = tonic::Request::new(ReceiverStream::new(receiver));
        if optional.is_none() {
            request.metadata_mut().insert(evenkeel_protocol::OPTIONAL_STREAM, "true".parse().unwrap());
        }
        match harness.requests().stream(request).await {
            Err(_) if optional.is_none() => optional = Some(open.len()),
            Ok(results) => open.push(Writes { messages, results: results.into_inner() }),
            Err(refused) => break refused,
        }
        assert!(open.len() <= STREAMS_MAX);
    };
    let info = error_info(&refused);
    assert_eq!((refused.code(), info.reason.as_str()), (Code::ResourceExhausted, "TOO_MANY_WRITE_STREAMS"));
    assert_eq!(info.metadata["limit"], open.len().to_string());
    assert_eq!(optional, Some(open.len().div_ceil(2)));
    // Those that ask for progress have a limit of their own, and are served meanwhile.
    let mut paced = Vec::new();
    for _ in 0..=STREAMS_MAX {
        let (messages, receiver) = mpsc::channel(1);
        let mut request = tonic::Request::new(ReceiverStream::new(receiver));
        request.metadata_mut().insert("evenkeel-progress", "true".parse().unwrap());
        paced.push(Writes {
            messages,
            results: harness.requests().stream(request).await.unwrap().into_inner(),
        });
    }
    paced[STREAMS_MAX].send(vec![write(1, vec![put(&key, "a")])]).await;
    assert!(paced[STREAMS_MAX].results.message().await.unwrap().unwrap().window > 0);
    drop(paced);
    let mut last = open.pop().unwrap();
    drop(open);
    last.send(vec![write(1, vec![put(&key, "a")])]).await;
    last.results(1).await;
    let ended = tokio::spawn(async move { last.results.message().await });
    harness.stop().await;
    let status = tokio::time::timeout(PATIENCE, ended).await.unwrap().unwrap().unwrap_err();
    assert_eq!((status.code(), error_info(&status).reason.as_str()), (Code::Unavailable, "STOPPING"));
}

#[tokio::test(start_paused = true)]
async fn a_gateway_that_hears_no_majority_opens_a_paced_stream_late() {
    let harness = Harness::start(3).await;
    let time_to_open = async || {
        let (_messages, receiver) = mpsc::channel::<StreamedRequests>(1);
        let mut request = tonic::Request::new(ReceiverStream::new(receiver));
        request.metadata_mut().insert("evenkeel-progress", "true".parse().unwrap());
        let began = tokio::time::Instant::now();
        harness.requests().stream(request).await.unwrap();
        began.elapsed()
    };
    assert!(time_to_open().await < Duration::from_millis(100));
    harness.cluster.kill(1);
    harness.cluster.kill(2);
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(time_to_open().await >= Duration::from_millis(250));
    harness.stop().await;
}
