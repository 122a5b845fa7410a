//! Brokers whose shared settings differ are reported.

use evenkeel_harness::{
    Cluster, RELAXED_LEASE, Spec, all_led, command, fixed_partitions, leaders, until_printed, wait_until,
};

use crate::recovery::identity::configure;

#[tokio::test]
async fn rebalances_converge_while_priorities_differ() {
    let spec = Spec::new(3, 1).fixed(&[&["0=3", "1=2", "2=1"]]).broker("raft.lease", RELAXED_LEASE);
    let turned: &[&[&str]] = &[&["2=3", "1=2", "0=1"]];
    let mut cluster = Cluster::start(spec.other_priorities(0, turned)).await;
    for (node, primary) in [(0, 0), (1, 2)] {
        configure(&cluster, node, "partitioning.fixed", fixed_partitions(turned));
        cluster.stop_and_return(node).await;
        for line in ["status", "doctor"] {
            until_printed(&cluster, line, "partitioning (priorities) differs between brokers").await;
        }
        for _ in 0..3 {
            assert_eq!(leaders(&cluster.rebalance_until_balanced().await)[&1], primary);
        }
    }
    let (_, text) = command(&cluster, "status").await;
    let text = text.replace('\n', " ");
    assert!(text.contains("on broker 0, 1; checksum") && text.contains("on broker 2)"), "{text}");
}

#[tokio::test]
async fn the_map_overrules_a_changed_layout_with_a_warning() {
    let mut cluster = Cluster::start(Spec::new(3, 1).fixed(&[&["0=2", "1=1"]])).await;
    cluster.wait_for_map("the cluster map", |_| true).await;
    let cases: [(&[&str], &str); 2] =
        [(&["0=1", "1=2"], "cluster set-priority`"), (&["2=2", "1=1"], "cluster move`")];
    for (nodes, remedy) in cases {
        wait_until("a cached map", async || {
            if cluster.status_of(2).await?.map_version > 0 { Ok(()) } else { Err("none".to_owned()) }
        })
        .await;
        configure(&cluster, 2, "partitioning.fixed", fixed_partitions(&[nodes]));
        cluster.stop(2).await;
        cluster.restart(2);
        wait_until("a warning in the log", async || match cluster.brokers[2].log() {
            log if log.contains(remedy) => Ok(()),
            log => Err(log),
        })
        .await;
        let topology = cluster.wait_for("all brokers", all_led).await;
        assert_eq!((topology.partitions[0].primary, topology.disagreements), (Some(0), vec![]));
        assert!(cluster.status_of(2).await.unwrap().replicas.iter().all(|replica| replica.partition_id == 0));
    }
}

#[tokio::test]
async fn mismatched_settings_are_reported_until_they_agree() {
    let mut cluster = Cluster::start(Spec::new(3, 1)).await;
    configure(&cluster, 2, "raft.priority_election", false);
    cluster.stop_and_return(2).await;
    let named = "raft.priority_election differs between brokers (true on broker 0, 1; false on broker 2)";
    until_printed(&cluster, "health", named).await;
    wait_until("a warning in the log", async || match cluster.brokers[0].log() {
        log if log
            .contains("broker 2 has other settings: raft.priority_election is true here and false there") =>
        {
            Ok(())
        }
        log => Err(log),
    })
    .await;
    configure(&cluster, 2, "raft.priority_election", true);
    cluster.stop_and_return(2).await;
    assert_eq!(cluster.topology().await.disagreements, []);
}
