//! The HTTP ports: actuator, metrics, health, topology and rebalance runs. Also how a gateway starts and
//! stops.

use std::time::Duration;

use evenkeel_gateway::{Gateway, Options};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::Code;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use crate::fake_cluster::Manner;
use crate::harness::{Harness, PATIENCE, finished_run, http, http_with, put, until};

async fn rebalance(harness: &Harness) -> (String, Option<String>) {
    let response = http("POST", harness.addresses.monitoring, "/actuator/rebalance").await;
    assert_eq!((response.status, response.body.len()), (200, 0));
    let location = response.header("location").map(str::to_owned);
    (response.header("rebalance-status").unwrap().to_owned(), location)
}

/// What a run reports about partitions that it did not leave alone.
fn taking_part(run: &serde_json::Value) -> Vec<&serde_json::Value> {
    let left_alone =
        |partition: &serde_json::Value| partition["result"] == "ALREADY_LEADER" && partition["to"].is_null();
    run["partitions"].as_array().unwrap().iter().filter(|partition| !left_alone(partition)).collect()
}

#[tokio::test(start_paused = true)]
async fn a_balanced_cluster_is_left_alone() {
    let harness = Harness::start(3).await;
    assert_eq!(rebalance(&harness).await, ("noop".into(), None));
    assert!(harness.cluster.step_downs().is_empty());
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn only_misplaced_leaders_move() {
    let harness = Harness::start(6).await;
    for (partition, leader) in [(2, 0), (3, 0), (5, 0)] {
        harness.cluster.set_leader(partition, Some(leader));
        harness.until_leader(partition, Some(leader)).await;
    }
    let (status, location) = rebalance(&harness).await;
    assert_eq!(status, "started");
    let run = finished_run(&harness, &location.unwrap()).await;
    assert_eq!(run["result"], "COMPLETED");
    assert_eq!(run["partitions"].as_array().map(Vec::len), Some(6));
    for entry in taking_part(&run) {
        assert_eq!((entry["result"].as_str(), entry["from"].as_str()), (Some("TRANSFERRED"), Some("0")));
        assert_eq!(entry["gapMs"], 1.5);
        let phases =
            serde_json::json!({"probeMs": 0.3, "catchUpMs": 0.0, "freezeMs": 0.6, "electionMs": 0.9});
        assert_eq!(entry["phases"], phases);
    }
    let mut contacted = harness.cluster.step_downs();
    contacted.sort_unstable();
    assert_eq!(contacted, [(0, 2), (0, 3), (0, 5)]);
    // A result never contradicts the topology that follows.
    assert_eq!(rebalance(&harness).await.0, "noop");
    let balance = http("GET", harness.addresses.api, "/cluster/v2/rebalance").await.json();
    assert_eq!(balance["state"], "BALANCED");
    assert_eq!(balance["lastCompletedRebalance"]["rebalanceId"], run["rebalanceId"]);
    assert_eq!(balance["partitions"][1]["desiredLeader"], "1");
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_second_request_reports_the_running_rebalance() {
    let harness = Harness::start(3).await;
    harness.cluster.set_leader(2, Some(0));
    harness.until_leader(2, Some(0)).await;
    let hold = harness.cluster.hold_step_downs();
    let (first, run) = rebalance(&harness).await;
    let (second, same) = rebalance(&harness).await;
    assert_eq!((first.as_str(), second.as_str()), ("started", "running"));
    assert_eq!(run, same);
    let balance = http("GET", harness.addresses.api, "/cluster/v2/rebalance").await.json();
    assert_eq!(balance["state"], "BALANCING");
    hold.cancel();
    finished_run(&harness, &run.unwrap()).await;
    assert_eq!(harness.cluster.step_downs().len(), 1);
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_started_run_is_reported_even_if_it_cannot_be_read_back() {
    let harness = Harness::start(3).await;
    harness.cluster.set_leader(2, Some(0));
    harness.until_leader(2, Some(0)).await;
    harness.cluster.put(0, "rebalance/head/of-a-newer-version", "?");
    let response = http_with("POST", harness.addresses.api, "/cluster/v2/rebalance", "").await;
    let got = (response.status, response.header("rebalance-status"), response.header("location"));
    assert_eq!(got, (202, Some("started"), Some("/cluster/v2/rebalance/1")));
    assert_eq!(response.json()["partitions"].as_array().map(Vec::len), Some(3));
    finished_run(&harness, "/cluster/v2/rebalance/1").await;
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn without_priority_election_a_rebalance_is_refused_and_nothing_is_sent() {
    let harness = Harness::start(3).await;
    harness.cluster.set_leader(2, Some(0));
    harness.cluster.set_priority_election(false);
    harness.until_topology(|view| !view.priority_election).await;
    assert_eq!(rebalance(&harness).await, ("refused".into(), None));
    for query in ["", "?dryRun=true"] {
        let response = http("POST", harness.addresses.api, &format!("/cluster/v2/rebalance{query}")).await;
        let got = (response.status, &response.json()["reason"]);
        assert_eq!(got, (409, &"PRIORITY_ELECTION_DISABLED".into()), "{query}");
    }
    assert!(harness.cluster.step_downs().is_empty());
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_dry_run_waits_for_followers_for_as_long_as_brokers_do() {
    let harness = Harness::start(3).await;
    harness.cluster.set_leader(2, Some(0));
    harness.until_leader(2, Some(0)).await;
    harness.cluster.slow_probes(Duration::from_millis(700));
    let planned = http("POST", harness.addresses.api, "/cluster/v2/rebalance?dryRun=true").await.json();
    assert_eq!(results(&planned["runningRebalance"]), ["none"], "{planned}");
    harness.stop().await;
}

/// Partition 1 has no leader, partition 2 the wrong one.
async fn leaderless_and_misplaced() -> Harness {
    let harness = Harness::start(3).await;
    harness.cluster.set_leader(1, None);
    harness.cluster.set_leader(2, Some(0));
    harness.until_leader(1, None).await;
    harness.until_leader(2, Some(0)).await;
    harness
}

fn results(run: &serde_json::Value) -> Vec<&str> {
    taking_part(run).iter().map(|partition| partition["result"].as_str().unwrap_or("none")).collect()
}

#[tokio::test(start_paused = true)]
async fn a_partition_that_gets_no_leader_fails_the_run_but_not_the_others() {
    let harness = leaderless_and_misplaced().await;
    let settings = r#"{"leaderWaitTimeout": "PT0.05S"}"#;
    let asked = http_with("POST", harness.addresses.api, "/cluster/v2/rebalance", settings).await.json();
    let id = &asked["runningRebalance"]["rebalanceId"];
    let run = finished_run(&harness, &format!("/cluster/v2/rebalance/{id}")).await;
    assert_eq!((run["result"].as_str(), results(&run)), (Some("FAILED"), vec!["NO_LEADER", "TRANSFERRED"]));
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_partition_that_is_electing_is_moved_once_it_has_a_leader() {
    let harness = leaderless_and_misplaced().await;
    let (_, location) = rebalance(&harness).await;
    harness.until_leader(2, Some(1)).await;
    harness.cluster.set_leader(1, Some(2));
    let run = finished_run(&harness, &location.unwrap()).await;
    assert_eq!(results(&run), ["TRANSFERRED", "TRANSFERRED"], "{run}");
    let first = taking_part(&run)[0];
    assert_eq!(
        [&first["from"], &first["to"], &first["currentLeader"], &first["desiredLeader"]],
        ["2", "0", "0", "0"]
    );
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_run_that_waits_for_a_leader_can_be_cancelled() {
    let harness = leaderless_and_misplaced().await;
    let (_, location) = rebalance(&harness).await;
    harness.until_leader(2, Some(1)).await;
    assert_eq!(http("DELETE", harness.addresses.api, "/cluster/v2/rebalance").await.status, 200);
    let run = finished_run(&harness, &location.unwrap()).await;
    assert_eq!(
        (run["result"].as_str(), results(&run)),
        (Some("CANCELLED"), vec!["CANCELLED", "TRANSFERRED"])
    );
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_run_waits_briefly_for_a_restarted_broker() {
    let harness = Harness::start(3).await;
    harness.cluster.kill(1);
    // The best broker that is left.
    harness.cluster.set_leader(2, Some(2));
    harness.until_topology(|view| !view.brokers[1].reachable).await;
    harness.until_leader(2, Some(2)).await;
    let (_, location) = rebalance(&harness).await;
    harness.cluster.set_manner(1, Manner::Proper);
    let run = finished_run(&harness, &location.unwrap()).await;
    assert_eq!(results(&run), ["TRANSFERRED"], "{run}");
    assert_eq!(harness.cluster.leader(2), Some(1));
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_run_waits_out_a_hung_preferred_leader() {
    let harness = Harness::start(3).await;
    harness.cluster.set_manner(1, Manner::Silent);
    let (status, location) = rebalance(&harness).await;
    assert_eq!(status, "started", "others are about to elect somebody in its place");
    harness.cluster.set_leader(2, Some(2));
    harness.cluster.set_manner(1, Manner::Proper);
    let run = finished_run(&harness, &location.unwrap()).await;
    assert_eq!(results(&run), ["TRANSFERRED"], "{run}");
    assert_eq!(harness.cluster.leader(2), Some(1));

    harness.cluster.set_manner(1, Manner::Silent);
    let asked = r#"{"leaderWaitTimeout": "PT0.05S"}"#;
    let asked = http_with("POST", harness.addresses.api, "/cluster/v2/rebalance", asked).await.json();
    let id = &asked["runningRebalance"]["rebalanceId"];
    let run = finished_run(&harness, &format!("/cluster/v2/rebalance/{id}")).await;
    assert_eq!((run["result"].as_str(), results(&run)), (Some("FAILED"), vec!["NO_RESPONSE"]), "{run}");
    assert_eq!(taking_part(&run)[0]["currentLeader"], "1", "as the topology shows");
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_dies_during_a_transfer_is_no_response() {
    let harness = Harness::start(3).await;
    harness.cluster.set_leader(3, Some(1));
    harness.until_leader(3, Some(1)).await;
    let hold = harness.cluster.hold_step_downs();
    let once = r#"{"maxTransferAttempts": 1}"#;
    let asked = http_with("POST", harness.addresses.api, "/cluster/v2/rebalance", once).await.json();
    until("the leader to be asked", async || !harness.cluster.step_downs().is_empty()).await;
    harness.cluster.set_manner(1, Manner::Dead);
    hold.cancel();
    let id = &asked["runningRebalance"]["rebalanceId"];
    let run = finished_run(&harness, &format!("/cluster/v2/rebalance/{id}")).await;
    assert_eq!((run["result"].as_str(), results(&run)), (Some("FAILED"), vec!["NO_RESPONSE"]), "{run}");
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_rebalance_works_while_a_broker_is_down() {
    let harness = Harness::start(3).await;
    harness.cluster.set_leader(2, Some(0));
    harness.cluster.set_leader(3, Some(0));
    harness.cluster.kill(1);
    harness.until_topology(|view| !view.brokers[1].reachable).await;
    harness.until_leader(3, Some(0)).await;
    let (_, location) = rebalance(&harness).await;
    let run = finished_run(&harness, &location.unwrap()).await;
    assert_eq!(run["result"], "COMPLETED");
    // Partition 2's preferred leader is down: the next replica in priority takes it.
    assert_eq!((harness.cluster.leader(2), harness.cluster.leader(3)), (Some(2), Some(2)));

    let (_, location) = rebalance(&harness).await;
    let again = finished_run(&harness, &location.unwrap()).await;
    assert_eq!(taking_part(&again)[0]["result"], "UNREACHABLE");
    let topology = http("GET", harness.addresses.api, "/v2/topology").await.json();
    let nodes: Vec<_> = topology["brokers"].as_array().unwrap().iter().map(|b| b["nodeId"].clone()).collect();
    assert_eq!(nodes, [0, 2], "as Zeebe, only those that can be reached");
    harness.stop().await;
}

#[tokio::test]
async fn a_stopping_gateway_finishes_requests_in_flight() {
    let harness = Harness::on_sockets(1).await;
    harness.cluster.set_manner(0, Manner::Silent);
    let (mut records, request) = (harness.records(), put(&harness.key(1, 1), "a"));
    let waiting = tokio::spawn(async move { records.put(request).await });
    until("the write to arrive", async || !harness.cluster.received().is_empty()).await;
    // The audit entry cannot be stored yet.
    let unknown = http("PUT", harness.addresses.api, "/cluster/v2/brokers/9/drain").await;
    assert_eq!(unknown.status, 404);
    let (cluster, monitoring) = (harness.cluster.clone(), harness.addresses.monitoring);
    let stopping = tokio::spawn(harness.stop());
    let shown = async {
        while http("GET", monitoring, "/actuator/health/readiness").await.status != 503 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(PATIENCE, shown).await.unwrap();
    cluster.set_leader(1, Some(1));
    let written = tokio::time::timeout(PATIENCE, waiting).await.unwrap().unwrap().unwrap();
    assert_eq!(written.into_inner().version, 1);
    cluster.set_leader(0, Some(1));
    tokio::time::timeout(PATIENCE, stopping).await.unwrap().unwrap();
    assert_eq!(cluster.version(0, b"audit/last"), Some(1));
}

#[tokio::test]
async fn an_action_is_audited_even_if_the_client_disconnects() {
    let harness = Harness::on_sockets(1).await;
    harness.cluster.set_manner(0, Manner::Silent);
    let mut operator = TcpStream::connect(harness.addresses.api).await.unwrap();
    let pause = b"PUT /ESCManager/internal/ownership/pause HTTP/1.1\r\nHost: localhost\r\n\r\n";
    operator.write_all(pause).await.unwrap();
    until("the pause to arrive", async || !harness.cluster.received().is_empty()).await;
    operator.shutdown().await.unwrap();
    assert_eq!(operator.read(&mut [0; 8]).await.unwrap(), 0, "the gateway has let go");
    harness.cluster.set_leader(0, Some(1));
    until("the pause to be on record", async || {
        let audit = http("GET", harness.addresses.api, "/cluster/v2/audit").await.json();
        audit["entries"][0]["action"] == "pause"
    })
    .await;
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn an_action_is_audited_once_after_an_unknown_outcome() {
    let harness = Harness::start(1).await;
    harness.cluster.set_manner(0, Manner::ApplyAndDoubt);
    for word in ["pause", "resume"] {
        let path = format!("/actuator/exporting/{word}");
        http("POST", harness.addresses.monitoring, &path).await;
    }
    until("two entries", async || harness.cluster.version(0, b"audit/last") == Some(2)).await;
    harness.cluster.set_manner(0, Manner::Proper);
    let audit = http("GET", harness.addresses.api, "/cluster/v2/audit").await.json();
    let actions: Vec<_> = audit["entries"].as_array().unwrap().iter().map(|entry| &entry["action"]).collect();
    assert_eq!(actions, ["exporting-resume", "exporting-pause"]);
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn the_topology_has_zeebes_rest_shape() {
    let harness = Harness::start(1).await;
    let response = http("GET", harness.addresses.api, "/v2/topology").await;
    let broker = |node: u64, role: &str| {
        serde_json::json!({
            "nodeId": node, "brokerId": node.to_string(), "host": "127.0.0.1", "port": 26501, "version": "0.0.0",
            "partitions": [{"partitionId": 1, "role": role, "health": "healthy", "state": "active"}],
        })
    };
    let expected = serde_json::json!({
        "brokers": [broker(0, "leader"), broker(1, "follower"), broker(2, "follower")],
        "clusterSize": 3, "partitionsCount": 1, "replicationFactor": 3,
        "gatewayVersion": env!("CARGO_PKG_VERSION"), "clusterId": null, "lastCompletedChangeId": "-1",
    });
    assert_eq!((response.status, response.json()), (200, expected));
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn unknown_routes_get_a_problem_document() {
    let harness = Harness::start(1).await;
    let table = [
        ("GET", harness.addresses.api, "/nothing", 404),
        ("GET", harness.addresses.api, "/cluster/v2/rebalance/77", 404),
        ("GET", harness.addresses.api, "/cluster/v2/rebalance/x", 404),
        ("DELETE", harness.addresses.api, "/v2/topology", 405),
        ("GET", harness.addresses.monitoring, "/actuator/rebalance", 405),
        ("PUT", harness.addresses.monitoring, "/actuator/rebalance", 405),
    ];
    for (method, at, path, status) in table {
        let response = http(method, at, path).await;
        assert_eq!(response.status, status, "{method} {path}");
        assert_eq!(response.header("content-type"), Some("application/problem+json"), "{method} {path}");
        assert_eq!(response.json()["status"], status);
    }
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn problems_carry_the_facts_that_clients_need() {
    let harness = Harness::start(3).await;
    let api = harness.addresses.api;
    let dry_run = http("POST", api, "/cluster/v2/rebalance?dryRun=true").await.json();
    let plan = dry_run["runningRebalance"]["plan"].clone();
    assert!(plan.is_string(), "{dry_run}");
    for (method, path, body, reason, member, value) in [
        ("GET", "rebalance/99", "", "UNKNOWN_RUN", "rebalanceId", 99.into()),
        ("GET", "rebalance/99/events", "", "UNKNOWN_RUN", "rebalanceId", 99.into()),
        ("GET", "brokers/9/restart-risk", "", "UNKNOWN_BROKER", "nodeId", 9.into()),
        ("PUT", "brokers/9/drain", "", "UNKNOWN_BROKER", "nodeId", 9.into()),
        ("POST", "rebalance", r#"{"targets": {"1": 9}}"#, "UNKNOWN_BROKER", "nodeId", 9.into()),
        ("POST", "rebalance", r#"{"plan": "0000000000000000"}"#, "PLAN_CHANGED", "plan", plan),
    ] {
        let problem = http_with(method, api, &format!("/cluster/v2/{path}"), body).await.json();
        assert_eq!((&problem["reason"], &problem[member]), (&reason.into(), &value), "{path}: {problem}");
    }
    harness.stop().await;
}

/// What a `$ref` within the document stands for, or the value itself.
fn resolved<'a>(document: &'a serde_json::Value, value: &'a serde_json::Value) -> &'a serde_json::Value {
    value["$ref"].as_str().map_or(value, |target| document.pointer(target.trim_start_matches('#')).unwrap())
}

#[tokio::test(start_paused = true)]
async fn error_responses_match_the_openapi_document() {
    let harness = Harness::start(1).await;
    let document = http("GET", harness.addresses.api, "/openapi.json").await.json();
    let fails = async |method: &str, path: &str, status: u16| {
        let response = http(method, harness.addresses.api, &path.replace("{node}", "1")).await;
        let body = response.json();
        assert_eq!(response.status, status, "{method} {path}: {body}");
        let route = &document["paths"][path.split('?').next().unwrap()][method.to_lowercase()];
        let described = resolved(&document, &route["responses"][status.to_string()]);
        let content = &described["content"][response.header("content-type").unwrap()];
        let schema = resolved(&document, &content["schema"]);
        let parts = schema["allOf"].as_array().map_or(std::slice::from_ref(schema), Vec::as_slice);
        for member in body.as_object().unwrap().keys() {
            let is_described = parts.iter().any(|part| part["properties"][member].is_object());
            assert!(is_described, "{method} {path}: {member} of {status} is not described");
        }
    };
    fails("GET", "/v2/records?partition=9", 404).await;
    // As if another version had written them.
    for key in ["ownership", "drained-brokers", "audit/entry/0999"] {
        harness.cluster.put(0, key, "?");
    }
    fails("GET", "/cluster/v2/audit", 500).await;
    fails("GET", "/cluster/v2/brokers", 500).await;
    fails("PUT", "/cluster/v2/brokers/{node}/drain", 500).await;
    fails("DELETE", "/cluster/v2/brokers/{node}/drain", 500).await;
    for word in ["rebalance", "pause", "resume"] {
        fails("PUT", &format!("/ESCManager/internal/ownership/{word}"), 500).await;
    }
    let run = r#"{"id": 3, "owner": "b", "beat": 1, "cancel_requested": false}"#;
    harness.cluster.put(0, "rebalance/active", run);
    fails("POST", "/cluster/v2/rebalance", 409).await;
    // Zeebe's contract knows no errors except those of authentication.
    let actuator = document["paths"]["/actuator/rebalance"]["post"]["responses"].as_object().unwrap();
    assert_eq!(actuator.keys().collect::<Vec<_>>(), ["200", "401", "403"]);
    harness.stop().await;
}

#[tokio::test]
async fn metrics_show_roles_requests_and_rebalances_with_buckets() {
    const COUNTERS: [&str; 3] = [
        "evenkeel_gateway_requests_total{method=\"Put\",status=\"OK\"}",
        "evenkeel_gateway_request_seconds_count{method=\"Put\"}",
        "evenkeel_rebalance_runs_total{result=\"noop\"}",
    ];
    let harness = Harness::on_sockets(1).await;
    let counted = async || futures::future::join_all(COUNTERS.map(|series| harness.metric(series))).await;
    let before = counted().await;
    harness.records().put(put(&harness.key(1, 1), "a")).await.unwrap();
    assert_eq!(rebalance(&harness).await.0, "noop");
    let after = counted().await;
    assert!(after.iter().zip(&before).all(|(after, before)| after > before), "{before:?} {after:?}");

    harness.cluster.set_leader(1, None);
    harness.until_leader(1, None).await;
    let (mut records, request) = (harness.records(), put(&harness.key(1, 1), "b"));
    let parked = tokio::spawn(async move { records.put(request).await });
    until("it to be shown as parked", async || {
        harness.metric("evenkeel_gateway_parked_requests").await > 0.0
    })
    .await;
    parked.abort();

    for path in ["/actuator/prometheus", "/metrics"] {
        let response = http("GET", harness.addresses.monitoring, path).await;
        let text = String::from_utf8(response.body.to_vec()).unwrap();
        for wanted in [
            "# TYPE zeebe_gateway_topology_partition_roles gauge",
            "zeebe_gateway_topology_partition_roles{partition=\"1\",broker=\"1\"}",
            "evenkeel_gateway_request_seconds_bucket{method=\"Put\",le=\"0.001\"}",
            "evenkeel_rebalance_partition_results_total{result=\"PAUSE_FAILED\"}",
            "evenkeel_rebalance_automatic_rounds_total{outcome=\"system_group_away\"}",
        ] {
            assert!(text.contains(wanted), "{wanted} missing at {path} in:\n{text}");
        }
    }
    harness.stop().await;
}

#[tokio::test]
async fn health_follows_the_brokers() {
    let harness = Harness::on_sockets(1).await;
    let endpoints = ["", "/liveness", "/readiness", "/startup"];
    for endpoint in endpoints {
        let response =
            http("GET", harness.addresses.monitoring, &format!("/actuator/health{endpoint}")).await;
        assert_eq!(
            (response.status, &response.json()["status"]),
            (200, &serde_json::json!("UP")),
            "{endpoint}"
        );
    }
    let mut health = HealthClient::new(harness.channel.clone());
    let serving = async {
        for service in ["", "evenkeel.v1.Records", "gateway_protocol.Gateway"] {
            let ask = HealthCheckRequest { service: service.into() };
            while health.check(ask.clone()).await.unwrap().into_inner().status != 1 {
                tokio::task::yield_now().await;
            }
        }
    };
    tokio::time::timeout(PATIENCE, serving).await.unwrap();
    // The port needs no credentials, so slow clients are disconnected.
    let long = HealthCheckRequest { service: "x".repeat(5_000) };
    assert_eq!(health.check(long).await.unwrap_err().code(), Code::OutOfRange);
    harness.stop().await;

    let mut options = Options::default();
    // Nobody listens on a reserved port of this host.
    options.cluster.brokers = vec!["0=127.0.0.1:1".into()];
    (options.network.port, options.network.api_port, options.network.monitoring_port) = (0, 0, 0);
    let gateway = Gateway::bind(options).await.unwrap();
    let at = gateway.addresses().monitoring;
    let running = tokio::spawn(gateway.serve(std::future::pending()));
    // HTTP has a runtime of its own, and may respond before the first topology is published.
    until("the first topology", async || {
        http("GET", at, "/actuator/health").await.json()["components"]["brokers"]["details"]["known"] == 1
    })
    .await;
    for (endpoint, status) in endpoints.into_iter().zip([503, 200, 503, 200]) {
        let response = http("GET", at, &format!("/actuator/health{endpoint}")).await;
        assert_eq!(response.status, status, "{endpoint}");
        if status == 503 {
            let brokers = &response.json()["components"]["brokers"];
            assert_eq!(
                brokers,
                &serde_json::json!({"status": "DOWN", "details": {"known": 1, "reachable": 0}})
            );
        }
    }
    let response = http("POST", at, "/actuator/rebalance").await;
    assert_eq!((response.status, response.header("rebalance-status")), (200, Some("refused")));
    running.abort();
}

#[tokio::test]
async fn a_taken_port_is_named_with_its_remedy() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port();
    let mut options = Options::default();
    options.cluster.brokers = vec!["0=127.0.0.1:1".into()];
    (options.network.port, options.network.api_port, options.network.monitoring_port) = (0, port, 0);
    let error = Gateway::bind(options).await.unwrap_err().to_string();
    assert!(error.starts_with(&format!("network.api_port = 127.0.0.1:{port}: ")), "{error}");
    assert!(error.ends_with("stop the process that holds the port or choose another one"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn pausing_exporters_names_the_unreachable_brokers() {
    let harness = Harness::start(3).await;
    for (word, paused) in [("pause", true), ("resume", false)] {
        let path = format!("/actuator/exporting/{word}");
        let response = http("POST", harness.addresses.monitoring, &path).await;
        assert_eq!((response.status, response.body.len()), (204, 0));
        assert!((0..3).all(|node| harness.cluster.is_exporting_paused(node) == paused), "{word}");
    }
    harness.cluster.kill(1);
    harness.until_topology(|view| !view.brokers[1].reachable).await;
    let response = http("POST", harness.addresses.monitoring, "/actuator/exporting/pause").await;
    assert_eq!((response.status, response.json()["brokers"].clone()), (502, serde_json::json!([1])));
    assert!(harness.cluster.is_exporting_paused(0) && harness.cluster.is_exporting_paused(2));
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn the_404_of_v1_records_names_v2_records() {
    let harness = Harness::start(1).await;
    harness.cluster.put(1, "k", "v");
    for (method, path) in [("GET", "/v1/records"), ("PUT", "/v1/records/k"), ("DELETE", "/v1/records/k")] {
        let response = http(method, harness.addresses.api, path).await;
        assert_eq!(response.status, 404, "{method} {path}");
        assert!(response.json()["detail"].as_str().unwrap().contains("use /v2/records"), "{method} {path}");
    }
    assert_eq!(harness.cluster.version(1, b"k"), Some(1));
    harness.stop().await;
}
