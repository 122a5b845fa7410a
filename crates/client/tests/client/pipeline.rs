//! The client's write stream against gateways that answer, break off or stay silent on demand.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use evenkeel_client::v1::*;
use evenkeel_client::{Client, ClientError, Options, Token};
use futures::future::join_all;
use tonic::Code;

use crate::fake_gateway::{Behaviour, Gateway, pair};
use crate::proxy;

/// Long enough for anything that should happen.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test]
async fn concurrent_writes_share_messages() {
    let gateway = Gateway::default();
    let client = Client::connect([gateway.serve().await]).await.unwrap();
    let pipeline = client.pipeline(64);
    let written = join_all((0..64).map(|n| pipeline.put(format!("k{n}"), "v", None))).await;
    assert!(written.iter().all(|put| put.as_ref().unwrap().version == 1));
    let messages = *gateway.messages.lock();
    assert!(messages < 16, "{messages} messages for 64 writes that were there at once");
    assert!(!pipeline.delete("k0", None).await.unwrap().existed);
    let ids: BTreeSet<(u64, u64)> = gateway.applied.lock().clone();
    let lanes: BTreeSet<u64> = ids.iter().map(|(client_id, _)| *client_id).collect();
    assert_eq!((ids.len(), lanes.len()), (65, 64), "a client id for each write under way at once");
    assert_eq!(client.retries(), 0);
}

#[tokio::test]
async fn pending_writes_fail_over_with_their_ids() {
    let breaks = Behaviour::AnswerAndBreak { answered: 10, read: 40 };
    let gateways = [Gateway::with([breaks.clone()]), Gateway::with([breaks])];
    let addresses = [gateways[0].serve().await, gateways[1].serve().await];
    let client = Client::connect(addresses).await.unwrap();
    let pipeline = client.pipeline(20);
    let writes = join_all((0..200).map(|n| pipeline.put(format!("k{n}"), "v", None)));
    let written = tokio::time::timeout(TEST_TIMEOUT, writes).await.unwrap();
    assert!(written.iter().all(Result::is_ok));
    let mut applied = BTreeSet::new();
    for gateway in &gateways {
        for id in gateway.applied.lock().iter() {
            assert!(applied.insert(*id), "answered by one gateway, and sent to another all the same: {id:?}");
        }
    }
    assert_eq!(applied.len(), 200, "no write got a second id");
    let received: usize = gateways.iter().map(|gateway| gateway.received.lock().len()).sum();
    assert!(received > 200 && client.retries() > 0, "{received} received");
}

#[tokio::test]
async fn silent_gateways_are_left_and_writes_time_out() {
    let silent = Gateway::with([Behaviour::Silent]);
    let options = Options {
        attempt_timeout: Duration::from_millis(100),
        call_timeout: Duration::from_secs(10),
        ..Options::new([silent.serve().await])
    };
    let client = Client::connect_with(options.clone()).await.unwrap();
    assert!(client.pipeline(1).put("k", "v", None).await.is_ok(), "its second stream is answered");
    let received = silent.received.lock().clone();
    assert!(received.len() >= 2 && received.iter().all(|id| *id == received[0]), "{received:?}");

    let silent = Gateway::with(vec![Behaviour::Silent; 1_000]);
    // The second write has to be answered within it.
    let call_timeout = Duration::from_secs(1);
    let options = Options { call_timeout, gateways: vec![silent.serve().await], ..options };
    let pipeline = Client::connect_with(options).await.unwrap().pipeline(1);
    let error = pipeline.put("k", "v", None).await.unwrap_err();
    assert!(matches!(error, ClientError::DeadlineExceeded { .. }) && error.outcome_is_unknown(), "{error}");
    // Its lane continues with the next sequence.
    silent.behaviours.lock().clear();
    pipeline.put("k", "v", None).await.unwrap();
    let received = silent.received.lock().clone();
    let (first, last) = (received[0], received[received.len() - 1]);
    assert_eq!(last, RequestId { sequence: first.sequence + 1, ..first });
}

