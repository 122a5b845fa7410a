//! What an operator's dashboard shows.

use evenkeel_harness::{
    Cluster, ENDLESS_LEASE, PARTITIONS, RELAXED_LEASE, RELAXED_PARK_TIMEOUT, Scrape, Spec, leaders,
    wait_until,
};
use evenkeel_protocol::v1::PutRequest;

const WRITES: u64 = 60;
const VALUE_BYTES: u64 = 500;

#[tokio::test(flavor = "multi_thread")]
async fn counters_and_indexes_match_the_writes() {
    let spec = Spec::new(3, 1)
        .broker("raft.lease", RELAXED_LEASE)
        .gateway("routing.park_timeout", RELAXED_PARK_TIMEOUT);
    let cluster = Cluster::start_balanced(spec).await;
    // Not through the client, which may repeat a write: that takes effect once, but adds another entry.
    let mut records = cluster.records();
    let mut put = async |key: &'static str, value: Vec<u8>| {
        let request = PutRequest { key: key.into(), value: value.into(), ..Default::default() };
        records.put(request).await.unwrap().into_inner().position
    };
    put("warm", b"up".to_vec()).await;
    cluster.wait_until_caught_up(1).await;
    cluster.wait_until_caught_up(2).await;
    let before = cluster.scrape_broker(0).await.unwrap();
    let mut last = 0;
    for _ in 0..WRITES {
        last = put("k", vec![b'v'; VALUE_BYTES as usize]).await;
    }
    cluster.wait_until_caught_up(1).await;
    cluster.wait_until_caught_up(2).await;

    wait_until("the leader's metrics to match the writes", async || {
        let after = cluster.scrape_broker(0).await?;
        let grown = |name: &str, labels: &[(&str, &str)]| after.sum(name, labels) - before.sum(name, labels);
        for follower in ["1", "2"] {
            let labels = [("partition", "1"), ("follower", follower)];
            expect(grown("atomix_append_entries_rate_total", &labels), WRITES, WRITES, "entries appended")?;
            let bytes = grown("atomix_append_entries_data_rate_total", &labels);
            expect(bytes, WRITES * VALUE_BYTES, WRITES * (VALUE_BYTES + 100), "bytes appended")?;
            // Heartbeats are timed too.
            let appends = grown("atomix_append_entries_latency_count", &labels);
            expect(appends, 1, 100_000, "appends timed")?;
        }
        // Counted once a second, so entries from just before may be counted late.
        expect(
            grown("atomix_commit_entries_rate_total", &PARTITIONS),
            WRITES,
            WRITES + 2,
            "entries committed",
        )?;
        let sent = grown("atomix_raft_messages_send_total", &[("type", "AppendRequest")]);
        expect(sent, 2, 100_000, "append requests sent")
    })
    .await;
    for node in 0..3 {
        wait_until(&format!("broker {node} to show the last position"), async || {
            let scrape = cluster.scrape_broker(node).await?;
            expect(
                scrape.sum("atomix_partition_raft_append_index", &PARTITIONS),
                last,
                last,
                "append index",
            )?;
            expect(
                scrape.sum("atomix_partition_raft_commit_index", &PARTITIONS),
                last,
                last,
                "commit index",
            )?;
            expect(scrape.sum("atomix_non_committed_entries", &PARTITIONS), 0, 0, "entries not committed")?;
            expect(scrape.sum("evenkeel_partition_records", &PARTITIONS), 2, 2, "records")?;
            expect(scrape.sum("zeebe_health", &PARTITIONS), 1, 1, "health")?;
            expect(scrape.sum("atomix_role", &PARTITIONS), if node == 0 { 3 } else { 1 }, 3, "role")
        })
        .await;
    }

    let gateway = cluster.scrape_gateway(0).await.unwrap();
    assert_eq!(
        gateway.value("evenkeel_gateway_requests_total", &[("method", "Put"), ("status", "OK")]),
        Some((WRITES + 1) as f64)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_leader_counts_uncommitted_entries() {
    let mut spec = Spec::new(4, 1).broker("raft.lease", ENDLESS_LEASE);
    spec.replication_factor = 4;
    let mut cluster = Cluster::start_balanced(spec).await;
    let client = cluster.client();
    client.put("k", "before", None).await.unwrap();
    // The brokers that are left are no majority.
    cluster.pause(2);
    cluster.pause(3);
    let stuck = tokio::spawn(async move { client.put("k", "stuck", None).await });
    let follower = wait_until("the follower to have what is not committed", async || {
        let (leader, follower) = (cluster.scrape_broker(0).await?, cluster.scrape_broker(1).await?);
        let last = [&leader, &follower].map(|s| s.sum("atomix_partition_raft_append_index", &PARTITIONS));
        match leader.sum("atomix_non_committed_entries", &PARTITIONS) {
            0.0 => Err("nothing".to_owned()),
            _ if last[0] != last[1] => Err(format!("{last:?}")),
            _ => Ok(follower),
        }
    })
    .await;
    assert_eq!(follower.sum("atomix_non_committed_entries", &PARTITIONS), 0.0);
    stuck.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_exports_partition_roles() {
    let mut cluster = Cluster::start_balanced(Spec::new(3, 3).broker("raft.lease", RELAXED_LEASE)).await;
    shows_leaders(&cluster).await;
    cluster.stop(1).await;
    cluster.wait_until_failed_over(1).await;
    shows_leaders(&cluster).await;
}

async fn shows_leaders(cluster: &Cluster) {
    wait_until("the gateway's roles", async || {
        let leaders = leaders(&cluster.topology().await);
        let scrape = cluster.scrape_gateway(0).await?;
        for (partition, leader) in leaders {
            for broker in 0..3u64 {
                let role = role(&scrape, partition, broker);
                if (broker == leader) != (role == Some(3.0)) {
                    return Err(format!(
                        "partition {partition}, led by {leader}: broker {broker} has {role:?}"
                    ));
                }
            }
        }
        Ok(())
    })
    .await;
}

fn role(scrape: &Scrape, partition: u32, broker: u64) -> Option<f64> {
    let labels = [("partition", &*partition.to_string()), ("broker", &*broker.to_string())];
    scrape.value("zeebe_gateway_topology_partition_roles", &labels)
}

fn expect(value: f64, least: u64, most: u64, what: &str) -> Result<(), String> {
    let fits = (least as f64..=most as f64).contains(&value);
    if fits { Ok(()) } else { Err(format!("{what}: {value}, not {least} to {most}")) }
}
