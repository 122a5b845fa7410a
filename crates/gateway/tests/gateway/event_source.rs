//! What a browser's `EventSource`, and every other client, gets from the routes with events.

use http::Response;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use serde_json::Value;

use crate::harness::{Harness, PATIENCE, http, until};
use crate::network;

const EVENTS: (&str, &str) = ("accept", "text/event-stream");
const BROWSER: &[(&str, &str)] = &[EVENTS, ("cache-control", "no-cache")];

async fn get(harness: &Harness, path: &str, headers: &[(&str, &str)]) -> Response<Incoming> {
    network::request("GET", harness.addresses.api, path, headers, "").await
}

/// The whole body, which must end.
async fn text(response: Response<Incoming>) -> String {
    let body = tokio::time::timeout(PATIENCE, response.into_body().collect()).await.unwrap();
    String::from_utf8(body.unwrap().to_bytes().to_vec()).unwrap()
}

fn assert_is_stream(response: &Response<Incoming>) {
    assert_eq!(response.status(), 200);
    assert_eq!(response.headers()["content-type"], "text/event-stream");
    assert_eq!(response.headers()["x-accel-buffering"], "no");
}

#[tokio::test(start_paused = true)]
async fn a_transient_error_is_an_event_for_browsers_and_a_status_for_others() {
    let harness = Harness::with_options(3, |options| options.limits.watchers_max = 2).await;
    // A run that goes on, so that its streams stay open.
    harness.cluster.set_leader(2, Some(0));
    harness.until_leader(2, Some(0)).await;
    let hold = harness.cluster.hold_step_downs();
    http("POST", harness.addresses.api, "/cluster/v2/rebalance").await;
    until("the leader to be asked", async || !harness.cluster.step_downs().is_empty()).await;

    let mut open = Vec::new();
    for (path, streams_max, status) in [
        ("/cluster/v2/rebalance/1/events", 64, 503),
        ("/cluster/v2/topology/events", 64, 503),
        ("/v2/records", 2, 429),
        // The same watchers are still there.
        ("/v2/records", 0, 429),
    ] {
        for _ in 0..streams_max {
            let stream = get(&harness, path, &[EVENTS]).await;
            assert_is_stream(&stream);
            open.push(stream);
        }
        let refused = get(&harness, path, &[EVENTS]).await;
        assert_eq!(refused.status(), status, "{path}");
        let problem: Value = serde_json::from_str(&text(refused).await).unwrap();

        let deferred = get(&harness, path, &[BROWSER, &[("last-event-id", "1:0")]].concat()).await;
        assert_is_stream(&deferred);
        let event = text(deferred).await;
        let field = |name| event.lines().find_map(|line| line.strip_prefix(name)).unwrap();
        assert!((1_000..=1_500).contains(&field("retry: ").parse::<u32>().unwrap()), "{event}");
        assert_eq!((field("event: "), field("id: ")), ("error", "1:0"));
        assert_eq!(serde_json::from_str::<Value>(field("data: ")).unwrap(), problem);
        assert!(event.ends_with("\n\n"), "{event}");
    }
    drop(open);
    hold.cancel();
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_lasting_error_stops_a_browser() {
    let harness = Harness::start(1).await;
    for (path, status) in [("/cluster/v2/rebalance/7/events", 404), ("/v2/records?lastEventId=nonsense", 400)]
    {
        assert_eq!(get(&harness, path, BROWSER).await.status(), status, "{path}");
    }
    harness.stop().await;
}
