//! A gateway that is given only some brokers, or whose cluster is still starting.

use std::time::Duration;

use evenkeel_cluster::map::{ClusterMap, MemberState};
use evenkeel_protocol::NodeId;
use evenkeel_protocol::v1::cluster_client::ClusterClient;
use evenkeel_protocol::v1::pools_client::PoolsClient;
use evenkeel_protocol::v1::{GetRequest, JoinRequest, RecordBackupRequest};
use evenkeel_protocol::v2::BatchPut;
use evenkeel_protocol::v3::batch_operation::Operation;
use evenkeel_protocol::v3::elections_client::ElectionsClient;
use evenkeel_protocol::v3::{CampaignRequest, ListRequest, WriteRequest};
use tokio::time::{Instant, sleep};
use tonic::Code;

use crate::fake_cluster::{FakeCluster, Stage};
use crate::harness::{Harness, http, put, until};

async fn with_one_contact(stage: Stage) -> Harness {
    let cluster = FakeCluster::start(3).await;
    cluster.set_stage(stage);
    Harness::in_front_of(cluster, |options| options.cluster.brokers.truncate(1)).await
}

/// Gives the brokers a newer map, as another gateway would.
fn edit_map(harness: &Harness, edit: impl FnOnce(&mut ClusterMap)) {
    let mut map = harness.cluster.map().unwrap();
    // Above the version under which the gateway stores the previous edit.
    map.head.version += 10_000;
    edit(&mut map);
    harness.cluster.set_stage(Stage::Running(Some(Box::new(map))));
}

#[tokio::test(start_paused = true)]
async fn one_contact_is_enough_without_a_map() {
    let harness = with_one_contact(Stage::Starting).await;
    for partition in 1..=3 {
        harness.records().put(put(&harness.key(partition, 3), "v")).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn links_follow_the_map_after_the_contact_has_left() {
    let harness = with_one_contact(Stage::Running(None)).await;
    until("the map to be stored", async || harness.cluster.map().is_some()).await;
    harness.cluster.set_leader(0, Some(1));
    harness.cluster.set_leader(1, Some(1));
    edit_map(&harness, |map| {
        map.brokers.get_mut(&NodeId(0)).unwrap().state = MemberState::Left;
        map.groups.iter_mut().for_each(|group| group.replicas.retain(|placed| placed.node != NodeId(0)));
    });
    harness.until_topology(|view| view.brokers.iter().map(|broker| broker.node_id).eq([1, 2])).await;
    assert_eq!(harness.topology().await.cluster_size, 2);
    harness.cluster.kill(0);
    let risk = http("GET", harness.addresses.api, "/cluster/v2/brokers/0/restart-risk").await.json();
    assert_eq!(risk["safe"], true, "{risk}");
    harness.records().put(put(&harness.key(1, 3), "v")).await.unwrap();

    let address = harness.cluster.map().unwrap().brokers[&NodeId(2)].address.clone();
    for (address, is_reachable) in [("127.0.0.1:1", false), ("not an address", false), (&address, true)] {
        edit_map(&harness, |map| address.clone_into(&mut map.brokers.get_mut(&NodeId(2)).unwrap().address));
        until("the gateway to try the new address", async || {
            let broker = &http("GET", harness.addresses.api, "/cluster/v2/map").await.json()["brokers"][2];
            broker["address"] == address && broker["reachable"] == is_reachable
        })
        .await;
    }
    harness.records().put(put(&harness.key(3, 3), "v")).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_cluster_without_a_uuid_serves_plain_requests_and_has_others_retried() {
    let harness = with_one_contact(Stage::Starting).await;
    let key = harness.key(1, 3);
    let began = Instant::now();
    harness.records().put(put(&key, "v")).await.unwrap();
    let found = harness.records().get(GetRequest { key, consistency: 0 }).await.unwrap().into_inner();
    assert_eq!(found.record.unwrap().value, "v");
    assert_eq!(
        harness.records_v3().list(ListRequest::default()).await.unwrap().into_inner().records.len(),
        1
    );
    assert!(began.elapsed() < Duration::from_secs(1), "{:?}", began.elapsed());

    let channel = || harness.channel.clone();
    let join = JoinRequest {
        pool: "p".into(),
        member_id: "a".repeat(32),
        name: "m".into(),
        shards: 1,
        timeout_ms: 5_000,
        ..Default::default()
    };
    let campaign = CampaignRequest { key: "k".into(), ttl_ms: 5_000, ..Default::default() };
    for refused in [
        PoolsClient::new(channel()).join(join).await.unwrap_err(),
        harness.records_v3().write(put_with_ttl()).await.unwrap_err(),
        ElectionsClient::new(channel()).campaign(campaign).await.unwrap_err(),
        ClusterClient::new(channel()).record_backup(RecordBackupRequest::default()).await.unwrap_err(),
    ] {
        assert_eq!(refused.code(), Code::Unavailable, "{refused}");
    }
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_write_with_a_ttl_waits_for_the_uuid_and_gets_a_revision() {
    let harness = Harness::start(1).await;
    let mut records = harness.records_v3();
    let (written, ()) = tokio::join!(records.write(put_with_ttl()), async {
        sleep(Duration::from_secs(1)).await;
        harness.cluster.adopt_uuid();
    });
    assert!(written.unwrap().into_inner().revision.is_some());
    harness.stop().await;
}

fn put_with_ttl() -> WriteRequest {
    let put = Operation::Put(BatchPut { key: "k".into(), ttl_ms: Some(5_000), ..Default::default() });
    WriteRequest { operations: vec![put.into()], ..Default::default() }
}
