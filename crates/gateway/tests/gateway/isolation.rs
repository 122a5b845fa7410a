//! A gateway that reaches no majority sends its clients away.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use evenkeel_protocol::v1::cluster_client::ClusterClient;
use evenkeel_protocol::v1::pools_client::PoolsClient;
use evenkeel_protocol::v1::{
    Consistency, GetRequest, JoinRequest, StreamedWrites, WatchPoolRequest, WatchRequest,
    WatchTopologyRequest,
};
use evenkeel_protocol::v3::ObserveRequest;
use evenkeel_protocol::v3::elections_client::ElectionsClient;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use tokio::time::{sleep, timeout};
use tonic::{Code, Response, Status, Streaming};
use tonic_types::StatusExt;

use crate::fake_cluster::{FakeCluster, Manner};
use crate::harness::{Harness, error_info, http, put, until};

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
        opened(harness.records().watch(WatchRequest::default()).await),
        opened(harness.records().write_stream(stream::pending::<StreamedWrites>()).await),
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

#[tokio::test(start_paused = true)]
async fn clients_reconnect_without_a_storm_and_stale_reads_go_on() {
    let harness = Harness::start(1).await;
    let key = harness.key(1, 1);
    harness.records().put(put(&key, "v")).await.unwrap();
    let connections_in_40_s = async || {
        let before = harness.accepted.load(Relaxed);
        for _ in 0..100 {
            let stale = GetRequest { key: key.clone(), consistency: Consistency::Stale.into() };
            assert_eq!(harness.records().get(stale).await.unwrap().into_inner().record.unwrap().value, "v");
            sleep(Duration::from_millis(401)).await;
        }
        harness.accepted.load(Relaxed) - before
    };
    assert_eq!(connections_in_40_s().await, 0);
    isolate(&harness);
    let connections = connections_in_40_s().await;
    assert!((8..=11).contains(&connections), "{connections}");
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
