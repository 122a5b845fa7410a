//! The commands against an API with scripted responses.

use std::collections::VecDeque;
use std::sync::Arc;

use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use clap::Parser;
use evenkeel_admin::testing::{self, serve_http};
use parking_lot::Mutex;

use super::*;

#[derive(Parser)]
struct Cli {
    #[command(subcommand)]
    part: Part,
}

fn parse(line: &str) -> Result<Part, clap::Error> {
    Cli::try_parse_from(std::iter::once("cluster").chain(line.split(' '))).map(|cli| cli.part)
}

fn body(line: &str) -> Result<ChangeRequest, Failure> {
    let Part::Change(request) = parse(line).unwrap() else { panic!("{line} changes nothing") };
    request.body().map(|(body, _)| body)
}

#[test]
fn each_subcommand_makes_its_request() {
    let priorities =
        [(0, 1), (2, 3)].map(|(node, is)| json!({"partitionId": 4, "nodeId": node, "priority": is}));
    for (line, expected) in [
        ("add 3 4,5", json!({"add": [3, 4, 5]})),
        ("decommission 1 --force", json!({"remove": [1], "force": true})),
        ("replace 1 --with 3", json!({"add": [3], "remove": [1]})),
        ("set-replication-factor 5", json!({"replicationFactor": 5})),
        ("set-priority 4 2=3 0=1", json!({"priorities": priorities})),
        ("set-priority --zones b,a", json!({"leaderZones": ["b", "a"]})),
        ("set-priority --no-zones", json!({"leaderZones": []})),
        ("move 0 --from 1 --to 3", json!({"moves": [{"partitionId": 0, "from": 1, "to": 3}]})),
        ("even-out", json!({"evenOut": true})),
    ] {
        assert_eq!(body(line).unwrap(), serde_json::from_value(expected).unwrap(), "{line}");
    }
}

#[test]
fn contradictions_are_usage_errors() {
    for line in [
        "add",
        "add 3 --dry-run --no-wait",
        "set-replication-factor 0",
        "set-priority",
        "set-priority 4",
        "set-priority 4 2",
        "set-priority 4 2=3 --zones a",
        "set-priority --zones a,",
        "move 1 --to 3",
    ] {
        assert!(parse(line).is_err(), "{line}");
    }
    for line in ["replace 1 --with 1", "set-priority 4 2=3 2=1"] {
        assert_eq!(body(line).unwrap_err().code, 2, "{line}");
    }
}

type Scripted = Result<ChangeStatus, (u16, &'static str)>;

/// Runs a command against a gateway that gives these responses in turn, and then repeats the last. Returns the
/// exit code, and the idempotency key of each POST.
async fn scripted(line: &str, responses: &[Scripted]) -> (u8, Vec<String>) {
    let script = Arc::new(Mutex::new(responses.iter().copied().collect::<VecDeque<_>>()));
    let respond = move || -> Response {
        let mut script = script.lock();
        match if script.len() > 1 { script.pop_front().unwrap() } else { script[0] } {
            Ok(status) => Json(testing::change(status, 2)).into_response(),
            Err((status, reason)) => {
                let problem = Json(json!({"detail": "scripted", "reason": reason}));
                (StatusCode::from_u16(status).unwrap(), problem).into_response()
            }
        }
    };
    let keys = Arc::new(Mutex::new(Vec::new()));
    let (seen, respond_to_post) = (Arc::clone(&keys), respond.clone());
    let start = move |headers: HeaderMap| {
        seen.lock().extend(headers.get("idempotency-key").map(|key| key.to_str().unwrap().to_owned()));
        std::future::ready(respond_to_post())
    };
    let poll = move || std::future::ready(respond());
    let routes = Router::new()
        .route("/cluster/v2/changes", post(start))
        .route("/cluster/v2/changes/7", get(poll.clone()).delete(poll));
    let ended = run(parse(line).unwrap(), &Connection::to_api(serve_http(routes).await)).await;
    let keys = keys.lock().clone();
    (ended.map_or_else(|failure| failure.code, |()| 0), keys)
}

#[tokio::test]
async fn the_exit_code_tells_how_a_change_ended() {
    use ChangeStatus::{Cancelled, Cancelling, Completed, Planned, Running, Unchanged};
    let table: [(&str, &[Scripted], u8); 14] = [
        ("set-partitions 24 --yes --break-batches", &[Ok(Running), Ok(Completed)], 0),
        ("set-partitions -24", &[Ok(Completed)], 2),
        ("set-partitions 1.5", &[Ok(Completed)], 2),
        ("add 3", &[Ok(Running), Err((503, "NO_BROKER")), Ok(Running), Ok(Completed)], 0),
        ("add 3", &[Ok(Unchanged)], 0),
        ("add 3 --dry-run", &[Ok(Planned)], 0),
        ("add 3 --no-wait", &[Ok(Running)], 0),
        ("add 3", &[Err((400, "INVALID"))], 2),
        ("add 3", &[Err((409, "NO_QUORUM"))], 3),
        ("add 3 --for 200ms", &[Ok(Running)], 5),
        ("add 3", &[Ok(Running), Ok(Cancelling), Ok(Cancelled)], 6),
        ("add 3", &[Err((409, "CHANGE_ACTIVE"))], 7),
        ("cancel 7", &[Ok(Cancelling), Ok(Cancelled)], 0),
        ("status 7", &[Err((404, "UNKNOWN_CHANGE"))], 1),
    ];
    for (line, responses, code) in table {
        assert_eq!(scripted(line, responses).await.0, code, "{line}: {responses:?}");
    }
}

#[tokio::test]
async fn a_request_in_doubt_is_repeated_with_its_key() {
    let responses = [Err((504, "UNKNOWN")), Err((503, "NO_BROKER")), Ok(ChangeStatus::Completed)];
    let (code, keys) = scripted("add 3", &responses).await;
    assert_eq!((code, keys.len()), (0, 3));
    assert!(keys.iter().all(|key| *key == keys[0]), "{keys:?}");
    assert_ne!(scripted("add 3", &responses[2..]).await.1[0], keys[0]);
}

#[tokio::test]
async fn an_older_gateway_is_named_as_the_cause() {
    let connection = Connection::to_api(serve_http(Router::new()).await);
    let failure = run(parse("status").unwrap(), &connection).await.unwrap_err();
    assert!(failure.is_refusal() && failure.message.contains("upgrade the servers first"), "{failure}");
}
