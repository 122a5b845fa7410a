//! Brokers that are far apart, or far from a gateway: every message takes some time to arrive.

use std::path::Path;
use std::time::Duration;

use evenkeel_harness::{Cluster, HeldRun, Spec, all_led, set, wait_until};
use evenkeel_protocol::v1::Consistency;
use futures::{StreamExt, TryStreamExt};
use serde_json::json;

use super::connectivity::near_brokers;
use super::quiescence::{appends, wait_until_quiesced};
use super::run_takeover::wait_for_takeover;

/// Delay from one broker to another.
pub const BROKER_DELAY: Duration = Duration::from_millis(60);
/// Delay from a gateway to any broker.
const GATEWAY_DELAY: Duration = Duration::from_millis(150);
/// What a slow link carries: 8 Mbit/s.
const NARROW_BYTES_PER_S: f64 = 1e6;

/// Addresses at which the brokers are reached over such a distance.
pub fn far_brokers(cluster: &Cluster, way: Duration) -> Vec<String> {
    brokers_behind(cluster, way, f64::INFINITY)
}

pub fn brokers_behind(cluster: &Cluster, way: Duration, bytes_per_s: f64) -> Vec<String> {
    let relay = |port| evenkeel_devtools::slow_link::relay_to(port, way, bytes_per_s).unwrap();
    cluster
        .ports
        .brokers
        .iter()
        .enumerate()
        .map(|(node, (port, _))| format!("{node}=127.0.0.1:{}", relay(*port)))
        .collect()
}

/// Makes a process that is not running reach the brokers at these addresses once it is started.
pub fn reaches(config_file: &Path, brokers: &[String]) {
    let mut config = std::fs::read_to_string(config_file).unwrap().parse().unwrap();
    set(&mut config, "cluster.brokers", brokers.to_vec());
    std::fs::write(config_file, config.to_string()).unwrap();
}

/// Puts long distances between the brokers, but not between them and the gateways.
async fn move_apart(cluster: &mut Cluster) {
    let far = far_brokers(cluster, BROKER_DELAY);
    reroute(cluster, |_| far.clone()).await;
}

/// Makes each broker reach the others at these addresses from now on.
pub async fn reroute(cluster: &mut Cluster, brokers: impl Fn(usize) -> Vec<String>) {
    for node in 0..cluster.brokers.len() {
        cluster.kill(node);
    }
    cluster.wait_for("all brokers to be away", |seen| seen.brokers.iter().all(|b| !b.reachable)).await;
    for node in 0..cluster.brokers.len() {
        reaches(&cluster.config_file(node), &brokers(node));
        cluster.restart(node);
    }
    cluster.wait_for("all brokers and all leaders", all_led).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn distant_brokers_serve_after_idling() {
    // A busy machine sends heartbeats so late that the last one has been answered, and partitions might
    // quiesce.
    let mut cluster = Cluster::start(Spec::new(3, 3).broker("raft.rest_after", "0s")).await;
    move_apart(&mut cluster).await;
    let client = cluster.client();
    client.put("k", "1", None).await.unwrap();
    // Three partitions with two followers each, for several leases.
    let before = appends(&cluster).await;
    wait_until("leaders to have lived by their heartbeats for long", async || {
        let beats = appends(&cluster).await - before;
        if beats >= 3.0 * 2.0 * 15.0 { Ok(()) } else { Err(format!("{beats}")) }
    })
    .await;
    let record = client.get("k", Consistency::Linearizable).await.unwrap().unwrap();
    assert_eq!(&*record.value, b"1");
    client.put("k", "2", None).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn distant_brokers_quiesce() {
    let mut cluster = Cluster::start(Spec::new(3, 12).broker("raft.heartbeat_interval", "200ms")).await;
    move_apart(&mut cluster).await;
    wait_until_quiesced(&cluster, &[0, 1, 2]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broker_catches_up_over_a_slow_link() {
    const PARTITIONS: u32 = 40;
    let mut cluster = Cluster::start(Spec::new(3, PARTITIONS)).await;
    let mut brokers = near_brokers(&cluster);
    brokers[2] = brokers_behind(&cluster, Duration::ZERO, NARROW_BYTES_PER_S).swap_remove(2);
    reroute(&mut cluster, |_| brokers.clone()).await;
    let client = cluster.client();
    cluster.kill(2);
    // One request for each partition: together they take longer than a silent broker is believed to be alive,
    // and longer than a response is waited for.
    let put = |i| client.put(format!("k{i}"), vec![b'v'; 64 << 10], None);
    futures::stream::iter(0..PARTITIONS * 4)
        .map(put)
        .buffer_unordered(16)
        .try_collect::<Vec<_>>()
        .await
        .unwrap();
    cluster.restart(2);
    cluster.wait_until_caught_up(2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_distant_gateway_runs_cancels_and_takes_over() {
    const FAR: usize = 1;
    let mut cluster = Cluster::start_balanced(HeldRun::spec(2)).await;
    let far = far_brokers(&cluster, GATEWAY_DELAY);
    cluster.gateways[FAR].kill();
    reaches(&cluster.config_file(0).with_file_name("gateway-1.toml"), &far);
    cluster.gateways[FAR].restart();
    cluster.wait_for_gateway(FAR, "all brokers and all leaders", all_led).await;
    let api = cluster.rebalance_api(FAR);

    cluster.give(1, 1).await;
    // A new leader that has not heard from its followers yet transfers leadership to nobody.
    cluster.wait_until_caught_up(0).await;
    let run = api.run_to_the_end(&json!({})).await;
    assert_eq!(run["result"], "COMPLETED", "{run}");
    cluster.wait_until_balanced().await;

    // The record of the run in progress changes more often than this gateway can read and write it.
    let held = HeldRun::start(&mut cluster, 0).await;
    assert!(api.cancel().await);
    let run = api.finished(held.id).await;
    assert_eq!((&run["result"], &run["cancelRequested"]), (&json!("CANCELLED"), &json!(true)), "{run}");
    HeldRun::release(&mut cluster);

    let held = HeldRun::start(&mut cluster, 0).await;
    cluster.gateways[0].kill();
    wait_for_takeover(&cluster, FAR).await;
    HeldRun::release(&mut cluster);
    let run = api.finished(held.id).await;
    assert_eq!(run["result"], "COMPLETED", "{run}");
}
