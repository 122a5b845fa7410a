//! The command against an API with scripted responses.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use axum::Router;
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use axum::routing::{get, post};
use clap::Parser;
use evenkeel_admin::client::http::Http;
use evenkeel_admin::rebalance::follow::Watcher;
use evenkeel_admin::testing::{run_json, serve_http};
use evenkeel_api::health::{Assessment, Finding, FindingKind, State};
use evenkeel_api::rebalance::{RunPartition, RunSummary};
use parking_lot::Mutex;
use serde_json::json;

use super::*;

#[derive(Debug, Parser)]
struct Line {
    #[command(flatten)]
    args: RebalanceArgs,
}

fn parsed(words: &[&str]) -> Result<RebalanceArgs, clap::Error> {
    Line::try_parse_from([&["rebalance"], words].concat()).map(|line| line.args)
}

/// Runs the command with these words. Returns its exit code and message.
async fn exit_code(url: &str, words: &[&str]) -> (u8, String) {
    let connection = Connection::to_api(url);
    match run(parsed(words).unwrap(), &connection).await {
        Ok(()) => (0, String::new()),
        Err(failure) => (failure.code, failure.message),
    }
}

fn partition(id: u32, result: Option<&str>) -> Value {
    json!({"partitionId": id, "currentLeader": "0", "desiredLeader": "1", "from": "0", "to": "1", "result": result})
}

fn run_17(result: Option<&str>, partitions: &[Value]) -> Value {
    let finished = result.map(|_| "2026-01-01T00:00:01Z");
    run_json(
        json!({"rebalanceId": 17, "startedAt": "2026-01-01T00:00:00Z", "dryRun": false, "cancelRequested": false,
           "finishedAt": finished, "result": result, "partitions": partitions}),
    )
}

/// An API whose run has these states, the next one each time that it is requested; the last one stays.
fn api_with_runs(runs: Vec<Value>) -> Router {
    let asked = Arc::new(AtomicUsize::new(0));
    let next = move || {
        let run = &runs[asked.fetch_add(1, Relaxed).min(runs.len() - 1)];
        std::future::ready(axum::Json(run.clone()))
    };
    let started = || async {
        (StatusCode::ACCEPTED, [(header::LOCATION, "/cluster/v2/rebalance/17")], "{}").into_response()
    };
    Router::new().route("/cluster/v2/rebalance", post(started)).route("/cluster/v2/rebalance/17", get(next))
}

/// Every partition that was reported, in order, with how many were done by then.
#[derive(Default)]
struct Reported(Vec<(u32, usize, usize)>);

impl Watcher for Reported {
    fn partition_done(&mut self, partition: &RunPartition, done: usize, all: usize) {
        self.0.push((partition.partition_id, done, all));
    }
}

async fn followed(routes: Router) -> (Run, Vec<(u32, usize, usize)>) {
    let api = ClusterApi::new(Http::default(), vec![serve_http(routes).await]);
    let mut reported = Reported::default();
    let (run, _) = follow(&api, 17, &mut reported).await.unwrap();
    (run, reported.0)
}

#[test]
fn flags_go_into_the_body() {
    let words = ["--policy", "even-count", "--partition", "1,3", "--partition", "7", "--max-concurrent", "2"];
    let more = ["--pause-budget", "1s 500ms", "--lag-threshold", "1024", "--plan", "00ff"];
    let named =
        ["--target", "3=0,1=2", "--target", "7=1", "--max-leaders-per-broker", "4", "--leader-wait", "5s"];
    let args = parsed(&[&words[..], &more[..], &named[..]].concat()).unwrap();
    let expected = json!({"policy": "even-count", "partitions": [1, 3, 7], "maxConcurrent": 2, "pauseBudget": "PT1.5S",
                          "replicationLagThreshold": 1024, "plan": "00ff", "targets": {"1": 2, "3": 0, "7": 1},
                          "maxLeadersPerBroker": 4, "leaderWaitTimeout": "PT5S"});
    assert_eq!(serde_json::to_value(args.params.body()).unwrap(), expected);
    assert_eq!(parsed(&[]).unwrap().params.body(), RebalanceRequest::default());
}

