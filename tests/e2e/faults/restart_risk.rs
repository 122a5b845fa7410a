//! Whether a broker may be restarted: brokers and gateways agree, and their verdict changes with the
//! cluster.

use std::path::Path;

use evenkeel_harness::{Cluster, Process, RELAXED_LEASE, Spec, http, reserve_ports, wait_until};
use http::Method;
use serde_json::Value;

fn of_broker(cluster: &Cluster, node: usize) -> String {
    format!("http://127.0.0.1:{}/actuator/restart-risk", cluster.ports.brokers[node].1)
}

fn of_gateway(cluster: &Cluster, node: u64) -> String {
    cluster.api(&format!("/cluster/v2/brokers/{node}/restart-risk"))
}

async fn until(url: &str, member: &str, expected: bool) -> Value {
    wait_until(&format!("{member} = {expected} at {url}"), async || {
        let response = http(Method::GET, url).await?;
        let reported = response.json();
        if response.status == 200 && reported[member] == expected {
            Ok(reported)
        } else {
            Err(reported.to_string())
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn no_restart_is_safe_while_a_broker_is_down() {
    let mut cluster = Cluster::start_balanced(Spec::new(3, 3).broker("raft.lease", RELAXED_LEASE)).await;
    for node in 0..3 {
        let by_broker = until(&of_broker(&cluster, node), "safe", true).await;
        let by_gateway = until(&of_gateway(&cluster, node as u64), "safe", true).await;
        assert_eq!(by_broker["nodeId"], node);
        for reported in [&by_broker, &by_gateway] {
            // Three partitions and the system group.
            assert_eq!(reported["partitions"].as_array().map(Vec::len), Some(4), "{reported}");
            let pauses = |group: &&Value| group["pauses"] == true && group["partitionId"] != 0;
            assert_eq!(
                reported["partitions"].as_array().unwrap().iter().filter(pauses).count(),
                1,
                "{reported}"
            );
        }
    }

    cluster.stop(2).await;
    for url in [of_broker(&cluster, 0), of_gateway(&cluster, 0)] {
        let reported = wait_until("broker 2 alone to be missed", async || {
            let reported = until(&url, "safe", false).await;
            // A broker that takes long to answer counts as down, too.
            let verdict = reported["verdict"].as_str().unwrap();
            if verdict.contains("start broker 2 first") { Ok(reported) } else { Err(reported.to_string()) }
        })
        .await;
        let groups = reported["partitions"].as_array().unwrap();
        assert!(!groups.is_empty(), "{reported}");
        for group in groups {
            assert_eq!(
                (&group["reason"], &group["losesAvailability"]),
                (&"NO_MAJORITY".into(), &true.into())
            );
        }
    }
    // The broker that is down may be restarted once what it led has new leaders. It does not count as
    // recovered.
    let down = until(&of_gateway(&cluster, 2), "safe", true).await;
    assert_eq!((&down["safe"], &down["recovered"]), (&true.into(), &false.into()), "{down}");

    cluster.restart(2);
    until(&of_gateway(&cluster, 2), "recovered", true).await;
    until(&of_gateway(&cluster, 0), "safe", true).await;
    until(&of_broker(&cluster, 0), "safe", true).await;
}

/// Starts `evenkeel pre-stop` of broker 1 with these addresses.
fn pre_stop(folder: &Path, name: &str, addresses: [(&str, String); 2]) -> Process {
    let options = addresses.into_iter().flat_map(|(option, url)| [option.to_owned(), url]);
    let words = ["pre-stop", "--broker", "1", "--for-at-most", "10m"].map(str::to_owned);
    Process::start(name, words.into_iter().chain(options), &folder.join(format!("{name}.log")))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pre_stop_waits_for_the_previous_restart() {
    let mut cluster = Cluster::start_balanced(Spec::new(3, 3).broker("raft.lease", RELAXED_LEASE)).await;
    cluster.stop(2).await;
    until(&of_broker(&cluster, 1), "safe", false).await;

    let folder = tempfile::tempdir().unwrap();
    let [nobody] = reserve_ports().map(|port| format!("http://127.0.0.1:{port}"));
    let itself = format!("http://127.0.0.1:{}", cluster.ports.brokers[1].1);
    let gateway = cluster.api("");
    let by_gateway = [("--api", gateway), ("--broker-monitoring", nobody.clone())];
    let by_itself = [("--api", nobody), ("--broker-monitoring", itself)];
    let mut waiting = [("gateway", by_gateway), ("itself", by_itself)]
        .map(|(name, addresses)| pre_stop(folder.path(), name, addresses));
    for process in &mut waiting {
        wait_until(&format!("{} to tell that it waits", process.name), async || {
            assert!(process.is_running(), "{}", process.log());
            let log = process.log();
            if log.contains("broker 1 is not safe to restart") { Ok(()) } else { Err(log) }
        })
        .await;
    }
    cluster.restart(2);
    for process in &mut waiting {
        assert_eq!(process.ended().await.code(), Some(0), "{}", process.log());
        assert!(process.log().contains("broker 1 is safe to restart"), "{}", process.log());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_one_of_two_simultaneous_stops_proceeds() {
    let cluster = Cluster::start_balanced(Spec::new(3, 3).broker("raft.lease", RELAXED_LEASE)).await;
    let [one, other] = [0, 1].map(|node| of_gateway(&cluster, node));
    // Repeats the race until it has a winner. If each request sees the other, both are refused.
    wait_until("one of them to be given its turn", async || {
        let (one, other) = tokio::join!(http(Method::POST, &one), http(Method::POST, &other));
        let may = [one?.json(), other?.json()].map(|reported| reported["safe"] == true);
        assert_ne!(may, [true; 2], "nothing would have a majority");
        if may == [false; 2] { Err("neither may".to_owned()) } else { Ok(()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unknown_state_is_a_risk() {
    let cluster = Cluster::start_balanced(Spec::new(3, 1)).await;
    for node in ["7", "one"] {
        let url = cluster.api(&format!("/cluster/v2/brokers/{node}/restart-risk"));
        let response = http(Method::GET, &url).await.unwrap();
        assert_eq!((response.status.as_u16(), &response.json()["reason"]), (404, &"UNKNOWN_BROKER".into()));
        assert_eq!(response.header("content-type"), Some("application/problem+json"));
    }
    let mut cluster = cluster;
    (0..3).for_each(|node| cluster.kill(node));
    let url = of_gateway(&cluster, 0);
    wait_until("the gateway to know nothing", async || {
        let response = http(Method::GET, &url).await?;
        match response.status.as_u16() {
            503 if response.json()["reason"] == "NOT_KNOWN" => Ok(()),
            _ => Err(response.text()),
        }
    })
    .await;
}
