//! Request streams: gets and writes beside each other, large records, rights, and clients that do not read.
//! `streaming` tests the replays and the limits of their writes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::v1::{Fence, GetRequest};
use evenkeel_protocol::v2::BatchPut;
use evenkeel_protocol::v3::batch_operation::Operation;
use evenkeel_protocol::v3::requests_client::RequestsClient;
use evenkeel_protocol::v3::streamed_response::Result as Streamed;
use evenkeel_protocol::v3::{StreamedRequest, StreamedRequests, StreamedResponses};
use evenkeel_transport::{Caller, Prefixes, hashed};
use futures::{Stream, StreamExt, stream};
use tokio::time::{Instant, timeout};
use tonic::{Request, Status, Streaming};

use crate::fake_cluster::FakeCluster;
use crate::harness::{Harness, PATIENCE, in_process, options_for};

fn get(key: &Bytes) -> StreamedRequest {
    StreamedRequest { get: Some(GetRequest { key: key.clone(), consistency: 0 }), ..Default::default() }
}

fn put(key: &Bytes, ttl_ms: Option<u64>) -> StreamedRequest {
    let put = BatchPut { key: key.clone(), value: "v".into(), precondition: None, ttl_ms };
    StreamedRequest { operations: vec![Operation::Put(put).into()], ..Default::default() }
}

/// One message, in which each request's tag is its index.
fn message(requests: impl IntoIterator<Item = StreamedRequest>) -> StreamedRequests {
    StreamedRequests {
        requests: requests
            .into_iter()
            .zip(0..)
            .map(|(request, tag)| StreamedRequest { tag, ..request })
            .collect(),
    }
}

async fn send(harness: &Harness, message: StreamedRequests) -> Streaming<StreamedResponses> {
    let messages = stream::iter([message]).chain(stream::pending());
    RequestsClient::new(harness.new_channel()).stream(messages).await.unwrap().into_inner()
}

/// What the next `count` responses say, by tag.
async fn outcomes(
    responses: &mut (impl Stream<Item = Result<StreamedResponses, Status>> + Unpin),
    count: usize,
) -> BTreeMap<u64, String> {
    let mut outcomes = BTreeMap::new();
    while outcomes.len() < count {
        for response in timeout(PATIENCE, responses.next()).await.unwrap().unwrap().unwrap().responses {
            let outcome = match response.result.unwrap() {
                Streamed::Written(written) => format!("version {}", written.results[0].version),
                Streamed::Found(found) => {
                    found.record.map_or("absent".into(), |record| format!("{} bytes", record.value.len()))
                }
                Streamed::Error(error) => error.reason,
                Streamed::TooLarge(_) => "too large".into(),
            };
            assert!(outcomes.insert(response.tag, outcome).is_none(), "two responses");
        }
    }
    outcomes
}

