//! Nothing that once had data begins again empty without an operator.

use evenkeel_client::{Cursor, ListQuery, WatchQuery};
use evenkeel_harness::{Cluster, Spec, command, fixed_partitions, http, until_printed, wait_until};
use evenkeel_protocol::partition_of;
use evenkeel_protocol::v1::Consistency;
use http::Method;
use tonic::Code;

use super::identity::{configure, copy_over};
use super::shapes::{
    Shape, Shaped, bootstrap_anew, keys, restart_gateway, succeeds, until_recovered, until_succeeds, write,
};

const ACCEPT: &str = "cluster accept-loss --partition 2 --yes";

/// Partition 2 is on brokers 3 and 4, and the system group keeps its majority without them.
const LAYOUT: &[&[&str]] = &[&["0=2", "1=1"], &["3=2", "4=1"]];

fn spec() -> Spec {
    Spec::new(5, 2).fixed(LAYOUT).gateway("routing.park_timeout", "1s")
}

fn key_of(partition: u32) -> String {
    keys().find(|key| partition_of(key.as_bytes(), 2).0 == partition).unwrap()
}

async fn lose_partition_2(cluster: &mut Cluster) {
    (3..5).for_each(|node| cluster.lose_disk(node));
    cluster.restart(3);
    until_printed(cluster, ACCEPT, "is unreachable, and may have partition 2").await;
    cluster.restart(4);
    for node in 3..5 {
        wait_until("the system group to recover", async || {
            let status = cluster.status_of(node).await?;
            let recovering: Vec<u32> =
                status.replicas.iter().filter(|of| of.recovering).map(|of| of.partition_id).collect();
            if recovering == [2] { Ok(()) } else { Err(format!("{status:?}")) }
        })
        .await;
    }
    let (code, health) =
        until_printed(cluster, "health", "`evenkeel cluster accept-loss --partition 2").await;
    assert!(code == 10 && health.starts_with("unhealthy"), "{health}");
    for query in ["", "?consistency=stale"] {
        let response =
            http(Method::GET, &cluster.api(&format!("/v2/records/{}{query}", key_of(2)))).await.unwrap();
        assert_eq!(response.status, 503, "{query}: {}", response.text());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_loss_of_a_partition_needs_an_operator_and_ends_its_cursors() {
    let mut cluster = Cluster::start(spec()).await;
    let (client, folder) = (cluster.client(), tempfile::tempdir().unwrap());
    let backup = folder.path().join("backup.jsonl").display().to_string();
    client.identify_as_restore();
    for _ in 0..2 {
        write(&cluster).await;
        until_recovered(&cluster, &[0, 1, 2, 3, 4]).await;
        succeeds(&cluster, &format!("backup {backup}")).await;
        let page = client.list(ListQuery { page_size: 1, ..ListQuery::default() }).await.unwrap();
        let cursor = Cursor::of_list(&page).unwrap();
        let mut open = client.watch_from(cursor.clone(), WatchQuery::default()).await.unwrap();
        until_printed(&cluster, ACCEPT, "partition 2 is not lost").await;
        lose_partition_2(&mut cluster).await;

        assert_eq!(command(&cluster, "cluster accept-loss --partition 3 --yes").await.0, 2);
        until_printed(&cluster, "cluster accept-loss --partition 1-2 --yes", "partition 1 is not lost").await;
        until_printed(&cluster, "cluster accept-loss --partition 2", "add --yes").await;
        until_printed(&cluster, ACCEPT, "--partition 2 --keep-existing").await;
        until_printed(&cluster, "audit", "begins again, empty").await;
        assert_eq!(client.get(key_of(2), Consistency::Linearizable).await.unwrap(), None);
        for (partition, status) in [(1, 200), (2, 503)] {
            let url = cluster.api(&format!("/v2/records/{}", key_of(partition)));
            assert_eq!(http(Method::GET, &url).await.unwrap().status, status, "partition {partition}");
        }

        // What was written since the backup stays, in this partition and in the other.
        assert!(client.put(key_of(2), "newer", None).await.unwrap().position > cursor.positions[&2]);
        client.delete(key_of(1), None).await.unwrap();
        until_printed(&cluster, &format!("restore {backup} --partition 2"), "--keep-existing").await;
        succeeds(&cluster, &format!("restore {backup} --partition 2 --keep-existing")).await;
        succeeds(&cluster, "restore --abandon --partition 2").await;
        for key in keys() {
            let expected =
                (key != key_of(1)).then(|| if key == key_of(2) { "newer".to_owned() } else { key.clone() });
            let record = client.get(key, Consistency::Linearizable).await.unwrap();
            assert_eq!(record.map(|record| record.value), expected.map(Into::into));
        }

        let ended =
            wait_until("the watch to end", async || open.next().await.err().ok_or("it goes on".to_owned()))
                .await;
        assert_eq!(ended.code(), Some(Code::OutOfRange), "{ended}");
        let next = client.list(ListQuery { page_token: page.next_page_token, ..ListQuery::default() }).await;
        assert_eq!(next.unwrap_err().code(), Some(Code::OutOfRange));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_that_returns_after_its_loss_was_accepted_is_not_erased() {
    let mut cluster = Cluster::start(spec()).await;
    write(&cluster).await;
    until_recovered(&cluster, &[0, 1, 2, 3, 4]).await;
    let folder = tempfile::tempdir().unwrap();
    let (lost, replacement) = (folder.path().join("lost"), folder.path().join("replacement"));
    cluster.kill(3);
    copy_over(&cluster.data_directory(3), &lost);
    cluster.restart(3);
    lose_partition_2(&mut cluster).await;
    until_printed(&cluster, ACCEPT, "begins again").await;
    until_succeeds(&cluster, "health").await;

    cluster.kill(3);
    copy_over(&cluster.data_directory(3), &replacement);
    copy_over(&lost, &cluster.data_directory(3));
    // The second start finds the data still there.
    for _ in 0..2 {
        cluster.restart(3);
        assert_eq!(cluster.brokers[3].ended().await.code(), Some(2));
        assert!(
            cluster.brokers[3].log_tail().contains("may be the only copy"),
            "{}",
            cluster.brokers[3].log()
        );
    }
    copy_over(&replacement, &cluster.data_directory(3));
    cluster.restart(3);
    until_succeeds(&cluster, "health").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partition_stays_lost_in_a_cluster_without_a_map() {
    let mut cluster = Cluster::start(spec().other_priorities(2, &[&["0=3", "1=1"], LAYOUT[1]])).await;
    write(&cluster).await;
    until_succeeds(&cluster, "verify").await;
    lose_partition_2(&mut cluster).await;
    until_printed(&cluster, ACCEPT, "the cluster has no map yet").await;
    restart_gateway(&mut cluster);
    configure(&cluster, 2, "partitioning.fixed", fixed_partitions(LAYOUT));
    for node in 0..5 {
        cluster.kill(node);
        cluster.restart(node);
    }
    until_printed(&cluster, ACCEPT, "begins again").await;
    until_succeeds(&cluster, "health").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retired_founders_with_empty_disks_lead_a_gateway_to_their_cluster() {
    let mut shaped = Shaped::start(Shape::FoundersReplaced).await;
    shaped.cluster.gateways[0].kill();
    for node in 0..3 {
        shaped.cluster.lose_disk(node);
        shaped.cluster.restart(node);
    }
    shaped.cluster.gateways[0].restart();
    assert_eq!(shaped.cluster.wait_for_version("0.5").await, shaped.uuid);
    shaped.until_recovered().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_cluster_stays_stopped_until_it_is_pinned() {
    let Shaped { mut cluster, uuid, .. } = Shaped::start(Shape::GrownFromOne).await;
    cluster.gateways[0].kill();
    (1..3).for_each(|node| cluster.kill(node));
    let second = bootstrap_anew(&mut cluster, &[0]).await;
    cluster.gateways[0].set("cluster.uuid", &uuid);
    cluster.gateways[0].restart();
    until_printed(&cluster, "health", &format!("broker 0 does not belong to cluster {uuid}")).await;

    cluster.restart(1);
    assert_eq!(cluster.brokers[0].ended().await.code(), Some(2));
    cluster.kill(1);
    for (pinned, reason) in
        [("", "has the same founders"), (&uuid, "data.directory belongs to"), ("7", "is not a UUID")]
    {
        cluster.brokers[0].set("cluster.uuid", pinned);
        cluster.restart(0);
        assert_eq!(cluster.brokers[0].ended().await.code(), Some(2));
        assert!(cluster.brokers[0].log().lines().last().unwrap().contains(reason), "{reason}");
    }
    cluster.brokers[0].set("cluster.uuid", &second);
    cluster.gateways[0].set("cluster.uuid", &second);
    (0..2).for_each(|node| cluster.restart(node));
    restart_gateway(&mut cluster);
    assert_eq!(cluster.wait_for_version("0.5").await, second);
}

#[tokio::test(flavor = "multi_thread")]
async fn colocated_writes_stay_readable_while_losses_are_accepted_one_by_one() {
    // Broker 0 has the only replicas of the system group, and of partitions 1 and 2.
    let mut cluster = Cluster::start(Spec::new(2, 3).fixed(&[&["0=1"], &["0=1"], &["1=1"]])).await;
    cluster.wait_for_map("a map", |_| true).await;
    until_succeeds(&cluster, "colocate add orders/").await;
    write(&cluster).await;
    until_recovered(&cluster, &[0, 1]).await;
    cluster.lose_disk(0);
    restart_gateway(&mut cluster);
    cluster.restart(0);
    until_succeeds(&cluster, "cluster accept-loss --partition 0,1 --yes").await;

    // Without the rule, both keys would belong to partition 1.
    let hashes_to = |text: &str| partition_of(text.as_bytes(), 3).0;
    let keys = [1, 3].map(|partition| {
        let orders =
            (0..).map(|number| format!("orders/{number}")).filter(|order| hashes_to(order) == partition);
        (orders.map(|order| order + "/total").find(|key| hashes_to(key) == 1).unwrap(), partition)
    });
    until_succeeds(&cluster, "restore --abandon --partition 1").await;
    let client = cluster.client();
    for (key, partition) in &keys {
        assert_eq!(client.put(key.clone(), "first", None).await.unwrap().partition_id, *partition);
    }
    until_succeeds(&cluster, ACCEPT).await;
    until_succeeds(&cluster, "restore --abandon --partition 2").await;
    write(&cluster).await;
    for (key, _) in keys {
        assert_eq!(client.get(key, Consistency::Linearizable).await.unwrap().unwrap().value, "first");
    }
}
