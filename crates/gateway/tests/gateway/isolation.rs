//! A gateway that reaches no majority sends its clients away.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use evenkeel_protocol::v1::cluster_client::ClusterClient;
use evenkeel_protocol::v1::pools_client::PoolsClient;
use evenkeel_protocol::v1::{Consistency, GetRequest, JoinRequest, WatchPoolRequest, WatchTopologyRequest};
use evenkeel_protocol::v3::elections_client::ElectionsClient;
use evenkeel_protocol::v3::{ObserveRequest, StreamedRequests, WatchRequest};
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Response, Status, Streaming};
use tonic_types::StatusExt;

use crate::fake_cluster::{FakeCluster, Manner};
use crate::harness::{Harness, error_info, http, put, until};
use crate::network::connect_in_memory;

const AIM: Duration = Duration::from_secs(10);

type Opened = Result<BoxStream<'static, Result<(), Status>>, Status>;

async fn with_pool() -> Harness {
    let harness = Harness::splittable(FakeCluster::start(1).await).await;
    let join = JoinRequest {
        pool: "p".into(),
        member_id: "a".repeat(32),
        name: "m".into(),
        shards: 1,
        timeout_ms: 300_000,
        ..Default::default()
    };
    PoolsClient::new(harness.channel.clone()).join(join).await.unwrap();
    harness
}

fn isolate(harness: &Harness) {
    harness.cluster.kill(1);
    harness.cluster.kill(2);
    harness.cluster.set_leader(0, None);
    harness.cluster.set_leader(1, None);
}

fn opened<T: 'static>(response: Result<Response<Streaming<T>>, Status>) -> Opened {
    Ok(response?.into_inner().map_ok(drop).boxed())
}

async fn open_every_stream(harness: &Harness) -> [Opened; 5] {
    let channel = || harness.channel.clone();
    let observed = ObserveRequest { key: "k".into(), any_record: true };
    [
        opened(PoolsClient::new(channel()).watch_pool(WatchPoolRequest { pool: "p".into() }).await),
        opened(harness.records_v3().watch(WatchRequest::default()).await),
        opened(harness.requests().stream(stream::pending::<StreamedRequests>()).await),
        opened(ElectionsClient::new(channel()).observe(observed).await),
        opened(ClusterClient::new(channel()).watch_topology(WatchTopologyRequest {}).await),
    ]
}

fn assert_retried(status: &Status) {
    assert_eq!((status.code(), &*error_info(status).reason), (Code::Unavailable, "NO_LEADER"));
    assert!(status.get_details_retry_info().is_some(), "{status}");
}

async fn assert_ends(stream: Opened) {
    assert_retried(&timeout(AIM, stream.unwrap().try_collect::<()>()).await.unwrap().unwrap_err());
}

#[tokio::test(start_paused = true)]
async fn old_and_new_streams_end_until_the_majority_returns() {
    let harness = with_pool().await;
    let old = open_every_stream(&harness).await;
    isolate(&harness);
    futures::future::join_all(old.map(assert_ends)).await;
    for new in open_every_stream(&harness).await {
        assert_retried(&new.err().unwrap());
    }
    let refused = http("GET", harness.addresses.api, "/v2/records/k").await;
    assert_eq!((refused.status, refused.header("connection")), (503, Some("close")));

    harness.cluster.set_manner(1, Manner::Proper);
    harness.cluster.set_leader(0, Some(0));
    harness.cluster.set_leader(1, Some(0));
    until("streams to open", async || open_every_stream(&harness).await.iter().all(Result::is_ok)).await;
    harness.stop().await;
}

/// How many connections the gateway accepts while a client repeats these calls for 40 s.
async fn connections_during(harness: &Harness, calls: impl AsyncFn()) -> usize {
    let (before, began) = (harness.accepted.load(Relaxed), Instant::now());
    while began.elapsed() < Duration::from_secs(40) {
        calls().await;
        sleep(Duration::from_millis(101)).await;
    }
    harness.accepted.load(Relaxed) - before
}

async fn isolated_with_record() -> Harness {
    let harness = Harness::start(1).await;
    harness.records().put(put(&harness.key(1, 1), "v")).await.unwrap();
    isolate(&harness);
    sleep(AIM).await;
    harness
}

async fn read_stale(harness: &Harness) {
    let stale = GetRequest { key: harness.key(1, 1), consistency: Consistency::Stale.into() };
    assert_eq!(harness.records().get(stale).await.unwrap().into_inner().record.unwrap().value, "v");
}

async fn fail_to_watch(harness: &Harness) {
    harness.records_v3().watch(WatchRequest::default()).await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn a_client_whose_calls_fail_reconnects_without_a_storm() {
    let harness = isolated_with_record().await;
    let refused = connections_during(&harness, async || fail_to_watch(&harness).await).await;
    let give_up = async || {
        let _ =
            timeout(Duration::from_millis(200), harness.records().put(put(&harness.key(1, 1), "w"))).await;
    };
    let abandoned = connections_during(&harness, give_up).await;
    assert!((8..=12).contains(&refused) && (8..=12).contains(&abandoned), "{refused}, {abandoned}");
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_connection_stays_for_as_long_as_it_gets_stale_reads() {
    let harness = isolated_with_record().await;
    let watch = async || fail_to_watch(&harness).await;
    let both = async || {
        read_stale(&harness).await;
        watch().await;
    };
    assert_eq!(connections_during(&harness, both).await, 0);
    assert_eq!(connections_during(&harness, watch).await, 0);
    assert!(connections_during(&harness, watch).await > 0, "the last stale read was a minute ago");
    read_stale(&harness).await;
    harness.cluster.kill(0);
    assert!(connections_during(&harness, watch).await > 0, "no broker serves stale reads");
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_client_that_reconnects_itself_keeps_its_connection() {
    let harness = isolated_with_record().await;
    let watch = async || {
        let mut request = tonic::Request::new(WatchRequest::default());
        request.metadata_mut().insert("evenkeel-reconnects", "true".parse().unwrap());
        assert_retried(&harness.records_v3().watch(request).await.unwrap_err());
    };
    assert_eq!(connections_during(&harness, watch).await, 0);
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn an_http_connection_with_stale_reads_outlasts_a_failure() {
    let harness = isolated_with_record().await;
    let (api, stale) = (harness.addresses.api, "/v2/records/k?consistency=stale");
    let mut connection = connect_in_memory(api).unwrap();
    for (path, wish) in [(stale, "keep-alive"), ("/v2/records/k", "keep-alive"), (stale, "close")] {
        let request = format!("GET {path} HTTP/1.1\r\nhost: {api}\r\nconnection: {wish}\r\n\r\n");
        connection.write_all(request.as_bytes()).await.unwrap();
    }
    let mut responses = String::new();
    connection.read_to_string(&mut responses).await.unwrap();
    let statuses: Vec<_> = responses.split("HTTP/1.1 ").skip(1).map(|response| &response[..3]).collect();
    assert_eq!(statuses, ["404", "503", "404"]);
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_pool_watch_ends_without_the_leader_of_the_system_group() {
    let harness = with_pool().await;
    let [pool, ..] = open_every_stream(&harness).await;
    harness.cluster.set_leader(0, None);
    assert_ends(pool).await;
    harness.stop().await;
}