#[tokio::test(start_paused = true)]
async fn each_request_of_a_message_succeeds_or_fails_alone() {
    let cluster = FakeCluster::start(1).await;
    cluster.adopt_uuid();
    cluster.put(1, "small", "abc");
    cluster.put(1, "large", vec![0; 65 << 10]);
    let harness = Harness::in_front_of(cluster, |_| {}).await;
    let [small, large, new, long] =
        ["small".into(), "large".into(), "new".into(), Bytes::from(vec![b'k'; 2_000])];
    let unknown_fence = Some(Fence { pool: "no pool".into(), shard: 0, token: 1 });
    let (requests, expected): (Vec<_>, Vec<_>) = [
        (get(&small), "3 bytes"),
        (get(&"none".into()), "absent"),
        (get(&large), "too large"),
        (put(&new, Some(5_000)), "version 1"),
        (get(&long), "KEY_TOO_LARGE"),
        (put(&long, None), "KEY_TOO_LARGE"),
        (put(&new, Some(1)), "BAD_TTL"),
        (StreamedRequest { fence: unknown_fence, ..put(&new, None) }, "BAD_FENCE"),
        (StreamedRequest::default(), "EMPTY_BATCH"),
        (StreamedRequest { get: get(&small).get, ..put(&new, None) }, "BAD_GET"),
    ]
    .into_iter()
    .unzip();
    let mut responses = send(&harness, message(requests)).await;
    assert_eq!(outcomes(&mut responses, expected.len()).await.into_values().collect::<Vec<_>>(), expected);
    assert_eq!(harness.cluster.version(1, &new), Some(1));
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_burst_of_gets_is_slowed_and_not_refused() {
    const GETS: usize = 20_000;
    let harness = Harness::start(1).await;
    let mut responses = send(&harness, message(vec![get(&"k".into()); GETS])).await;
    assert!(outcomes(&mut responses, GETS).await.values().all(|outcome| outcome == "absent"));
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn requests_without_a_leader_hold_up_no_others() {
    const EACH: usize = 5_000;
    let harness = Harness::start(2).await;
    let (waits, served) = (harness.key(1, 2), harness.key(2, 2));
    harness.cluster.set_leader(1, None);
    harness.until_leader(1, None).await;
    let waiting = [get(&waits), put(&waits, None)].into_iter().cycle().take(2 * EACH);
    let began = Instant::now();
    let mut responses = send(&harness, message(waiting.chain([get(&served), put(&served, None)]))).await;
    let mut all = BTreeMap::new();
    while all.range(2 * EACH as u64..).count() < 2 {
        all.extend(outcomes(&mut responses, 1).await);
    }
    assert!(began.elapsed() < Duration::from_millis(500), "{:?}", began.elapsed());
    assert_eq!(all[&(2 * EACH as u64 + 1)], "version 1");
    assert!(["absent", "1 bytes"].contains(&&*all[&(2 * EACH as u64)]), "{:?}", all.last_key_value());
    drop(responses);
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn unread_records_count_against_the_budget() {
    let harness = Harness::start(1).await;
    harness.cluster.put(1, "k", vec![0; 60 << 10]);
    let mut responses = send(&harness, message(vec![get(&"k".into()); 3_000])).await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    let request = GetRequest { key: "k".into(), consistency: 0 };
    assert!(harness.records().get(request).await.is_ok(), "another client is served");
    let outcomes = outcomes(&mut responses, 3_000).await;
    let count = |wanted: &str| outcomes.values().filter(|outcome| *outcome == wanted).count();
    let (found, refused) = (count("61440 bytes"), count("ANSWER_BYTES_FULL"));
    // A connection gets half of 256 MiB, and its flow-control window takes some more.
    assert!(found + refused == 3_000 && (2_000..2_300).contains(&found), "{found} and {refused}");
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_reader_cannot_write_on_its_stream() {
    let cluster = FakeCluster::start(1).await;
    let mut options = options_for(&cluster);
    let tokens = format!("{}/stream-tokens-{}", env!("CARGO_TARGET_TMPDIR"), std::process::id());
    std::fs::write(&tokens, format!("app read {}\n", hashed("token-of-app"))).unwrap();
    options.auth.tokens_file = tokens.as_str().into();
    let gateway = in_process(&options);
    std::fs::remove_file(tokens).unwrap();
    let key = Bytes::from("k");
    let fenced = StreamedRequest { fence: Some(Fence::default()), ..put(&key, None) };
    let mut request = Request::new(stream::iter([Ok(message([get(&key), put(&key, None), fenced]))]).boxed());
    let caller = Caller { name: "app".into(), roles: "read".parse().unwrap(), prefixes: Prefixes::default() };
    request.extensions_mut().insert(Arc::new(caller));
    let mut responses = gateway.stream(request).await.unwrap();
    assert_eq!(
        outcomes(&mut responses, 3).await.into_values().collect::<Vec<_>>(),
        ["absent", "FORBIDDEN", "FORBIDDEN"]
    );
    assert_eq!(cluster.version(1, b"k"), None);
}
