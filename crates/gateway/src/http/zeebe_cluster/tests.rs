//! Tests of the translation, on maps without a cluster.

use evenkeel_api::changes::{Change, ChangeRequest};
use evenkeel_cluster::map::ClusterMap;
use serde_json::{Value, json};

use super::requests::{self, Query};
use super::responses;

/// Each of `groups` lists its brokers, the system group first. Brokers 0 to 2 are active, 3 is waiting.
fn map(groups: &[&[u64]]) -> ClusterMap {
    let broker = |state| json!({"uuid": "", "address": "b:1", "zone": "", "state": state});
    let group = |nodes: &&[u64]| {
        let placed = nodes.iter().zip([3, 2, 1]);
        let replicas: Vec<Value> =
            placed.map(|(node, priority)| json!({"node": node, "priority": priority, "since": 0})).collect();
        json!({"replicas": replicas})
    };
    let map = json!({
        "head": {"version": 5, "cluster_id": "c", "layout": "", "replication_factor": 2, "leader_zones": []},
        "brokers": {"0": broker("active"), "1": broker("active"), "2": broker("active"), "3": broker("waiting")},
        "groups": groups.iter().map(group).collect::<Vec<_>>(),
    });
    serde_json::from_str(&map.to_string()).unwrap()
}

fn even() -> ClusterMap {
    map(&[&[0, 1, 2], &[0, 1], &[1, 2], &[2, 0]])
}

fn request(fields: &str) -> ChangeRequest {
    serde_json::from_str(fields).unwrap()
}

fn translate(map: &ClusterMap, query: &str, body: &str) -> Result<ChangeRequest, String> {
    let uri = format!("/?{query}").parse().unwrap();
    let query = Query::of(&uri, &["force", "replicationFactor"])?;
    let route = if body.starts_with('[') { requests::scale } else { requests::patch };
    route(map, query, body.as_bytes())
}

