//! The client against a gateway that misbehaves on demand.

use std::collections::HashMap;
use std::convert::identity;
use std::time::Duration;

use evenkeel_client::v1::{Consistency, PartitionPosition, RequestId, watch_event};
use evenkeel_client::v2::{Record, WatchEvent, WatchResponse};
use evenkeel_client::{Client, ClientError, Condition, ListQuery, Options, WatchQuery};
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use crate::fake_gateway::{Behaviour, Gateway, LIST_TIME, pair, refusal};
use crate::proxy;

/// For calls that end only when their time is up: long enough for what has to happen before, even on a busy
/// machine.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

#[tokio::test]
async fn a_retry_repeats_the_request_id_and_a_new_request_advances_it() {
    let gateway = Gateway::default();
    gateway
        .failures
        .lock()
        .extend([Status::unavailable("a proxy"), refusal(Code::Aborted, "leader changed")]);
    let client = Client::connect([gateway.serve().await]).await.unwrap();
    client.put("k", "v", Some(Condition::VersionEquals(3))).await.unwrap();
    client.put("k", "v", None).await.unwrap();
    let ids = gateway.received.lock().clone();
    assert_eq!(ids.len(), 4);
    assert!(ids[0] == ids[1] && ids[1] == ids[2], "{ids:?}");
    assert_eq!(ids[3], RequestId { sequence: ids[2].sequence + 1, ..ids[2] });
    assert_eq!(client.retries(), 2);
}

#[tokio::test]
async fn exhaustion_is_a_refusal_unless_the_write_is_in_doubt() {
    let gateway = Gateway::default();
    let mut options = Options::new([gateway.serve().await]);
    options.call_timeout = CALL_TIMEOUT;
    let client = Client::connect_with(options).await.unwrap();
    let mut details = ErrorDetails::with_error_info("DISK_FULL", "evenkeel", HashMap::new());
    // Longer than the call may take.
    details.set_retry_info(Some(2 * CALL_TIMEOUT));
    let full = Status::with_error_details(Code::ResourceExhausted, "no room", details);
    gateway.failures.lock().push_back(full.clone());
    let refused = client.put("k", "v", None).await.unwrap_err();
    assert_eq!(refused.refusal().unwrap().reason, "DISK_FULL");
    assert!(refused.may_pass() && !refused.is_unreachable(), "{refused}");

    gateway.failures.lock().extend([Status::unavailable("the connection broke"), full]);
    let in_doubt = client.put("k", "v", None).await.unwrap_err();
    assert!(in_doubt.outcome_is_unknown(), "{in_doubt}");
}

fn with_reason(code: Code, reason: &str) -> Status {
    Status::with_error_details(code, "", ErrorDetails::with_error_info(reason, "evenkeel", []))
}

#[tokio::test]
async fn only_a_verdict_refuses_a_write_that_is_in_doubt() {
    let table = [
        (Code::FailedPrecondition, "PRECONDITION_FAILED", true),
        (Code::InvalidArgument, "REQUEST_ID_REUSED", true),
        (Code::ResourceExhausted, "TOO_MANY_IN_FLIGHT", false),
        (Code::OutOfRange, "MESSAGE_TOO_LARGE", false),
        (Code::PermissionDenied, "FORBIDDEN", false),
    ];
    for (code, reason, is_verdict) in table {
        let gateway = Gateway::default();
        let client = Client::connect([gateway.serve().await]).await.unwrap();
        gateway
            .failures
            .lock()
            .extend([Status::unavailable("the connection broke"), with_reason(code, reason)]);
        let result = client.put("k", "v", None).await;
        let refused_for = result.as_ref().err().map(|error| error.refusal().unwrap().reason.as_str());
        assert_eq!(refused_for, is_verdict.then_some(reason));
    }
}

#[tokio::test]
async fn an_older_gateway_is_named_with_the_remedy() {
    for status in [with_reason(Code::Unimplemented, "UNKNOWN_METHOD"), Status::unimplemented("")] {
        let gateway = Gateway::default();
        let client = Client::connect([gateway.serve().await]).await.unwrap();
        gateway.behaviours.lock().push_back(Behaviour::Deny(status.clone()));
        gateway.streams.lock().push_back(vec![Err(status)]);
        let query = WatchQuery { partition_ids: vec![1], ..WatchQuery::default() };
        for error in [client.put("k", "v", None).await.unwrap_err(), client.watch(query).await.unwrap_err()] {
            let refusal = error.refusal().unwrap();
            assert_eq!(refusal.reason, "CLUSTER_VERSION_TOO_LOW");
            assert_eq!(refusal.message, "the gateway is older than this client; upgrade the servers first");
        }
    }
}

#[tokio::test]
async fn an_outcome_that_the_gateway_does_not_know_is_unknown() {
    let gateway = Gateway::default();
    let client = Client::connect([gateway.serve().await]).await.unwrap();
    gateway.failures.lock().push_back(with_reason(Code::Unknown, "OUTCOME_UNKNOWN"));
    let error = client.put("k", "v", None).await.unwrap_err();
    assert!(error.outcome_is_unknown(), "{error}");
}

