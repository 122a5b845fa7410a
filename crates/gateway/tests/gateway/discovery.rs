//! A gateway that is given only some brokers.

use evenkeel_cluster::map::{ClusterMap, MemberState};
use evenkeel_protocol::NodeId;

use crate::fake_cluster::{FakeCluster, Release};
use crate::harness::{Harness, http, put, until};

async fn with_one_contact(release: Release) -> Harness {
    let cluster = FakeCluster::start(3).await;
    cluster.set_release(release);
    Harness::in_front_of(cluster, |options| options.cluster.brokers.truncate(1)).await
}

/// Gives the brokers a newer map, as another gateway would.
fn edit_map(harness: &Harness, edit: impl FnOnce(&mut ClusterMap)) {
    let mut map = harness.cluster.map().unwrap();
    // Above the version under which the gateway stores the previous edit.
    map.head.version += 10_000;
    edit(&mut map);
    harness.cluster.set_release(Release::Current(Some(map)));
}

#[tokio::test(start_paused = true)]
async fn one_contact_is_enough_without_a_map() {
    let harness = with_one_contact(Release::HeldBack).await;
    for partition in 1..=3 {
        harness.records().put(put(&harness.key(partition, 3), "v")).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn links_follow_the_map_after_the_contact_has_left() {
    let harness = with_one_contact(Release::Current(None)).await;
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
