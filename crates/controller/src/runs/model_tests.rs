//! What a run reports at its end, and how the API shows it.

use super::*;
use crate::runs::plan::tests::{outcome, planned_of, topology};
use crate::runs::response::{self, balance};

fn head() -> RunHead {
    RunHead {
        id: 7,
        started_at: timestamp(SystemTime::UNIX_EPOCH),
        settings: RunSettings::default(),
        fingerprint: "00ff".into(),
        cancel_requested: false,
        finished_at: None,
        result: None,
        results: BTreeMap::new(),
        note: None,
        waiting: None,
    }
}

#[test]
fn outcomes_are_corrected_by_the_final_topology() {
    use PartitionResult::{AlreadyLeader, Cancelled, LeaderChanged, NoLeader, Transferred, Unreachable};
    let skewed = topology(&[(Some(0), Some(1))]);
    // The result and the leader that were reported, the leader now, and what is reported then.
    let table = [
        (Transferred, Some(1), Some(1), None),
        (Transferred, Some(1), Some(0), Some(LeaderChanged)),
        (Transferred, Some(1), None, Some(LeaderChanged)),
        (Cancelled, Some(0), Some(0), None),
        (Cancelled, Some(0), Some(1), Some(AlreadyLeader)),
        (Unreachable, None, Some(0), Some(Unreachable)),
        (Unreachable, Some(0), None, Some(Unreachable)),
        (NoLeader, None, None, None),
        (NoLeader, None, Some(0), Some(LeaderChanged)),
        (NoLeader, None, Some(1), Some(AlreadyLeader)),
        // A leader appeared just when the partition was given up.
        (NoLeader, Some(0), Some(0), Some(LeaderChanged)),
        (NoLeader, Some(0), None, Some(NoLeader)),
    ];
    for (result, reported, now, expected) in table {
        let outcome = Outcome { leader: reported.map(NodeId), ..outcome(result, None) };
        let ended = Transition::Ended(PartitionId(1), outcome);
        let run = Run::assemble(head(), planned_of(&skewed), [ended]);
        let corrected = run.corrections(&topology(&[(now, Some(1))])).pop().map(|(_, outcome)| outcome);
        let name = format!("{result:?}, {reported:?}, {now:?}: {corrected:?}");
        assert_eq!(corrected.as_ref().map(|outcome| outcome.result), expected, "{name}");
        let Some(outcome) = corrected else { continue };
        assert_eq!(outcome.leader, now.map(NodeId), "{name}");
        let reason = match (outcome.result, now) {
            (AlreadyLeader, _) => Some(Reason::AlreadyLeader),
            (LeaderChanged, Some(_)) => Some(Reason::Misplaced),
            (LeaderChanged, None) => Some(Reason::NoLeader),
            _ => None,
        };
        assert_eq!(outcome.reason, reason, "{name}");
    }
}

