//! What a run does about leaders that change while it is in progress.

use evenkeel_protocol::internal::v1::step_down_response::Result as StepDown;
use evenkeel_protocol::v1::TopologyResponse;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::fake_cluster::Manner;
use crate::harness::{Harness, finished_run, http, http_with, until};

const RUNS: &str = "/cluster/v2/rebalance";
/// The record that shows that a run's owner is alive.
const ACTIVE: &str = "rebalance/active";

async fn start(harness: &Harness, body: &'static str) -> String {
    let asked = http_with("POST", harness.addresses.api, RUNS, body).await.json();
    format!("{RUNS}/{}", asked["runningRebalance"]["rebalanceId"])
}

fn partition(run: &Value, id: u32) -> &Value {
    run["partitions"].as_array().unwrap().iter().find(|partition| partition["partitionId"] == id).unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_partition_that_balances_itself_is_not_moved() {
    let harness = Harness::start(6).await;
    harness.cluster.kill(0);
    harness.until_topology(|view| !view.brokers[0].reachable).await;
    for partition in [1, 4] {
        harness.cluster.set_leader(partition, Some(2));
        harness.until_leader(partition, Some(2)).await;
    }
    let hold = harness.cluster.hold_step_downs();
    let run = start(&harness, "").await;
    until("the first leader to be asked", async || !harness.cluster.step_downs().is_empty()).await;
    let first = harness.cluster.step_downs()[0].1;
    let second = 5 - first;
    harness.cluster.set_manner(0, Manner::Proper);
    harness.cluster.set_leader(second, Some(0));
    harness.until_leader(second, Some(0)).await;
    hold.cancel();

    let run = finished_run(&harness, &run).await;
    let reported = |id| (partition(&run, id)["result"].clone(), partition(&run, id)["currentLeader"].clone());
    // The first was on its way to the next in line, and gets a second turn because broker 0 is back.
    assert_eq!(reported(first), (json!("TRANSFERRED"), json!("0")), "{run}");
    assert_eq!(reported(second), (json!("ALREADY_LEADER"), json!("0")), "{run}");
    assert_eq!(harness.cluster.step_downs(), [(2, first), (1, first)]);
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_is_named_as_the_target_is_told_so() {
    let harness = Harness::start(3).await;
    let body = r#"{"targets": {"2": 1}}"#;
    http_with("POST", harness.addresses.api, "/cluster/v2/rebalance", body).await;
    assert_eq!(harness.cluster.step_downs(), [(1, 2)]);
    harness.stop().await;
}

/// A run of partitions 2, 5 and 3, in the order of their turns, whose first transfer waits for the token.
async fn held_run(harness: &Harness, body: &'static str) -> (String, CancellationToken) {
    for partition in [2, 5, 3] {
        harness.cluster.set_leader(partition, Some(0));
        harness.until_leader(partition, Some(0)).await;
    }
    let hold = harness.cluster.hold_step_downs();
    let run = start(harness, body).await;
    until("the first leader to be asked", async || !harness.cluster.step_downs().is_empty()).await;
    assert_eq!(harness.cluster.step_downs(), [(0, 2)]);
    (run, hold)
}

#[tokio::test(start_paused = true)]
async fn max_concurrent_is_honoured_in_a_small_cluster() {
    let harness = Harness::start(6).await;
    for partition in [2, 5, 3] {
        harness.cluster.set_leader(partition, Some(0));
        harness.until_leader(partition, Some(0)).await;
    }
    let hold = harness.cluster.hold_step_downs();
    let run = start(&harness, r#"{"maxConcurrent": 2}"#).await;
    until("two transfers to be in flight", async || harness.cluster.step_downs().len() >= 2).await;
    let now = harness.cluster.position(0);
    until("two heartbeats", async || harness.cluster.written_since(now, ACTIVE).len() >= 2).await;
    assert_eq!(harness.cluster.step_downs().len(), 2, "the third waits for a permit");
    hold.cancel();
    assert_eq!(finished_run(&harness, &run).await["result"], "COMPLETED");
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn cancelling_finishes_only_the_transfer_in_flight() {
    let harness = Harness::start(6).await;
    let (run, hold) = held_run(&harness, "").await;
    // One comes to its primary by itself, the other to another broker.
    for partition in [5, 3] {
        harness.cluster.set_leader(partition, Some(1));
        harness.until_leader(partition, Some(1)).await;
    }
    assert_eq!(http("DELETE", harness.addresses.api, RUNS).await.status, 200);
    hold.cancel();

    let run = finished_run(&harness, &run).await;
    let reported = [2, 5, 3].map(|id| {
        let reported = partition(&run, id);
        [&reported["result"], &reported["currentLeader"]].map(|value| value.as_str().unwrap())
    });
    assert_eq!(reported, [["TRANSFERRED", "1"], ["ALREADY_LEADER", "1"], ["CANCELLED", "1"]], "{run}");
    assert_eq!(harness.cluster.step_downs(), [(0, 2)]);
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_cancel_waits_for_the_new_owner() {
    let harness = Harness::start(6).await;
    let (_, _held) = held_run(&harness, "").await;
    let now = harness.cluster.position(0);
    // Until its next heartbeat, this gateway believes that it owns the run.
    until("a heartbeat", async || !harness.cluster.written_since(now, ACTIVE).is_empty()).await;
    let taken_over = |is_cancelled: bool| {
        let active = json!({"id": 1, "owner": "b", "beat": 99, "cancel_requested": is_cancelled});
        harness.cluster.put(0, ACTIVE, active.to_string());
    };
    taken_over(false);
    let api = harness.addresses.api;
    let cancelled = tokio::spawn(async move { http("DELETE", api, RUNS).await });
    let marker = b"rebalance/cancel/00000000000000000001";
    until("the cancel marker to be stored", async || harness.cluster.version(0, marker).is_some()).await;
    let polls = harness.cluster.looked_up(ACTIVE);
    until("a response, or polls for the acknowledgement", async || {
        cancelled.is_finished() || harness.cluster.looked_up(ACTIVE) > polls + 5
    })
    .await;
    assert!(!cancelled.is_finished());
    taken_over(true);
    assert_eq!(cancelled.await.unwrap().status, 200);
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_cancel_during_replanning_sends_nothing() {
    let harness = Harness::start(6).await;
    let (run, hold) = held_run(&harness, "").await;
    // The next best, for which there is no plan yet.
    harness.cluster.set_leader(5, Some(2));
    harness.until_leader(5, Some(2)).await;
    hold.cancel();
    until("its turn to come", async || {
        let run = http("GET", harness.addresses.api, &run).await.json();
        partition(&run, 5)["progress"] == "TRANSFERRING"
    })
    .await;
    assert_eq!(http("DELETE", harness.addresses.api, RUNS).await.status, 200);
    let asked = harness.cluster.step_downs();

    let run = finished_run(&harness, &run).await;
    assert_eq!(harness.cluster.step_downs(), asked, "{run}");
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_pause_cancels_the_run() {
    let harness = Harness::start(6).await;
    let (run, hold) = held_run(&harness, "").await;
    assert_eq!(http("PUT", harness.addresses.api, "/ESCManager/internal/ownership/pause").await.status, 200);
    hold.cancel();

    let run = finished_run(&harness, &run).await;
    let results = [2, 5, 3].map(|id| partition(&run, id)["result"].clone());
    assert_eq!(results, ["TRANSFERRED", "CANCELLED", "CANCELLED"], "{run}");
    assert_eq!([5, 3].map(|id| partition(&run, id)["reason"].clone()), ["PAUSED"; 2], "{run}");
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_target_drained_during_the_run_is_skipped() {
    let harness = Harness::start(6).await;
    let (run, hold) = held_run(&harness, "").await;
    harness.wish_drained(2).await;
    hold.cancel();

    let run = finished_run(&harness, &run).await;
    let reported = [2, 5, 3].map(|id| {
        let reported = partition(&run, id);
        [&reported["result"], &reported["currentLeader"]].map(|value| value.as_str().unwrap())
    });
    assert_eq!(reported, [["TRANSFERRED", "1"], ["TRANSFERRED", "1"], ["ALREADY_LEADER", "0"]], "{run}");
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_leaderless_partition_is_deferred() {
    let harness = Harness::start(6).await;
    let (run, hold) = held_run(&harness, "").await;
    harness.cluster.set_leader(5, None);
    harness.until_leader(5, None).await;
    hold.cancel();
    harness.until_leader(3, Some(2)).await;

    harness.cluster.set_leader(5, Some(0));
    let run = finished_run(&harness, &run).await;
    let results = [2, 5, 3].map(|id| partition(&run, id)["result"].clone());
    assert_eq!(results, ["TRANSFERRED"; 3], "{run}");
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_lost_during_a_transfer_blocks_no_other() {
    // Two thirds of them move, which is more than are in line at a time.
    const PARTITIONS: u32 = 60;
    for is_refused_first in [false, true] {
        let harness = Harness::start(PARTITIONS).await;
        let led_by_first = |view: &TopologyResponse| {
            view.partitions.iter().filter(|partition| partition.leader == Some(0)).count() as u32
        };
        (1..=PARTITIONS).for_each(|partition| harness.cluster.set_leader(partition, Some(0)));
        harness.until_topology(|view| led_by_first(view) == PARTITIONS).await;
        let mut hold = harness.cluster.hold_step_downs();
        let run = start(&harness, "").await;
        until("the first leader to be asked", async || !harness.cluster.step_downs().is_empty()).await;
        let (_, lost) = harness.cluster.step_downs()[0];
        if is_refused_first {
            harness.cluster.refuse_step_downs(lost, Some(StepDown::ReplicationTimedOut));
            std::mem::replace(&mut hold, harness.cluster.hold_step_downs()).cancel();
            until("the next one to be asked", async || harness.cluster.step_downs().len() == 2).await;
            let asked = harness.cluster.position(0);
            // The run's heartbeats are further apart than a partition's attempts.
            until("the first to be in line again", async || {
                harness.cluster.written_since(asked, ACTIVE).len() > 2
            })
            .await;
            harness.cluster.refuse_step_downs(lost, None);
        }
        harness.cluster.set_leader(lost, None);
        harness.until_leader(lost, None).await;
        hold.cancel();
        harness.until_topology(|view| led_by_first(view) == PARTITIONS / 3).await;

        harness.cluster.set_leader(lost, Some(0));
        let run = finished_run(&harness, &run).await;
        assert_eq!(partition(&run, lost)["result"], "TRANSFERRED", "{run}");
        harness.stop().await;
    }
}

/// Returns once the run's journal says that the turns of all these partitions are near.
async fn until_next(harness: &Harness, partitions: &[u32]) {
    until("their turns to be near", async || {
        let written = harness.cluster.written_since(0, "rebalance/journal/");
        let written: Vec<_> = written.iter().map(|entry| String::from_utf8_lossy(entry)).collect();
        let is_next = |id: &u32| written.iter().any(|entry| entry.contains(&format!(r#"{{"Next":{id}}}"#)));
        partitions.iter().all(is_next)
    })
    .await;
}

/// Has the first run taken over. Returns the position from which its new owner writes.
async fn release(harness: &Harness, is_cancelled: bool) -> u64 {
    let active = json!({"id": 1, "owner": "", "beat": 99, "cancel_requested": is_cancelled});
    harness.cluster.put(0, ACTIVE, active.to_string());
    let release = harness.cluster.position(0);
    until("the run to be taken over", async || !harness.cluster.written_since(release, ACTIVE).is_empty())
        .await;
    release
}

/// Has [`held_run`] taken over once partition 5, whose turn is near, has got this leader.
async fn take_over(harness: &Harness, leader: Option<u64>, is_cancelled: bool) {
    until_next(harness, &[5, 3]).await;
    if harness.cluster.leader(5) != leader {
        harness.cluster.set_leader(5, leader);
        harness.until_leader(5, leader).await;
    }
    release(harness, is_cancelled).await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_lost_before_a_takeover_blocks_no_other() {
    let harness = Harness::start(6).await;
    let (run, hold) = held_run(&harness, "").await;
    take_over(&harness, None, false).await;
    hold.cancel();
    harness.until_leader(3, Some(2)).await;

    harness.cluster.set_leader(5, Some(0));
    let run = finished_run(&harness, &run).await;
    assert_eq!(partition(&run, 5)["result"], "TRANSFERRED", "{run}");
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_takeover_continues_to_the_preferred_leader() {
    let harness = Harness::start(6).await;
    let (run, hold) = held_run(&harness, "").await;
    take_over(&harness, Some(2), false).await;
    hold.cancel();

    let run = finished_run(&harness, &run).await;
    let reported = partition(&run, 5);
    let reported = [&run["result"], &reported["result"], &reported["currentLeader"]];
    assert_eq!(reported, ["COMPLETED", "TRANSFERRED", "1"], "{run}");
    assert!(harness.cluster.step_downs().contains(&(2, 5)));
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_takeover_claims_no_election() {
    let harness = Harness::start(6).await;
    let (run, hold) = held_run(&harness, "").await;
    take_over(&harness, Some(2), true).await;
    hold.cancel();

    let run = finished_run(&harness, &run).await;
    let reported = partition(&run, 5);
    let reported = [&run["result"], &reported["result"], &reported["currentLeader"]];
    assert_eq!(reported, ["CANCELLED", "CANCELLED", "2"], "{run}");
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_takeover_claims_no_failover() {
    let harness = Harness::start(6).await;
    let (run, hold) = held_run(&harness, "").await;
    harness.cluster.begin_to_stop(0);
    take_over(&harness, Some(1), false).await;
    hold.cancel();

    let run = finished_run(&harness, &run).await;
    let reported = partition(&run, 5);
    let reported = [&run["result"], &reported["result"], &reported["currentLeader"]];
    assert_eq!(reported, ["COMPLETED", "ALREADY_LEADER", "1"], "{run}");
    harness.stop().await;
}

/// Its leader had been asked by a gateway that has hung since, and the journal says only that its turn was
/// near.
#[tokio::test(start_paused = true)]
async fn a_cancelled_takeover_waits_for_a_transfer_in_flight() {
    let harness = Harness::start(6).await;
    let (run, hold) = held_run(&harness, "").await;
    harness.cluster.refuse_step_downs(5, Some(StepDown::TransferInProgress));
    take_over(&harness, Some(0), true).await;
    hold.cancel();
    let asked = || harness.cluster.step_downs().into_iter().filter(|asked| *asked == (0, 5)).count();
    until("it to be asked whether it is still transferring", async || asked() > 1).await;
    harness.cluster.set_leader(5, Some(1));

    let run = finished_run(&harness, &run).await;
    let reported = partition(&run, 5);
    let reported = [&run["result"], &reported["result"], &reported["currentLeader"]];
    assert_eq!(reported, ["CANCELLED", "TRANSFERRED", "1"], "{run}");
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_takeover_waits_for_all_leaders_together() {
    // Two thirds of them move, which is many more than are in line at a time.
    const PARTITIONS: u32 = 90;
    let harness = Harness::start(PARTITIONS).await;
    (1..=PARTITIONS).for_each(|partition| harness.cluster.set_leader(partition, Some(0)));
    harness.until_topology(|view| view.partitions.iter().all(|shown| shown.leader == Some(0))).await;
    let hold = harness.cluster.hold_step_downs();
    let run = start(&harness, "").await;
    until("the first leader to be asked", async || !harness.cluster.step_downs().is_empty()).await;
    let (_, first) = harness.cluster.step_downs()[0];
    let lost: Vec<u32> = (1..=PARTITIONS).filter(|id| id % 3 != 1 && *id != first).collect();
    lost.iter().for_each(|partition| harness.cluster.set_leader(*partition, None));
    let leaderless = |view: &TopologyResponse| view.partitions.iter().filter(|p| p.leader.is_none()).count();
    harness.until_topology(|view| leaderless(view) == lost.len()).await;
    hold.cancel();
    until_next(&harness, &lost).await;
    let since = release(&harness, true).await;

    let run = finished_run(&harness, &run).await;
    assert_eq!(run["result"], "CANCELLED", "{run}");
    // There are five a second. Waiting for all leaders together takes 3 s; waiting for as many as are in line
    // at a time would take 12.
    let heartbeats = harness.cluster.written_since(since, ACTIVE).len();
    assert!(heartbeats < 40, "{heartbeats}");
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_run_whose_budget_is_spent_waits_for_no_leader() {
    let harness = Harness::start(6).await;
    harness.cluster.set_leader(1, None);
    harness.until_leader(1, None).await;
    let (run, hold) = held_run(&harness, r#"{"pauseBudget": "PT0.001S"}"#).await;
    hold.cancel();
    let run = finished_run(&harness, &run).await;
    for id in [5, 3, 1] {
        let reported = partition(&run, id);
        assert_eq!(
            (&reported["result"], &reported["reason"]),
            (&json!("CANCELLED"), &json!("BUDGET_SPENT")),
            "{run}"
        );
    }
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn retries_end_at_the_freeze_limit() {
    let harness = Harness::start(3).await;
    harness.cluster.set_leader(2, Some(0));
    harness.until_leader(2, Some(0)).await;
    let mut asked = 0;
    // The second is a failure of the target, which gets another turn. Nobody writes then.
    for (failure, times, gap_ms) in
        [(StepDown::PauseFailed, 2, 90.0), (StepDown::TimeoutNowExhausted, 6, 540.0)]
    {
        harness.cluster.refuse_step_downs(2, Some(failure));
        let run = start(&harness, "{}").await;
        let run = finished_run(&harness, &run).await;
        assert_eq!(partition(&run, 2)["gapMs"], json!(gap_ms), "{run}");
        asked += times;
        assert_eq!(harness.cluster.step_downs().len(), asked, "{run}");
    }
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_retry_queues_behind_the_others() {
    let harness = Harness::start(6).await;
    let (run, hold) = held_run(&harness, "{}").await;
    harness.cluster.refuse_step_downs(2, Some(StepDown::ReplicationTimedOut));
    hold.cancel();
    let run = finished_run(&harness, &run).await;
    let reported = [2, 5, 3].map(|id| partition(&run, id)["result"].clone());
    assert_eq!(reported, ["REPLICATION_TIMED_OUT", "TRANSFERRED", "TRANSFERRED"], "{run}");
    assert_eq!(harness.cluster.step_downs().last(), Some(&(0, 2)));
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_hanging_leader_is_abandoned_once_replaced() {
    let harness = Harness::start(3).await;
    harness.cluster.set_leader(2, Some(0));
    harness.until_leader(2, Some(0)).await;
    let _held_until_the_end = harness.cluster.hold_step_downs();
    let run = start(&harness, "").await;
    until("the leader to be asked", async || !harness.cluster.step_downs().is_empty()).await;
    harness.cluster.set_leader(2, Some(1));

    let run = finished_run(&harness, &run).await;
    let reported = partition(&run, 2);
    assert_eq!(
        (&reported["result"], &reported["currentLeader"]),
        (&json!("TRANSFERRED"), &json!("1")),
        "{run}"
    );
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_run_does_not_retry() {
    let harness = Harness::start(3).await;
    harness.cluster.set_leader(2, Some(0));
    harness.until_leader(2, Some(0)).await;
    harness.cluster.refuse_step_downs(2, Some(StepDown::TimeoutNowExhausted));
    let run = start(&harness, r#"{"maxTransferAttempts": 100}"#).await;
    until("the leader to be asked", async || !harness.cluster.step_downs().is_empty()).await;
    assert_eq!(http("DELETE", harness.addresses.api, RUNS).await.status, 200);

    let run = finished_run(&harness, &run).await;
    let (reported, asked) = (partition(&run, 2), harness.cluster.step_downs().len());
    assert_eq!((&run["result"], &reported["result"]), (&json!("CANCELLED"), &json!("CANCELLED")), "{run}");
    assert!(
        reported["detail"].as_str().unwrap().ends_with("not retried because the run was cancelled"),
        "{run}"
    );
    assert!(asked < 100, "asked {asked} times");
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_run_waits_for_a_foreign_transfer() {
    let harness = Harness::start(3).await;
    harness.cluster.set_leader(2, Some(0));
    harness.until_leader(2, Some(0)).await;
    harness.cluster.refuse_step_downs(2, Some(StepDown::TransferInProgress));
    let run = start(&harness, r#"{"maxTransferAttempts": 100}"#).await;
    let asked = || harness.cluster.step_downs().len();
    until("the leader to be asked", async || asked() > 0).await;
    assert_eq!(http("DELETE", harness.addresses.api, RUNS).await.status, 200);
    let before = asked();
    until("it to be asked whether it is still transferring", async || asked() > before + 1).await;
    harness.cluster.set_leader(2, Some(1));

    let run = finished_run(&harness, &run).await;
    let reported = partition(&run, 2);
    assert_eq!(
        (&reported["result"], &reported["currentLeader"]),
        (&json!("TRANSFERRED"), &json!("1")),
        "{run}"
    );
    harness.stop().await;
}

/// Say for a gateway that hangs, and whose run this one has taken over.
#[tokio::test(start_paused = true)]
async fn waiting_for_a_foreign_transfer_is_no_attempt() {
    for is_moved in [true, false] {
        let harness = Harness::start(3).await;
        harness.cluster.set_leader(2, Some(0));
        harness.until_leader(2, Some(0)).await;
        harness.cluster.refuse_step_downs(2, Some(StepDown::TransferInProgress));
        let run = start(&harness, r#"{"maxTransferAttempts": 1}"#).await;
        until("the leader to be asked again", async || harness.cluster.step_downs().len() > 1).await;
        match is_moved {
            true => harness.cluster.set_leader(2, Some(1)),
            false => harness.cluster.refuse_step_downs(2, None),
        }

        let run = finished_run(&harness, &run).await;
        let reported = partition(&run, 2);
        let reported = [&run["result"], &reported["result"], &reported["currentLeader"]];
        assert_eq!(reported, ["COMPLETED", "TRANSFERRED", "1"], "{run}");
        harness.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_unchanged_partition_is_corrected_at_the_end() {
    let harness = Harness::start(3).await;
    harness.cluster.set_leader(2, Some(0));
    harness.until_leader(2, Some(0)).await;
    let hold = harness.cluster.hold_step_downs();
    let run = start(&harness, "").await;
    until("the leader to be asked", async || !harness.cluster.step_downs().is_empty()).await;
    harness.cluster.set_leader(3, Some(1));
    harness.until_leader(3, Some(1)).await;
    hold.cancel();

    let run = finished_run(&harness, &run).await;
    assert_eq!(run["result"], "FAILED", "{run}");
    assert_eq!(partition(&run, 2)["result"], "TRANSFERRED", "{run}");
    let corrected = partition(&run, 3);
    assert_eq!(
        (&corrected["result"], &corrected["currentLeader"], &corrected["desiredLeader"]),
        (&json!("LEADER_CHANGED"), &json!("1"), &json!("2")),
        "{run}"
    );
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_run_ends_despite_constant_leader_changes() {
    let harness = Harness::start(3).await;
    harness.cluster.kill(0);
    harness.until_topology(|view| !view.brokers[0].reachable).await;
    let lead = async |leader| {
        let before = harness.topology().await.partitions[0].epoch;
        harness.cluster.set_leader(1, Some(leader));
        // Any new leader will do: the run may replace this one before the test has seen it.
        let is_new = |view: &TopologyResponse| {
            view.partitions[0].leader.is_some() && view.partitions[0].epoch != before
        };
        harness.until_topology(is_new).await;
    };
    lead(1).await;
    // Every plan of the run may fall between two leaders. It then ends at this timeout, which by default is
    // as long as the test's.
    let run = start(&harness, r#"{"leaderWaitTimeout": "PT15S"}"#).await;
    until("the run to end", async || {
        lead(3 - harness.cluster.leader(1).unwrap()).await;
        http("GET", harness.addresses.api, &run).await.json().get("finishedAt").is_some()
    })
    .await;
    harness.stop().await;
}
