//! Faults that stop no process: the cluster works around them, and its verdict names them.

use evenkeel_api::health::{Assessment, FindingKind, State};
use evenkeel_harness::faulty_syncs::Syncs;
use evenkeel_harness::{
    Cluster, Load, Process, RELAXED_LEASE, Spec, all_led, command, http, leaders, leads_per_broker, terms,
    until_printed, wait_until,
};
use http::Method;
use serde_json::json;

use super::connectivity::{narrow_proxy_to, near_brokers, proxy_to};
use super::high_latency::{reaches, reroute};
use super::rare_outcomes::give_system_group;
use crate::recovery::fsync_failures::arm;
use crate::recovery::shapes::restart_gateway;

/// Waits until the verdict has this many findings of the kind.
pub async fn until_found(cluster: &Cluster, kind: FindingKind, count: usize) -> Assessment {
    wait_until(&format!("{count} finding(s) of {kind:?}"), async || {
        let text = http(Method::GET, &cluster.api("/v1/health")).await?.text();
        let verdict: Assessment = serde_json::from_str(&text).unwrap();
        if verdict.findings().filter(|found| found.kind == kind).count() == count {
            Ok(verdict)
        } else {
            Err(text)
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_reaches_a_cut_off_broker_through_another() {
    let mut cluster = Cluster::start_balanced(Spec::new(3, 3).broker("raft.lease", RELAXED_LEASE)).await;
    let (mut brokers, (address, link)) = (near_brokers(&cluster), proxy_to(&cluster, 1).await);
    brokers[1] = address;
    cluster.gateways[0].kill();
    reaches(&cluster.config_file(0).with_file_name("gateway-0.toml"), &brokers);
    cluster.gateways[0].restart();
    let before = terms(&cluster.wait_for("all leaders", all_led).await);
    let load = Load::with_retries(&cluster.client(), 2);
    load.progress(50).await;
    let client = cluster.client();
    let query = evenkeel_client::WatchQuery { prefix: "watched/".into(), ..Default::default() };
    let mut watch = client.watch(query).await.unwrap();

    link.abort();
    until_found(&cluster, FindingKind::Relayed, 1).await;
    load.progress(100).await;
    // Enough keys for every partition.
    for key in (0..20).map(|number| format!("watched/{number}")) {
        client.put(key.clone(), "", None).await.unwrap();
        let change = tokio::time::timeout(std::time::Duration::from_secs(60), watch.next_change()).await;
        assert_eq!(change.unwrap().unwrap().record.unwrap().key, key);
    }
    assert_eq!(terms(&cluster.topology().await), before);
    assert_eq!(command(&cluster, "drain 1").await.0, 0);
    let ledger = load.stop().await;
    ledger.assert_no_failures();
    ledger.check(&cluster.client()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_disk_costs_its_leaderships_unless_all_are_slow() {
    let folder = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(Spec::new(3, 3).broker("raft.lease", RELAXED_LEASE)).await;
    let flags = [0, 1, 2].map(|node| Syncs::AreSlow.flag(folder.path(), node));
    for (node, flag) in flags.iter().enumerate() {
        arm(&mut cluster, node, Syncs::AreSlow, flag).await;
    }
    let before = leaders(&cluster.rebalance_until_balanced().await);
    let load = Load::with_retries(&cluster.client(), 4);

    flags.iter().for_each(|flag| std::fs::write(flag, "").unwrap());
    assert_eq!(until_found(&cluster, FindingKind::SlowDisk, 3).await.state, State::Healthy);
    load.progress(100).await;
    assert_eq!(leaders(&cluster.topology().await), before);

    flags[1..].iter().for_each(|flag| std::fs::remove_file(flag).unwrap());
    cluster.wait_for("the others to lead", |view| all_led(view) && leads_per_broker(view)[0] == 0).await;
    let (_, refusal) = until_printed(&cluster, "rebalance --target 1=0", "broker 0 has a slow disk").await;
    assert!(!refusal.contains("undrain"), "{refusal}");
    let disk = "repair the slow disk of broker 0";
    for (words, expected) in
        [("health --balanced", 11), ("check", 1), ("rebalance", 6), ("rebalance --partition 1", 6)]
    {
        let (code, text) = until_printed(&cluster, words, disk).await;
        assert!(code == expected && !text.contains("`evenkeel rebalance"), "{words}: {code} {text}");
    }
    let metrics = cluster.scrape_gateway(0).await.unwrap();
    for gauge in ["evenkeel_partition_balanced", "zeebe_cluster_partition_balanced"] {
        assert_eq!(metrics.value(gauge, &[("partition", "1")]), Some(0.0), "{gauge}");
    }
    load.stop().await.assert_no_failures();

    // Nobody writes any more. The others' syncs count for a minute, so until then only a new measurement clears the disk.
    let batches =
        async || cluster.scrape_broker(0).await.unwrap().sum("evenkeel_log_fsync_seconds_count", &[]);
    let before = batches().await;
    std::fs::remove_file(&flags[0]).unwrap();
    until_found(&cluster, FindingKind::SlowDisk, 0).await;
    assert!(batches().await >= before + 4.0, "the idle disk was not measured");
    cluster.rebalance_until_balanced().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_run_outlasts_a_stalled_disk() {
    let folder = tempfile::tempdir().unwrap();
    // Broker 0 leads the system group.
    let spec = Spec::new(3, 1).fixed(&[&["1=3", "2=2", "0=1"]]).broker("raft.lease", RELAXED_LEASE);
    let mut cluster = Cluster::start(spec).await;
    let flag = Syncs::Hang.flag(folder.path(), 1);
    arm(&mut cluster, 1, Syncs::Hang, &flag).await;
    cluster.give(1, 0).await;
    let api = cluster.rebalance_api(0);
    api.wait_until_planned(&[(1, 1)].into()).await;

    std::fs::write(&flag, "").unwrap();
    let id = api.start(&json!({"replicationTimeout": "PT60S"})).await;
    api.wait_for(id, "to wait for its target", |run| run["waiting"].is_string()).await;
    cluster.client().put("k", "v", None).await.unwrap();
    std::fs::remove_file(&flag).unwrap();
    let run = api.finished(id).await;
    assert_eq!(
        (run["result"].as_str(), leaders(&cluster.topology().await)[&1]),
        (Some("COMPLETED"), 1),
        "{run}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn beside_a_dead_broker_every_rebalance_exits_with_6() {
    let spec = Spec::new(3, 1).fixed(&[&["1=3", "2=2", "0=1"]]).broker("raft.lease", RELAXED_LEASE);
    let mut cluster = Cluster::start_balanced(spec).await;
    cluster.give(1, 0).await;
    cluster.kill(1);
    cluster.wait_for("broker 1 to be down", |view| !view.brokers[1].reachable).await;
    // The first moves the partition to the next best replica, and the second finds it there.
    for _ in 0..2 {
        let (code, text) = command(&cluster, "rebalance").await;
        assert!(code == 6 && text.contains("start broker 1"), "{code} {text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broker_with_a_hung_disk_is_replaced() {
    let folder = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(Spec::new(4, 4).broker("cluster.replace_after", "8s")).await;
    let flag = Syncs::Hang.flag(folder.path(), 3);
    arm(&mut cluster, 3, Syncs::Hang, &flag).await;
    let load = Load::with_retries(&cluster.client(), 2);
    cluster.brokers[3].expect_exit();
    std::fs::write(&flag, "").unwrap();
    until_found(&cluster, FindingKind::DiskHangs, 1).await;
    cluster
        .wait_for("three brokers to hold everything", |view| view.brokers.len() == 3 && all_led(view))
        .await;
    load.stop().await.check(&cluster.client()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broker_without_file_descriptors_says_so() {
    use rustix::process::{Resource, getrlimit, prlimit};
    let cluster = Cluster::start(Spec::new(1, 1)).await;
    cluster.wait_for_data_format(5).await;
    let (pid, mut limit) = (Some(cluster.brokers[0].pid()), getrlimit(Resource::Nofile));
    limit.current = Some(5);
    let before = prlimit(pid, Resource::Nofile, limit).unwrap();
    let _waiting = std::net::TcpStream::connect(("127.0.0.1", cluster.ports.brokers[0].0)).unwrap();
    assert_eq!(until_found(&cluster, FindingKind::Descriptors, 1).await.state, State::Degraded);
    prlimit(pid, Resource::Nofile, before).unwrap();
    until_found(&cluster, FindingKind::Descriptors, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unowned_shards_are_a_warning_in_the_command_and_the_metric() {
    let cluster = Cluster::start(Spec::new(1, 1)).await;
    cluster.wait_for_map("a map", |_| true).await;
    let mut member = Process::start(
        "member",
        [
            "pools",
            "run",
            "jobs",
            "--timeout",
            "5s",
            "--shards",
            "4",
            "--api",
            &cluster.api(""),
            "--gateway",
            &format!("127.0.0.1:{}", cluster.ports.gateways[0][0]),
            "--",
            "sleep",
            "60",
        ],
        &cluster.config_file(0).with_file_name("member.log"),
    );
    until_printed(&cluster, "pools list", "jobs").await;
    member.kill();
    assert_eq!(until_printed(&cluster, "health", "shards of pool jobs have no owner").await.0, 0);
    wait_until("the metric to follow", async || {
        let found =
            cluster.scrape_gateway(0).await?.value("evenkeel_health_findings", &[("kind", "SHARDS_UNOWNED")]);
        if found == Some(1.0) { Ok(()) } else { Err(format!("{found:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cut_between_two_followers_is_found() {
    let mut cluster = Cluster::start(Spec::new(3, 1).broker("raft.lease", RELAXED_LEASE)).await;
    let ((address, link), near) = (proxy_to(&cluster, 2).await, near_brokers(&cluster));
    let proxied = [&near[..2], &[address]].concat();
    reroute(&mut cluster, |node| if node == 1 { proxied.clone() } else { near.clone() }).await;
    cluster.give(1, 0).await;
    give_system_group(&cluster, 0).await;
    until_found(&cluster, FindingKind::LinkCut, 0).await;
    link.abort();
    assert_eq!(until_printed(&cluster, "health", "broker 1 cannot reach broker 2").await.0, 10);
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_large_packets_are_unhealthy_or_relayed_around() {
    let mut cluster =
        Cluster::start(Spec::new(3, 1).fixed(&[&["1=1"]]).broker("raft.lease", RELAXED_LEASE)).await;
    let mut brokers = near_brokers(&cluster);
    brokers[1] = narrow_proxy_to(&cluster, 1, 8_000).await.0;
    reaches(&cluster.config_file(0).with_file_name("gateway-0.toml"), &brokers);
    cluster.gateways[0].set("routing.relay", false);
    restart_gateway(&mut cluster);
    cluster.wait_for("all leaders", all_led).await;
    let client = cluster.client();
    let write = tokio::spawn(async move { client.put("large", vec![0; 20_000], None).await });
    assert_eq!(until_found(&cluster, FindingKind::RequestsFailing, 1).await.state, State::Unhealthy);

    cluster.gateways[0].environment.pop();
    restart_gateway(&mut cluster);
    write.await.unwrap().unwrap();
    until_found(&cluster, FindingKind::Relayed, 1).await;
    until_found(&cluster, FindingKind::RequestsFailing, 0).await;
}
