//! Logs are purged, and a broker that is behind their start catches up from snapshots.

use evenkeel_client::ListQuery;
use evenkeel_harness::{Cluster, Spec, wait_until};
use evenkeel_protocol::internal::v1::{BrokerListRequest, broker_list_response};
use futures::{StreamExt, TryStreamExt};

#[tokio::test(flavor = "multi_thread")]
async fn a_broker_behind_the_purged_log_gets_a_snapshot() {
    let spec = Spec::new(3, 1).broker("raft.snapshot_after_entries", 50).broker("raft.log_entries_kept", 5);
    let mut cluster = Cluster::start_balanced(spec).await;
    let client = cluster.client();
    for i in 0..30 {
        client.put(format!("before-{i:03}"), "v", None).await.unwrap();
    }
    cluster.kill(2);
    for i in 0..600 {
        client.put(format!("during-{i:03}"), i.to_string(), None).await.unwrap();
    }
    client.delete("before-007", None).await.unwrap();
    for node in 0..2 {
        let sent = cluster.scrape_broker(node).await.unwrap();
        let snapshots = sent.sum("atomix_raft_messages_send_total", &[("type", "InstallRequest")]);
        assert_eq!(snapshots, 0.0, "each is a look at the whole partition, and nobody is there to get it");
    }
    cluster.wait_until_snapshot_needed(2).await;
    cluster.restart(2);
    cluster.wait_until_caught_up(2).await;
    let installed = cluster.scrape_broker(2).await.unwrap().sum("evenkeel_snapshots_installed_total", &[]);
    assert!(installed >= 1.0, "the log alone cannot have brought it up to date");
    wait_until("no snapshot in flight", async || {
        let in_flight = cluster.scrape_broker(2).await?.values("atomix_snapshot_replication_count", &[]);
        let are_zero = !in_flight.is_empty() && in_flight.iter().all(|count| *count == 0.0);
        if are_zero { Ok(()) } else { Err(format!("{in_flight:?}")) }
    })
    .await;

    // As the broker itself has them, without asking the leader.
    let mut expected =
        client.list(ListQuery { page_size: 1000, ..Default::default() }).await.unwrap().records;
    // Only gateways add revisions.
    expected.iter_mut().for_each(|record| record.revision = None);
    assert_eq!(expected.len(), 629);
    wait_until("the same records on the broker that was away", async || {
        let request = BrokerListRequest {
            partition_id: 1,
            limit: 1000,
            stale: true,
            bytes_max: 1 << 24,
            ..Default::default()
        };
        let response = cluster.broker_service(2).list(request).await.map_err(|status| status.to_string())?;
        match response.into_inner().result {
            Some(broker_list_response::Result::Page(page))
                if page.records.iter().cloned().eq(expected.iter().cloned().map(Into::into)) =>
            {
                Ok(())
            }
            Some(broker_list_response::Result::Page(page)) => Err(format!("{} records", page.records.len())),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broker_purges_its_log_at_startup() {
    let spec = Spec::new(3, 1).broker("data.segment_bytes_max", 16 << 10).broker("raft.log_entries_kept", 5);
    let mut cluster = Cluster::start_balanced(spec).await;
    let client = cluster.client();
    // Fewer writes than it takes for a snapshot. What accumulates while a disk syncs goes into one segment,
    // however much it is, so each round fills one segment and is on the disk before the next begins.
    for round in 0..10 {
        let writes = (0..64).map(|i| client.put(format!("k{round}-{i}"), vec![b'v'; 250], None));
        futures::future::try_join_all(writes).await.unwrap();
        cluster.wait_until_caught_up(2).await;
    }
    let log = cluster.data_directory(2).join("log");
    let segments = || std::fs::read_dir(&log).unwrap().count();
    assert!(segments() > 8, "{} segments", segments());
    cluster.kill(2);
    cluster.restart(2);
    wait_until("a short log", async || match segments() {
        ..=3 => Ok(()),
        segments => Err(format!("{segments} segments")),
    })
    .await;
    cluster.wait_until_caught_up(2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshots_beyond_the_concurrency_limit_queue() {
    const PARTITIONS: u32 = 8;
    let spec =
        Spec::new(3, PARTITIONS).broker("raft.snapshot_after_entries", 50).broker("raft.log_entries_kept", 5);
    let mut cluster = Cluster::start(spec).await;
    let client = cluster.client();
    cluster.kill(2);
    // openraft purges no fewer than 256 entries of a partition at once, and keys do not spread evenly.
    let put = |i| client.put(format!("during-{i}"), "v", None);
    futures::stream::iter(0..PARTITIONS * 450)
        .map(put)
        .buffer_unordered(64)
        .try_collect::<Vec<_>>()
        .await
        .unwrap();
    cluster.wait_until_snapshot_needed(2).await;
    cluster.restart(2);
    wait_until("a snapshot of every partition", async || {
        match cluster.scrape_broker(2).await?.sum("evenkeel_snapshots_installed_total", &[]) {
            installed if installed >= f64::from(PARTITIONS) => Ok(()),
            installed => Err(format!("{installed} of {PARTITIONS}")),
        }
    })
    .await;
    cluster.wait_until_caught_up(2).await;
}
