//! An operator does what the commands print, word for word, and the cluster gets well.

use evenkeel_harness::{Cluster, RELAXED_LEASE, Spec, evenkeel, wait_until};
use evenkeel_protocol::v1::{Broker, TopologyResponse};
use serde_json::Value;

use super::shapes::give_up_lost_writes;

/// Runs a command, and returns its exit code, its standard output and its standard error.
async fn run(cluster: &Cluster, command: &str) -> (i32, String, String) {
    let gateway = format!("127.0.0.1:{}", cluster.ports.gateways[0][0]);
    let place = ["--gateway", &gateway, "--api", &cluster.api("")].map(str::to_owned);
    let words: Vec<String> = command.split(' ').map(str::to_owned).collect();
    // A suggested command may say where the cluster is.
    let place = if command.contains("--gateway") { &[][..] } else { &place };
    let output = evenkeel(words.iter().chain(place)).await;
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code().unwrap(), text(output.stdout), text(output.stderr))
}

/// The node ids after `words`, as in "start broker 1, 2".
fn brokers_after(words: &str, text: &str) -> Vec<usize> {
    let Some((_, rest)) = text.split_once(words) else { return Vec::new() };
    let list = rest.split(|c: char| !c.is_ascii_digit() && c != ',' && c != ' ').next().unwrap();
    list.split(',').filter_map(|node| node.trim().parse().ok()).collect()
}

/// The first command in the text, without the program's name.
fn command_in(text: &str) -> Option<&str> {
    Some(text.split_once("`evenkeel ")?.1.split_once('`')?.0)
}

fn broker(view: &TopologyResponse, node: usize) -> Broker {
    view.brokers.iter().find(|broker| broker.node_id == node as u64).cloned().unwrap_or_default()
}

/// Starts the brokers that the remedy names, and runs its rebuild.
async fn carry_out(cluster: &mut Cluster, remedy: &str) {
    for node in brokers_after("start broker ", remedy) {
        assert!(!cluster.brokers[node].is_running(), "broker {node} runs: {remedy}");
        cluster.restart(node);
        let is_heard = |broker: &Broker| broker.reachable || !broker.refused.is_empty();
        cluster.wait_for("the broker to be heard", |view| is_heard(&broker(view, node))).await;
    }
    for node in brokers_after("stop broker ", remedy) {
        cluster.kill(node);
        cluster.wait_for("the broker to be missed", |view| !broker(view, node).reachable).await;
        let command =
            command_in(remedy).unwrap().replace("FILE", cluster.config_file(node).to_str().unwrap());
        let output = evenkeel(command.split(' ')).await;
        // A broker that already relies on the survivor may have recovered since the remedy was given.
        let is_outdated = String::from_utf8_lossy(&output.stderr).contains(", too; leave --rely-on out");
        assert!(output.status.success() || is_outdated, "{command}: {output:?}");
        cluster.restart(node);
        let is_heard = |broker: &Broker| broker.reachable || is_outdated && !broker.refused.is_empty();
        cluster.wait_for("the broker to be heard", |view| is_heard(&broker(view, node))).await;
    }
}

/// As [`follow_problems`], for an operator who has no backup, and so gives lost writes up.
pub async fn follow_health(cluster: &mut Cluster) -> Vec<String> {
    let followed = follow_problems(cluster).await;
    give_up_lost_writes(cluster).await;
    followed
}