#[tokio::test]
async fn failover_works_behind_a_load_balancer() {
    let cut_off = Gateway::default();
    cut_off.failures.lock().extend(vec![with_reason(Code::Unavailable, "NO_LEADER"); 1_000]);
    let gateways = [Some(cut_off.serve().await), Some(Gateway::default().serve().await)];
    let client = Client::new(Options::new([proxy::leading(gateways).await])).unwrap();
    client.put("k", "v", None).await.unwrap();
    assert!(client.retries() >= 1 && !cut_off.failures.lock().is_empty());
}

#[tokio::test]
async fn a_single_call_without_a_response_ends_in_a_deadline_that_says_so() {
    let mut options = Options::new([Gateway::default().serve().await]);
    options.share_streams = false;
    options.call_timeout = CALL_TIMEOUT;
    options.attempt_timeout = Duration::from_millis(50);
    let client = Client::connect_with(options).await.unwrap();
    let error = client.get("k", Consistency::Linearizable).await.unwrap_err();
    assert!(error.is_unreachable() && error.outcome_is_unknown());
    let ClientError::DeadlineExceeded { call: "get", attempts, .. } = &error else { panic!("{error}") };
    assert!(*attempts > 1, "{error}");
    assert_eq!(client.retries(), u64::from(*attempts) - 1, "nothing was sent after the last attempt");
}

#[tokio::test]
async fn a_list_gets_a_longer_timeout() {
    let mut options = Options::new([Gateway::default().serve().await]);
    options.attempt_timeout = LIST_TIME / 10;
    let client = Client::connect_with(options).await.unwrap();
    client.list(ListQuery::default()).await.unwrap();
    assert_eq!(client.retries(), 0);
}

fn change(position: u64) -> WatchResponse {
    let record = Record { key: "k".into(), position, partition_id: 1, ..Default::default() };
    let event = WatchEvent { kind: watch_event::Kind::Put.into(), record: Some(record), expired: false };
    WatchResponse { partition_id: 1, events: vec![event], position, ..Default::default() }
}

#[tokio::test]
async fn a_quiet_watch_outlives_any_number_of_gateways() {
    let gateway = Gateway::default();
    let quiet = || WatchResponse { events: Vec::new(), ..change(5) };
    let restarts = (0..20).map(|_| vec![Ok(quiet()), Err(Status::unavailable("gateway stops"))]);
    gateway.streams.lock().extend(restarts.chain([vec![Ok(change(6))]]));
    let watch_timeout = Duration::from_millis(100);
    let options = Options { watch_timeout, ..Options::new([gateway.serve().await]) };
    let client = Client::connect_with(options).await.unwrap();
    let query = WatchQuery { partition_ids: vec![1], after: [(1, 5)].into(), ..WatchQuery::default() };
    let mut watch = client.watch(query).await.unwrap();
    assert_eq!(watch.next().await.unwrap().position, 6);
}

#[tokio::test]
async fn a_watch_resumes_after_what_it_delivered_and_repeats_nothing() {
    let gateway = Gateway::default();
    gateway.streams.lock().extend([
        vec![Ok(change(5)), Ok(change(6)), Err(Status::unavailable("gateway stops"))],
        vec![Ok(change(6)), Ok(change(9))],
    ]);
    let client = Client::connect([gateway.serve().await]).await.unwrap();
    let query = WatchQuery { partition_ids: vec![1], after: [(1, 4)].into(), ..WatchQuery::default() };
    let mut watch = client.watch(query).await.unwrap();
    let mut seen = Vec::new();
    for _ in 0..3 {
        seen.push(watch.next().await.unwrap().position);
    }
    assert_eq!(seen, [5, 6, 9]);
    let resumed = gateway.watches.lock()[1].after.clone();
    assert_eq!(resumed, [PartitionPosition { partition_id: 1, position: 6 }]);
}

#[tokio::test]
async fn a_slow_watcher_resumes_when_it_reads() {
    let gateway = Gateway::default();
    let details = ErrorDetails::with_error_info("SLOW_WATCHER", "evenkeel", HashMap::new());
    let cut = Status::with_error_details(Code::ResourceExhausted, "read faster", details);
    gateway.streams.lock().extend([vec![Ok(change(5)), Err(cut)], vec![Ok(change(6))]]);
    let client = Client::connect([gateway.serve().await]).await.unwrap();
    let query = WatchQuery { partition_ids: vec![1], after: [(1, 4)].into(), ..WatchQuery::default() };
    let mut watch = client.watch(query).await.unwrap();
    for position in [5, 6] {
        assert_eq!(watch.next().await.unwrap().position, position);
    }
    assert_eq!(gateway.watches.lock()[1].after, [PartitionPosition { partition_id: 1, position: 5 }]);
}