#[test]
fn scaling_names_only_the_difference() {
    let table = [
        ("", r#"["0", 1, "2", 3]"#, r#"{"add": [3]}"#),
        ("force=false", "[1, 2, 2, 3]", r#"{"add": [3], "remove": [0]}"#),
        ("replicationFactor=3", "[0, 1, 2]", r#"{"replicationFactor": 3}"#),
        ("replicationFactor=2", "[0, 1, 2]", "{}"),
        (
            "",
            r#"{"brokers": {"count": 2, "add": [], "remove": null}, "partitions": null}"#,
            r#"{"remove": [2]}"#,
        ),
        ("", r#"{"brokers": {"add": ["2", 3], "remove": [9]}}"#, r#"{"add": [3]}"#),
        ("", r#"{"partitions": {"count": 3, "replicationFactor": null}}"#, r#"{"partitions": 3}"#),
        ("force=true", "[0, 2]", r#"{"remove": [1], "force": true}"#),
        (
            "force=True",
            r#"{"brokers": {"remove": [1]}, "partitions": {}}"#,
            r#"{"remove": [1], "force": true}"#,
        ),
    ];
    for (query, body, expected) in table {
        assert_eq!(translate(&even(), query, body), Ok(request(expected)), "{query} {body}");
    }
}

#[test]
fn scaling_fills_an_empty_member_and_takes_the_smallest_factor() {
    let admitted = map(&[&[0, 1, 2], &[0, 1], &[1, 0]]);
    assert_eq!(translate(&admitted, "", "[0, 1, 2]"), Ok(request(r#"{"evenOut": true}"#)));
    let forced = map(&[&[0, 1, 2], &[0, 1], &[2]]);
    assert_eq!(translate(&forced, "", "[0, 1, 2]"), Ok(request(r#"{"replicationFactor": 1}"#)));
}

#[test]
fn contradictions_are_refused() {
    let table = [
        ("", "[]", "no broker would be left"),
        ("", r#"["a"]"#, "write a node id"),
        ("", "[-1]", "a node id from 0"),
        ("replicationFactor=0", "[0]", "write a number from 1"),
        ("force=perhaps", "[0]", "write true or false"),
        ("", "", "send a patch"),
        ("", r#"{"partitions": {"count": -6}}"#, "ask for 6"),
        ("", r#"{"partitions": {"count": 4.5}}"#, "ask for 6"),
        ("", r#"{"dryRun": true}"#, "unknown field"),
        ("", r#"{"brokers": {"count": 0}}"#, "no broker would be left"),
        ("", r#"{"brokers": {"count": 4, "add": [3]}}"#, "cannot be combined"),
        ("", r#"{"brokers": {"add": [3], "remove": ["3"]}}"#, "name it once"),
        ("", r#"{"brokers": {"zone": "a"}}"#, "cluster.zone"),
        ("force=true", "[0, 3]", "broker 3 is not a member"),
        ("force=true&replicationFactor=2", "[0, 1]", "leave replicationFactor out"),
        ("force=true", r#"{"brokers": {"remove": []}}"#, "give brokers.remove"),
        ("force=true", r#"{"brokers": {"remove": [1], "add": [3]}}"#, "nothing else"),
        ("force=true", r#"{"brokers": {"remove": [1]}, "partitions": {"count": 3}}"#, "nothing else"),
        ("force=true", r#"{"brokers": {"remove": [0, 1, 2]}}"#, "must survive"),
    ];
    for (query, body, cause) in table {
        let refusal = translate(&even(), query, body).unwrap_err();
        assert!(refusal.contains(cause), "{query} {body}: {refusal}");
    }
}

#[test]
fn single_steps_touch_one_broker() {
    let map = even();
    assert_eq!(requests::admit(&map, "3", b""), Ok(request(r#"{"add": [3], "keepReplicas": true}"#)));
    assert_eq!(requests::admit(&map, "2", b"{}"), Ok(request(r#"{"keepReplicas": true}"#)));
    assert!(requests::admit(&map, "3", br#"{"dryRun": true}"#).unwrap_err().contains("takes no body"));
    assert!(requests::retire(&map, "3", b"").unwrap_err().contains("not a member"));
    let joins = request(r#"{"moves": [{"partitionId": 1, "to": 2, "priority": 0}]}"#);
    assert_eq!(requests::join(&map, "2", "1", b""), Ok(joins));
    assert!(
        requests::leave(&map, "2", "0", b"").unwrap_err().contains("from 1 to 3"),
        "the system group is hidden"
    );
}

#[test]
fn a_move_is_a_join_and_a_leave() {
    let moved = |partition, state| json!({"partitionId": partition, "from": 0, "to": 3, "priority": 3, "state": state, "bytes": 0, "bytesDone": 0});
    let change = json!({
        "id": 4, "status": "RUNNING", "summary": "", "request": {"add": [3], "remove": [0]}, "requestedBy": "",
        "copies": 3, "copiesDone": 2, "bytes": 0, "bytesDone": 0, "warnings": [],
        "moves": [moved(0, "DONE"), moved(1, "DONE"), moved(3, "COPYING")],
        "priorities": [{"partitionId": 2, "nodeId": 2, "priority": 7}],
    });
    let change: Change = serde_json::from_value(change).unwrap();
    let plan = json!(responses::plan(&even(), &change));
    let step = |step: &Value| {
        format!("{} {} {}", step["operation"].as_str().unwrap(), step["brokerId"], step["partitionId"])
    };
    let steps: Vec<String> = plan["plannedChanges"].as_array().unwrap().iter().map(step).collect();
    let expected = [
        "BROKER_ADD 3 null",
        "PARTITION_JOIN 3 1",
        "PARTITION_LEAVE 0 1",
        "PARTITION_RECONFIGURE_PRIORITY 2 2",
        "PARTITION_JOIN 3 3",
        "PARTITION_LEAVE 0 3",
        "BROKER_REMOVE 0 null",
    ];
    assert_eq!(steps, expected);
    let ids =
        |brokers: &Value| json!(brokers.as_array().unwrap().iter().map(|b| &b["id"]).collect::<Vec<_>>());
    assert_eq!(
        (ids(&plan["currentTopology"]), ids(&plan["expectedTopology"])),
        (json!([0, 1, 2]), json!([1, 2, 3]))
    );
    let held = |id, priority| json!({"id": id, "state": "ACTIVE", "priority": priority});
    assert_eq!(plan["expectedTopology"][1]["partitions"], json!([held(2, 7), held(3, 3)]));
    assert_eq!(plan["expectedTopology"][2]["partitions"], json!([held(1, 3), held(3, 3)]));
    let pending = responses::cluster(&even(), &[change]).pending_change.unwrap();
    assert_eq!((pending.completed.len(), pending.pending.len()), (2, 5));
}

#[test]
fn a_huge_count_is_cut_to_one_that_is_still_refused() {
    let added = translate(&even(), "", r#"{"brokers": {"count": 4000000000}}"#).unwrap().add.len();
    // Broker 3 is waiting, so it is not awaited.
    assert_eq!(added - 1, evenkeel_controller::changes::AWAITED_MAX + 1);
}

#[test]
fn a_doubling_is_a_scale_up() {
    let change = json!({
        "id": 1, "status": "PLANNED", "summary": "", "request": {"partitions": 2}, "requestedBy": "",
        "copies": 0, "copiesDone": 0, "bytes": 0, "bytesDone": 0, "warnings": [], "moves": [], "priorities": [],
        "splits": [{"partitionId": 1, "childId": 2, "state": "PENDING", "bytes": 0, "bytesDone": 0}],
    });
    let change: Change = serde_json::from_value(change).unwrap();
    let plan = responses::plan(&map(&[&[0], &[1, 2]]), &change);
    let steps = json!([
        {"operation": "START_PARTITION_SCALE_UP", "brokerId": 0},
        {"operation": "PARTITION_BOOTSTRAP", "brokerId": 1, "partitionId": 2, "priority": 3},
        {"operation": "AWAIT_RELOCATION", "brokerId": 0},
    ]);
    assert_eq!(json!(plan.planned_changes), steps);
    assert_eq!(plan.expected_topology, responses::cluster(&map(&[&[0], &[1, 2], &[1, 2]]), &[]).brokers);

    let mut halfway = map(&[&[0], &[1], &[2], &[1], &[2]]);
    halfway.head.growth =
        serde_json::from_value(json!({"first_count": 2, "unfinished": [4], "admitted": []})).unwrap();
    let handling = json!({
        "strategy": "ActivePartitions", "basePartitionCount": 2,
        "additionalActivePartitions": [3], "inactivePartitions": [4],
    });
    let routing = responses::cluster(&halfway, &[]).routing;
    assert_eq!((routing.version, json!(routing.request_handling)), (3, handling));
}
