//! Whatever goes wrong over HTTP is reported in the port's format, together with what to do about it.

use evenkeel_harness::{Cluster, HttpResponse, Spec, send};
use http::Method;
use serde_json::json;

/// Above the 2 MiB that a request may have.
const TOO_LARGE_BYTES: usize = (2 << 20) + 1;

/// Checks for an RFC 9457 problem.
fn assert_problem(response: &HttpResponse, status: u16, what: &str) {
    assert_eq!(response.status, status, "{what}: {}", response.text());
    assert_eq!(response.header("content-type"), Some("application/problem+json"), "{what}");
    let body = response.json();
    assert_eq!(body["status"], status, "{what}: {body}");
    for member in ["type", "title", "detail", "instance"] {
        assert!(body[member].as_str().is_some_and(|text| !text.is_empty()), "{what}: {member} in {body}");
    }
    // First what is wrong, then what to do.
    let detail = body["detail"].as_str().unwrap();
    assert!(detail.contains("; ") || detail.contains(": "), "{what}: {body}");
}

/// Checks for an error in ESC's format.
fn assert_esc_error(response: &HttpResponse, status: u16, what: &str) {
    assert_eq!(response.status, status, "{what}: {}", response.text());
    let body = response.json();
    assert_eq!(body.as_object().unwrap().len(), 1, "{what}: {body}");
    assert_eq!(body["error"]["error_code"], status, "{what}: {body}");
    assert!(
        body["error"]["error_message"].as_str().is_some_and(|text| text.contains("; ")),
        "{what}: {body}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_have_the_shape_of_their_port() {
    let cluster = Cluster::start(Spec::new(1, 1)).await;
    let broker = format!("http://127.0.0.1:{}", cluster.ports.brokers[0].1);
    let api = |path: &str| cluster.api(path);
    let monitoring = |path: &str| cluster.monitoring(path);
    let large = "x".repeat(TOO_LARGE_BYTES);
    let cases = [
        (Method::GET, api("/nothing"), "", 404),
        (Method::GET, api("/cluster/v2/rebalance/99"), "", 404),
        (Method::GET, api("/cluster/v2/rebalance/one"), "", 404),
        (Method::GET, api("/cluster/v2/rebalance/%ff"), "", 400),
        (Method::PUT, api("/cluster/v2/brokers/7/drain"), "", 404),
        (Method::PUT, api("/cluster/v2/brokers/%ff/drain"), "", 400),
        (Method::PATCH, api("/cluster/v2/rebalance"), "", 405),
        (Method::POST, api("/v2/topology"), "", 405),
        (Method::POST, api("/cluster/v2/rebalance"), "{", 400),
        (Method::POST, api("/cluster/v2/rebalance"), "\u{0}", 400),
        (Method::POST, api("/cluster/v2/rebalance?dryRun=perhaps"), "", 400),
        (Method::POST, api("/cluster/v2/rebalance"), &large, 413),
        (Method::GET, monitoring("/nothing"), "", 404),
        (Method::GET, monitoring("/actuator/rebalance"), "", 405),
        (Method::POST, monitoring("/metrics"), "", 405),
        (Method::GET, format!("{broker}/nothing"), "", 404),
        (Method::POST, format!("{broker}/actuator/rebalance"), "", 404),
        (Method::POST, format!("{broker}/actuator/health"), "", 405),
    ];
    for (method, url, body, status) in cases {
        let response = send(method.clone(), &url, &[], body.to_owned()).await.unwrap();
        assert_problem(&response, status, &format!("{method} {url}"));
        if status == 405 {
            assert!(response.header("allow").is_some(), "{method} {url}: {:?}", response.headers);
        }
    }
    let esc = [
        (Method::GET, "/ESCManager/internal/nothing", 404),
        (Method::POST, "/ESCManager/internal/ownership/rebalance", 405),
        (Method::GET, "/ESCManager/internal/ownership/pause", 405),
    ];
    for (method, path, status) in esc {
        let response = send(method.clone(), &api(path), &[], String::new()).await.unwrap();
        assert_esc_error(&response, status, &format!("{method} {path}"));
        if status == 405 {
            assert!(response.header("allow").is_some(), "{method} {path}: {:?}", response.headers);
        }
    }
    // Zeebe's contract defines no errors.
    let response = send(Method::POST, &monitoring("/actuator/rebalance"), &[], "{".to_owned()).await.unwrap();
    assert_eq!((response.status.as_u16(), response.body.len()), (200, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unsupported_dry_run_changes_nothing() {
    let cluster = Cluster::start_balanced(Spec::new(3, 3)).await;
    let ask = async |method: Method, url: String, body: &str| {
        send(method, &url, &[], body.to_owned()).await.unwrap()
    };
    let problems = [
        (Method::PUT, cluster.api("/cluster/v2/brokers/1/drain?dryRun=true"), ""),
        (Method::PUT, cluster.api("/cluster/v2/brokers/1/drain"), r#"{"dry_run": true}"#),
        (Method::DELETE, cluster.api("/cluster/v2/brokers/1/drain?dry-run"), ""),
        (Method::DELETE, cluster.api("/cluster/v2/rebalance?dryRun=true"), ""),
        (Method::POST, cluster.api("/cluster/v2/brokers/1/restart-risk?dryRun=1"), ""),
        (Method::POST, cluster.api("/cluster/v2/rebalance"), r#"{"dryRun": true}"#),
        (Method::PUT, cluster.api("/v2/records/k?dryRun=true"), "v"),
        (Method::POST, cluster.monitoring("/actuator/exporting/pause"), "dryRun=true"),
    ];
    for (method, url, body) in problems {
        assert_problem(&ask(method, url.clone(), body).await, 400, &url);
    }
    for action in ["rebalance", "pause"] {
        let url = cluster.api(&format!("/ESCManager/internal/ownership/{action}?dryRun=True"));
        assert_esc_error(&ask(Method::PUT, url, "").await, 400, action);
    }
    let actuator = ask(Method::POST, cluster.monitoring("/actuator/rebalance?dryRun=true"), "").await;
    assert_eq!((actuator.status.as_u16(), actuator.header("rebalance-status")), (200, Some("refused")));

    let get = async |path: &str| ask(Method::GET, cluster.api(path), "").await.json();
    assert_eq!(get("/cluster/v2/brokers").await["brokers"][1]["drained"], false);
    assert_eq!(get("/ESCManager/internal/ownership").await["paused"], false);
    assert_eq!(get("/cluster/v2/rebalance/history").await["rebalances"], json!([]));
    assert_eq!(get("/v2/records").await["records"], json!([]));
    assert_eq!(ask(Method::POST, cluster.api("/cluster/v2/rebalance?dryRun=True"), "").await.status, 202);
    let real = ask(Method::PUT, cluster.api("/ESCManager/internal/ownership/pause?dryRun=false"), "").await;
    assert_eq!(real.json()["paused"], true);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partial_or_encoded_write_leaves_the_record_alone() {
    let cluster = Cluster::start(Spec::new(1, 1)).await;
    let ask = async |method: Method, headers: &[(&str, &str)], body: &str| {
        send(method, &cluster.api("/v2/records/file"), headers, body.to_owned()).await.unwrap()
    };
    // A value is data, whatever it says.
    let value = r#"{"dryRun": true}"#;
    assert_eq!(ask(Method::PUT, &[], value).await.status, 201);
    let refused = [
        (Method::PUT, ("content-range", "bytes 6-9/10"), 400),
        (Method::DELETE, ("range", "bytes=6-9"), 400),
        (Method::PUT, ("x-http-method-override", "PATCH"), 400),
        (Method::DELETE, ("x-dry-run", "true"), 400),
        (Method::PUT, ("content-encoding", "gzip"), 415),
    ];
    for (method, header, status) in refused {
        assert_problem(&ask(method, &[header], "6789").await, status, header.0);
    }
    assert_eq!(ask(Method::GET, &[], "").await.text(), value);
}