#[tokio::test]
async fn a_watch_from_now_on_is_open_once_it_knows_where_it_begins() {
    let gateway = Gateway::default();
    let position =
        |position| WatchResponse { partition_id: 1, events: Vec::new(), position, ..Default::default() };
    gateway.streams.lock().extend([
        vec![Err(Status::unavailable("the leader went away"))],
        vec![Ok(position(5))],
        vec![Err(Status::unavailable("and again"))],
        vec![Ok(change(6))],
    ]);
    let client = Client::connect([gateway.serve().await]).await.unwrap();
    let query = WatchQuery { partition_ids: vec![1], ..WatchQuery::default() };
    let mut watch = client.watch(query).await.unwrap();
    assert_eq!(watch.positions(), &[(1, 5)].into());
    assert_eq!(watch.next().await.unwrap().position, 6);
    let after: Vec<u64> = gateway
        .watches
        .lock()
        .iter()
        .map(|watch| watch.after.first().map_or(0, |after| after.position))
        .collect();
    assert_eq!(after, [0, 0, 5, 5]);
}

#[tokio::test]
async fn a_watch_from_now_on_begins_at_a_gateway_that_reaches_the_leader() {
    // A gateway that does not reach it says nothing.
    let (client, [_silent, gateway]) = pair(identity).await;
    let position = WatchResponse { events: Vec::new(), ..change(5) };
    gateway.streams.lock().extend([vec![Ok(position)], vec![Ok(change(6))]]);
    let query = WatchQuery { partition_ids: vec![1], ..WatchQuery::default() };
    let mut watch = client.watch(query).await.unwrap();
    assert_eq!(watch.positions(), &[(1, 5)].into());
    assert_eq!(watch.next().await.unwrap().position, 6);
}

#[tokio::test]
async fn a_watch_that_its_gateway_gave_up_goes_on_with_another() {
    let (client, [first, second]) = pair(identity).await;
    let gave_up = Err(Status::unavailable("no leader"));
    first.streams.lock().extend([vec![Ok(change(5)), gave_up], vec![Ok(change(7))]]);
    second.streams.lock().push_back(vec![Ok(change(6))]);
    let query = WatchQuery { partition_ids: vec![1], after: [(1, 4)].into(), ..WatchQuery::default() };
    let mut watch = client.watch(query).await.unwrap();
    for position in [5, 6] {
        assert_eq!(watch.next().await.unwrap().position, position);
    }
}

#[tokio::test]
async fn the_client_follows_a_call_that_leaves_an_overloaded_gateway() {
    // A stream would take some more calls while its successor opens.
    let (client, gateways) = pair(|options| Options { share_streams: false, ..options }).await;
    let mut details = ErrorDetails::with_error_info("TOO_MANY_IN_FLIGHT", "evenkeel", HashMap::new());
    details.set_retry_info(Some(Duration::ZERO));
    gateways[0].failures.lock().push_back(Status::with_error_details(Code::ResourceExhausted, "", details));
    for _ in 0..4 {
        client.put("k", "v", None).await.unwrap();
    }
    assert_eq!(gateways.map(|gateway| gateway.writes()), [1, 4]);
}

#[tokio::test]
async fn a_gateway_that_refuses_a_watch_is_asked_as_before() {
    let (client, gateways) = pair(identity).await;
    let gone = Err(refusal(Code::OutOfRange, "no longer kept"));
    gateways[0].streams.lock().push_back(vec![Ok(change(5)), gone]);
    let query = WatchQuery { partition_ids: vec![1], after: [(1, 4)].into(), ..WatchQuery::default() };
    let mut watch = client.watch(query).await.unwrap();
    assert_eq!(watch.next().await.unwrap().position, 5);
    assert_eq!(watch.next().await.unwrap_err().code(), Some(Code::OutOfRange));
    for _ in &gateways {
        client.put("k", "v", None).await.unwrap();
    }
    assert_eq!(gateways.each_ref().map(|gateway| gateway.writes()), [2, 0]);
}

#[tokio::test]
async fn a_connection_that_fell_silent_is_replaced() {
    let gateway = Gateway::default().serve().await;
    let mut options = Options::new([proxy::leading([None, None, Some(gateway)]).await]);
    options.attempt_timeout = Duration::from_millis(100);
    let client = Client::connect_with(options).await.unwrap();
    assert_eq!(client.put("k", "v", None).await.unwrap().version, 1);
}

#[tokio::test]
async fn a_cursor_inside_a_batch_survives_a_broken_stream() {
    let gateway = Gateway::default();
    let event = |key: &'static str| {
        let record = Record { key: key.into(), position: 5, partition_id: 1, ..Default::default() };
        WatchEvent { kind: watch_event::Kind::Put.into(), record: Some(record), expired: false }
    };
    let batch = WatchResponse { events: ["a", "b", "c"].map(event).into(), ..change(5) };
    gateway.streams.lock().extend([vec![Err(Status::unavailable("stops"))], vec![Ok(batch), Ok(change(6))]]);
    let client = Client::connect([gateway.serve().await]).await.unwrap();
    let query = WatchQuery { partition_ids: vec![1], ..WatchQuery::default() };
    let mut watch = client.resume_watch("1:4~1:1".parse().unwrap(), query).await.unwrap();
    for (key, cursor) in [("b", "1:4~1:2"), ("c", "1:5"), ("k", "1:6")] {
        assert_eq!(watch.next_change().await.unwrap().record.unwrap().key, key);
        assert_eq!(watch.change_cursor().to_string(), cursor);
    }
}