#[test]
fn a_run_has_the_wire_shape_of_the_cluster_api() {
    let skewed = topology(&[(Some(0), Some(1))]);
    let begun = Transition::Begun(PartitionId(1));
    let run = Run::assemble(head(), planned_of(&skewed), [begun.clone()]);
    let shown = serde_json::to_value(balance(&skewed, Some(&run), None)).unwrap();
    assert_eq!(shown["state"], "BALANCING");
    assert_eq!(shown["partitions"][0]["state"], "TRANSFERRING");
    assert_eq!(shown["lastCompletedRebalance"], serde_json::Value::Null);
    assert_eq!(shown["runningRebalance"]["partitions"][0]["progress"], "TRANSFERRING");
    assert!(shown["runningRebalance"].get("result").is_none());

    let finished = RunHead {
        finished_at: Some(timestamp(SystemTime::UNIX_EPOCH + Duration::from_secs(1))),
        result: Some(RunResult::Completed),
        ..head()
    };
    let ended =
        Transition::Ended(PartitionId(1), outcome(PartitionResult::Transferred, Some(Reason::Misplaced)));
    let run = Run::assemble(finished, planned_of(&skewed), [begun, ended]);
    let expected = serde_json::json!({
        "rebalanceId": 7,
        "startedAt": "1970-01-01T00:00:00.000Z",
        "dryRun": false,
        "cancelRequested": false,
        "partitions": [{
            "partitionId": 1,
            "physicalTenantId": "default",
            "currentLeader": "1",
            "desiredLeader": "1",
            "progress": "COMPLETED",
            "result": "TRANSFERRED",
            "lagEntries": 0,
            "lagBytes": 0,
            "from": "0",
            "to": "1",
            "gapMs": 2.5,
            "phases": {"probeMs": 0.4, "catchUpMs": 12.0, "freezeMs": 1.0, "electionMs": 1.5},
            "reason": "MISPLACED",
            "detail": null,
        }],
        "finishedAt": "1970-01-01T00:00:01.000Z",
        "result": "COMPLETED",
        "policy": "primary",
        "plan": "00ff",
    });
    assert_eq!(serde_json::to_value(response::run(&run)).unwrap(), expected);
    let shown = serde_json::to_value(balance(&skewed, None, Some(&run))).unwrap();
    assert_eq!(
        (shown["state"].as_str(), shown["partitions"][0]["state"].as_str()),
        (Some("UNBALANCED"), Some("UNBALANCED"))
    );
    let by_chance = Topology { priority_election: false, ..skewed };
    let shown = serde_json::to_value(balance(&by_chance, None, None)).unwrap();
    let partition = &shown["partitions"][0];
    assert_eq!((&shown["state"], &partition["desiredLeader"]), (&"BALANCED".into(), &"0".into()), "{shown}");
}

#[test]
fn a_run_by_load_is_marked_by_its_tolerance() {
    let settings = RunSettings { policy: Policy::Load, ..RunSettings::default() };
    let mut stored = serde_json::to_value(&settings).unwrap();
    assert_eq!(stored["policy"], "records");
    let read = |stored: &serde_json::Value| serde_json::from_value::<RunSettings>(stored.clone()).unwrap();
    assert_eq!(read(&stored).plan_request(), settings.plan_request());
    stored.as_object_mut().unwrap().remove("load_tolerance_percent");
    assert_eq!(read(&stored).policy, Policy::Records);
}

#[test]
fn stored_records_keep_their_format() {
    fn round_trip<T: Serialize + serde::de::DeserializeOwned>(stored: &str) {
        let stored: String = stored.split_whitespace().collect();
        assert_eq!(serde_json::to_string(&serde_json::from_str::<T>(&stored).unwrap()).unwrap(), stored);
    }
    round_trip::<ActiveJob>(r#"{"id":1,"owner":"a","beat":9,"cancel_requested":false}"#);
    round_trip::<RunHead>(
        r#"{"id":1,"started_at":"t","settings":{"policy":"even-count","replication_lag_bytes_max":1,
        "replication_timeout":{"secs":10,"nanos":0},"leader_wait_timeout":{"secs":60,"nanos":0},
        "transfer_attempts_max":3,"concurrent_max":4,"partitions":[2],"leaders_per_broker_max":null,
        "targets":{"2":1},"pause_budget":null,"is_drain":false},"fingerprint":"f","cancel_requested":false,
        "finished_at":"t","result":"COMPLETED","results":{"TRANSFERRED":1}}"#,
    );
    round_trip::<PlannedPartition>(
        r#"{"partition":2,"leader":0,"term":4,"desired":1,"candidates":[1],"lag_entries":0,"lag_bytes":0,
        "reason":"MISPLACED","detail":"d","result":null}"#,
    );
    round_trip::<Unchanged>(r#"{"leader":0,"reason":"ALREADY_LEADER","partitions":[1]}"#);
    round_trip::<Vec<Transition>>(
        r#"[{"Next":2},{"Begun":2},{"Ended":[2,{"result":"TRANSFERRED","reason":"MISPLACED","detail":"d",
        "from":0,"to":1,"leader":1,"desired":1,"frozen_us":5,
        "phases":{"probe_us":1,"catch_up_us":2,"freeze_us":3,"election_us":4}}]}]"#,
    );
}
