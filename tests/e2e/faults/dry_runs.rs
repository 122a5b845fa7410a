//! What a dry run says is what a run does.

use std::collections::BTreeMap;

use evenkeel_harness::{
    Cluster, RELAXED_LEASE, RELAXED_PROBE_TIMEOUT, RebalanceApi, Spec, partition_of as reported_for, pending,
    wait_until,
};
use evenkeel_protocol::partition_of;
use serde_json::{Value, json};

/// Results that a busy machine alone may cause: a leader that is silent for a moment, or a transfer that
/// takes longer than writes may wait.
const SPURIOUS_RESULTS: [&str; 4] =
    ["NO_RESPONSE", "PAUSE_FAILED", "REPLICATION_TIMED_OUT", "TIMEOUT_NOW_EXHAUSTED"];

/// For each partition: the result, who should lead, from whom to whom, the reason, and the lag that the plan
/// saw.
type Report = BTreeMap<u64, [Value; 7]>;

/// What `shown` says about every partition of `run`. A planned move counts as one that was made.
fn reported(shown: &Value, run: &Value) -> Report {
    let partitions = run["partitions"].as_array().unwrap().iter();
    let reported = |partition: &Value| {
        let id = partition["partitionId"].as_u64().unwrap();
        let reported = reported_for(shown, u32::try_from(id).unwrap());
        let result =
            if reported["result"].is_null() { json!("TRANSFERRED") } else { reported["result"].clone() };
        let rest = ["desiredLeader", "from", "to", "reason", "lagEntries", "lagBytes"];
        let [desired, from, to, reason, entries, bytes] = rest.map(|field| reported[field].clone());
        (id, [result, desired, from, to, reason, entries, bytes])
    };
    partitions.map(reported).collect()
}

/// Makes a dry run and then a run of the same request, and returns what both report.
/// Returns an error if either had a spurious result.
async fn planned_and_run(api: &RebalanceApi, body: &Value) -> Result<(Report, Report, Value), String> {
    let planned = api.dry_run(body).await;
    let run = api.run_to_the_end(body).await;
    let (planned, done) = (reported(&planned, &run), reported(&run, &run));
    let spurious = |reported: &[Value; 7]| SPURIOUS_RESULTS.iter().any(|result| reported[0] == *result);
    if planned.values().chain(done.values()).any(spurious) {
        return Err(format!("{planned:?}\n{run}"));
    }
    Ok((planned, done, run))
}

/// The results of the partitions that were not already balanced.
fn results(reported: &Report) -> Vec<(u64, &str)> {
    let results = reported.iter().map(|(partition, reported)| (*partition, reported[0].as_str().unwrap()));
    results.filter(|(_, result)| *result != "ALREADY_LEADER").collect()
}

/// What kept each partition from moving, or why it moved.
fn reasons(reported: &Report) -> Vec<&Value> {
    reported.values().map(|reported| &reported[4]).collect()
}

/// Writes this many values of 1 KiB to a partition.
async fn write_to(cluster: &Cluster, partition: u32, values: usize) {
    let client = cluster.client();
    let partitions = cluster.spec.partitions;
    let of_partition = |key: &String| partition_of(key.as_bytes(), partitions).0 == partition;
    let keys = (0..).map(|i| format!("k{i}")).filter(of_partition).take(values);
    let writes = keys.map(|key| client.put(key, "v".repeat(1024), None));
    futures::future::try_join_all(writes).await.unwrap();
}

/// The preferred leaders of partitions 1 to 8 are brokers 0, 1, 2, 3, 0, 1, 2, 3. Broker 3 is down.
#[tokio::test(flavor = "multi_thread")]
async fn a_dry_run_matches_the_run_with_a_broker_down() {
    let spec = Spec::new(4, 8)
        .broker("raft.lease", RELAXED_LEASE)
        .broker("transfer.probe_timeout", RELAXED_PROBE_TIMEOUT);
    let mut cluster = Cluster::start_balanced(spec).await;
    let api = cluster.rebalance_api(0);
    cluster.stop(3).await;
    cluster.wait_until_failed_over(3).await;

    // Partition 4 ranks brokers 3, 0, 1, and partition 8 ranks brokers 3, 1, 0. One is led by the best
    // broker that is left, the other by the worst.
    for (partition, to) in [(1, 1), (4, 0), (5, 0), (8, 0)] {
        cluster.give(partition, to).await;
    }
    let plan = wait_until("every follower that is left to be known as caught up", async || {
        let planned = api.dry_run(&json!({})).await;
        if pending(&planned) == [1, 8] { Ok(planned["plan"].clone()) } else { Err(planned.to_string()) }
    })
    .await;
    let (planned, done, run) = planned_and_run(&api, &json!({})).await.unwrap();
    assert_eq!(run["plan"], plan, "{run}");
    assert_eq!(planned, done, "{run}");
    let expected = [(1, "TRANSFERRED"), (4, "UNREACHABLE"), (8, "TRANSFERRED")];
    assert_eq!((done.len(), results(&done)), (8, expected.to_vec()), "{run}");
    assert_eq!(reported_for(&run, 8)["to"], "1", "the next best: {run}");

    // Once more: only what cannot be done is left.
    let again = async |body: Value| planned_and_run(&api, &body).await.unwrap();
    let (planned, done, run) = again(json!({})).await;
    assert_eq!(planned, done, "{run}");
    assert_eq!(results(&done), [(4, "UNREACHABLE"), (8, "UNREACHABLE")], "{run}");

    // If a request names the target, the partition is skipped because of that target.
    let named = json!({"targets": {"2": 0, "3": 3, "6": 0}, "partitions": [2, 3, 6, 7]});
    let (planned, done, run) = again(named).await;
    assert_eq!(planned, done, "{run}");
    let expected = [(2, "NOT_MEMBER"), (3, "UNREACHABLE"), (6, "NOT_MEMBER")];
    assert_eq!(results(&done), expected, "{run}");
    assert_eq!((done.len(), &done[&7][0]), (4, &json!("ALREADY_LEADER")), "{run}");
}

