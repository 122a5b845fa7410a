//! Cisco ESC's ownership routes.

use std::time::Duration;

use evenkeel_protocol::internal::v1::step_down_response::Result as StepDown;
use serde_json::{Value, json};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::harness::{Harness, HttpAnswer, PATIENCE, http, http_with, until};

const REBALANCE: &str = "/ESCManager/internal/ownership/rebalance";

async fn rebalance(harness: &Harness) -> HttpAnswer {
    http("PUT", harness.addresses.api, REBALANCE).await
}

async fn put(harness: &Harness, what: &str) -> HttpAnswer {
    http("PUT", harness.addresses.api, &format!("/ESCManager/internal/ownership/{what}")).await
}

async fn ownership(harness: &Harness) -> Value {
    http("GET", harness.addresses.api, "/ESCManager/internal/ownership").await.json()
}

/// Twelve partitions of 50 records, six on each of the brokers 0 and 1.
async fn the_example() -> Harness {
    as_the_example(Harness::start(12).await).await
}

async fn as_the_example(harness: Harness) -> Harness {
    for partition in 1..=12 {
        harness.cluster.tell_records(partition, 50);
        harness.cluster.set_leader(partition, Some(u64::from(partition) % 2));
    }
    until_owned(&harness, [300, 300, 0]).await;
    harness
}

/// Returns once the gateway knows that the brokers own this many records.
async fn until_owned(harness: &Harness, records: [u64; 3]) {
    until("the brokers to own that", async || {
        let shown = ownership(harness).await;
        let brokers = shown["brokers"].as_array().unwrap();
        brokers.iter().map(|broker| broker["records"].as_u64().unwrap()).eq(records)
    })
    .await;
}

/// A rebalance whose first owner has been asked, and does not answer until the token is cancelled.
async fn begun(harness: &Harness) -> (JoinHandle<HttpAnswer>, CancellationToken) {
    let hold = harness.cluster.hold_step_downs();
    let api = harness.addresses.api;
    let asked = tokio::spawn(async move { http("PUT", api, REBALANCE).await });
    until("an owner to be asked", async || !harness.cluster.step_downs().is_empty()).await;
    (asked, hold)
}

/// Checks that one of the example's four partitions that should move has moved.
#[track_caller]
fn assert_one_moved(answer: &HttpAnswer) {
    let body = answer.json();
    assert_eq!(answer.status, 200, "{body}");
    let sum = |field: &str| -> u64 {
        body.as_object().unwrap().values().map(|account| account[field].as_u64().unwrap()).sum()
    };
    assert_eq!([sum("requested_unload_count"), sum("accepted_unload_count")], [200, 50], "{body}");
}

fn account(previous: u64, requested: u64, accepted: u64, current: u64) -> Value {
    json!({
        "previous_configs_count": previous, "requested_unload_count": requested,
        "accepted_unload_count": accepted, "current_configs_count": current,
    })
}

#[track_caller]
fn assert_refused(answer: &HttpAnswer, code: u16, says: &str) {
    let body = answer.json();
    assert_eq!(answer.status, code, "{body}");
    assert_eq!(body.as_object().unwrap().len(), 1, "{body}");
    let error = body["error"].as_object().unwrap();
    assert_eq!(error.len(), 2, "{body}");
    assert_eq!(error["error_code"], code, "{body}");
    assert!(error["error_message"].as_str().unwrap().contains(says), "{body}");
}

