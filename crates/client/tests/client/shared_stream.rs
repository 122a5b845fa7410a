//! The shared stream against gateways that answer, break off or stay silent on demand.

use std::sync::Arc;
use std::time::Duration;

use evenkeel_client::v1::*;
use evenkeel_client::{Client, ClientError, Options, Token};
use futures::future::join_all;
use tonic::Code;

use crate::fake_gateway::{Behaviour, Gateway, TEST_TIMEOUT};

/// So many puts of a burst are calls, because the stream is not open yet.
const CALLS: usize = 31;
const ONE_STREAMED: usize = CALLS + 1;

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
    assert!(put_together(&client, 7).await.iter().all(Result::is_ok));
    assert_eq!((gateway.puts.lock().len(), *gateway.messages.lock()), (7, 0));
    assert!(put_together(&client, 200).await.iter().all(Result::is_ok));
    let (calls, messages) = (gateway.puts.lock().len(), *gateway.messages.lock());
    assert!(calls == 7 + CALLS && messages < 50, "{calls} calls, {messages} messages");
    assert_eq!(gateway.applied.lock().len(), 207);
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
    let refused = put_together(&client, CALLS + 12).await.into_iter().filter_map(Result::err);
    let message: Vec<String> = refused.map(|error| error.to_string()).collect();
    assert_eq!(message, vec!["put: it exists"; 12]);
}

#[tokio::test]
async fn a_silent_stream_falls_back_to_unary_calls() {
    let gateway = Gateway::with([Behaviour::Ignore]);
    let client = Client::connect([gateway.serve().await]).await.unwrap();
    assert!(put_together(&client, 50).await.iter().all(Result::is_ok));
    assert!(put_together(&client, 50).await.iter().all(Result::is_ok));
    assert_eq!(gateway.puts.lock().len(), 100);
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
    let are_refused = until(|| gateway.received.lock().len() >= 4);
    tokio::select! {
        _ = put_together(&client, CALLS + 4) => panic!("the gateway has refused some"),
        () = are_refused => {}
    }
    tokio::time::sleep(Duration::from_millis(1_500)).await;
    assert_eq!(gateway.received.lock().len(), 4);
}

#[tokio::test]
async fn a_put_that_its_caller_has_given_up_is_withdrawn() {
    let gateway = Gateway::with([Behaviour::Silent]);
    let client = Client::connect([gateway.serve().await]).await.unwrap();
    tokio::select! {
        _ = put_together(&client, ONE_STREAMED) => panic!("the stream is silent"),
        () = until(|| !gateway.received.lock().is_empty()) => {}
    }
    until(|| *gateway.withdrawn.lock() == [1]).await;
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
    let (first, more) = futures::join!(put_together(&client, 50), join_all(more));
    let failed: Vec<_> = first.into_iter().chain(more).filter_map(Result::err).collect();
    assert!(failed.is_empty(), "{failed:?}");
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
    let error = put_together(&client, ONE_STREAMED).await.into_iter().find_map(Result::err).unwrap();
    assert_eq!(error.refusal().unwrap_or_else(|| panic!("{error}")).reason, "DISK_FULL");
}

#[tokio::test]
async fn a_write_on_a_silent_stream_ends_in_doubt() {
    let gateway = Gateway::with([Behaviour::Silent]);
    let options = Options { call_timeout: Duration::from_secs(1), ..Options::new([gateway.serve().await]) };
    let client = Client::connect_with(options).await.unwrap();
    let error = put_together(&client, ONE_STREAMED).await.pop().unwrap().unwrap_err();
    assert!(error.outcome_is_unknown(), "{error}");
}

#[tokio::test]
async fn a_stream_carries_the_token_and_ends_when_it_is_idle() {
    let gateway = Gateway::default();
    let token = Some(Token::new("secret").unwrap());
    let client =
        Client::connect_with(Options { token, ..Options::new([gateway.serve().await]) }).await.unwrap();
    // Each stream holds one more reference.
    let references = || Arc::strong_count(&gateway.messages);
    let without_streams = references();
    assert!(put_together(&client, ONE_STREAMED).await.iter().all(Result::is_ok));
    assert!(references() > without_streams);
    assert_eq!(gateway.authorization.lock().as_deref(), Some("Bearer secret"));
    until(|| references() == without_streams).await;
}
