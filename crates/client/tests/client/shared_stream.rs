//! The shared stream against gateways that answer, break off or stay silent on demand.

use std::sync::Arc;
use std::time::Duration;

use evenkeel_client::v1::*;
use evenkeel_client::{Client, ClientError, Operation, Options, Token};
use futures::future::join_all;
use tonic::{Code, Status};

use crate::fake_gateway::{Behaviour, Gateway, TEST_TIMEOUT, refusal};

/// Has a client put `count` records at once.
async fn put_together(client: &Client, count: usize) -> Vec<Result<PutResponse, ClientError>> {
    join_all((0..count).map(|n| client.put(format!("k{n}"), "v", None))).await
}

async fn until(holds: impl Fn() -> bool) {
    let poll = async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, poll).await.unwrap();
}

#[tokio::test]
async fn a_large_put_does_not_hold_up_a_small_one() {
    let gateway = Gateway::with([Behaviour::Late(TEST_TIMEOUT)]);
    let client = Client::connect([gateway.serve().await]).await.unwrap();
    let small = async {
        until(|| gateway.writes() == 1).await;
        client.put("small", "v", None).await.unwrap();
    };
    tokio::select! {
        _ = client.put("large", vec![0; 100 << 10], None) => panic!("its stream has not responded"),
        () = small => {}
    }
    assert_eq!(gateway.received.lock().len(), 2);
}

#[tokio::test]
async fn all_puts_share_a_stream() {
    let gateway = Gateway::default();
    let client = Client::connect([gateway.serve().await]).await.unwrap();
    for count in [1, 200] {
        assert!(put_together(&client, count).await.iter().all(Result::is_ok));
    }
    let (calls, messages) = (gateway.puts.lock().len(), *gateway.messages.lock());
    assert!(calls == 0 && messages < 50, "{calls} calls, {messages} messages");
    assert_eq!(gateway.applied.lock().len(), 201);
}

#[tokio::test]
async fn puts_wait_for_a_stream_that_opens_and_are_sent_once() {
    let refused = Behaviour::Deny(refusal(Code::Unavailable, "stopping"));
    let gateway =
        Gateway::with([refused, Behaviour::Deny(Status::unavailable("a proxy")), Behaviour::Ignore]);
    let client = Client::connect([gateway.serve().await]).await.unwrap();
    assert!(put_together(&client, 50).await.iter().all(Result::is_ok));
    assert_eq!((gateway.writes(), client.retries()), (50, 0));
    assert!(gateway.puts.lock().is_empty());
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
    let refused = put_together(&client, 12).await.into_iter().filter_map(Result::err);
    let message: Vec<String> = refused.map(|error| error.to_string()).collect();
    assert_eq!(message, vec!["put: it exists"; 12]);
}

#[tokio::test]
async fn puts_on_a_stream_that_breaks_are_repeated_with_their_ids() {
    let breaks = Behaviour::AnswerAndBreak { answered: 5, read: 6 };
    let gateway = Gateway::with([breaks]);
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
    let are_refused = until(|| gateway.received.lock().len() >= 4);
    tokio::select! {
        _ = put_together(&client, 4) => panic!("the gateway has refused some"),
        () = are_refused => {}
    }
    tokio::time::sleep(Duration::from_millis(1_500)).await;
    assert_eq!(gateway.received.lock().len(), 4);
}

#[tokio::test]
async fn a_put_that_its_caller_has_given_up_is_withdrawn() {
    let gateway = Gateway::with([Behaviour::Late(TEST_TIMEOUT)]);
    let client = Client::connect([gateway.serve().await]).await.unwrap();
    tokio::select! {
        _ = put_together(&client, 1) => panic!("the stream has not responded"),
        () = until(|| !gateway.received.lock().is_empty()) => {}
    }
    until(|| *gateway.withdrawn.lock() == [1]).await;
}

#[tokio::test]
async fn a_write_of_two_abandoned_keys_sends_a_barrier_for_one_and_inherits_the_other_id() {
    let gateway = Gateway::with([Behaviour::Late(TEST_TIMEOUT)]);
    let client = Client::connect([gateway.serve().await]).await.unwrap();
    tokio::select! {
        _ = put_together(&client, 2) => panic!("the stream has not responded"),
        () = until(|| gateway.writes() == 2) => {}
    }
    // That needs a new stream, which responds.
    client.identify_as_restore();
    client.write([Operation::delete("k0"), Operation::delete("k1")]).await.unwrap();
    let [first, second, barrier, heir] = gateway.received.lock()[..].try_into().unwrap();
    assert_eq!([barrier, heir], [RequestId { sequence: 2, ..second }, RequestId { sequence: 3, ..first }]);
}

#[test]
fn a_stream_outlasts_the_runtime_of_its_first_caller() {
    let runtime = || tokio::runtime::Runtime::new().unwrap();
    let (own, gateway) = (runtime(), Gateway::default());
    let client = own.block_on(async { Client::connect([gateway.serve().await]).await.unwrap() });
    for _ in 0..2 {
        runtime().block_on(client.put("k", "v", None)).unwrap();
    }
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

#[tokio::test]
async fn slow_puts_are_sent_once_under_continuous_load() {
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
    let (first, more) = futures::join!(put_together(&client, 50), join_all(more));
    let failed: Vec<_> = first.into_iter().chain(more).filter_map(Result::err).collect();
    assert!(failed.is_empty(), "{failed:?}");
    assert_eq!(gateway.writes(), 80);
}

#[tokio::test]
async fn a_full_disk_refuses_the_write_at_its_deadline() {
    let disk_full = WriteError {
        code: Code::ResourceExhausted.into(),
        reason: "DISK_FULL".into(),
        retry_after_ms: Some(5_000),
        ..WriteError::default()
    };
    let gateway = Gateway::with([Behaviour::Refuse(usize::MAX, disk_full)]);
    // It leaves no time for a second attempt.
    let options = Options { call_timeout: Duration::from_secs(5), ..Options::new([gateway.serve().await]) };
    let client = Client::connect_with(options).await.unwrap();
    let error = put_together(&client, 1).await.into_iter().find_map(Result::err).unwrap();
    assert_eq!(error.refusal().unwrap_or_else(|| panic!("{error}")).reason, "DISK_FULL");
}

#[tokio::test]
async fn a_write_on_silent_streams_ends_in_doubt() {
    let gateway = Gateway::with(vec![Behaviour::Silent; 100]);
    let options = Options { call_timeout: Duration::from_secs(1), ..Options::new([gateway.serve().await]) };
    let client = Client::connect_with(options).await.unwrap();
    let error = put_together(&client, 1).await.pop().unwrap().unwrap_err();
    assert!(error.outcome_is_unknown(), "{error}");
}

#[tokio::test]
async fn a_stream_carries_the_token_and_ends_with_the_client() {
    let gateway = Gateway::default();
    let token = Some(Token::new("secret").unwrap());
    let client =
        Client::connect_with(Options { token, ..Options::new([gateway.serve().await]) }).await.unwrap();
    // Each stream holds one more reference.
    let references = || Arc::strong_count(&gateway.messages);
    let without_streams = references();
    assert!(put_together(&client, 1).await.iter().all(Result::is_ok));
    assert!(references() > without_streams);
    assert_eq!(gateway.authorization.lock().as_deref(), Some("Bearer secret"));
    drop(client);
    until(|| references() == without_streams).await;
}