#[tokio::test]
async fn writes_time_out_while_a_stream_opens() {
    // The next stream would answer.
    for manner in [Behaviour::Ignore, Behaviour::Postpone(Duration::from_secs(5))] {
        let gateway = Gateway::with([manner]);
        let options = Options {
            attempt_timeout: Duration::from_secs(3_600),
            call_timeout: Duration::from_millis(100),
            ..Options::new([gateway.serve().await])
        };
        let pipeline = Client::connect_with(options).await.unwrap().pipeline(1);
        for _ in 0..3 {
            let ended = tokio::time::timeout(TEST_TIMEOUT, pipeline.put("k", "v", None)).await.unwrap();
            assert!(matches!(ended, Err(ClientError::DeadlineExceeded { .. })), "{ended:?}");
        }
    }
}

#[tokio::test]
async fn a_timeout_reports_the_last_error_and_doubt() {
    let denies = Gateway::with(vec![Behaviour::Deny(Code::Unavailable); 1_000]).serve().await;
    // Nobody listens on a reserved port.
    for (gateway, message) in [(denies, "Unavailable: denied"), ("127.0.0.1:1".into(), "onnect")] {
        let is_there = !gateway.ends_with(":1");
        let options = Options { call_timeout: Duration::from_millis(300), ..Options::new([gateway]) };
        let error = Client::new(options).unwrap().pipeline(1).put("k", "v", None).await.unwrap_err();
        let ClientError::DeadlineExceeded { last, .. } = &error else { panic!("{error}") };
        assert!(last.contains(message), "{last}");
        assert!(is_there || !error.outcome_is_unknown(), "{error:?}");
    }
}

#[tokio::test]
async fn slow_responses_extend_the_timeout() {
    let gateway = Gateway::with(vec![Behaviour::Slow(Duration::from_millis(600)); 100]);
    let options =
        Options { attempt_timeout: Duration::from_millis(200), ..Options::new([gateway.serve().await]) };
    let pipeline = Client::connect_with(options).await.unwrap().pipeline(1);
    pipeline.put("k", "v", None).await.unwrap();
    let sent = gateway.received.lock().len();
    pipeline.put("k", "v", None).await.unwrap();
    assert_eq!(gateway.received.lock().len(), sent + 1, "the stream goes on as patiently");
}

#[tokio::test]
async fn a_large_write_gets_a_longer_timeout() {
    let attempt_timeout = Duration::from_secs(1);
    let gateway = Gateway::with([Behaviour::Slow(2 * attempt_timeout)]);
    let options = Options { attempt_timeout, ..Options::new([gateway.serve().await]) };
    let client = Client::connect_with(options).await.unwrap();
    client.pipeline(1).put("k", vec![0; 4 << 20], None).await.unwrap();
    assert_eq!(gateway.received.lock().len(), 1, "it was not sent again");
}

#[tokio::test]
async fn a_stream_on_a_connection_that_fell_silent_gets_another_connection() {
    let options = Options {
        attempt_timeout: Duration::from_millis(100),
        ..Options::new([proxy::leading([None, None, Some(Gateway::default().serve().await)]).await])
    };
    // Connecting takes one deaf connection, the first stream the other.
    let client = Client::connect_with(options).await.unwrap();
    assert!(client.pipeline(1).put("k", "v", None).await.is_ok());
}

