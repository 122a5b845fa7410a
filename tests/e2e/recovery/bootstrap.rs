//! A cluster starts, every partition is led by its preferred leader, and all views of the cluster agree.

use std::collections::BTreeMap;

use evenkeel_harness::{
    Cluster, Process, RELAXED_LEASE, Spec, http, leaders, reserve_ports, set, until_printed, wait_until,
};
use evenkeel_protocol::gateway_protocol as zeebe;
use evenkeel_protocol::gateway_protocol::gateway_client::GatewayClient;
use evenkeel_protocol::v1::Consistency;
use http::Method;

use super::shapes::{restart_gateway, until_recovered, write};

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_starts_balanced() {
    let primaries: BTreeMap<u32, u64> = (0..12).map(|at| (at + 1, u64::from(at) % 3)).collect();

    let cluster = Cluster::start(Spec::new(3, 12).broker("raft.lease", RELAXED_LEASE)).await;
    let topology = cluster.topology().await;
    let sizes = (topology.cluster_size, topology.partitions_count, topology.replication_factor);
    assert_eq!(sizes, (3, 12, 3));
    assert_eq!(leaders(&topology), primaries);
}

#[tokio::test(flavor = "multi_thread")]
async fn empty_founders_wait_for_the_one_that_has_the_data() {
    let mut cluster = Cluster::start(Spec::new(3, 2)).await;
    let uuid = cluster.wait_for_version("0.5").await;
    write(&cluster).await;
    until_recovered(&cluster, &[0, 1, 2]).await;
    cluster.kill(2);
    (0..2).for_each(|node| cluster.lose_disk(node));
    (0..2).for_each(|node| cluster.restart(node));
    wait_until("the log to name broker 2", async || match cluster.brokers[0].log() {
        log if log.contains("waiting for broker 2:") => Ok(()),
        log => Err(log),
    })
    .await;
    let readiness = format!("http://127.0.0.1:{}/actuator/health/readiness", cluster.ports.brokers[0].1);
    wait_until("broker 0 to wait for broker 2 alone", async || {
        let reported = http(Method::GET, &readiness).await?.json();
        let awaited = &reported["components"]["recovery"]["details"]["awaitedBrokers"];
        if *awaited == serde_json::json!([2]) { Ok(()) } else { Err(reported.to_string()) }
    })
    .await;
    until_printed(&cluster, "health", "start broker 2, which an empty broker waits for").await;
    restart_gateway(&mut cluster);
    until_printed(&cluster, "health", "start broker 2; a cluster bootstraps only with all its founders")
        .await;

    cluster.restart(2);
    until_printed(&cluster, "health", "--rely-on 2`").await;
    assert_eq!(cluster.topology().await.cluster_uuid, uuid);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_that_has_yet_to_bootstrap_is_not_taken_for_lost() {
    let mut cluster = Cluster::start(Spec::new(3, 1)).await;
    cluster.gateways[0].kill();
    (0..3).for_each(|node| cluster.lose_disk(node));
    // The gateway reaches every broker, and no broker reaches another.
    let closed: [u16; 3] = reserve_ports();
    for node in 0..3 {
        redirect(&mut cluster, node, |peer| (peer != node).then_some(closed[peer]));
        cluster.restart(node);
    }
    cluster.gateways[0].restart();
    for line in ["health", "status --output json", "probe restart 0 --recovered"] {
        let (_, text) = until_printed(&cluster, line, "wait until brokers 0, 1, 2 have heard").await;
        assert!(!text.contains("accept-loss") && !text.contains("rebuild"), "{text}");
    }
}

/// From its next start, a broker looks for some peers at other ports.
pub fn redirect(cluster: &mut Cluster, node: usize, port_of: impl Fn(usize) -> Option<u16>) {
    let mut ports = cluster.ports.clone();
    for (peer, (port, _)) in ports.brokers.iter_mut().enumerate() {
        *port = port_of(peer).unwrap_or(*port);
    }
    cluster.brokers[node].set("cluster.brokers", ports.contact_points().join(","));
}

#[tokio::test(flavor = "multi_thread")]
async fn brokers_with_a_longer_member_list_are_refused() {
    // With five brokers, partition 4 is on brokers 3, 4 and 0.
    let cluster = Cluster::start(Spec::new(3, 5)).await;
    let client = cluster.client();
    for i in 0..40 {
        client.put(format!("key-{i}"), "value", None).await.unwrap();
    }
    let mut ports = cluster.ports.clone();
    (0..2).for_each(|_| ports.brokers.push(reserve_ports().into()));
    let folder = tempfile::tempdir().unwrap();
    let mut added = [3, 4].map(|node| {
        let [config, data, log] =
            ["toml", "data", "log"].map(|kind| folder.path().join(format!("{node}.{kind}")));
        let settings = Spec::new(5, 5).broker_config(node, &ports, &data);
        std::fs::write(&config, settings.to_string()).unwrap();
        Process::start(format!("broker {node}"), ["broker".into(), "--config".into(), config], &log)
    });
    added.iter().for_each(Process::expect_exit);
    for broker in &mut added {
        assert_eq!(broker.ended().await.code(), Some(2), "{}", broker.log());
        assert!(
            ["refuses this one", "cluster.join"].iter().all(|part| broker.log().contains(part)),
            "{}",
            broker.log()
        );
    }
    for i in 0..40 {
        let record = client.get(format!("key-{i}"), Consistency::Linearizable).await.unwrap();
        assert!(record.is_some(), "key-{i} is lost");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_duplicate_node_id_exits_once_there_is_a_map() {
    let cluster = Cluster::start(Spec::new(3, 1)).await;
    cluster.wait_for_map("the cluster map", |_| true).await;
    let folder = tempfile::tempdir().unwrap();
    let mut second = another_broker_1(&cluster, folder.path());
    assert_eq!(second.ended().await.code(), Some(2));
    assert!(second.log().contains("cluster.node_id = 1 is in use"), "{}", second.log());
}

/// On other ports, with its data in `folder/data`.
pub fn another_broker_1(cluster: &Cluster, folder: &std::path::Path) -> Process {
    another_broker_1_at(cluster, folder, reserve_ports())
}

pub fn another_broker_1_at(
    cluster: &Cluster,
    folder: &std::path::Path,
    [port, monitoring]: [u16; 2],
) -> Process {
    let [config, data, log] = ["toml", "data", "log"].map(|name| folder.join(name));
    let mut settings = cluster.spec.broker_config(1, &cluster.ports, &data);
    set(&mut settings, "network.port", i64::from(port));
    set(&mut settings, "network.monitoring_port", i64::from(monitoring));
    std::fs::write(&config, settings.to_string()).unwrap();
    Process::start("another broker 1", ["broker".into(), "--config".into(), config], &log)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_duplicate_node_id_is_reported_without_a_map() {
    let spec = Spec::new(3, 1).fixed(&[&["0=3", "1=2", "2=1"]]);
    let cluster = Cluster::start(spec.other_priorities(2, &[&["0=4", "1=2", "2=1"]])).await;
    // One peer's refusal makes the duplicate exit, so a peer that stalls may miss it.
    wait_until("both others to notice", async || {
        let folder = tempfile::tempdir().unwrap();
        let mut second = another_broker_1(&cluster, folder.path());
        assert_eq!(second.ended().await.code(), Some(2));
        assert!(second.log().contains("cluster.node_id = 1 is in use"), "{}", second.log());
        for other in [&cluster.brokers[0], &cluster.brokers[2]] {
            if !other.log().contains("two processes run as broker 1") {
                return Err(other.log_tail());
            }
        }
        Ok(())
    })
    .await;
}

/// (broker, partition) → role and health.
type Roles = BTreeMap<(u64, u32), (String, String)>;

#[tokio::test(flavor = "multi_thread")]
async fn two_gateways_agree_on_records_and_topology() {
    let cluster = Cluster::start(Spec::new(3, 4).gateways(2)).await;
    let [first, second] = [0, 1].map(|gateway| cluster.client_of(gateway));
    first.put("written-at-one", "read at the other", None).await.unwrap();
    let record = second.get("written-at-one", Consistency::Linearizable).await.unwrap().unwrap();
    assert_eq!(record.value, "read at the other");

    let zeebe = wait_until("the same topology in every shape", async || {
        let ours = leaders(&second.topology().await.map_err(|error| error.to_string())?);
        let json = http(Method::GET, &cluster.api("/v2/topology")).await?.json();
        let rest = roles_of_json(&json);
        let response = GatewayClient::new(cluster.channel(1)).topology(zeebe::TopologyRequest {}).await;
        let grpc = response.map_err(|status| status.to_string())?.into_inner();
        let roles = roles_of_zeebe(&grpc);
        let led = rest.iter().filter(|(_, (role, _))| role == "leader").map(|((node, p), _)| (*p, *node));
        let agree = rest == roles && led.collect::<BTreeMap<_, _>>() == ours && rest.len() == 12;
        let healthy = rest.values().all(|(_, health)| health == "healthy");
        if agree && healthy { Ok((json, grpc)) } else { Err(format!("{ours:?} {rest:?} {roles:?}")) }
    })
    .await;
    let (json, grpc) = zeebe;
    assert_eq!((grpc.cluster_size, grpc.partitions_count, grpc.replication_factor), (3, 4, 3));
    assert_eq!(json["clusterSize"], 3);
    assert_eq!(json["partitionsCount"], 4);
    assert_eq!(json["replicationFactor"], 3);
    assert_eq!(json["gatewayVersion"], grpc.gateway_version);
    assert_eq!(json["clusterId"], cluster.topology().await.cluster_uuid);
    assert_eq!(json["lastCompletedChangeId"], "-1");
    for (node, (port, _)) in cluster.ports.brokers.iter().enumerate() {
        assert_eq!(json["brokers"][node]["brokerId"], node.to_string());
        assert_eq!(json["brokers"][node]["partitions"][0]["state"], "active");
        assert_eq!(json["brokers"][node]["host"], "127.0.0.1");
        assert_eq!(json["brokers"][node]["port"], *port);
    }
}

fn roles_of_json(topology: &serde_json::Value) -> Roles {
    let text = |value: &serde_json::Value| value.as_str().unwrap().to_owned();
    let number = |value: &serde_json::Value| value.as_u64().unwrap();
    let brokers = topology["brokers"].as_array().unwrap().iter();
    let partitions = brokers.flat_map(|broker| {
        let node = number(&broker["nodeId"]);
        broker["partitions"].as_array().unwrap().iter().map(move |partition| (node, partition))
    });
    let entry = |(node, partition): (u64, &serde_json::Value)| {
        let id = u32::try_from(number(&partition["partitionId"])).unwrap();
        ((node, id), (text(&partition["role"]), text(&partition["health"])))
    };
    partitions.map(entry).collect()
}

fn roles_of_zeebe(topology: &zeebe::TopologyResponse) -> Roles {
    let brokers = topology.brokers.iter();
    let partitions = brokers.flat_map(|broker| broker.partitions.iter().map(|p| (broker.node_id, p)));
    let entry = |(node, partition): (i32, &zeebe::Partition)| {
        let id = u32::try_from(partition.partition_id).unwrap();
        let role = partition.role().as_str_name().to_lowercase();
        let health = partition.health().as_str_name().to_lowercase();
        ((u64::try_from(node).unwrap(), id), (role, health))
    };
    partitions.map(entry).collect()
}