/// Follows the first remedy of `evenkeel health` until there is none. Returns the remedies.
pub async fn follow_problems(cluster: &mut Cluster) -> Vec<String> {
    let mut followed = Vec::new();
    wait_until("health", async || {
        let (code, found, _) = run(cluster, "health --output json").await;
        if code == 0 {
            return Ok(());
        }
        let found: Value = serde_json::from_str(&found).map_err(|error| error.to_string())?;
        let remedy = found["problems"][0]["fix"].as_str().unwrap().to_owned();
        // For a moment after a broker starts, its replicas are inactive and the gateway may miss others.
        // After a rebuild, the remedy stays until the next election, and a second rebuild would be a second loss.
        let stops = |remedy: &str| brokers_after("stop broker ", remedy);
        let is_repeated = followed
            .last()
            .is_some_and(|last: &String| !stops(last).is_empty() && stops(last) == stops(&remedy));
        let wait = if is_repeated { "12s" } else { "3s" };
        let (_, later, _) = run(cluster, &format!("health --wait-healthy --for {wait} --output json")).await;
        if !later.contains(&found["problems"][0]["fix"].to_string()) {
            return Err(later);
        }
        carry_out(cluster, &remedy).await;
        followed.push(remedy);
        Err(found.to_string())
    })
    .await;
    followed
}

fn spec(brokers: u64, partitions: u32, replication_factor: u32) -> Spec {
    let mut spec = Spec::new(brokers, partitions).broker("raft.lease", RELAXED_LEASE);
    spec.replication_factor = replication_factor;
    spec
}

/// Writes records, and waits until every broker has them.
async fn fill(cluster: &Cluster) {
    for key in 0..20 {
        cluster.client().put(format!("k{key}"), "v", None).await.unwrap();
    }
    for node in 0..cluster.brokers.len() {
        cluster.wait_until_caught_up(node).await;
    }
}