/// The leader finds out that the preferred leader hangs, unless the pause is noticed before the run is
/// planned. The run has failed only if it was planned for the broker that hangs.
#[tokio::test(flavor = "multi_thread")]
async fn a_run_reports_the_next_best_when_its_target_hangs() {
    // Broker 0 leads the system group, and is never paused.
    let spec = Spec::new(3, 1).fixed(&[&["1=3", "2=2", "0=1"]]).broker("raft.lease", RELAXED_LEASE);
    let mut cluster = Cluster::start_balanced(spec).await;
    let api = cluster.rebalance_api(0);
    cluster.give(1, 0).await;
    wait_until("both of the others to be known as caught up", async || {
        let planned = api.dry_run(&json!({})).await;
        if pending(&planned) == [1] { Ok(()) } else { Err(planned.to_string()) }
    })
    .await;
    cluster.pause(1);
    let run = api.run_to_the_end(&json!({})).await;
    cluster.resume(1);
    let partition = reported_for(&run, 1);
    assert_eq!(partition["currentLeader"], "2", "{run}");
    let reported = [&run["result"], &partition["result"], &partition["desiredLeader"]];
    if partition["reason"] == "PRIMARY_UNREACHABLE" {
        assert_eq!(reported, ["COMPLETED", "TRANSFERRED", "2"], "{run}");
    } else {
        assert_eq!(reported, ["FAILED", "LEADER_CHANGED", "1"], "{run}");
    }
}

/// A paused process keeps its connections for a second. Until then it may still lead, as far as anybody who
/// is asked knows.
#[tokio::test(flavor = "multi_thread")]
async fn a_dry_run_detects_lagging_and_hung_targets() {
    // Broker 0 leads the system group, and is never paused.
    let layout: [&[&str]; 2] = [&["2=3", "1=2", "0=1"], &["0=3", "1=2", "2=1"]];
    let spec = Spec::new(3, 2).fixed(&layout).broker("raft.lease", RELAXED_LEASE);
    let mut cluster = Cluster::start_balanced(spec).await;
    let api = cluster.rebalance_api(0);
    // Repeats the set-up until both win their race with the detection of the paused broker.
    wait_until("a dry run and a run before the pause is noticed", async || {
        for partition in [1, 2] {
            cluster.give(partition, 1).await;
        }
        wait_until("the primaries to be known as caught up", async || {
            let planned = api.dry_run(&json!({})).await;
            if pending(&planned) == [1, 2] { Ok(()) } else { Err(planned.to_string()) }
        })
        .await;
        cluster.pause(2);
        write_to(&cluster, 1, 40).await;
        let lagging =
            planned_and_run(&api, &json!({"replicationLagThreshold": 1024, "partitions": [1]})).await;
        let hanging = planned_and_run(&api, &json!({})).await;
        cluster.resume(2);
        cluster.wait_until_caught_up(2).await;

        let (planned, done, run) = hanging?;
        // Broker 0 is healthy, but on a busy machine a single attempt may not be enough.
        if [&planned, &done].iter().any(|reported| reported[&2][0] != "TRANSFERRED") {
            return Err(format!("partition 2 was not moved at once: {planned:?}\n{run}"));
        }
        assert_eq!(results(&planned), results(&done), "{planned:?}\n{run}");
        assert_eq!(reasons(&planned), reasons(&done), "{run}");
        assert_eq!(results(&done), [(1, "UNREACHABLE"), (2, "TRANSFERRED")], "{run}");
        let (planned, done, run) = lagging?;
        if results(&done) == [(1, "UNREACHABLE")] {
            return Err(format!("the pause was noticed: {run}"));
        }
        assert_eq!(results(&planned), results(&done), "{planned:?}\n{run}");
        assert_eq!(reasons(&planned), reasons(&done), "{run}");
        assert_eq!(results(&done), [(1, "LAG_TOO_HIGH")], "{run}");
        Ok(())
    })
    .await;
}
