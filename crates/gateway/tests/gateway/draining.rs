//! Draining brokers through the API.

use std::time::Duration;

use serde_json::{Value, json};

use crate::fake_cluster::Manner;
use crate::harness::{Harness, HttpAnswer, finished_run, http, http_with, until};

async fn drain(harness: &Harness, method: &str, node: &str) -> HttpAnswer {
    http(method, harness.addresses.api, &format!("/cluster/v2/brokers/{node}/drain")).await
}

async fn broker(harness: &Harness, node: usize) -> Value {
    http("GET", harness.addresses.api, "/cluster/v2/brokers").await.json()["brokers"][node].clone()
}

/// Returns once the broker is drained or not, as given, and leads this many partitions.
async fn until_leads(harness: &Harness, node: usize, drained: bool, leaders: u64) {
    until("the broker to lead as many as it should", async || {
        let shown = broker(harness, node).await;
        shown["drained"] == drained && shown["leaders"] == leaders
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_drained_broker_leads_nothing_until_undrained_and_rebalanced() {
    let harness = Harness::start(6).await;
    let answer = drain(&harness, "PUT", "1").await;
    let body = answer.json();
    assert_eq!(
        (answer.status, &body["drained"], &body["rebalanceId"]),
        (200, &json!(true), &json!(1)),
        "{body}"
    );
    until_leads(&harness, 1, true, 0).await;
    assert!(harness.cluster.is_drained(1), "the broker was told");

    // Anything that comes to it is moved away again.
    harness.cluster.set_leader(2, Some(1));
    until_leads(&harness, 1, true, 1).await;
    until_leads(&harness, 1, true, 0).await;
    // While that is so, leadership belongs elsewhere.
    let balance = http("GET", harness.addresses.api, "/cluster/v2/rebalance").await.json();
    assert_eq!(balance["state"], "BALANCED", "{balance}");

    let answer = drain(&harness, "DELETE", "1").await;
    assert_eq!((answer.status, &answer.json()["wasDrained"]), (200, &json!(true)));
    until_leads(&harness, 1, false, 0).await;
    assert!(!harness.cluster.is_drained(1));
    http("POST", harness.addresses.monitoring, "/actuator/rebalance").await;
    until_leads(&harness, 1, false, 2).await;
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_drain_works_without_preferred_leaders() {
    let harness = Harness::start(3).await;
    harness.cluster.share_priority();
    harness.until_topology(|view| view.partitions.iter().all(|partition| partition.primary.is_none())).await;
    let answer = drain(&harness, "PUT", "1").await;
    assert_eq!(answer.status, 200, "{}", answer.json());
    until_leads(&harness, 1, true, 0).await;
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn an_undrain_during_the_run_keeps_the_rest() {
    let harness = Harness::start(12).await;
    // Including what it leads in place of others.
    harness.cluster.set_leader(12, Some(1));
    harness.until_leader(12, Some(1)).await;
    let hold = harness.cluster.hold_step_downs();
    let drained = drain(&harness, "PUT", "1").await.json();
    until("the broker to be asked", async || !harness.cluster.step_downs().is_empty()).await;
    assert_eq!(drain(&harness, "DELETE", "1").await.status, 200);
    hold.cancel();

    let run = finished_run(&harness, &format!("/cluster/v2/rebalance/{}", drained["rebalanceId"])).await;
    let partitions = run["partitions"].as_array().unwrap();
    let stayed = partitions.iter().filter(|partition| partition["result"] == "ALREADY_LEADER");
    assert_eq!((&run["result"], stayed.count()), (&json!("COMPLETED"), 4), "{run}");
    assert_eq!(harness.cluster.step_downs().len(), 1, "{run}");
    until_leads(&harness, 1, false, 4).await;
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_stopping_broker_is_no_valid_named_target() {
    let harness = Harness::start(6).await;
    harness.cluster.begin_to_stop(1);
    until("the gateway to know", async || broker(&harness, 1).await["stopping"] == true).await;
    let hold = harness.cluster.hold_step_downs();
    let (api, runs) = (harness.addresses.api, "/cluster/v2/rebalance");
    let answer = http_with("POST", api, runs, r#"{"targets": {"2": 1, "5": 1}}"#).await;
    assert_eq!(answer.status, 202, "{}", answer.json());
    until("the first leader to be asked", async || !harness.cluster.step_downs().is_empty()).await;
    let left = 7 - harness.cluster.step_downs()[0].1;
    assert_eq!(http("DELETE", api, runs).await.status, 200);
    hold.cancel();

    let run = finished_run(&harness, "/cluster/v2/rebalance/1").await;
    assert_eq!(run["partitions"][left as usize - 1]["result"], "CANCELLED", "{run}");
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_lost_drained_flag_is_set_again() {
    let harness = Harness::start(3).await;
    drain(&harness, "PUT", "2").await;
    harness.cluster.forget_drained(2);
    until("the broker to be told", async || harness.cluster.is_drained(2)).await;
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_down_broker_can_be_drained() {
    let harness = Harness::start(3).await;
    harness.cluster.kill(1);
    harness.cluster.set_leader(2, Some(2));
    harness.until_leader(2, Some(2)).await;
    harness.until_topology(|view| !view.brokers[1].reachable).await;
    let state = async || {
        let balance = http("GET", harness.addresses.api, "/cluster/v2/rebalance").await.json();
        balance["state"].as_str().unwrap().to_owned()
    };
    assert_eq!(state().await, "UNBALANCED");
    assert_eq!(drain(&harness, "PUT", "1").await.status, 200);
    assert_eq!(state().await, "BALANCED");
    assert_eq!(drain(&harness, "DELETE", "1").await.status, 200);
    assert_eq!(state().await, "UNBALANCED");
    harness.stop().await;
}

/// Has broker 1 return as it was when it left, without anybody telling it whether it is drained.
async fn return_untold(harness: &Harness) {
    harness.cluster.hear_of_no_drains();
    harness.cluster.set_manner(1, Manner::Proper);
    harness.until_topology(|view| view.brokers[1].reachable).await;
}

/// What became of partition 2, whose primary is broker 1, in the run that has just been requested.
async fn outcome(harness: &Harness, asked: &HttpAnswer) -> [Value; 2] {
    let run = finished_run(harness, asked.header("location").unwrap()).await;
    ["result", "currentLeader"].map(|reported| run["partitions"][1][reported].clone())
}

#[tokio::test(start_paused = true)]
async fn plans_ignore_an_outdated_drained_flag() {
    for is_back_before_the_run in [true, false] {
        let harness = Harness::start(3).await;
        let drained = drain(&harness, "PUT", "1").await.json();
        finished_run(&harness, &format!("/cluster/v2/rebalance/{}", drained["rebalanceId"])).await;
        harness.cluster.kill(1);
        harness.until_topology(|view| !view.brokers[1].reachable).await;
        assert_eq!(drain(&harness, "DELETE", "1").await.status, 200);
        // The run has to move this one in any case.
        harness.cluster.set_leader(3, Some(0));
        harness.until_leader(3, Some(0)).await;

        if is_back_before_the_run {
            return_untold(&harness).await;
        }
        let (hold, before) = (harness.cluster.hold_step_downs(), harness.cluster.step_downs().len());
        let asked = http("POST", harness.addresses.api, "/cluster/v2/rebalance").await;
        until("a leader to be asked", async || harness.cluster.step_downs().len() > before).await;
        if !is_back_before_the_run {
            return_untold(&harness).await;
        }
        hold.cancel();
        assert_eq!(outcome(&harness, &asked).await, ["TRANSFERRED", "1"], "{is_back_before_the_run}");
        harness.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn plans_ignore_a_missing_drained_flag() {
    let harness = Harness::start(3).await;
    harness.cluster.kill(1);
    harness.cluster.set_leader(2, Some(2));
    harness.until_leader(2, Some(2)).await;
    harness.until_topology(|view| !view.brokers[1].reachable).await;
    assert_eq!(drain(&harness, "PUT", "1").await.status, 200);
    return_untold(&harness).await;
    let asked = http("POST", harness.addresses.api, "/cluster/v2/rebalance").await;
    assert_eq!(outcome(&harness, &asked).await, ["ALREADY_LEADER", "2"]);
    harness.stop().await;
}

/// A run is created only if this record is still as it was when it was read.
#[tokio::test(start_paused = true)]
async fn a_drain_conflicts_with_a_concurrent_run() {
    let harness = Harness::start(3).await;
    harness.cluster.set_leader(2, Some(0));
    harness.until_leader(2, Some(0)).await;
    assert_eq!(harness.cluster.version(0, b"ownership"), None);
    let answer = drain(&harness, "PUT", "1").await;
    assert_eq!((answer.status, &answer.json()["rebalanceId"]), (200, &Value::Null), "it leads nothing");
    assert_eq!(harness.cluster.version(0, b"ownership"), Some(1));
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_drain_is_refused_during_an_ownership_rebalance() {
    let harness = Harness::start(12).await;
    for partition in 1..=12 {
        harness.cluster.tell_records(partition, 50);
        harness.cluster.set_leader(partition, Some(u64::from(partition) % 2));
    }
    harness
        .until_topology(|view| {
            view.partitions.iter().all(|led| led.leader == Some(u64::from(led.partition_id) % 2))
        })
        .await;
    let hold = harness.cluster.hold_step_downs();
    let api = harness.addresses.api;
    let rebalanced =
        tokio::spawn(async move { http("PUT", api, "/ESCManager/internal/ownership/rebalance").await });
    until("an owner to be asked", async || !harness.cluster.step_downs().is_empty()).await;

    let answer = drain(&harness, "PUT", "1").await;
    let body = answer.json();
    assert_eq!((answer.status, &body["reason"], &body["rebalanceId"]), (409, &json!("ACTIVE"), &json!(1)));
    assert_eq!(broker(&harness, 1).await["drained"], false);
    hold.cancel();
    assert_eq!(rebalanced.await.unwrap().status, 200);
    assert_eq!(drain(&harness, "PUT", "1").await.status, 200);
    until_leads(&harness, 1, true, 0).await;
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_drain_survives_a_pause() {
    let harness = Harness::start(3).await;
    harness.cluster.take_no_write_after("drained-brokers");
    let paused = async {
        until("the cancel marker to be stored", async || harness.cluster.leader(0).is_none()).await;
        harness.cluster.put(0, "ownership", r#"{"paused": true}"#);
        harness.cluster.set_leader(0, Some(0));
    };
    let (answer, ()) = tokio::join!(drain(&harness, "PUT", "1"), paused);
    for answer in [answer, drain(&harness, "PUT", "1").await] {
        let body = answer.json();
        assert_eq!((answer.status, &body["rebalanceId"]), (200, &Value::Null), "{body}");
    }
    until_leads(&harness, 1, true, 1).await;
    http("PUT", harness.addresses.api, "/ESCManager/internal/ownership/resume").await;
    until_leads(&harness, 1, true, 0).await;
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn concurrent_drains_leave_a_leader() {
    let harness = Harness::start(3).await;
    assert_eq!(drain(&harness, "PUT", "0").await.status, 200);
    until_leads(&harness, 0, true, 0).await;
    until("its run to end", async || {
        let balance = http("GET", harness.addresses.api, "/cluster/v2/rebalance").await.json();
        balance["runningRebalance"].is_null()
    })
    .await;
    let (one, other) = tokio::join!(drain(&harness, "PUT", "1"), drain(&harness, "PUT", "2"));
    let (drained, refused) = if one.status == 200 { (one, other) } else { (other, one) };
    assert_eq!((drained.status, refused.status), (200, 409));
    assert_eq!(refused.json()["reason"], "LAST_BROKER");
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_refused_drain_changes_nothing() {
    let harness = Harness::start(3).await;
    for (node, status, reason) in [("9", 404, "UNKNOWN_BROKER"), ("x", 404, "UNKNOWN_BROKER")] {
        for method in ["PUT", "DELETE"] {
            let answer = drain(&harness, method, node).await;
            assert_eq!(
                (answer.status, &answer.json()["reason"]),
                (status, &json!(reason)),
                "{method} {node}"
            );
        }
    }
    http("PUT", harness.addresses.api, "/ESCManager/internal/ownership/pause").await;
    let answer = drain(&harness, "PUT", "0").await;
    assert_eq!((answer.status, &answer.json()["reason"]), (409, &json!("PAUSED")));
    assert_eq!(broker(&harness, 0).await["drained"], false);
    http("PUT", harness.addresses.api, "/ESCManager/internal/ownership/resume").await;
    for node in ["0", "1"] {
        until("the broker to be drained", async || drain(&harness, "PUT", node).await.status == 200).await;
    }
    until_leads(&harness, 1, true, 0).await;
    let answer = until_not_active(&harness, "2").await;
    assert_eq!((answer.status, &answer.json()["reason"]), (409, &json!("LAST_BROKER")));
    harness.stop().await;
}

/// The answer once no run stands in the way.
async fn until_not_active(harness: &Harness, node: &str) -> HttpAnswer {
    loop {
        let answer = drain(harness, "PUT", node).await;
        if answer.json()["reason"] != "ACTIVE" {
            return answer;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}
