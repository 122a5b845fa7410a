//! Brokers with leases of different lengths, as while an operator changes them one after another.

use std::net::Ipv4Addr;

use evenkeel_harness::{Cluster, Spec, leaders, set};
use evenkeel_protocol::internal::v1::BrokerGetRequest;
use evenkeel_protocol::internal::v1::broker_get_response::Result as HttpResponse;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use super::high_latency::reroute;

/// A link to a broker. While it is closed nothing moves on it, although no connection ends.
async fn proxy_to(cluster: &Cluster, node: usize, open: &watch::Receiver<bool>) -> String {
    let (port, open) = (cluster.ports.brokers[node].0, open.clone());
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = format!("{node}={}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((from, _)) = listener.accept().await {
            // A broker that is down refuses the connection.
            let Ok(to) = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await else { continue };
            from.set_nodelay(true).unwrap();
            to.set_nodelay(true).unwrap();
            let ((from_read, from_write), (to_read, to_write)) = (from.into_split(), to.into_split());
            tokio::spawn(carry(from_read, to_write, open.clone()));
            tokio::spawn(carry(to_read, from_write, open.clone()));
        }
    });
    address
}

async fn carry(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, mut open: watch::Receiver<bool>) {
    let mut piece = vec![0; 64 << 10];
    while let Ok(bytes @ 1..) = from.read(&mut piece).await
        && open.wait_for(|open| *open).await.is_ok()
        && to.write_all(&piece[..bytes]).await.is_ok()
    {}
}

#[tokio::test(flavor = "multi_thread")]
async fn lease_reads_use_the_followers_shorter_lease() {
    let mut cluster = Cluster::start(Spec::new(3, 1).broker("raft.lease_reads", true)).await;
    let (open, is_open) = watch::channel(true);
    let mut ways = Vec::new();
    for node in 0..3 {
        ways.push(proxy_to(&cluster, node, &is_open).await);
    }
    let near: Vec<_> =
        (0..3).map(|node| format!("{node}=127.0.0.1:{}", cluster.ports.brokers[node].0)).collect();
    // Six times as long as the others' lease.
    let file = cluster.config_file(0);
    let mut config = std::fs::read_to_string(&file).unwrap().parse().unwrap();
    set(&mut config, "raft.lease", "3s");
    std::fs::write(&file, config.to_string()).unwrap();
    let seen_by = |node| match node {
        0 => [&near[..1], &ways[1..]].concat(),
        _ => [&ways[..1], &near[1..]].concat(),
    };
    reroute(&mut cluster, seen_by).await;
    cluster.give(1, 0).await;
    let client = cluster.client();
    client.put("k", "old", None).await.unwrap();

    open.send_replace(false);
    cluster.wait_for("another leader", |seen| leaders(seen).get(&1).is_some_and(|node| *node != 0)).await;
    client.put("k", "new", None).await.unwrap();
    let get = BrokerGetRequest { partition_id: 1, key: "k".into(), stale: false, value_bytes_max: 0 };
    let response = cluster.broker_service(0).get(get).await.unwrap().into_inner().result;
    assert!(matches!(response, Some(HttpResponse::NotLeader(_))), "{response:?}");
}
