use evenkeel_cluster::topology::SharedTopology;
use evenkeel_protocol::partition_of;
use evenkeel_protocol::v1::BatchDelete;
use evenkeel_protocol::v2::BatchPut;
use evenkeel_protocol::v3::{StreamedResponse, batch_operation, streamed_response};
use futures::{FutureExt, StreamExt};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::admission::budget::Budget;
use crate::admission::stream_shares::{ALWAYS_FREE_SHARE, StreamedWritesPool};
use crate::metric_definitions::MethodMetrics;
use crate::options::Options;
use crate::records::reads::tests::led_by;
use crate::records::router::Router;
use crate::records::stream::load::{STREAM_BYTES_MAX, STREAM_BYTES_MIN, StreamLoad};

type Inbound = futures::channel::mpsc::UnboundedReceiver<Result<StreamedRequests, Status>>;

fn results(router: &Arc<Router>, inbound: Inbound) -> RequestStream<Inbound> {
    let open = Budget::new(WRITE_STREAMS, 1).empty_permit();
    let service = crate::records::service::tests::service(Arc::clone(router));
    RequestStream::new(service, inbound, Rights::without_authentication(), Arc::default(), open)
}

fn delete(key: u8) -> BatchOperation {
    let delete = BatchDelete { key: vec![key].into(), precondition: None };
    BatchOperation { operation: Some(batch_operation::Operation::Delete(delete)) }
}

/// A client's stream to a cluster whose only partition has no leader.
struct Leaderless {
    router: Arc<Router>,
    client: futures::channel::mpsc::UnboundedSender<Result<StreamedRequests, Status>>,
    results: RequestStream<Inbound>,
    _publish: watch::Sender<SharedTopology>,
}

impl Leaderless {
    fn new() -> Self {
        let leaderless = Topology { partitions_count: 1, ..Default::default() };
        let (_publish, topology) = watch::channel(Arc::new(leaderless));
        let router = Router::unreachable(&[], topology);
        let (client, inbound) = futures::channel::mpsc::unbounded();
        Self { results: results(&router, inbound), router, client, _publish }
    }
}

#[tokio::test(start_paused = true)]
async fn a_paced_stream_shows_progress_only_while_it_has_a_request_or_a_part_of_one() {
    let Leaderless { client, mut results, _publish, .. } = Leaderless::new();
    let partial = crate::admission::request_bodies::PartialMessage::default();
    results.pacing = Some(Pacing::new(partial.clone()));
    let mut next = async || {
        let longest = pacing::PROGRESS_INTERVAL + Duration::from_millis(2);
        tokio::time::timeout(longest, results.next()).await.ok().map(|next| next.unwrap().unwrap().0)
    };
    assert_eq!(next().await, None);
    partial.set(true);
    assert_eq!(next().await, Some(StreamedResponses { responses: Vec::new(), window: 2_048 }));
    partial.set(false);
    let write =
        StreamedRequest { tag: 7, operations: vec![delete(1)], timeout_ms: 1_000, ..Default::default() };
    client.unbounded_send(Ok(StreamedRequests { requests: vec![write] })).unwrap();
    for _ in 0..9 {
        assert_eq!(next().await, Some(StreamedResponses { responses: Vec::new(), window: 2_049 }));
    }
    assert_eq!(next().await.unwrap().responses[0].tag, 7);
    assert_eq!(next().await, None);
}

#[tokio::test]
async fn parked_stream_writes_take_no_permits_from_calls() {
    let Leaderless { router, client, mut results, _publish } = Leaderless::new();
    let write = |tag| StreamedRequest { tag, operations: vec![delete(1)], ..Default::default() };
    // More than are allowed to wait.
    let writes = (0..Options::default().routing.in_flight_max as u64).map(write).collect();
    client.unbounded_send(Ok(StreamedRequests { requests: writes })).unwrap();
    let refused = results.next().await.unwrap().unwrap().0.responses.remove(0);
    let Some(streamed_response::Result::Error(error)) = refused.result else { panic!("{refused:?}") };
    assert_eq!((refused.tag, error.reason.as_str()), (results.writes.replaying() as u64, "NO_LEADER"));
    assert!(results.writes.replaying() > 1);
    assert!(router.admit_waiter(PartitionId(1)).is_ok());
}

