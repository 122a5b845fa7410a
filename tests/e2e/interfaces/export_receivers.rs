//! The HTTP exporter in front of receivers that want credentials, ask for time, redirect or refuse.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use evenkeel_harness::{Cluster, Spec, evenkeel, wait_until};
use parking_lot::Mutex;

/// When each request arrived, and the status that it got.
type Requests = Arc<Mutex<Vec<(Instant, StatusCode)>>>;

/// Starts a receiver. `respond` gets the number of earlier requests, and the headers.
async fn receiver(respond: fn(usize, &HeaderMap) -> Response) -> (Requests, String) {
    let requests = Requests::default();
    let recorded = Arc::clone(&requests);
    let take = move |headers: HeaderMap, _: String| {
        let mut recorded = recorded.lock();
        let response = respond(recorded.len(), &headers);
        recorded.push((Instant::now(), response.status()));
        std::future::ready(response)
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/in", listener.local_addr().unwrap());
    tokio::spawn(async move { axum::serve(listener, axum::Router::new().route("/in", post(take))).await });
    (requests, url)
}

/// One broker that has a change to export.
async fn exporting_to(url: &str, more_fields: &str) -> Cluster {
    let exporter: toml::Table =
        format!("name = 'hook'\nkind = 'http'\nurl = '{url}'\n{more_fields}").parse().unwrap();
    let cluster = Cluster::start(Spec::new(1, 1).broker("exporters", vec![exporter])).await;
    cluster.client().put("a", "1", None).await.unwrap();
    cluster
}

async fn wait_for_status(requests: &Requests, status: StatusCode) {
    wait_until(&format!("a request that gets {status}"), async || {
        let requests = requests.lock();
        if requests.iter().any(|(_, got)| *got == status) { Ok(()) } else { Err(format!("{requests:?}")) }
    })
    .await;
}

fn write_secret(path: &Path, text: &str) {
    fs::write(path, text).unwrap();
    fs::set_permissions(path, Permissions::from_mode(0o600)).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn no_request_comes_before_retry_after() {
    let (requests, url) = receiver(|earlier, _| match earlier {
        0 => (StatusCode::TOO_MANY_REQUESTS, [("retry-after", "2")]).into_response(),
        1 => {
            let dates =
                [("date", "Sun, 06 Nov 1994 08:49:00 GMT"), ("retry-after", "Sun, 06 Nov 1994 08:49:02 GMT")];
            (StatusCode::SERVICE_UNAVAILABLE, dates).into_response()
        }
        _ => StatusCode::OK.into_response(),
    })
    .await;
    let cluster = exporting_to(&url, "").await;
    wait_for_status(&requests, StatusCode::OK).await;
    for pair in requests.lock()[..3].windows(2) {
        assert!(pair[1].0 - pair[0].0 >= Duration::from_secs(2), "{pair:?}");
    }
    let log = cluster.brokers[0].log();
    assert!(log.contains("429 Too Many Requests; waiting 2s as Retry-After asks"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn each_kind_of_refusal_is_logged_once_with_its_cause() {
    let (requests, url) = receiver(|earlier, _| match earlier {
        0 => (StatusCode::PERMANENT_REDIRECT, [("location", "/v2/in")]).into_response(),
        1 | 2 => (StatusCode::BAD_REQUEST, format!("request {earlier}:\nno field `time`")).into_response(),
        _ => StatusCode::OK.into_response(),
    })
    .await;
    let cluster = exporting_to(&url, "").await;
    wait_for_status(&requests, StatusCode::OK).await;
    let log = cluster.brokers[0].log();
    assert!(log.contains("308 Permanent Redirect to /v2/in; redirects are not followed"), "{log}");
    assert!(log.contains("request 1: no field `time`"), "{log}");
    assert_eq!(log.matches("400 Bad Request").count(), 1, "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn credentials_come_from_files_are_reread_and_are_never_shown() {
    let (requests, url) = receiver(|earlier, headers| {
        let [token, key] = ["authorization", "x-api-key"].map(|name| headers[name].to_str().unwrap());
        match (earlier, token, key) {
            (0, ..) => (StatusCode::BAD_REQUEST, format!("got {token} and {key}")).into_response(),
            (_, "Bearer new-s3cret", "key-s3cret") => StatusCode::OK.into_response(),
            _ => (StatusCode::UNAUTHORIZED, format!("{token} has expired")).into_response(),
        }
    })
    .await;
    let folder = tempfile::tempdir().unwrap();
    let (token, headers) = (folder.path().join("token"), folder.path().join("headers"));
    write_secret(&token, "\u{feff}old-s3cret\r\n");
    write_secret(&headers, "X-Api-Key: key-s3cret");
    let cluster = exporting_to(&url, &format!("token_file = {token:?}\nheaders_file = {headers:?}")).await;
    wait_for_status(&requests, StatusCode::UNAUTHORIZED).await;
    write_secret(&token, "new-s3cret");
    wait_for_status(&requests, StatusCode::OK).await;
    let log = cluster.brokers[0].log();
    assert!(log.contains("got Bearer (removed) and (removed)") && !log.contains("s3cret"), "{log}");

    let config = cluster.config_file(0).display().to_string();
    let printed = evenkeel(["config", "print", "broker", "--config", &config]).await;
    let printed = String::from_utf8(printed.stdout).unwrap();
    assert!(printed.contains("headers_file") && !printed.contains("s3cret"), "{printed}");

    let in_url = r#"[{ name = "hook", kind = "http", url = "http://me:s3cret@127.0.0.1:1/?key=s3cret" }]"#;
    for format in ["table", "json"] {
        let printed =
            evenkeel(["config", "print", "broker", "--exporters", in_url, "--output", format]).await;
        let printed = String::from_utf8(printed.stdout).unwrap();
        assert!(printed.contains("@127.0.0.1:1/") && !printed.contains("s3cret"), "{printed}");
    }

    write_secret(&headers, "key-s3cret");
    let refused = evenkeel(["config", "validate", "broker", "--config", &config]).await;
    let error = String::from_utf8(refused.stderr).unwrap();
    assert_eq!(refused.status.code(), Some(2), "{error}");
    assert!(error.contains("line 1 is not") && !error.contains("s3cret"), "{error}");
}