#[test]
fn sizes_accept_units() {
    for (given, bytes) in
        [("0", 0), ("1048576", 1 << 20), ("8MiB", 8 << 20), ("1.5 KiB", 1_536), ("2kB", 2_000)]
    {
        assert_eq!(parse_size(given), Ok(bytes), "{given}");
    }
    for bad in ["", "-1", "8 parsecs", "MiB"] {
        assert!(parse_size(bad).is_err(), "{bad}");
    }
}

#[test]
fn durations_are_up_to_a_day() {
    for (given, millis) in
        [("PT2S", 2_000), ("500ms", 500), ("1m 30s", 90_000), ("1s500ms", 1_500), ("1d", 86_400_000)]
    {
        assert_eq!(up_to_a_day(given), Ok(Duration::from_millis(millis)));
    }
    for bad in ["", "2", "0s", "25h", "P2D"] {
        assert!(up_to_a_day(bad).is_err(), "{bad}");
    }
}

#[test]
fn conflicting_flags_are_usage_errors() {
    let wrong: [&[&str]; 12] = [
        &["--policy", "records", "cancel"],
        &["history", "--watch"],
        &["status", "3", "--dry-run"],
        &["--dry-run", "--watch"],
        &["--partition", "0"],
        &["--policy", "fair"],
        &["--max-concurrent", "65"],
        &["--target", "3"],
        &["--target", "0=1"],
        &["--target", "3=one"],
        &["--max-leaders-per-broker", "-1"],
        &["cancel", "--target", "3=0"],
    ];
    for words in wrong {
        assert_eq!(parsed(words).unwrap_err().exit_code(), 2, "{words:?}");
    }
    for words in [&["status"][..], &["status", "3", "--watch"], &["history"], &["cancel"], &["--dry-run"]] {
        assert!(parsed(words).is_ok(), "{words:?}");
    }
}

#[tokio::test]
async fn follow_reports_each_partition_once() {
    let runs = vec![
        run_17(None, &[partition(1, None), partition(2, None)]),
        run_17(None, &[partition(1, None), partition(2, Some("TRANSFERRED"))]),
        run_17(Some("COMPLETED"), &[partition(1, Some("TRANSFERRED")), partition(2, Some("TRANSFERRED"))]),
    ];
    let (run, reported) = followed(api_with_runs(runs)).await;
    assert!(run.succeeded());
    assert_eq!(reported, [(2, 1, 2), (1, 2, 2)]);
}

#[tokio::test]
async fn follow_retries_transient_failures() {
    let asked = Arc::new(AtomicUsize::new(0));
    let response = move || {
        let run = match asked.fetch_add(1, Relaxed) {
            0 => run_17(None, &[partition(1, None)]),
            1 | 2 => {
                return std::future::ready((
                    StatusCode::SERVICE_UNAVAILABLE,
                    axum::Json(json!({"detail": "x"})),
                ));
            }
            _ => run_17(Some("COMPLETED"), &[partition(1, Some("TRANSFERRED"))]),
        };
        std::future::ready((StatusCode::OK, axum::Json(run)))
    };
    let (run, _) = followed(Router::new().route("/cluster/v2/rebalance/17", get(response))).await;
    assert!(run.succeeded());
}

#[tokio::test]
async fn follow_fails_over_when_the_gateway_dies() {
    // Its connections end with it.
    let gateway = tokio::runtime::Runtime::new().unwrap();
    let asked = Arc::new(tokio::sync::Notify::new());
    let notify = Arc::clone(&asked);
    let response = move || {
        notify.notify_one();
        std::future::ready(axum::Json(run_17(None, &[partition(1, None)])))
    };
    let routes = Router::new().route("/cluster/v2/rebalance/17", get(response));
    let first = gateway.spawn(serve_http(routes)).await.unwrap();
    let ended = run_17(Some("COMPLETED"), &[partition(1, Some("TRANSFERRED"))]);
    let second = serve_http(api_with_runs(vec![ended])).await;
    let api = ClusterApi::new(Http::default(), vec![first, second]);
    let dies = async {
        asked.notified().await;
        gateway.shutdown_background();
    };
    let (ended, ()) = tokio::join!(follow_and_report(&api, 17, None, true, Output::Table), dies);
    ended.unwrap();
}

