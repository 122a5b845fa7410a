//! The procedures of disaster-recovery.md and special-recoveries.md, on clusters with different histories.

use evenkeel_harness::{READER, evenkeel, holders, leaders, reserve_ports, until_printed, wait_until};
use serde_json::json;

use super::advice::follow_health;
use super::backup_pages::{Terminal, blocks, recovery_steps};
use super::identity::copy_over;
use super::shapes::{Shape, Shaped, addresses, bootstrap_anew, on_shapes, restart_gateway, until_succeeds};

const PAGE: &str = "disaster-recovery.md";

on_shapes!(replace_a_machine: as_founded => AsFounded, founders_replaced => FoundersReplaced);
async fn replace_a_machine(mut shaped: Shaped) {
    let (cluster, node) = (&mut shaped.cluster, shaped.members[2]);
    cluster.stop(node).await;
    let (disk, [port]) = (tempfile::tempdir().unwrap(), reserve_ports());
    copy_over(&cluster.data_directory(node), disk.path());
    cluster.ports.brokers[node].0 = port;
    cluster.brokers[node].set("network.port", port);
    cluster.brokers[node].set("data.directory", disk.path().display());
    if shaped.shape == Shape::AsFounded {
        let all = addresses(cluster, shaped.members);
        for process in cluster.brokers.iter_mut().rev().chain(&mut cluster.gateways) {
            process.kill();
            process.set("cluster.brokers", &all);
            process.restart();
        }
    } else {
        cluster.restart(node);
    }
    shaped.until_recovered().await;
}

