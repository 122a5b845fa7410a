//! Brokers that reach some of the others more slowly than the rest, or not at all.

use std::net::Ipv4Addr;
use std::time::Duration;

use evenkeel_harness::{
    Cluster, Load, RELAXED_LEASE, RELAXED_PROBE_TIMEOUT, Spec, http, leaders, terms, until_printed,
    wait_until,
};
use evenkeel_protocol::v1::TopologyResponse;
use http::Method;
use rustix::process::Signal;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy, sink};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};

use super::high_latency::{BROKER_DELAY, far_brokers, reroute};

pub fn near_brokers(cluster: &Cluster) -> Vec<String> {
    let ports = cluster.ports.brokers.iter().enumerate();
    ports.map(|(node, (port, _))| format!("{node}=127.0.0.1:{port}")).collect()
}

/// Puts the last of three brokers far away from the others.
pub async fn move_last_away(cluster: &mut Cluster, delay: Duration) {
    let (near, far) = (near_brokers(cluster), far_brokers(cluster, delay));
    let seen_by = |node| if node == 2 { far.clone() } else { [&near[..2], &far[2..]].concat() };
    reroute(cluster, seen_by).await;
}

/// A link from one broker to another, and what cuts it.
pub async fn proxy_to(cluster: &Cluster, node: usize) -> (String, AbortHandle) {
    narrow_proxy_to(cluster, node, usize::MAX).await
}

