//! Replicas that hold different records are found and taken out of service.

use evenkeel_harness::{
    Cluster, RELAXED_LEASE, Spec, all_led, command, leaders, terms, until_printed, wait_until,
};
use evenkeel_protocol::internal::v1::integrity_client::IntegrityClient;
use evenkeel_protocol::internal::v1::{Command, Write, WriteFrame};
use evenkeel_protocol::v1::{Consistency, TopologyResponse};
use futures::StreamExt;
use tonic_prost::prost::Message;

use super::identity::{copy_over, identified};

async fn write(cluster: &Cluster, value: &str, times: usize) {
    for _ in 0..times {
        cluster.client().put("k", value.to_owned(), None).await.unwrap();
    }
}

async fn read(cluster: &Cluster, consistency: Consistency) -> String {
    let record = cluster.client().get("k", consistency).await.unwrap().unwrap();
    String::from_utf8(record.value.to_vec()).unwrap()
}

async fn until_quarantined(cluster: &Cluster, node: usize) {
    let is_quarantined = |seen: &TopologyResponse| {
        seen.brokers[node].quarantined_partitions.contains(&1)
            && seen.partitions[0].leader.is_some_and(|leader| leader != node as u64)
            && all_led(seen)
    };
    cluster.wait_for("a quarantine", is_quarantined).await;
}

/// Carries out what `health` advises, until the cluster is healthy with every replica the same.
async fn rebuild_as_advised(cluster: &mut Cluster, node: usize) {
    wait_until("the advice to have worked", async || {
        let (code, text) = command(cluster, "health").await;
        if let Some(advice) =
            text.split('`').find_map(|quoted| quoted.strip_prefix("evenkeel broker rebuild"))
        {
            assert!(code == 10 && text.contains(&format!("stop broker {node},")), "{text}");
            cluster.stop(node).await;
            let file = cluster.config_file(node).display().to_string();
            let rebuilt = command(cluster, &format!("broker rebuild{}", advice.replace("FILE", &file))).await;
            assert_eq!(rebuilt.0, 0, "{}", rebuilt.1);
            cluster.restart(node);
            cluster.wait_until_caught_up(node).await;
        }
        let (verified, report) = command(cluster, "verify").await;
        if (code, verified) == (0, 0) { Ok(()) } else { Err(text + &report) }
    })
    .await;
}

/// Broker 1 goes back to an old copy. Broker 2 does not notice, so they forget writes that only broker 0 still has.
async fn forked_by_an_old_copy(later_writes: usize) {
    let mut cluster = Cluster::start(Spec::new(3, 1)).await;
    identified(&cluster, "0.5").await;
    write(&cluster, "common", 3).await;
    let copy = tempfile::tempdir().unwrap();
    cluster.wait_until_caught_up(2).await;
    cluster.kill(2);
    cluster.kill(1);
    copy_over(&cluster.data_directory(1), copy.path());
    cluster.restart(1);
    write(&cluster, "lost", 20).await;
    cluster.stop(0).await;
    cluster.kill(1);
    copy_over(copy.path(), &cluster.data_directory(1));
    // Gateways remember the highest term.
    cluster.gateways[0].kill();
    cluster.gateways[0].restart();
    [1, 2].into_iter().for_each(|node| cluster.restart(node));
    write(&cluster, "kept", later_writes).await;
    cluster.restart(0);

    until_quarantined(&cluster, 0).await;
    assert_eq!(
        cluster.scrape_broker(0).await.unwrap().value("evenkeel_replica_diverged", &[("partition", "1")]),
        Some(2.0)
    );
    // It survives a restart.
    cluster.stop(0).await;
    cluster.wait_until_failed_over(0).await;
    cluster.restart(0);
    until_quarantined(&cluster, 0).await;
    assert!(cluster.brokers[0].log().contains("quarantined: it was found to differ"));
    assert_ne!(command(&cluster, "rebalance --target 1=0").await.0, 0);
    for consistency in [Consistency::Linearizable, Consistency::Stale].repeat(6) {
        assert_ne!(read(&cluster, consistency).await, "lost");
    }
    until_printed(&cluster, "doctor", "broker 0 has diverged from the majority").await;
    rebuild_as_advised(&mut cluster, 0).await;
    assert_eq!(leaders(&cluster.rebalance_until_balanced().await)[&1], 0);
    assert_eq!(read(&cluster, Consistency::Linearizable).await, "kept");
}

#[tokio::test]
async fn an_overtaken_diverged_replica_is_quarantined() {
    forked_by_an_old_copy(40).await;
}

#[tokio::test]
async fn a_diverged_replica_that_is_ahead_is_quarantined() {
    forked_by_an_old_copy(1).await;
}

