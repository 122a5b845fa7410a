//! A limit that is reached shows in health, its refusals name it, and it shuts out no backup or operator.

use evenkeel_protocol::v1::cluster_client::ClusterClient;
use evenkeel_protocol::v1::pools_client::PoolsClient;
use evenkeel_protocol::v1::{JoinRequest, TopologyRequest};
use evenkeel_protocol::v3::elections_client::ElectionsClient;
use evenkeel_protocol::v3::records_client::RecordsClient;
use evenkeel_protocol::v3::{ObserveRequest, WatchRequest};
use tonic::{Code, Request};

use crate::fake_cluster::FakeCluster;
use crate::harness::{Harness, error_info, http, http_with, until};
use crate::network;

fn watch_of_backup() -> Request<WatchRequest> {
    let mut request = Request::new(WatchRequest::default());
    request.metadata_mut().insert(evenkeel_protocol::BACKUP, 1.into());
    request
}

async fn assert_reached(harness: &Harness, limit: &str, setting: &str) {
    let health = http("GET", harness.addresses.api, "/v1/health").await.json();
    let mut warnings = health["warnings"].as_array().unwrap().iter();
    let found = warnings.find(|warning| warning["what"].as_str().unwrap().contains(limit));
    let found = found.unwrap_or_else(|| panic!("{health}"));
    assert!(found["kind"] == "LIMIT_REACHED" && found["fix"].as_str().unwrap().contains(setting), "{found}");
}

#[tokio::test(start_paused = true)]
async fn backups_have_a_bounded_reserve_of_watches() {
    let harness = Harness::with_options(2, |o| o.limits.watchers_max = 1).await;
    let mut open = vec![harness.records_v3().watch(WatchRequest::default()).await.unwrap().into_inner()];
    assert_reached(&harness, "`watches`", "limits.watchers_max").await;
    for _ in 0..8 {
        let mut changes = harness.records_v3().watch(watch_of_backup()).await.unwrap().into_inner();
        assert!(changes.message().await.unwrap().is_some());
        open.push(changes);
    }
    let refused = harness.records_v3().watch(watch_of_backup()).await.unwrap_err();
    assert_eq!(error_info(&refused).reason, "TOO_MANY_WATCHERS");
    harness.stop().await;
}

#[tokio::test]
async fn grpc_connections_beyond_the_limit_serve_only_backups_and_operators() {
    let harness = Harness::on_sockets_with(1, |o| o.limits.connections_max = 1).await;
    let refused = RecordsClient::new(harness.new_channel()).watch(WatchRequest::default()).await.unwrap_err();
    assert_eq!(
        (refused.code(), &*error_info(&refused).reason),
        (Code::ResourceExhausted, "TOO_MANY_CONNECTIONS")
    );
    assert_reached(&harness, "`grpc_connections`", "limits.connections_max").await;
    ClusterClient::new(harness.new_channel()).topology(TopologyRequest {}).await.unwrap();
    RecordsClient::new(harness.new_channel()).watch(watch_of_backup()).await.unwrap();
    harness.stop().await;
}

#[tokio::test]
async fn http_connections_beyond_the_limit_serve_only_operators() {
    let harness = Harness::on_sockets_with(1, |o| o.limits.connections_max = 1).await;
    let api = harness.addresses.api;
    let watching = network::request("GET", api, "/v2/records", &[("accept", "text/event-stream")], "").await;
    let refused = http_with("PUT", api, "/v2/records/a", "1").await;
    assert_eq!((refused.status, refused.header("connection")), (429, Some("close")));
    assert_eq!(refused.json()["reason"], "TOO_MANY_CONNECTIONS");
    assert_reached(&harness, "`http_connections`", "limits.connections_max").await;

    // An EventSource would give up for good at a 429.
    let headers = [("accept", "text/event-stream"), ("cache-control", "no-cache")];
    assert_eq!(network::request("GET", api, "/v2/records", &headers, "").await.status(), 200);

    drop(watching);
    until("a free connection", async || http_with("PUT", api, "/v2/records/a", "1").await.status < 300).await;
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_refusal_at_a_limit_of_pools_shows_in_health() {
    let cluster = FakeCluster::start(1).await;
    cluster.adopt_uuid();
    let harness = Harness::in_front_of(cluster, |_| {}).await;
    let mut pools = PoolsClient::new(harness.new_channel());
    let join = |number: u32| JoinRequest {
        pool: format!("pool-{number}"),
        member_id: "member".into(),
        name: "member".into(),
        shards: 4_000,
        timeout_ms: 300_000,
        ..Default::default()
    };
    for number in 0..16 {
        pools.join(join(number)).await.unwrap();
    }
    assert!(
        !http("GET", harness.addresses.api, "/v1/health").await.json().to_string().contains("LIMIT_REACHED")
    );
    assert_eq!(error_info(&pools.join(join(16)).await.unwrap_err()).reason, "TOO_MANY_SHARDS");
    assert_reached(&harness, "`pool_shards`", "delete a pool").await;
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_candidate_learns_of_a_free_lock_at_the_limit_of_watches() {
    let harness = Harness::with_options(1, |o| o.limits.watchers_max = 1).await;
    let _leaked = harness.records_v3().watch(WatchRequest::default()).await.unwrap();
    harness.cluster.put(1, "held", "");
    let mut elections = ElectionsClient::new(harness.new_channel());
    let observe = |key: &'static str| ObserveRequest { key: key.into(), any_record: true };
    assert_eq!(
        error_info(&elections.observe(observe("held")).await.unwrap_err()).reason,
        "TOO_MANY_WATCHERS"
    );
    let free =
        elections.observe(observe("free")).await.unwrap().into_inner().message().await.unwrap().unwrap();
    assert!(free.leader.is_none() && !free.unchanged);
    harness.stop().await;
}