#[tokio::test]
async fn unavailable_gateways_are_skipped() {
    let nobody =
        format!("http://127.0.0.1:{}", evenkeel_admin::process::free_ports::free_ports(1).unwrap()[0]);
    let starts = || async { (StatusCode::ACCEPTED, [(header::LOCATION, "/cluster/v2/rebalance/17")], "{}") };
    let cannot = || async { (StatusCode::SERVICE_UNAVAILABLE, axum::Json(json!({"detail": "x"}))) };
    let routes = Router::new()
        .route("/cluster/v2/rebalance", post(starts))
        .route("/cluster/v2/rebalance/17", get(cannot));
    let forgetful = serve_http(routes).await;
    let last = serve_http(api_with_runs(vec![run_17(Some("COMPLETED"), &[])])).await;
    let api = ClusterApi::new(Http::default(), vec![nobody, forgetful, last]);
    assert_eq!(api.start(&RebalanceRequest::default()).await.unwrap(), Some(17));
    assert!(follow(&api, 17, &mut ()).await.unwrap().0.succeeded());
}

fn with_health(routes: Router, health: Assessment) -> Router {
    let health = Assessment { policy: Some(Policy::Primary.into()), ..health };
    routes.route("/v1/health", get(move || std::future::ready(axum::Json(health.clone()))))
}

#[tokio::test]
async fn beside_a_faulty_broker_every_outcome_exits_with_6_and_names_the_fault() {
    let mut next_best = partition(1, Some("TRANSFERRED"));
    next_best["reason"] = "PRIMARY_UNREACHABLE".into();
    let settled = api_with_runs(vec![run_17(Some("COMPLETED"), &[next_best])]);
    let failed = api_with_runs(vec![run_17(Some("FAILED"), &[partition(1, Some("TIMEOUT_NOW_EXHAUSTED"))])]);
    let noop = Router::new().route("/cluster/v2/rebalance", post(|| async { (StatusCode::ACCEPTED, "{}") }));
    let problems = vec![Finding::new(FindingKind::DiskHangs, State::Degraded, "it hangs", "repair it")];
    let health = Assessment { problems, verdict: "repair the disk".into(), ..Assessment::default() };
    // With a target, the request has a goal of its own.
    for (routes, with_target) in [(settled, 6), (failed, 6), (noop, 0)] {
        let url = serve_http(with_health(routes, health.clone())).await;
        for words in [&[][..], &["--policy", "primary"], &["--max-concurrent", "2"]] {
            let (code, message) = exit_code(&url, words).await;
            assert!(code == 6 && message.ends_with("; repair the disk"), "{words:?}: {code} {message}");
        }
        assert_eq!(exit_code(&url, &["--target", "2=0"]).await.0, with_target);
    }
}

#[tokio::test]
async fn a_run_without_a_verdict_has_an_unknown_outcome() {
    let runs = vec![run_17(Some("COMPLETED"), &[partition(1, Some("TRANSFERRED"))])];
    let url = serve_http(api_with_runs(runs)).await;
    let (code, message) = exit_code(&url, &[]).await;
    assert!(code == 5 && message.contains("1 moved"), "{code} {message}");
    assert_eq!(exit_code(&url, &["--target", "1=1"]).await.0, 0);
}

#[tokio::test]
async fn exit_code_reflects_the_result() {
    let table =
        [("COMPLETED", "TRANSFERRED", 0), ("FAILED", "LAG_TOO_HIGH", 6), ("CANCELLED", "CANCELLED", 6)];
    for (result, of_partition, expected) in table {
        let runs = vec![run_17(Some(result), &[partition(1, Some(of_partition))])];
        let health = Assessment { balanced: expected == 0, ..Assessment::default() };
        let url = serve_http(with_health(api_with_runs(runs), health)).await;
        for words in [&[][..], &["--watch"], &["--output", "json"]] {
            let (code, message) = exit_code(&url, words).await;
            assert_eq!(code, expected, "{result} {words:?}: {message}");
            assert!(code == 0 || message.ends_with("then run it again"), "{message}");
        }
        // Looking at a run is no failure, however it ended.
        assert_eq!(exit_code(&url, &["status", "17"]).await.0, 0);
    }
}