#[tokio::test(start_paused = true)]
async fn escs_example_balances_in_one_call() {
    let harness = the_example().await;
    let answer = rebalance(&harness).await;
    let expected = json!({
        "uuid-0": account(300, 100, 100, 200),
        "uuid-1": account(300, 100, 100, 200),
        "uuid-2": account(0, 0, 0, 200),
    });
    assert_eq!((answer.status, answer.json()), (200, expected));
    assert_eq!(harness.cluster.step_downs().len(), 4);
    let again = rebalance(&harness).await;
    assert_eq!((again.status, again.json()), (200, json!({"message": "No configs found for rebalance."})));
    assert_eq!(harness.cluster.step_downs().len(), 4, "nothing more was asked for");
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn the_next_call_retries_a_failed_move() {
    let harness = the_example().await;
    for partition in [2, 4, 6, 8, 10, 12] {
        harness.cluster.refuse_step_downs(partition, Some(StepDown::LagTooHigh));
    }
    let expected = json!({
        "uuid-0": account(300, 100, 0, 300),
        "uuid-1": account(300, 100, 100, 200),
        "uuid-2": account(0, 0, 0, 100),
    });
    assert_eq!(rebalance(&harness).await.json(), expected);
    for partition in [2, 4, 6, 8, 10, 12] {
        harness.cluster.refuse_step_downs(partition, None);
    }
    let expected = json!({
        "uuid-0": account(300, 100, 100, 200),
        "uuid-1": account(200, 0, 0, 200),
        "uuid-2": account(100, 0, 0, 200),
    });
    assert_eq!(rebalance(&harness).await.json(), expected);
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_blocked_move_is_requested_without_a_run() {
    let harness = the_example().await;
    harness.cluster.set_lag(2, 9 << 20);
    let expected = json!({
        "uuid-0": account(300, 100, 0, 300),
        "uuid-1": account(300, 100, 0, 300),
        "uuid-2": account(0, 0, 0, 0),
    });
    assert_eq!(rebalance(&harness).await.json(), expected);
    let history = http("GET", harness.addresses.api, "/cluster/v2/rebalance/history").await.json();
    assert_eq!(history, json!({"rebalances": []}));
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_brief_blocker_is_waited_for() {
    let harness = the_example().await;
    harness.cluster.set_lag(2, 9 << 20);
    let (api, before) = (harness.addresses.api, harness.cluster.looked_up("ownership"));
    let asked = tokio::spawn(async move { http("PUT", api, REBALANCE).await });
    until("the request to be looked at", async || harness.cluster.looked_up("ownership") > before).await;
    harness.cluster.set_lag(2, 0);
    let expected = json!({
        "uuid-0": account(300, 100, 100, 200),
        "uuid-1": account(300, 100, 100, 200),
        "uuid-2": account(0, 0, 0, 200),
    });
    assert_eq!(asked.await.unwrap().json(), expected);
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn pause_and_resume_are_idempotent() {
    let harness = the_example().await;
    for _ in 0..2 {
        let answer = put(&harness, "pause").await;
        assert_eq!((answer.status, answer.json()), (200, json!({"paused": true})));
        assert_refused(&rebalance(&harness).await, 409, "paused");
    }
    let shown = ownership(&harness).await;
    assert_eq!(shown["paused"], true);
    let first = json!({"uuid": "uuid-0", "node_id": 0, "records": 300, "partitions_led": 6, "healthy": true});
    assert_eq!(shown["brokers"][0], first);
    // Paused comes before the failover, unless the system group takes longer to say so than a refusal may.
    harness.cluster.set_leader(1, None);
    harness.until_leader(1, None).await;
    until("a refusal that names the pause", async || {
        let answer = rebalance(&harness).await;
        assert_refused(&answer, 409, "");
        answer.json().to_string().contains("paused")
    })
    .await;
    for _ in 0..2 {
        assert_eq!(put(&harness, "resume").await.json(), json!({"paused": false}));
    }
    assert_refused(&rebalance(&harness).await, 409, "failover is under way (partition 1");
    assert!(harness.cluster.step_downs().is_empty());
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_rewritten_ownership_record_is_no_pause() {
    for (paused, status) in [(false, 200), (true, 409)] {
        let harness = the_example().await;
        harness.cluster.overtake("ownership", format!(r#"{{"paused": {paused}}}"#));
        let answer = rebalance(&harness).await;
        assert_eq!(answer.status, status, "{}", answer.json());
        harness.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn hanging_owners_are_abandoned_once_replaced() {
    let harness = the_example().await;
    let (asked, _held_until_the_end) = begun(&harness).await;
    (1..=12).for_each(|partition| harness.cluster.set_leader(partition, Some(2)));
    let answer = tokio::time::timeout(PATIENCE, asked).await.unwrap().unwrap();
    let expected = json!({
        "uuid-0": account(300, 100, 100, 0),
        "uuid-1": account(300, 100, 100, 0),
        "uuid-2": account(0, 0, 0, 600),
    });
    assert_eq!((answer.status, answer.json()), (200, expected));
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_failover_refuses() {
    let harness = the_example().await;
    harness.cluster.set_leader(0, None);
    let refused = async {
        loop {
            // Nothing is refused until the gateway has heard of it.
            let asked = Instant::now();
            let answer = rebalance(&harness).await;
            if answer.status != 200 {
                return (answer, asked.elapsed());
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let (answer, took) = tokio::time::timeout(PATIENCE, refused).await.unwrap();
    assert_refused(&answer, 409, "failover is under way (the system group");
    println!("refused in {took:?}");
    assert!(ownership(&harness).await["paused"].is_null(), "nobody can tell");
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_is_catching_up_refuses() {
    let harness = the_example().await;
    harness.cluster.set_catching_up(5, true);
    assert_refused(&rebalance(&harness).await, 409, "failover is under way (partition 5");
    assert!(harness.cluster.step_downs().is_empty());
    harness.cluster.set_catching_up(5, false);
    assert_eq!(rebalance(&harness).await.status, 200);
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn fewer_than_two_healthy_brokers_refuse() {
    let harness = the_example().await;
    harness.cluster.kill(1);
    harness.cluster.kill(2);
    harness.until_topology(|view| view.brokers.iter().filter(|broker| broker.reachable).count() == 1).await;
    assert_refused(&rebalance(&harness).await, 503, "less than two healthy ESC nodes (1 of 3)");
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_stand_alone_cluster_refuses_whatever_else_is_wrong() {
    let harness = the_example().await;
    harness.cluster.kill(1);
    harness.cluster.kill(2);
    harness.until_topology(|view| view.brokers.iter().filter(|broker| broker.reachable).count() == 1).await;
    harness.cluster.tell_cluster_size(1);
    harness.until_topology(|view| view.cluster_size == 1).await;
    harness.cluster.set_leader(1, None);
    assert_refused(&rebalance(&harness).await, 501, "standalone");
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_rebalance_outlives_its_client_and_refuses_another() {
    let harness = the_example().await;
    let (first, hold) = begun(&harness).await;
    assert_refused(&rebalance(&harness).await, 409, "a rebalance is running");
    first.abort();
    hold.cancel();
    until_owned(&harness, [200, 200, 200]).await;
    until("another one to be possible", async || rebalance(&harness).await.status == 200).await;
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_concurrent_rebalance_is_refused_before_planning() {
    let harness = the_example().await;
    let (one, other) = tokio::join!(rebalance(&harness), rebalance(&harness));
    let mut codes = [one.status, other.status];
    codes.sort_unstable();
    assert_eq!(codes, [200, 409]);
    // A request that has a plan takes an id for its run, and then finds another run active.
    assert_eq!(harness.cluster.version(0, b"rebalance/last-id"), Some(1));
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_broker_that_is_drained_meanwhile_is_given_nothing_more() {
    let harness = the_example().await;
    let (asked, hold) = begun(&harness).await;
    harness.wish_drained(2).await;
    hold.cancel();
    assert_one_moved(&asked.await.unwrap());
    // What it was given before is moved away from it again.
    let asked = harness.cluster.step_downs().into_iter().filter(|(owner, _)| *owner != 2);
    assert_eq!(asked.count(), 1);
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_pause_cancels_the_rebalance() {
    let harness = the_example().await;
    let (asked, hold) = begun(&harness).await;
    assert_eq!(put(&harness, "pause").await.status, 200);
    hold.cancel();
    assert_one_moved(&asked.await.unwrap());
    assert_eq!(harness.cluster.step_downs().len(), 1);
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_stopping_gateway_cancels_the_rebalance_and_responds() {
    let harness = the_example().await;
    let (asked, hold) = begun(&harness).await;
    let (cluster, monitoring) = (harness.cluster.clone(), harness.addresses.monitoring);
    let reported = async {
        until("the gateway to stop", async || {
            http("GET", monitoring, "/actuator/health/readiness").await.status == 503
        })
        .await;
        hold.cancel();
        asked.await.unwrap()
    };
    let (answer, ()) = tokio::join!(reported, harness.stop());
    assert_one_moved(&answer);
    assert_eq!(cluster.step_downs().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_rebalance_through_another_gateway_refuses() {
    let harness = the_example().await;
    let run = r#"{"id": 3, "owner": "b", "beat": 1, "cancel_requested": false}"#;
    harness.cluster.put(0, "rebalance/active", run);
    for _ in 0..2 {
        assert_refused(&rebalance(&harness).await, 409, "(run 3)");
    }
    assert!(harness.cluster.step_downs().is_empty());
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn the_run_has_only_the_earmarked_partitions() {
    let harness = the_example().await;
    let answer = rebalance(&harness).await;
    let run = http("GET", harness.addresses.api, answer.header("location").unwrap()).await.json();
    let moved = run["partitions"].as_array().unwrap().iter().map(|partition| {
        let reported = [&partition["result"], &partition["currentLeader"], &partition["desiredLeader"]];
        reported.map(|value| value.as_str().unwrap().to_owned())
    });
    assert_eq!((&run["result"], &run["policy"]), (&json!("COMPLETED"), &json!("records")), "{run}");
    assert_eq!(moved.collect::<Vec<_>>(), [["TRANSFERRED", "2", "2"]; 4], "{run}");
    until("the audit to name it", async || {
        let audit = http("GET", harness.addresses.api, "/cluster/v2/audit").await.json();
        let newest = &audit["entries"][0];
        (&newest["action"], &newest["rebalanceId"]) == (&json!("ownership-rebalance"), &run["rebalanceId"])
    })
    .await;
    harness.stop().await;
}

/// A gateway that rebalances by itself.
async fn automatic(partitions: u32) -> Harness {
    Harness::with_options(partitions, |options| {
        let automatic = json!({"automatic": "when-idle", "idle_window": "1s", "interval": "1s"});
        options.rebalance = serde_json::from_value(automatic).unwrap();
    })
    .await
}

async fn until_runs_ended(harness: &Harness, count: usize) {
    until("automatic runs to end", async || {
        let history = http("GET", harness.addresses.api, "/cluster/v2/rebalance/history").await.json();
        let runs = history["rebalances"].as_array().unwrap();
        runs.len() == count && runs.iter().all(|run| run["finishedAt"].is_string())
    })
    .await;
}

/// How often leaders of these partitions were asked to transfer.
fn asked(harness: &Harness, partitions: &[u32]) -> usize {
    harness.cluster.step_downs().iter().filter(|(_, partition)| partitions.contains(partition)).count()
}

#[tokio::test(start_paused = true)]
async fn a_failed_move_cools_down() {
    let harness = automatic(3).await;
    harness.cluster.refuse_step_downs(2, Some(StepDown::ReplicationTimedOut));
    harness.cluster.set_leader(2, Some(0));
    until_runs_ended(&harness, 1).await;
    let before = asked(&harness, &[2]);
    assert!(before > 0);
    // If another partition has to move, a round starts a run again.
    harness.cluster.set_leader(3, Some(0));
    until_runs_ended(&harness, 2).await;
    assert_eq!((harness.cluster.leader(3), asked(&harness, &[2])), (Some(2), before));
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_move_cools_down() {
    let harness = automatic(3).await;
    // Both should be in the first run.
    put(&harness, "pause").await;
    for partition in [2, 3] {
        harness.cluster.set_leader(partition, Some(0));
        harness.until_leader(partition, Some(0)).await;
    }
    let hold = harness.cluster.hold_step_downs();
    put(&harness, "resume").await;
    until("the first leader to be asked", async || !harness.cluster.step_downs().is_empty()).await;
    let left = 5 - harness.cluster.step_downs()[0].1;
    assert_eq!(http("DELETE", harness.addresses.api, "/cluster/v2/rebalance").await.status, 200);
    hold.cancel();
    until_runs_ended(&harness, 1).await;
    // If another partition has to move, a round starts a run again.
    harness.cluster.set_leader(1, Some(1));
    until_runs_ended(&harness, 2).await;
    assert_eq!((harness.cluster.leader(1), asked(&harness, &[left])), (Some(0), 0));
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn an_operators_moves_begin_no_cool_down() {
    let harness = automatic(6).await;
    let api = harness.addresses.api;
    let is_home = |partition: u32| harness.cluster.leader(partition) == Some(u64::from(partition - 1) % 3);
    // Each move takes other partitions, because the automatic run that undoes it begins a cool-down.
    assert_eq!(http("PUT", api, "/cluster/v2/brokers/1/drain").await.status, 200);
    until_runs_ended(&harness, 1).await;
    assert!(!is_home(2) && !is_home(5));
    assert_eq!(http("DELETE", api, "/cluster/v2/brokers/1/drain").await.status, 200);
    until_runs_ended(&harness, 2).await;
    assert!(is_home(2) && is_home(5));

    http_with("POST", api, "/cluster/v2/rebalance", r#"{"targets": {"3": 0}}"#).await;
    until_runs_ended(&harness, 4).await;
    assert_eq!((is_home(3), asked(&harness, &[3])), (true, 2));

    for partition in [1, 4] {
        harness.cluster.tell_records(partition, 50);
    }
    until_owned(&harness, [100, 0, 0]).await;
    assert_eq!(rebalance(&harness).await.json()["uuid-0"], account(100, 50, 50, 50));
    until_runs_ended(&harness, 6).await;
    assert_eq!((is_home(1), is_home(4), asked(&harness, &[1, 4])), (true, true, 2));
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn health_says_when_a_cool_down_holds_leaders_back() {
    let harness = automatic(3).await;
    let api = harness.addresses.api;
    harness.cluster.set_leader(2, Some(0));
    until_runs_ended(&harness, 1).await;
    // Only partition 2 cools down, and the pause keeps partition 3 misplaced.
    put(&harness, "pause").await;
    for partition in [2, 3] {
        harness.cluster.set_leader(partition, Some(0));
        harness.until_leader(partition, Some(0)).await;
    }
    let says = async |text: &str| {
        until(text, async || {
            http("GET", api, "/v1/health").await.json()["verdict"].as_str().unwrap().contains(text)
        })
        .await;
    };
    says("2 of 3 leaders are not the preferred ones, and automatic rebalancing holds 1 back until").await;
    put(&harness, "resume").await;
    until_runs_ended(&harness, 2).await;
    assert_eq!([2, 3].map(|partition| harness.cluster.leader(partition)), [Some(0), Some(2)]);
    says("holds 1 back until rebalance.cool_down has passed: run `evenkeel rebalance`").await;
    http("POST", api, "/cluster/v2/rebalance").await;
    says("balanced: 1/1/1").await;
    harness.stop().await;
}

#[tokio::test]
async fn ownership_rebalances_are_counted_by_outcome() {
    let harness = as_the_example(Harness::on_sockets(12).await).await;
    for outcome in ["completed", "nothing", "refused_paused"] {
        if outcome == "refused_paused" {
            put(&harness, "pause").await;
        }
        let series = format!("evenkeel_ownership_rebalances_total{{outcome=\"{outcome}\"}}");
        let before = harness.metric(&series).await;
        rebalance(&harness).await;
        assert!(harness.metric(&series).await > before, "{series}");
    }
    harness.stop().await;
}