#[tokio::test]
async fn writes_whose_client_leaves_count_as_cancelled() {
    let Leaderless { client, mut results, _publish, .. } = Leaderless::new();
    let recorder = metrics_exporter_prometheus::PrometheusBuilder::new().build_recorder();
    results.outbox.metrics[0] = Box::leak(Box::new(MethodMetrics::new("WriteStream")));
    let write = |tag| StreamedRequest { tag, operations: vec![delete(1)], ..Default::default() };
    client.unbounded_send(Ok(StreamedRequests { requests: (0..100).map(write).collect() })).unwrap();
    assert!(results.next().now_or_never().is_none());
    // Fills the stream.
    results.writes.load.begin(STREAM_BYTES_MAX);
    client.unbounded_send(Ok(StreamedRequests { requests: (100..5_000).map(write).collect() })).unwrap();
    assert!(results.next().now_or_never().is_none());
    assert!(
        results.inbox.read.len() > 0 && results.writes.replaying() > 0,
        "some wait, and some have not begun"
    );
    metrics::with_local_recorder(&recorder, || drop(results));
    let text = recorder.handle().render();
    assert!(text.contains(r#"requests_total{method="WriteStream",status="CANCELLED"} 5000"#), "{text}");
}

#[tokio::test(start_paused = true)]
async fn a_parked_write_honours_its_timeout() {
    let Leaderless { client, mut results, _publish, .. } = Leaderless::new();
    let write = StreamedRequest { operations: vec![delete(1)], timeout_ms: 2_000, ..Default::default() };
    client.unbounded_send(Ok(StreamedRequests { requests: vec![write] })).unwrap();
    let began = Instant::now();
    let received = results.next().await.unwrap().unwrap().0.responses.remove(0);
    let Some(streamed_response::Result::Error(error)) = received.result else { panic!("{received:?}") };
    assert_eq!(error.reason, "NO_LEADER");
    assert!(began.elapsed() < Duration::from_secs(2), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn writes_that_have_waited_too_long_to_be_read_are_refused_at_once() {
    let Leaderless { client, mut results, _publish, .. } = Leaderless::new();
    results.inbox.turn = Turn::after_waiting(600);
    let writes = [0, 1_000, 2_000].map(|timeout_ms| StreamedRequest {
        tag: timeout_ms.into(),
        operations: vec![delete(1)],
        timeout_ms,
        ..Default::default()
    });
    client.unbounded_send(Ok(StreamedRequests { requests: writes.into() })).unwrap();
    let received = results.next().await.unwrap().unwrap().0.responses;
    let [StreamedResponse { tag: 1_000, result: Some(streamed_response::Result::Error(error)) }] =
        &received[..]
    else {
        panic!("{received:?}")
    };
    assert_eq!(error.reason, "TOO_MANY_IN_FLIGHT");
}

#[tokio::test(start_paused = true)]
async fn an_expired_write_is_refused() {
    let (_publish, topology) = watch::channel(led_by(0));
    let router = Router::unreachable(&[], topology);
    let (client, inbound) = futures::channel::mpsc::unbounded();
    let mut results = results(&router, inbound);
    // One at a time.
    results.writes.load = StreamLoad::new(&StreamedWritesPool::new(1), router.stream_bytes.clone());
    let write =
        |timeout_ms| StreamedRequest { operations: vec![delete(1)], timeout_ms, ..Default::default() };
    // The empty request has no timeout, so it is left unread, and the last write expires behind it.
    let requests = vec![write(0), StreamedRequest::default(), write(1_000)];
    client.unbounded_send(Ok(StreamedRequests { requests })).unwrap();
    let received = results.next().await.unwrap().unwrap().0.responses.into_iter();
    let reasons: Vec<String> = received
        .map(|received| match received.result {
            Some(streamed_response::Result::Error(error)) => error.reason,
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(reasons, ["NO_LEADER", "EMPTY_BATCH", "BROKER_OVERLOADED"]);
}

#[tokio::test(start_paused = true)]
async fn large_parked_writes_do_not_block_the_stream() {
    let Leaderless { client, mut results, _publish, .. } = Leaderless::new();
    let large = BatchPut { key: vec![1].into(), value: vec![0; 64 << 10].into(), ..Default::default() };
    let large = BatchOperation { operation: Some(batch_operation::Operation::Put(large)) };
    let write = |tag, operation| StreamedRequest { tag, operations: vec![operation], ..Default::default() };
    let mut writes: Vec<_> = (0..300).map(|tag| write(tag, large.clone())).collect();
    writes.push(write(300, BatchOperation::default()));
    client.unbounded_send(Ok(StreamedRequests { requests: writes })).unwrap();
    let mut responded = Vec::new();
    while !responded.contains(&300) {
        let received = results.next().await.unwrap().unwrap();
        responded.extend(received.0.responses.into_iter().map(|result| result.tag));
    }
    assert!(!responded.contains(&0), "those before them wait on");
}

#[tokio::test]
async fn a_write_waits_for_its_leader_though_others_keep_the_stream_busy() {
    let Leaderless { client, mut results, _publish, .. } = Leaderless::new();
    results.writes.load.begin(STREAM_BYTES_MAX - 1);
    let write = StreamedRequest { operations: vec![delete(1)], ..Default::default() };
    client.unbounded_send(Ok(StreamedRequests { requests: vec![write] })).unwrap();
    assert!(results.next().now_or_never().is_none());
    assert_eq!(results.writes.replaying(), 1);
}

#[tokio::test]
async fn a_gateway_that_stops_refuses_at_once_what_comes_while_others_wait() {
    let Leaderless { client, mut results, _publish, .. } = Leaderless::new();
    let stopping = CancellationToken::new();
    results.stopping = Box::pin(stopping.clone().cancelled_owned());
    let send = |tag| {
        let write = StreamedRequest { tag, operations: vec![delete(1)], ..Default::default() };
        client.unbounded_send(Ok(StreamedRequests { requests: vec![write] })).unwrap();
    };
    send(1);
    assert!(results.next().now_or_never().is_none());
    stopping.cancel();
    send(2);
    let received = results.next().now_or_never().unwrap().unwrap().unwrap().0.responses.remove(0);
    let Some(streamed_response::Result::Error(error)) = received.result else { panic!("{received:?}") };
    assert_eq!((received.tag, error.reason.as_str()), (2, "STOPPING"));
}

#[tokio::test]
async fn only_small_writes_use_the_reserve() {
    let Leaderless { router, client, mut results, _publish } = Leaderless::new();
    // Why another write is refused, if it is, and how many are in flight then.
    let mut write_another = |operations| {
        let write = StreamedRequest { operations: vec![delete(1); operations], ..Default::default() };
        client.unbounded_send(Ok(StreamedRequests { requests: vec![write] })).unwrap();
        let received =
            results.next().now_or_never().map(|received| received.unwrap().unwrap().0.responses.remove(0));
        let refused = received.map(|received| match received.result {
            Some(streamed_response::Result::Error(error)) => error.reason,
            other => panic!("{other:?}"),
        });
        (refused, results.writes.replaying())
    };
    const LARGE: usize = STREAM_BYTES_MIN;
    let (budget, refused) = (&router.stream_bytes, Some("BYTES_IN_FLIGHT_FULL".to_owned()));
    let full = budget.try_acquire(budget.capacity()).unwrap();
    assert_eq!(write_another(1), (refused.clone(), 0));
    assert_eq!(router.lanes.take().id().sequence, 2, "nothing was sent: its lane goes on");
    drop(full);
    let full = budget.try_acquire(budget.capacity() - budget.capacity() / ALWAYS_FREE_SHARE).unwrap();
    assert_eq!(write_another(LARGE), (refused, 0));
    for in_flight in 1..=10 {
        assert_eq!(write_another(1), (None, in_flight));
    }
    assert_eq!(write_another(LARGE), (None, 10), "it waits");
    drop(full);
    assert_eq!(write_another(1), (None, 12));
}

#[tokio::test]
async fn a_stream_goes_by_the_partitions_that_the_cluster_has_now() {
    let (publish, topology) = watch::channel(SharedTopology::default());
    let router = Router::unreachable(&[], topology);
    let (client, inbound) = futures::channel::mpsc::unbounded();
    let mut results = results(&router, inbound);
    let apart = (0..9u8).find(|key| partition_of(&[*key], 2) != partition_of(&[9], 2)).unwrap();
    for (partitions_count, reason) in [(2, "SEVERAL_PARTITIONS"), (0, "NO_TOPOLOGY")] {
        publish.send_replace(Arc::new(Topology { partitions_count, ..Default::default() }));
        let operations = vec![delete(apart), delete(9)];
        let write = StreamedRequest { tag: 1, operations, ..Default::default() };
        client.unbounded_send(Ok(StreamedRequests { requests: vec![write] })).unwrap();
        let received = results.next().await.unwrap().unwrap();
        let Some(streamed_response::Result::Error(error)) = &received.0.responses[0].result else {
            panic!("{:?}", received.0)
        };
        assert_eq!(error.reason, reason);
    }
}

/// A stream to a cluster with two partitions and no leader.
fn with_two_partitions() -> Leaderless {
    let stream = Leaderless::new();
    stream._publish.send_replace(Arc::new(Topology { partitions_count: 2, ..Default::default() }));
    stream
}

impl Leaderless {
    /// Returns the tags and the reasons of the responses that come at once.
    async fn ask(&mut self, requests: Vec<StreamedRequest>) -> Vec<(u64, String)> {
        self.client.unbounded_send(Ok(StreamedRequests { requests })).unwrap();
        let mut refusals = Vec::new();
        while let Ok(message) = tokio::time::timeout(Duration::from_millis(1), self.results.next()).await {
            for StreamedResponse { tag, result } in message.unwrap().unwrap().0.responses {
                let Some(streamed_response::Result::Error(error)) = result else { panic!("{result:?}") };
                refusals.push((tag, error.reason));
            }
        }
        refusals
    }
}

fn write_with_timeout(tag: u64, key: u8) -> StreamedRequest {
    StreamedRequest { tag, operations: vec![delete(key)], timeout_ms: 2_000, ..Default::default() }
}

#[tokio::test(start_paused = true)]
async fn an_empty_request_withdraws_the_one_with_its_tag() {
    let mut stream = with_two_partitions();
    let get = evenkeel_protocol::v1::GetRequest { key: "k".into(), ..Default::default() };
    let get = StreamedRequest { tag: 2, get: Some(get), ..Default::default() };
    assert_eq!(stream.ask(vec![write_with_timeout(1, 0), get, write_with_timeout(3, 0)]).await, []);
    let empties = [0, 1, 2].map(|tag| StreamedRequest { tag, ..Default::default() });
    assert_eq!(stream.ask(empties.into()).await, [0, 1, 2].map(|tag| (tag, "EMPTY_BATCH".to_owned())));
    assert_eq!((stream.results.writes.replaying(), stream.results.calls.in_flight), (1, [0, 0]));
    let last = stream.results.next().await.unwrap().unwrap().0.responses;
    assert_eq!(last.iter().map(|response| response.tag).collect::<Vec<_>>(), [3]);
    assert!(stream.results.writes.load.is_idle() && stream.results.writes.in_flight() == 0);
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_one_partition_has_filled_takes_the_requests_of_another() {
    let mut stream = with_two_partitions();
    let other = (1..9u8).find(|key| partition_of(&[*key], 2) != partition_of(&[0], 2)).unwrap();
    // As if a slow broker had them.
    stream.results.writes.load.begin(STREAM_BYTES_MAX);
    stream.results.partition_loads.begin(Claim::new(partition_of(&[0], 2), STREAM_BYTES_MAX, Instant::now()));
    let refusals = stream.ask(vec![write_with_timeout(1, 0), write_with_timeout(2, other)]).await;
    assert_eq!(refusals, [(1, "TOO_MANY_IN_FLIGHT".to_owned())]);
    assert_eq!(stream.results.writes.replaying(), 1);
}