/// The same with a wrong MTU: a connection stalls for good once its caller sends more than so many bytes at once.
pub async fn narrow_proxy_to(cluster: &Cluster, node: usize, bytes_max: usize) -> (String, AbortHandle) {
    let port = cluster.ports.brokers[node].0;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = format!("{node}={}", listener.local_addr().unwrap());
    let way = tokio::spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((mut from, _)) = listener.accept().await {
            // A broker that is down refuses the connection.
            let Ok(mut to) = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await else { continue };
            from.set_nodelay(true).unwrap();
            to.set_nodelay(true).unwrap();
            connections.spawn(async move {
                let ((mut requests, mut caller), (mut responses, mut broker)) = (from.split(), to.split());
                let forward = async {
                    let mut buffer = vec![0; 64 << 10];
                    while let read @ 1.. = requests.read(&mut buffer).await? {
                        if read > bytes_max {
                            return copy(&mut requests, &mut sink()).await;
                        }
                        broker.write_all(&buffer[..read]).await?;
                    }
                    Ok(0)
                };
                tokio::select! {
                    ended = forward => ended,
                    ended = copy(&mut responses, &mut caller) => ended,
                }
            });
        }
    });
    (address, way.abort_handle())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_distant_leader_keeps_its_leadership() {
    let spec = Spec::new(3, 1)
        .broker("raft.lease", RELAXED_LEASE)
        .broker("transfer.probe_timeout", RELAXED_PROBE_TIMEOUT);
    let mut cluster = Cluster::start(spec).await;
    move_last_away(&mut cluster, BROKER_DELAY).await;
    cluster.give(1, 0).await;
    cluster.give(1, 2).await;
    let elected = terms(&cluster.topology().await);
    cluster.client().put("k", "v", None).await.unwrap();
    assert_eq!((terms(&cluster.topology().await)[&1], elected[&1].0), (elected[&1], Some(2)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopping_broker_prefers_a_nearby_successor() {
    let spec = Spec::new(3, 1).fixed(&[&["0=3", "2=2", "1=1"]]).broker("raft.lease", RELAXED_LEASE);
    let mut cluster = Cluster::start(spec).await;
    // Beyond the probe timeout. The limit on the pause would not do: it grows with the latency of a busy machine.
    move_last_away(&mut cluster, Duration::from_millis(250)).await;
    cluster.give(1, 0).await;
    cluster.wait_until_caught_up(1).await;
    let load = Load::with_retries(&cluster.client(), 1);
    load.progress(50).await;
    let logged = cluster.brokers[0].log().len();
    cluster.brokers[0].signal(Signal::TERM);
    cluster.brokers[0].ended().await;
    let log = cluster.brokers[0].log().split_off(logged);
    assert!(log.contains("handed over") && !log.contains("not handed over"), "{log}");
    let is_led = |view: &TopologyResponse| leaders(view).get(&1).is_some_and(|leader| *leader != 0);
    let leader = leaders(&cluster.wait_for("another broker to lead", is_led).await)[&1];
    load.progress(50).await;
    load.stop().await.assert_no_failures();
    assert_eq!(leader, 1, "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_without_quorum_steps_down_for_its_follower() {
    let mut spec = Spec::new(5, 1);
    spec.replication_factor = 5;
    let mut cluster = Cluster::start(spec).await;
    let ((to_leader, way), (from_leader, way_back)) =
        (proxy_to(&cluster, 0).await, proxy_to(&cluster, 2).await);
    let near = near_brokers(&cluster);
    let seen_by = |node| {
        let mut brokers = near.clone();
        match node {
            0 => brokers[2] = from_leader.clone(),
            2 => brokers[0] = to_leader.clone(),
            _ => {}
        }
        brokers
    };
    reroute(&mut cluster, seen_by).await;
    cluster.give(1, 0).await;
    cluster.kill(3);
    cluster.kill(4);
    cluster.client().put("k", "three of five", None).await.unwrap();
    way.abort();
    way_back.abort();
    cluster.wait_for("broker 1 to lead", |view| leaders(view).get(&1) == Some(&1)).await;
    cluster.client().put("k", "still three of five", None).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broker_without_inbound_connections_leads_nothing() {
    let mut cluster = Cluster::start(Spec::new(3, 3)).await;
    let (address, way) = proxy_to(&cluster, 0).await;
    let near = near_brokers(&cluster);
    let seen_by =
        |node| if node == 0 { near.clone() } else { [std::slice::from_ref(&address), &near[1..]].concat() };
    reroute(&mut cluster, seen_by).await;
    for node in [1, 2] {
        wait_until("a broker to be drained", async || {
            let drained = cluster.api(&format!("/cluster/v2/brokers/{node}/drain"));
            let response = http(Method::PUT, &drained).await?;
            if response.status == 200 { Ok(()) } else { Err(response.text()) }
        })
        .await;
    }
    cluster
        .wait_for("broker 0 to lead everything", |view| leaders(view).values().all(|leader| *leader == 0))
        .await;
    way.abort();
    let address = address.trim_start_matches("0=");
    wait_until("broker 1 to tell which address it cannot reach", async || {
        let log = cluster.brokers[1].log();
        let reported = log.lines().any(|line| line.contains("peer not reachable") && line.contains(address));
        if reported { Ok(()) } else { Err(log) }
    })
    .await;
    cluster
        .wait_for("leaders elsewhere than on broker 0", |view| {
            let leaders = leaders(view);
            leaders.len() == 3 && leaders.values().all(|leader| *leader != 0)
        })
        .await;
    cluster.client().put("k", "v", None).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_its_leader_cannot_reach_is_not_healthy() {
    let mut cluster = Cluster::start(Spec::new(3, 1).broker("raft.lease", RELAXED_LEASE)).await;
    let ((address, way), near) = (proxy_to(&cluster, 2).await, near_brokers(&cluster));
    let seen_by =
        |node| if node == 0 { [&near[..2], std::slice::from_ref(&address)].concat() } else { near.clone() };
    reroute(&mut cluster, seen_by).await;
    cluster.give(1, 0).await;
    cluster.wait_for("a known lag", |view| view.brokers[2].replicas[0].lag_entries == Some(0)).await;
    way.abort();
    assert_eq!(until_printed(&cluster, "health", "to their leader: partition 1 on broker 2").await.0, 10);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_does_not_take_an_unseen_leader_for_none() {
    let mut cluster = Cluster::start(Spec::new(3, 1).fixed(&[&["2=1"]])).await;
    cluster.kill(2);
    assert_eq!(until_printed(&cluster, "drain 2", "it may lead 1 partition(s)").await.0, 6);
}
