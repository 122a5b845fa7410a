//! A pipeline's limit, and what becomes of its writes when gateways, handles or runtimes go away.

use std::collections::BTreeSet;
use std::time::Duration;

use evenkeel_client::v1::*;
use evenkeel_client::{Client, Options};
use futures::FutureExt;
use futures::future::join_all;

use crate::fake_gateway::{Behaviour, Gateway, TEST_TIMEOUT};

fn operations() -> Vec<BatchOperation> {
    vec![BatchOperation { operation: None }]
}

#[tokio::test]
async fn concurrent_writes_share_messages_whatever_the_clients_options() {
    let gateway = Gateway::default();
    let options = Options {
        share_streams: false,
        concurrent_writes_max: 1,
        traceparent: Some("00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01".parse().unwrap()),
        ..Options::new([gateway.serve().await])
    };
    let client = Client::connect_with(options).await.unwrap();
    let pipeline = client.pipeline(64);
    let written = join_all((0..640).map(|n| pipeline.put(format!("k{n}"), "v", None))).await;
    assert!(written.iter().all(Result::is_ok));
    let (calls, messages) = (gateway.puts.lock().len(), *gateway.messages.lock());
    assert!(calls == 0 && messages < 160, "{calls} calls and {messages} messages");
    let ids: BTreeSet<(u64, u64)> = gateway.applied.lock().clone();
    let client_ids: BTreeSet<u64> = ids.iter().map(|(client_id, _)| *client_id).collect();
    assert_eq!((ids.len(), client_ids.len()), (640, 64), "a client id for each write in flight");
    assert_eq!(client.retries(), 0);
}

#[tokio::test]
async fn pending_writes_fail_over_with_their_ids() {
    let breaks = Behaviour::AnswerAndBreak { answered: 10, read: 11 };
    let gateways = [Gateway::with([breaks.clone()]), Gateway::with([breaks])];
    let client = Client::connect([gateways[0].serve().await, gateways[1].serve().await]).await.unwrap();
    let pipeline = client.pipeline(20);
    let writes = join_all((0..200).map(|n| pipeline.put(format!("k{n}"), "v", None)));
    assert!(tokio::time::timeout(TEST_TIMEOUT, writes).await.unwrap().iter().all(Result::is_ok));
    let applied: BTreeSet<_> = gateways.iter().flat_map(|gateway| gateway.applied.lock().clone()).collect();
    assert_eq!(applied.len(), 200, "no write got a second id");
    assert!(client.retries() > 0);
}

#[tokio::test(start_paused = true)]
async fn writes_beyond_the_limit_wait_without_a_deadline() {
    // Nobody listens on a reserved port, so each write takes its whole time.
    let options = Options { call_timeout: Duration::from_secs(1), ..Options::new(["127.0.0.1:1"]) };
    let pipeline = Client::new(options).unwrap().pipeline(1);
    let first = pipeline.submit(operations()).await;
    assert!(pipeline.submit(operations()).now_or_never().is_none());
    let later = join_all((0..5).map(|_| pipeline.batch(operations()))).await;
    for error in later.into_iter().chain([first.await]).map(Result::unwrap_err) {
        assert!(!error.to_string().contains("never sent"), "{error}");
    }
}

#[tokio::test]
async fn a_write_goes_on_when_its_handles_are_dropped() {
    let gateway = Gateway::default();
    let pipeline = Client::connect([gateway.serve().await]).await.unwrap().pipeline(2);
    assert!(pipeline.put("k", "v", None).now_or_never().is_none());
    let submitted = pipeline.submit(operations()).await;
    drop(pipeline);
    submitted.await.unwrap();
    let is_applied = async {
        while gateway.writes() < 2 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, is_applied).await.unwrap();
}

#[test]
fn writes_end_though_the_runtime_that_their_pipeline_was_opened_in_has_ended() {
    let runtime = || tokio::runtime::Runtime::new().unwrap();
    let first = runtime();
    let (pipeline, in_flight) = first.block_on(async {
        let pipeline = Client::new(Options::new(["127.0.0.1:1"])).unwrap().pipeline(1);
        let in_flight = pipeline.submit(operations()).await;
        (pipeline, in_flight)
    });
    drop(first);
    let both = async { (in_flight.await, pipeline.put("k", "v", None).await) };
    let (in_flight, later) =
        runtime().block_on(async { tokio::time::timeout(TEST_TIMEOUT, both).await }).unwrap();
    assert!(in_flight.unwrap_err().outcome_is_unknown() && later.is_err());
}
