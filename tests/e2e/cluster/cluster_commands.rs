//! `evenkeel cluster` and `evenkeel dev add-broker`.

use std::path::Path;

use evenkeel_harness::{
    ChangesApi, Cluster, Process, RELAXED_LEASE, Spec, announcement, evenkeel, slot, wait_until,
};
use rustix::process::Signal;
use serde_json::{Value, json};

/// Runs a command that must exit with `code`. Returns its standard output, and then its standard error.
async fn exits(code: i32, line: &str, place: &[&str]) -> String {
    let output = evenkeel(line.split(' ').chain(place.iter().copied())).await;
    assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

async fn as_json(line: &str, place: &[&str]) -> Value {
    let printed = exits(0, &format!("{line} -o json"), place).await;
    serde_json::from_str(printed.lines().next().unwrap()).unwrap()
}

/// The brokers of a partition, highest priority first.
fn holders(status: &Value, partition: usize) -> Vec<u64> {
    let replicas = status["partitions"][partition]["replicas"].as_array().unwrap();
    replicas.iter().map(|replica| replica["nodeId"].as_u64().unwrap()).collect()
}

fn of_brokers(status: &Value, field: &str) -> Value {
    status["brokers"].as_array().unwrap().iter().map(|broker| broker[field].clone()).collect()
}

async fn until_logged(process: &Process, text: &str) {
    let has_it = async || Some(process.log()).filter(|log| !log.contains(text)).map_or(Ok(()), Err);
    wait_until(&format!("{} to print {text}", process.name), has_it).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operator_grows_and_shrinks_a_cluster() {
    let mut cluster = Cluster::start(Spec::new(3, 4).broker("raft.lease", RELAXED_LEASE)).await;
    cluster.client().put("kept", "v", None).await.unwrap();
    cluster.join(2).await;
    let api = cluster.api("");
    let at = &["--api", api.as_str()];
    assert!(exits(0, "cluster status", at).await.contains("`evenkeel cluster add 3 4 --api "));
    assert!(exits(0, "cluster history", at).await.contains("has not been changed"));
    exits(2, "cluster add 9", at).await;
    exits(1, "cluster status 99", at).await;

    let plan = as_json("cluster add 3 --dry-run", at).await;
    assert_eq!((&plan["status"], &plan["copies"]), (&json!("PLANNED"), &json!(3)), "{plan}");
    assert_eq!(of_brokers(&as_json("cluster status", at).await, "replicas"), json!([4, 4, 4, 0, 0]));
    let added = exits(0, "cluster add 3", at).await;
    assert!(added.contains(" completed: ") && added.contains(r#""progress":"change""#), "{added}");
    assert!(exits(0, "cluster even-out", at).await.starts_with("nothing to change"));
    let status = as_json("cluster status", at).await;
    assert_eq!((of_brokers(&status, "replicas"), &status["change"]), (json!([3, 3, 3, 3, 0]), &Value::Null));

    let (from, to) =
        (holders(&status, 1)[2], (0..4).find(|node| !holders(&status, 1).contains(node)).unwrap());
    exits(0, &format!("cluster move 1 --from {from} --to {to}"), at).await;
    exits(0, &format!("cluster set-priority 1 {to}=9"), at).await;
    assert_eq!(holders(&as_json("cluster status", at).await, 1)[0], to);

    cluster.kill(3);
    cluster.wait_until_failed_over(3).await;
    assert!(exits(0, "cluster replace 3 --with 4 -o yaml", at).await.contains("status: \"COMPLETED\""));
    exits(0, "cluster set-replication-factor 2", at).await;
    exits(0, "cluster decommission 4", at).await;
    let status = as_json("cluster status", at).await;
    assert_eq!(of_brokers(&status, "state"), json!(["ACTIVE", "ACTIVE", "ACTIVE", "LEFT", "LEFT"]));
    assert!((1..=4).all(|partition| holders(&status, partition).len() == 2), "{status}");
    assert_eq!(as_json("cluster history", at).await.as_array().unwrap().len(), 6);
    assert_eq!(
        exits(0, "get kept", &["--gateway", &format!("127.0.0.1:{}", cluster.ports.gateways[0][0])])
            .await
            .trim(),
        "v"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn progress_outlasts_the_gateway_and_a_cancel_exits_with_6() {
    let mut cluster = Cluster::start(Spec::new(3, 4).broker("raft.lease", RELAXED_LEASE)).await;
    cluster.join(1).await;
    let (api, folder) = (cluster.api(""), tempfile::tempdir().unwrap());
    let at = &["--api", api.as_str()];
    let follow = |name: &str, id: &Value| {
        let words = ["cluster", "status", &id.to_string(), "--watch", "--api", &api].map(str::to_owned);
        Process::start(name, words, &folder.path().join(name))
    };
    // The newcomer is still taken for reachable, and then the change stalls.
    let start_stalled = async |cluster: &mut Cluster| {
        // Repeats the set-up until the change is accepted before the paused broker is detected.
        wait_until("a change that the paused broker holds up", async || {
            cluster.wait_for_map("broker 3 to respond", |map| map.brokers[3].reachable).await;
            cluster.pause(3);
            let output = evenkeel(["cluster", "add", "3", "--no-wait", "-o", "json", "--api", &api]).await;
            let change = serde_json::from_slice::<Value>(&output.stdout);
            change.map(|change| change["id"].clone()).map_err(|_| {
                cluster.resume(3);
                format!("{output:?}")
            })
        })
        .await
    };

    let mut cancelled = follow("cancelled", &start_stalled(&mut cluster).await);
    until_logged(&cancelled, "stalled: ").await;
    cancelled.expect_exit();
    assert!(exits(7, "cluster set-replication-factor 2", at).await.contains("`evenkeel cluster cancel"));
    exits(5, "cluster status --watch --for 100ms", at).await;
    assert!(exits(0, "cluster cancel", at).await.contains(" is cancelled: "));
    assert_eq!(cancelled.ended().await.code(), Some(6), "{}", cancelled.log());
    assert!(exits(0, "cluster cancel", at).await.starts_with("no change was running"));
    cluster.resume(3);

    let mut completed = follow("completed", &start_stalled(&mut cluster).await);
    until_logged(&completed, r#""bytesDone":"#).await;
    cluster.gateways[0].kill();
    until_logged(&completed, "retrying").await;
    cluster.gateways[0].restart();
    cluster.resume(3);
    assert_eq!(completed.ended().await.code(), Some(0), "{}", completed.log());
}

fn start_dev(folder: &Path, log: &str) -> Process {
    let data = folder.join("data").display().to_string();
    let words = "dev --ports auto -o json --brokers 1 --replication-factor 1 --partitions 1 --data-dir";
    Process::start("dev", words.split(' ').chain([data.as_str()]), &folder.join(log))
}

#[tokio::test(flavor = "multi_thread")]
async fn dev_adds_a_broker_and_starts_it_again_with_the_others() {
    let (_slot, folder) = (slot().await, tempfile::tempdir().unwrap());
    let mut dev = start_dev(folder.path(), "first.log");
    let announced = announcement(&mut dev).await;
    let at = &["--gateway", announced["gateway"]["grpc"].as_str().unwrap()];
    for key in 0..8 {
        exits(0, &format!("put {key} v"), at).await;
    }
    let api = ChangesApi { base: announced["gateway"]["api"].as_str().unwrap().to_owned() };
    api.apply(&json!({"partitions": 2})).await;
    let added = as_json("dev add-broker", at).await;
    assert_eq!((&added["nodeId"], &added["change"]["status"]), (&json!(1), &json!("COMPLETED")), "{added}");
    dev.signal(Signal::TERM);
    assert_eq!(dev.ended().await.code(), Some(0));
    assert!(!Path::new(&format!("/proc/{}", added["pid"])).exists(), "the new broker was left behind");
    assert!(exits(3, "dev add-broker", at).await.contains("no `evenkeel dev` of this user"));

    let mut dev = start_dev(folder.path(), "second.log");
    let announced = announcement(&mut dev).await;
    let [grpc, api] = ["grpc", "api"].map(|port| announced["gateway"][port].as_str().unwrap());
    let at = &["--gateway", grpc, "--api", api];
    assert_eq!(as_json("list --count", at).await["count"], 8);
    assert!(
        exits(0, "dev add-broker --join-only", at)
            .await
            .contains(&format!("`evenkeel cluster add 2 --api {api}`"))
    );
    assert_eq!(of_brokers(&as_json("cluster status", at).await, "replicas"), json!([1, 1, 0]));
    dev.signal(Signal::TERM);
    assert_eq!(dev.ended().await.code(), Some(0));
}