async fn assert_filled(cluster: &Cluster) {
    let (code, listed, reported) = run(cluster, "list --output json").await;
    assert_eq!(code, 0, "{reported}");
    assert!((0..20).all(|key| listed.contains(&format!("\"k{key}\""))), "{listed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_system_group_is_named_with_the_brokers_to_start() {
    let mut cluster = Cluster::start(spec(5, 1, 3)).await;
    (2..5).for_each(|node| cluster.kill(node));
    cluster.wait_for("three brokers down", |view| view.brokers[2..].iter().all(|of| !of.reachable)).await;
    let refusal = wait_until("the refusal", async || {
        let (_, _, refusal) = run(&cluster, "rebalance").await;
        if refusal.contains("the system group: it has no majority") { Ok(refusal) } else { Err(refusal) }
    })
    .await;
    let (_, health, _) = run(&cluster, "health").await;
    assert!(health.contains("the system group has no majority"), "{health}");
    assert_eq!(brokers_after("start broker ", &refusal), [2, 3, 4], "{refusal}");
    carry_out(&mut cluster, &refusal).await;
    follow_health(&mut cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn health_leads_out_of_the_loss_of_most_disks() {
    let mut cluster = Cluster::start(spec(3, 12, 3)).await;
    fill(&cluster).await;
    for node in [0, 1] {
        cluster.kill(node);
        std::fs::remove_dir_all(cluster.data_directory(node)).unwrap();
    }
    cluster.wait_for("two brokers down", |view| view.brokers[..2].iter().all(|of| !of.reachable)).await;
    let followed = follow_health(&mut cluster).await;
    // The survivor may still lead some partitions, which a later remedy then names.
    assert!(followed.iter().any(|remedy| remedy.contains("--rely-on 2`")), "{followed:?}");
    assert_filled(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_broker_is_to_wait_for_one_that_is_down() {
    let mut cluster = Cluster::start(spec(3, 1, 3)).await;
    fill(&cluster).await;
    (0..2).for_each(|node| cluster.kill(node));
    std::fs::remove_dir_all(cluster.data_directory(0)).unwrap();
    cluster.restart(0);
    let is_waiting = |brokers: &[Broker]| !brokers[0].refused.is_empty() && !brokers[1].reachable;
    cluster.wait_for("broker 0 to wait for broker 1", |view| is_waiting(&view.brokers)).await;
    let followed = follow_health(&mut cluster).await;
    assert!(followed[0].starts_with("start broker 1, which an empty broker waits for"), "{followed:?}");
    assert_filled(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rebuild_during_an_outage_names_the_way_out() {
    let mut cluster = Cluster::start(spec(3, 1, 3)).await;
    fill(&cluster).await;
    for node in [0, 1] {
        cluster.kill(node);
        std::fs::remove_dir_all(cluster.data_directory(node)).unwrap();
    }
    let file = cluster.config_file(1);
    let output = evenkeel(["broker", "rebuild", "--all", "--config", file.to_str().unwrap()]).await;
    let refusal = String::from_utf8(output.stderr).unwrap();
    let (_, if_lost) = refusal.split_once("If they are lost too").unwrap_or_else(|| panic!("{refusal}"));
    assert_eq!(brokers_after("stop broker ", if_lost), [1], "{refusal}");
    let command = command_in(if_lost).unwrap().replace("FILE", file.to_str().unwrap());
    let output = evenkeel(command.split(' ')).await;
    assert!(output.status.success(), "{command}: {output:?}");
    cluster.wait_for("two brokers down", |view| view.brokers[..2].iter().all(|of| !of.reachable)).await;
    follow_health(&mut cluster).await;
    assert_filled(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broker_that_is_down_is_to_be_started_and_not_restarted() {
    let mut cluster = Cluster::start(spec(3, 3, 3)).await;
    cluster.stop(1).await;
    cluster.wait_until_failed_over(1).await;
    let (code, printed, reported) = run(&cluster, "probe restart 1 --recovered").await;
    assert!(code == 10 && !printed.contains("safe to restart"), "{printed}{reported}");
    carry_out(&mut cluster, &printed).await;
    let (code, printed, reported) = run(&cluster, command_in(&reported).unwrap()).await;
    assert_eq!(code, 0, "{printed}{reported}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_of_an_only_replica_gives_up() {
    let cluster = Cluster::start(spec(3, 3, 1)).await;
    let (code, printed, reported) = run(&cluster, "drain 1 --wait").await;
    assert!(code == 6 && reported.contains("one replica cannot move"), "{reported}");
    assert!(!printed.contains("raise") && !printed.contains("start"), "{printed}");
    assert_eq!(run(&cluster, command_in(&reported).unwrap()).await.0, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_beside_drained_replicas_names_one_to_undrain() {
    let cluster = Cluster::start(spec(4, 1, 3)).await;
    for node in [0, 1] {
        let (code, _, reported) = run(&cluster, &format!("drain {node} --wait")).await;
        assert_eq!(code, 0, "{reported}");
    }
    let (code, printed, reported) = run(&cluster, "drain 2 --wait").await;
    assert!(code == 6 && !printed.contains("start"), "{printed}{reported}");
    let undrain = command_in(reported.lines().last().unwrap()).unwrap();
    assert!(undrain.starts_with("undrain "), "{reported}");
    assert_eq!(run(&cluster, undrain).await.0, 0);
    let (code, _, reported) = run(&cluster, "drain 2 --wait").await;
    assert_eq!(code, 0, "{reported}");
}

#[tokio::test(flavor = "multi_thread")]
async fn all_replicas_are_rebuilt_although_only_some_need_the_survivors() {
    let mut cluster = Cluster::start(spec(4, 2, 4)).await;
    fill(&cluster).await;
    for node in [1, 3] {
        cluster.lose_disk(node);
    }
    // Brokers 0 and 2 are a majority of the system group, but not of the partitions.
    let file = cluster.config_file(1).display().to_string();
    let output =
        evenkeel("broker rebuild --all --rely-on 0 --rely-on 2 --config".split(' ').chain([&*file])).await;
    assert!(output.status.success(), "{output:?}");
    for node in [1, 3] {
        cluster.restart(node);
    }
    assert_eq!(run(&cluster, "health --wait-healthy --for 100s").await.0, 0);
    give_up_lost_writes(&cluster).await;
    assert_filled(&cluster).await;
}