#[tokio::test]
async fn only_transient_write_errors_are_retried() {
    let passes = WriteError {
        code: Code::ResourceExhausted.into(),
        reason: "TOO_MANY_IN_FLIGHT".into(),
        retry_after_ms: Some(1),
        ..WriteError::default()
    };
    let gateway = Gateway::with([Behaviour::Refuse(3, passes)]);
    let client = Client::connect([gateway.serve().await]).await.unwrap();
    let pipeline = client.pipeline(8);
    let written = join_all((0..8).map(|n| pipeline.put(format!("k{n}"), "v", None))).await;
    assert!(written.iter().all(Result::is_ok));
    assert_eq!((gateway.applied.lock().len(), client.retries()), (8, 3));

    let stays = WriteError {
        code: Code::FailedPrecondition.into(),
        reason: "PRECONDITION_FAILED".into(),
        message: "it has version 4".into(),
        ..WriteError::default()
    };
    let gateway = Gateway::with([Behaviour::Refuse(1, stays)]);
    let client = Client::connect([gateway.serve().await]).await.unwrap();
    let pipeline = client.pipeline(8);
    let error = pipeline.put("k", "v", None).await.unwrap_err();
    assert!(error.is_precondition_failed());
    assert_eq!(error.refusal().unwrap().reason, "PRECONDITION_FAILED");
    pipeline.put("k", "v", None).await.unwrap();
    assert_eq!(client.retries(), 0);
}

/// The error of a write for which the disk has no space.
fn disk_full() -> WriteError {
    WriteError {
        code: Code::ResourceExhausted.into(),
        reason: "DISK_FULL".into(),
        retry_after_ms: Some(1_000),
        ..WriteError::default()
    }
}

#[tokio::test]
async fn a_full_disk_refuses_the_write_at_its_deadline() {
    let gateway = Gateway::with([Behaviour::Refuse(usize::MAX, disk_full())]);
    // The first response has to come within it, and a second attempt must not.
    let call_timeout = Duration::from_secs(1);
    let options = Options { call_timeout, ..Options::new([gateway.serve().await]) };
    let pipeline = Client::connect_with(options).await.unwrap().pipeline(1);
    let error = pipeline.put("k", "v", None).await.unwrap_err();
    assert_eq!(error.refusal().unwrap_or_else(|| panic!("{error}")).reason, "DISK_FULL");
}

#[tokio::test]
async fn a_gateway_that_asked_for_a_pause_is_not_taken_for_silent() {
    let gateway = Gateway::with([Behaviour::Refuse(1, disk_full()), Behaviour::Silent]);
    let attempt_timeout = Duration::from_millis(500);
    let options = Options { attempt_timeout, ..Options::new([gateway.serve().await]) };
    let client = Client::connect_with(options).await.unwrap();
    client.pipeline(1).put("k", "v", None).await.unwrap();
    assert_eq!(gateway.behaviours.lock().len(), 1, "no other stream was opened");
}

#[tokio::test]
async fn a_stream_that_is_not_allowed_fails_its_writes_and_the_next_ones_try_again() {
    let gateway = Gateway::with([Behaviour::Deny(Code::PermissionDenied)]);
    let options =
        Options { token: Some(Token::new("secret").unwrap()), ..Options::new([gateway.serve().await]) };
    let client = Client::connect_with(options).await.unwrap();
    let pipeline = client.pipeline(2);
    let error = pipeline.put("k", "v", None).await.unwrap_err();
    assert!(error.is_about_credentials(), "{error}");
    assert_eq!(gateway.authorization.lock().as_deref(), Some("Bearer secret"));
    pipeline.put("k", "v", None).await.unwrap();
}

#[tokio::test]
async fn a_write_in_doubt_is_not_reported_as_refused() {
    let breaks = Behaviour::AnswerAndBreak { answered: 0, read: 1 };
    let gateway = Gateway::with([breaks, Behaviour::Deny(Code::PermissionDenied)]);
    let client = Client::connect([gateway.serve().await]).await.unwrap();
    client.pipeline(1).put("k", "v", None).await.unwrap();
    let received = gateway.received.lock().clone();
    assert!(received.len() >= 2 && received.iter().all(|id| *id == received[0]), "{received:?}");
}

