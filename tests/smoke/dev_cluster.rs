//! `evenkeel dev`, which runs a cluster for a person to use.

use std::collections::BTreeMap;
use std::path::Path;

use evenkeel_client::{Client, Options};
use evenkeel_harness::{Process, announcement, evenkeel, slot, wait_until};
use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use serde_json::Value;

fn pid(member: &Value) -> Pid {
    Pid::from_raw(i32::try_from(member["pid"].as_i64().unwrap()).unwrap()).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn dev_starts_and_stops_a_cluster_without_restarting_brokers() {
    let _slot = slot().await;
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    let args = ["dev", "--ports", "auto", "--output", "json", "--partitions", "4", "--data-dir"];
    let args = args.into_iter().map(Into::into).chain([data.clone().into_os_string()]);
    let mut dev = Process::start("dev", args, &folder.path().join("dev.log"));
    let reported = announcement(&mut dev).await;
    for file in ["gateway.toml", "broker-0.toml", "broker-1.toml", "broker-2.toml"] {
        let config = std::fs::read_to_string(data.join(file)).unwrap();
        toml::from_str::<toml::Table>(&config).unwrap();
    }
    assert_eq!(Path::new(reported["dataDir"].as_str().unwrap()), data.canonicalize().unwrap());
    let client = Client::new(Options::new([reported["gateway"]["grpc"].as_str().unwrap()])).unwrap();
    client.put("k", "v", None).await.unwrap();

    let broker = &reported["brokers"][0];
    assert_eq!(broker["nodeId"], 0);
    kill_process(pid(broker), Signal::KILL).unwrap();
    wait_until("dev to tell how the broker is started again", async || {
        let log = dev.log();
        if log.contains("stays down until you start it again") { Ok(()) } else { Err(log) }
    })
    .await;
    let reachable = async |expected: bool| {
        wait_until(&format!("broker 0 to be reachable = {expected}"), async || {
            let topology = client.topology().await.map_err(|error| error.to_string())?;
            let by_node: BTreeMap<u64, bool> =
                topology.brokers.iter().map(|broker| (broker.node_id, broker.reachable)).collect();
            let led = topology.partitions.iter().all(|partition| partition.leader.is_some());
            let is = by_node.get(&0) == Some(&expected) && led;
            if is { Ok(()) } else { Err(format!("{by_node:?}, every partition led: {led}")) }
        })
        .await;
    };
    reachable(false).await;

    let command: Vec<&str> =
        broker["command"].as_array().unwrap().iter().map(|word| word.as_str().unwrap()).collect();
    assert_eq!(Path::new(command[0]), Path::new(env!("CARGO_BIN_EXE_evenkeel")).canonicalize().unwrap());
    let mut again = Process::start("broker 0 again", &command[1..], &folder.path().join("again.log"));
    reachable(true).await;

    let files = ["gateway.toml", "broker-0.toml", "broker-1.toml", "broker-2.toml"];
    let configuration = || files.map(|file| std::fs::read_to_string(data.join(file)).unwrap());
    let before = configuration();
    let words = ["dev", "--ports", "auto", "--partitions", "4", "--data-dir"].map(Into::into);
    let second = evenkeel(words.into_iter().chain([data.clone().into_os_string()])).await;
    let refusal = String::from_utf8(second.stderr).unwrap();
    assert_eq!(second.status.code(), Some(2), "{refusal}");
    assert!(refusal.contains("has a running cluster: gateway (process "), "{refusal}");
    assert_eq!(configuration(), before);

    let gateway = pid(&reported["gateway"]);
    dev.signal(Signal::TERM);
    assert_eq!(dev.ended().await.code(), Some(0));
    for member in [gateway, pid(&reported["brokers"][1]), pid(&reported["brokers"][2])] {
        assert!(test_kill_process(member).is_err(), "process {member:?} was left behind");
    }
    assert!(again.is_running(), "what dev did not start is not dev's to stop");
    let log = dev.log();
    assert!(
        log.contains("broker 0 (process ") && log.contains("was not started here and still runs"),
        "{log}"
    );
}