/// A cluster in which broker 0 leads and has written one value, with the partition's term and last index.
async fn with_value(brokers: u64, value: &str, restart_checksum: bool) -> (Cluster, (u64, u64)) {
    let cluster = Cluster::start_balanced(Spec::new(brokers, 1).broker("raft.lease", RELAXED_LEASE)).await;
    identified(&cluster, "0.5").await;
    let position = cluster.client().put("k", value.to_owned(), None).await.unwrap().position;
    if restart_checksum {
        let command = Command { restart_checksum, ..Default::default() }.encode_to_vec().into();
        let frame = WriteFrame { writes: vec![Write { bulk: false, tag: 1, partition_id: 1, command }] };
        let frames = futures::stream::iter([frame]).chain(futures::stream::pending());
        cluster.broker_service(0).write(frames).await.unwrap().into_inner().message().await.unwrap();
    }
    cluster.wait_until_caught_up(brokers as usize - 1).await;
    let term = terms(&cluster.topology().await)[&1].1;
    (cluster, (term, position))
}

/// The last broker's replica gets another value under the same log id.
async fn with_twin_history(brokers: u64, restart_checksum: bool) -> Cluster {
    let last = brokers as usize - 1;
    let volume = tempfile::tempdir().unwrap();
    // Repeats the set-up until both have the same terms: on a busy machine, one may need a second election.
    let mut cluster = wait_until("two clusters with the same log ids", async || {
        let (mut twin, forged) = with_value(brokers, "wrong", restart_checksum).await;
        twin.stop(last).await;
        copy_over(&twin.data_directory(last), volume.path());
        drop(twin);
        let (cluster, real) = with_value(brokers, "right", restart_checksum).await;
        if real == forged { Ok(cluster) } else { Err(format!("{real:?} and {forged:?}")) }
    })
    .await;
    cluster.stop(last).await;
    for folder in ["log", "state"] {
        copy_over(&volume.path().join(folder), &cluster.data_directory(last).join(folder));
    }
    cluster.restart(last);
    cluster
}

#[tokio::test]
async fn different_entries_under_equal_log_ids_are_detected() {
    let mut cluster = with_twin_history(3, false).await;
    until_quarantined(&cluster, 2).await;
    rebuild_as_advised(&mut cluster, 2).await;
}

#[tokio::test]
async fn two_replicas_that_differ_make_the_cluster_unhealthy() {
    let cluster = with_twin_history(2, false).await;
    let (code, text) =
        until_printed(&cluster, "health", "diverged on broker 0, 1, and no majority decides").await;
    assert!(code == 10 && text.starts_with("unhealthy"), "{text}");
    assert!(cluster.topology().await.brokers.iter().all(|broker| broker.quarantined_partitions.is_empty()));
}

#[tokio::test]
async fn verify_finds_divergence_older_than_the_checksum() {
    let mut cluster = with_twin_history(3, true).await;
    cluster.wait_until_caught_up(2).await;
    let (code, text) = until_printed(&cluster, "verify --partition 1", "--partition 1`").await;
    assert!(code != 0 && text.contains("broker 2"), "{text}");
    until_quarantined(&cluster, 2).await;
    assert!(cluster.brokers[2].log().contains("`evenkeel verify` found that its records differ"));
    rebuild_as_advised(&mut cluster, 2).await;
}

#[tokio::test]
async fn a_quarantined_quiesced_leader_is_replaced() {
    let cluster = Cluster::start_balanced(Spec::new(3, 1)).await;
    write(&cluster, "v", 1).await;
    wait_until("the partition to quiesce", async || {
        let resting =
            cluster.scrape_broker(0).await?.value("evenkeel_partition_resting", &[("partition", "1")]);
        if resting == Some(1.0) { Ok(()) } else { Err(format!("{resting:?}")) }
    })
    .await;
    let request = evenkeel_protocol::internal::v1::QuarantineRequest { partition_id: 1, position: 1 };
    let broker = IntegrityClient::connect(format!("http://127.0.0.1:{}", cluster.ports.brokers[0].0));
    broker.await.unwrap().quarantine(request).await.unwrap();
    until_quarantined(&cluster, 0).await;
    assert_eq!(read(&cluster, Consistency::Linearizable).await, "v");
}

#[tokio::test]
async fn a_log_reversion_is_reported_and_repaired() {
    let mut cluster = Cluster::start_balanced(Spec::new(3, 1).broker("raft.lease", RELAXED_LEASE)).await;
    let copy = tempfile::tempdir().unwrap();
    cluster.stop(2).await;
    copy_over(&cluster.data_directory(2), copy.path());
    cluster.restart(2);
    write(&cluster, "v", 5).await;
    // A write that needs broker 2 shows that the leader has its acknowledgement.
    cluster.stop(1).await;
    write(&cluster, "v", 1).await;
    cluster.restart(1);
    cluster.wait_until_caught_up(1).await;
    cluster.stop(2).await;
    copy_over(copy.path(), &cluster.data_directory(2));
    cluster.restart(2);
    wait_until("the leader to warn", async || match cluster.brokers[0].log() {
        log if log.contains("a follower's log went backwards") => Ok(()),
        log => Err(log),
    })
    .await;
    assert_eq!(command(&cluster, "health --wait-healthy").await.0, 0);
    assert_eq!(command(&cluster, "verify").await.0, 0);
}