#[tokio::test]
async fn a_write_that_might_be_too_large_for_a_gateway_does_not_travel_with_others() {
    let gateway = Gateway::default();
    let client = Client::connect([gateway.serve().await]).await.unwrap();
    let pipeline = client.pipeline(1);
    pipeline.put("large", vec![0; 9 << 20], None).await.unwrap();
    assert!(gateway.received.lock().is_empty(), "it was a call");
    // Its permit was returned.
    pipeline.put("small", "v", None).await.unwrap();
    assert_eq!(gateway.received.lock().len(), 1);
}

#[tokio::test]
async fn streams_end_at_the_gateway_when_they_are_given_up_or_the_pipeline_is_dropped() {
    let gateway = Gateway::with([Behaviour::Silent]);
    let attempt_timeout = Duration::from_millis(100);
    let options = Options { attempt_timeout, ..Options::new([gateway.serve().await]) };
    let client = Client::connect_with(options).await.unwrap();
    let until_open = async |streams: usize| {
        let is_so = async {
            // Each stream holds a reference, and so do this gateway and its three services.
            while Arc::strong_count(&gateway.messages) != 4 + streams {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, is_so).await.unwrap();
    };
    let pipeline = client.pipeline(1);
    pipeline.put("k", "v", None).await.unwrap();
    until_open(1).await;
    drop(pipeline);
    until_open(0).await;
}

/// The error of a write whose partition has no leader that the gateway reaches.
fn no_leader() -> WriteError {
    WriteError {
        code: Code::Unavailable.into(),
        reason: "NO_LEADER".into(),
        retry_after_ms: Some(1),
        ..WriteError::default()
    }
}

fn cut_off() -> Gateway {
    Gateway::with([Behaviour::Refuse(usize::MAX, no_leader())])
}

#[tokio::test]
async fn a_gateway_that_misses_one_leader_is_left() {
    let (client, gateways) =
        pair(|options| Options { attempt_timeout: Duration::from_millis(50), ..options }).await;
    gateways[0].behaviours.lock().push_back(Behaviour::Refuse(usize::MAX, no_leader()));
    tokio::time::timeout(TEST_TIMEOUT, client.pipeline(1).put("k", "v", None)).await.unwrap().unwrap();
    assert!(gateways[0].behaviours.lock().is_empty());
}

#[tokio::test]
async fn failover_works_behind_a_load_balancer() {
    let other = Gateway::default();
    // The client keeps the old connection until it has checked the new one, so it may open several streams there.
    let first = cut_off();
    first.behaviours.lock().extend((0..1_000).map(|_| Behaviour::Refuse(usize::MAX, no_leader())));
    let address = proxy::leading([Some(first.serve().await), Some(other.serve().await)]).await;
    let options = Options { attempt_timeout: Duration::from_millis(50), ..Options::new([address]) };
    let client = Client::new(options).unwrap();
    client.pipeline(1).put("k", "v", None).await.unwrap();
    assert_eq!(other.applied.lock().len(), 1);
}

#[tokio::test]
async fn a_gateway_that_reaches_no_leader_is_left_later_than_one_that_is_silent() {
    // The write is sent once in 10 ms at most. On streams that are left after 100 ms, it is always refused.
    let gateway = Gateway::with(vec![Behaviour::Refuse(15, no_leader()); 1_000]);
    let attempt_timeout = Duration::from_millis(100);
    let options = Options { attempt_timeout, ..Options::new([gateway.serve().await]) };
    let client = Client::new(options).unwrap();
    client.pipeline(1).put("k", "v", None).await.unwrap();
}

#[tokio::test]
async fn each_gateway_that_reaches_no_leader_is_left_after_the_same_time() {
    let gateway = Gateway::with(vec![Behaviour::Refuse(usize::MAX, no_leader()); 12]);
    let options =
        Options { attempt_timeout: Duration::from_millis(20), ..Options::new([gateway.serve().await]) };
    let client = Client::new(options).unwrap();
    client.pipeline(1).put("k", "v", None).await.unwrap();
}

#[tokio::test]
async fn writes_beyond_the_limit_wait() {
    let gateway = Gateway::with([Behaviour::Silent]);
    let client = Client::connect([gateway.serve().await]).await.unwrap();
    let pipeline = client.pipeline(2);
    let operations = || vec![BatchOperation { operation: None }];
    let (first, second) = (pipeline.submit(operations()).await, pipeline.submit(operations()).await);
    assert!(futures::FutureExt::now_or_never(pipeline.submit(operations())).is_none());
    // The stream goes on for those who wait, whichever handle was dropped.
    let third = tokio::spawn({
        let pipeline = pipeline.clone();
        async move { pipeline.submit(operations()).await.await }
    });
    drop(pipeline);
    let all = async { (first.await.is_ok(), second.await.is_ok(), third.await.unwrap().is_ok()) };
    assert_eq!(tokio::time::timeout(TEST_TIMEOUT, all).await.unwrap(), (true, true, true));
}

/// Has a client put `count` records at once.
async fn put_together(client: &Client, count: usize) -> Vec<Result<PutResponse, ClientError>> {
    join_all((0..count).map(|n| client.put(format!("k{n}"), "v", None))).await
}

#[tokio::test]
async fn large_puts_are_calls_and_open_no_stream() {
    let gateway = Gateway::with([Behaviour::Silent]);
    let client = Client::connect([gateway.serve().await]).await.unwrap();
    let puts = (0..20).map(|n| client.put(format!("k{n}"), vec![0; 100 << 10], None));
    assert!(join_all(puts).await.iter().all(Result::is_ok));
    assert_eq!((gateway.puts.lock().len(), gateway.behaviours.lock().len()), (20, 1));
}

#[tokio::test]
async fn many_concurrent_puts_share_a_stream() {
    let gateway = Gateway::default();
    let client = Client::connect([gateway.serve().await]).await.unwrap();
    assert!(put_together(&client, 8).await.iter().all(Result::is_ok));
    assert_eq!((gateway.puts.lock().len(), *gateway.messages.lock()), (8, 0));
    assert!(put_together(&client, 200).await.iter().all(Result::is_ok));
    let (calls, messages) = (gateway.puts.lock().len(), *gateway.messages.lock());
    assert!(calls == 16 && messages < 50, "{calls} calls, {messages} messages");
    assert_eq!(gateway.applied.lock().len(), 208);
}

#[tokio::test]
async fn puts_are_calls_while_a_gateway_opens_no_stream_for_them() {
    for refusal in [Code::ResourceExhausted, Code::Unimplemented] {
        let gateway = Gateway::with([Behaviour::Deny(refusal)]);
        let client = Client::connect([gateway.serve().await]).await.unwrap();
        for _ in 0..2 {
            assert!(put_together(&client, 50).await.iter().all(Result::is_ok));
        }
        assert_eq!((gateway.puts.lock().len(), *gateway.messages.lock()), (100, 0));
    }
}

#[tokio::test]
async fn a_put_on_a_stream_fails_as_one_by_itself_would() {
    let refusal = || WriteError {
        code: Code::FailedPrecondition.into(),
        message: "it exists".to_owned(),
        ..WriteError::default()
    };
    let gateway = Gateway::with([Behaviour::Refuse(usize::MAX, refusal())]);
    let client = Client::connect([gateway.serve().await]).await.unwrap();
    let refused = put_together(&client, 20).await.into_iter().filter_map(Result::err);
    let message: Vec<String> = refused.map(|error| error.to_string()).collect();
    assert_eq!(message, vec!["put: it exists"; 12]);
}

#[tokio::test]
async fn a_silent_stream_falls_back_to_unary_calls() {
    let gateway = Gateway::with([Behaviour::Ignore]);
    let client = Client::connect([gateway.serve().await]).await.unwrap();
    assert!(put_together(&client, 20).await.iter().all(Result::is_ok));
    assert!(put_together(&client, 20).await.iter().all(Result::is_ok));
    assert_eq!(gateway.puts.lock().len(), 40);
}

#[tokio::test]
async fn puts_on_a_stream_that_breaks_are_repeated_with_their_ids() {
    let breaks = Behaviour::AnswerAndBreak { answered: 5, read: 6 };
    let gateway = Gateway::with([breaks, Behaviour::Deny(Code::ResourceExhausted)]);
    let client = Client::connect([gateway.serve().await]).await.unwrap();
    assert!(put_together(&client, 50).await.iter().all(Result::is_ok));
    assert_eq!(gateway.applied.lock().len(), 50, "none was done with two ids");
}

#[tokio::test]
async fn a_put_that_its_caller_has_given_up_is_not_sent_again() {
    let full = WriteError {
        code: Code::ResourceExhausted.into(),
        retry_after_ms: Some(1_000),
        ..WriteError::default()
    };
    let gateway = Gateway::with([Behaviour::Refuse(4, full)]);
    let client = Client::connect([gateway.serve().await]).await.unwrap();
    let are_refused = async {
        while gateway.received.lock().len() < 4 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::select! {
        _ = put_together(&client, 12) => panic!("the gateway has refused some"),
        () = are_refused => {}
    }
    tokio::time::sleep(Duration::from_millis(1_500)).await;
    assert_eq!(gateway.received.lock().len(), 4);
}

#[test]
fn puts_end_though_the_runtime_that_the_client_was_made_in_has_ended() {
    let runtime = || tokio::runtime::Runtime::new().unwrap();
    let first = runtime();
    let options =
        Options { call_timeout: Duration::from_millis(200), ..Options::new(["127.0.0.1:1".to_owned()]) };
    let client = first.block_on(async { Client::new(options).unwrap() });
    drop(first);
    let put = async { tokio::time::timeout(TEST_TIMEOUT, put_together(&client, 20)).await };
    assert!(runtime().block_on(put).unwrap().iter().all(Result::is_err));
}

#[test]
fn writes_end_though_the_runtime_that_their_pipeline_was_opened_in_has_ended() {
    let runtime = || tokio::runtime::Runtime::new().unwrap();
    let first = runtime();
    let (pipeline, under_way) = first.block_on(async {
        let pipeline = Client::new(Options::new(["127.0.0.1:1"])).unwrap().pipeline(1);
        let under_way = pipeline.submit(vec![BatchOperation { operation: None }]).await;
        (pipeline, under_way)
    });
    drop(first);
    let both = async { (under_way.await.unwrap_err(), pipeline.put("k", "v", None).await.unwrap_err()) };
    let ended = runtime().block_on(async { tokio::time::timeout(TEST_TIMEOUT, both).await });
    let (under_way, later) = ended.unwrap();
    assert!(under_way.outcome_is_unknown() && !later.outcome_is_unknown(), "{under_way}; {later}");
}

#[tokio::test]
async fn slow_puts_complete_under_continuous_load() {
    let gateway = Gateway::with(vec![Behaviour::Late(Duration::from_millis(1_200)); 1_000]);
    let options = Options {
        attempt_timeout: Duration::from_millis(300),
        call_timeout: Duration::from_secs(8),
        ..Options::new([gateway.serve().await])
    };
    let client = Client::connect_with(options).await.unwrap();
    let more = (0..30).map(|nth| {
        let client = client.clone();
        async move {
            tokio::time::sleep(Duration::from_millis(100) * nth).await;
            client.put(format!("later-{nth}"), "v", None).await
        }
    });
    let (first, more) = futures::join!(put_together(&client, 20), join_all(more));
    let failed: Vec<_> = first.into_iter().chain(more).filter_map(Result::err).collect();
    assert!(failed.is_empty(), "{failed:?}");
}