on_shapes!(replace_a_lost_disk: grown_from_one => GrownFromOne, founders_replaced => FoundersReplaced);
async fn replace_a_lost_disk(mut shaped: Shaped) {
    for node in [shaped.members[0], shaped.members[2]] {
        shaped.cluster.lose_disk(node);
        shaped.cluster.restart(node);
        until_succeeds(&shaped.cluster, &format!("probe restart {node} --wait --recovered")).await;
        shaped.until_recovered().await;
    }
    until_succeeds(&shaped.cluster, "rebalance").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rebuild_damaged_replicas() {
    let mut shaped = Shaped::start(Shape::GrownFromOne).await;
    for (node, which) in [(shaped.members[0], "--partition=2"), (shaped.members[1], "--all")] {
        shaped.cluster.stop(node).await;
        let file = shaped.cluster.config_file(node).display().to_string();
        let output = evenkeel(["broker", "rebuild", "--config", &file, which]).await;
        assert!(output.status.success(), "{output:?}");
        shaped.cluster.restart(node);
        shaped.until_recovered().await;
    }
}

/// Starts brokers on empty directories, and follows `evenkeel health` once they have the map.
async fn recover_emptied(shaped: &mut Shaped, emptied: &[usize]) -> Vec<String> {
    let cluster = &mut shaped.cluster;
    emptied.iter().for_each(|node| cluster.restart(*node));
    for node in emptied {
        wait_until(&format!("broker {node} to have the map"), async || {
            if cluster.status_of(*node).await?.map_version > 0 {
                Ok(())
            } else {
                Err("it has none".to_owned())
            }
        })
        .await;
    }
    cluster
        .wait_for("all members", |view| {
            view.cluster_uuid == shaped.uuid && view.brokers.iter().all(|of| of.reachable)
        })
        .await;
    let followed = follow_health(cluster).await;
    shaped.until_recovered().await;
    followed
}

on_shapes!(
    recover_from_the_loss_of_a_majority:
    grown_from_one => GrownFromOne, founders_replaced => FoundersReplaced
);
async fn recover_from_the_loss_of_a_majority(mut shaped: Shaped) {
    let [emptied @ .., survivor] = shaped.members;
    emptied.iter().for_each(|node| shaped.cluster.lose_disk(*node));
    let followed = recover_emptied(&mut shaped, &emptied).await;
    assert!(followed.iter().any(|remedy| remedy.contains(&format!("--rely-on {survivor}`"))), "{followed:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn recover_a_lost_partition() {
    let mut shaped = Shaped::start(Shape::FoundersReplaced).await;
    let (cluster, home) = (&mut shaped.cluster, tempfile::tempdir().unwrap());
    let (api, terminal) = (cluster.changes_api(0), Terminal::new(home.path(), cluster, READER));
    api.apply(&json!({"replicationFactor": 1})).await;
    terminal.succeeds("mkdir -p /backup && evenkeel backup --directory /backup").await;
    let node = holders(&api.map().await, 2)[0] as usize;
    cluster.lose_disk(node);
    cluster.restart(node);
    until_printed(cluster, "health", "`evenkeel cluster accept-loss --partition 2").await;
    let steps = blocks("special-recoveries.md", "Recover a lost partition", "sh");
    let [accept, refill] = &steps[..] else { panic!("other steps: {steps:?}") };
    terminal.until_succeeds(&format!("{accept} --yes")).await;
    cluster.wait_for("partition 2 to have a leader again", |view| leaders(view).contains_key(&2)).await;
    terminal.succeeds(refill).await;
    // A group that has begun again is copied like any other.
    api.apply(&json!({"replicationFactor": 3})).await;
    shaped.until_recovered().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn recover_from_a_backup() {
    let mut shaped = Shaped::start(Shape::FoundersReplaced).await;
    let (cluster, members, home) = (&mut shaped.cluster, shaped.members, tempfile::tempdir().unwrap());
    let terminal = Terminal::new(home.path(), cluster, READER);
    terminal.succeeds("evenkeel backup records.jsonl.zst && evenkeel backup verify records.jsonl.zst").await;
    terminal.succeeds("mkdir -p /backup && evenkeel backup --directory /backup --keep 7").await;
    members.iter().for_each(|node| cluster.lose_disk(*node));
    members.iter().for_each(|node| cluster.restart(*node));
    wait_until("health to explain why no cluster forms", async || {
        let (_, printed) = until_printed(cluster, "health", "the brokers need new settings").await;
        if printed.contains("start broker") { Err(printed) } else { Ok(()) }
    })
    .await;
    members.iter().for_each(|node| cluster.kill(*node));
    let all = addresses(cluster, members);
    let settings = blocks(PAGE, "Start over", "ini").remove(0);
    for (id, node) in members.into_iter().enumerate() {
        let variables = settings.lines().map(|line| line.trim().split_once('=').unwrap());
        let broker = &mut cluster.brokers[node];
        broker.environment = variables.map(|(name, value)| (name.into(), value.into())).collect();
        broker.set("cluster.brokers", &all);
        broker.set("cluster.node_id", id);
        broker.restart();
    }
    cluster.gateways[0].set("cluster.brokers", all);
    restart_gateway(cluster);
    let [check, wait, restore, compare, back_up] = &recovery_steps();
    terminal.succeeds(check).await;
    terminal.until_succeeds(wait).await;
    cluster.wait_for_version("0.5").await;
    terminal.succeeds(restore).await;
    terminal.until_succeeds(compare).await;
    terminal.succeeds(back_up).await;
    shaped.until_recovered().await;
}

on_shapes!(
    recover_from_an_accidental_bootstrap:
    grown_from_one => GrownFromOne, founders_replaced => FoundersReplaced
);
async fn recover_from_an_accidental_bootstrap(mut shaped: Shaped) {
    let cluster = &mut shaped.cluster;
    let (founders, with_data): (&[usize], &[usize]) = match shaped.shape {
        Shape::AsFounded => unreachable!("no data is left if all its founders are empty"),
        Shape::GrownFromOne => (&[0], &[1, 2]),
        Shape::FoundersReplaced => (&[0, 1, 2], &[3, 4, 5]),
    };
    cluster.gateways[0].kill();
    shaped.members.iter().for_each(|node| cluster.kill(*node));
    bootstrap_anew(cluster, founders).await;
    with_data.iter().for_each(|node| cluster.restart(*node));
    founders.iter().for_each(|node| cluster.brokers[*node].expect_exit());
    for node in founders {
        assert_eq!(cluster.brokers[*node].ended().await.code(), Some(2));
        assert!(cluster.brokers[*node].log().lines().last().unwrap().contains(&shaped.uuid));
    }

    for process in cluster.brokers.iter_mut().chain(&mut cluster.gateways) {
        process.kill();
        process.set("cluster.uuid", &shaped.uuid);
    }
    founders.iter().for_each(|node| cluster.lose_disk(*node));
    with_data.iter().for_each(|node| cluster.restart(*node));
    cluster.gateways[0].restart();
    recover_emptied(&mut shaped, founders).await;
}