#[tokio::test]
async fn exit_code_reflects_the_refusal() {
    let table = [
        (StatusCode::ACCEPTED, json!({"state": "BALANCED"}), 0, ""),
        (StatusCode::BAD_REQUEST, json!({"detail": "partition 99 does not exist"}), 2, "partition 99"),
        (
            StatusCode::CONFLICT,
            json!({"detail": "paused", "reason": "PAUSED"}),
            3,
            "refused: ownership is paused",
        ),
        (StatusCode::CONFLICT, json!({"detail": "x", "reason": "PLAN_CHANGED"}), 3, "refused: x"),
        (StatusCode::SERVICE_UNAVAILABLE, json!({"detail": "no broker"}), 3, "no broker"),
        (
            StatusCode::CONFLICT,
            json!({"detail": "x", "reason": "ACTIVE", "rebalanceId": 4}),
            7,
            "rebalance 4 is running",
        ),
    ];
    for (status, body, expected, said) in table {
        let routes = Router::new()
            .route("/cluster/v2/rebalance", post(move || async move { (status, axum::Json(body)) }));
        let routes = with_health(routes, Assessment { balanced: true, ..Assessment::default() });
        let (code, message) = exit_code(&serve_http(routes).await, &[]).await;
        assert_eq!(code, expected, "{message}");
        assert!(message.contains(said), "{message}");
    }
    let port = evenkeel_admin::process::free_ports::free_ports(1).unwrap()[0];
    assert_eq!(exit_code(&format!("http://127.0.0.1:{port}"), &[]).await.0, 3);
}

#[tokio::test]
async fn a_dry_run_starts_nothing() {
    let asked = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&asked);
    let start = move |uri: axum::http::Uri, body: String| async move {
        seen.lock().push((uri.to_string(), body));
        let plan = run_json(
            json!({"rebalanceId": 0, "dryRun": true, "plan": "00ff", "partitions": [partition(1, None)]}),
        );
        (StatusCode::ACCEPTED, axum::Json(json!({"state": "UNBALANCED", "runningRebalance": plan})))
    };
    let url = serve_http(Router::new().route("/cluster/v2/rebalance", post(start))).await;
    assert_eq!(exit_code(&url, &["--dry-run", "--partition", "1"]).await.0, 0);
    let expected = ("/cluster/v2/rebalance?dryRun=true".to_owned(), r#"{"partitions":[1]}"#.to_owned());
    assert_eq!(*asked.lock(), [expected]);
}

#[tokio::test]
async fn runs_are_shown_listed_and_cancelled() {
    let last = run_17(Some("FAILED"), &[partition(1, Some("UNREACHABLE"))]);
    let balance = json!({"state": "UNBALANCED", "partitions": [], "runningRebalance": null, "lastCompletedRebalance": last});
    let cancel = || async { axum::Json(json!({"wasRunning": false})) };
    let history = || async { axum::Json(json!({"rebalances": [RunSummary::default()]})) };
    let unknown = || async {
        (StatusCode::NOT_FOUND, axum::Json(json!({"detail": "run 4 is not known", "reason": "UNKNOWN_RUN"})))
    };
    let routes = Router::new()
        .route("/cluster/v2/rebalance", get(move || async move { axum::Json(balance) }).delete(cancel))
        .route("/cluster/v2/rebalance/history", get(history))
        .route("/cluster/v2/rebalance/4", get(unknown));
    let url = serve_http(routes).await;
    for words in [&["status"][..], &["history"], &["cancel"], &["status", "--output", "json"]] {
        assert_eq!(exit_code(&url, words).await, (0, String::new()), "{words:?}");
    }
    assert_eq!(exit_code(&url, &["status", "4"]).await, (1, "run 4 is not known".to_owned()));
}

#[tokio::test]
async fn two_targets_for_one_partition_are_a_usage_error() {
    let (code, message) = exit_code("http://127.0.0.1:1", &["--target", "3=0", "--target", "3=1"]).await;
    assert_eq!(code, 2, "{message}");
    assert!(message.contains("both broker 0 and broker 1 for partition 3; name one"), "{message}");
}
