//! Watches: complete, in order, without duplicates, across leader changes.

use bytes::Bytes;
use evenkeel_protocol::v1::{PartitionPosition, PutRequest};
use evenkeel_protocol::v2::WatchResponse;
use evenkeel_protocol::v3::WatchRequest;
use evenkeel_protocol::v3::records_client::RecordsClient;
use tonic::{Code, Streaming};

use crate::fake_cluster::Manner;
use crate::harness::{Harness, PATIENCE, error_info, http_then, put, until};

async fn next(changes: &mut Streaming<WatchResponse>) -> WatchResponse {
    tokio::time::timeout(PATIENCE, changes.message()).await.unwrap().unwrap().unwrap()
}

/// The next `count` changes as (partition, key, position).
async fn take(changes: &mut Streaming<WatchResponse>, count: usize) -> Vec<(u32, Bytes, u64)> {
    let mut taken = Vec::new();
    while taken.len() < count {
        let message = next(changes).await;
        for event in message.events {
            let record = event.record.unwrap();
            assert!(record.position <= message.position);
            taken.push((message.partition_id, record.key, record.position));
        }
    }
    taken
}

#[tokio::test(start_paused = true)]
async fn a_watch_goes_on_at_the_next_leader_without_gap_or_duplicate() {
    let harness = Harness::start(1).await;
    let mut records = harness.records();
    let mut changes = harness.records_v3().watch(WatchRequest::default()).await.unwrap().into_inner();
    let begin = next(&mut changes).await;
    assert!(begin.events.is_empty(), "the first message tells where the watch begins");

    let mut expected = Vec::new();
    let mut seen = Vec::new();
    for round in 0..6u64 {
        for i in 0..5 {
            let key = Bytes::from(format!("key-{round}-{i}"));
            let written = records.put(put(&key, "v")).await.unwrap().into_inner();
            expected.push((1, key, written.position));
        }
        // Every other time, before the changes were read.
        if round % 2 == 0 {
            seen.extend(take(&mut changes, 5).await);
        }
        let old = harness.cluster.leader(1).unwrap();
        harness.cluster.set_leader(1, Some((round + 1) % 3));
        harness.cluster.break_streams(old);
        if round % 2 == 1 {
            seen.extend(take(&mut changes, 5).await);
        }
    }
    assert_eq!(seen, expected);
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_watch_ends_rather_than_seem_quiet_if_only_this_gateway_does_not_reach_the_leader() {
    let harness = Harness::start(2).await;
    let request = WatchRequest { partition_ids: vec![2], ..WatchRequest::default() };
    let mut changes = harness.records_v3().watch(request).await.unwrap().into_inner();
    next(&mut changes).await;
    // The other brokers go on following it.
    let leader = harness.cluster.leader(2).unwrap();
    harness.cluster.set_manner(leader, Manner::Dead);
    harness.cluster.break_streams(leader);
    let received = tokio::time::timeout(PATIENCE, changes.message()).await.unwrap();
    assert_eq!(error_info(&received.unwrap_err()).reason, "NO_LEADER");
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn an_http_watch_marks_partitions_that_have_not_begun() {
    let harness = Harness::start(2).await;
    harness.cluster.set_manner(harness.cluster.leader(2).unwrap(), Manner::Silent);
    let (begun, has_begun) = tokio::sync::oneshot::channel();
    let received = http_then("GET", harness.addresses.api, "/v2/records", || begun.send(()).unwrap());
    let stopped = async {
        has_begun.await.unwrap();
        harness.stop().await;
    };
    let (received, ()) = tokio::join!(received, stopped);
    let received = String::from_utf8_lossy(&received.body);
    assert!(received.contains("watching") && received.contains("id: 1:0,2:?\n"), "{received}");
}

#[tokio::test(start_paused = true)]
async fn a_watch_resumes_from_a_position_filters_by_prefix_and_covers_all_partitions() {
    let harness = Harness::start(2).await;
    let mut records = harness.records();
    let (one, two) = (harness.key(1, 2), harness.key(2, 2));
    let first = records.put(put(&one, "1")).await.unwrap().into_inner();
    let second = records.put(put(&one, "2")).await.unwrap().into_inner();
    records.put(put(&two, "3")).await.unwrap();
    records.put(put(&Bytes::from_static(b"other"), "4")).await.unwrap();

    let request = WatchRequest {
        prefix: Bytes::from_static(b"key-"),
        partition_ids: Vec::new(),
        after: vec![
            PartitionPosition { partition_id: 1, position: first.position },
            PartitionPosition { partition_id: 2, position: 0 },
        ],
        ..Default::default()
    };
    let mut changes = harness.records_v3().watch(request).await.unwrap().into_inner();
    let mut seen = take(&mut changes, 2).await;
    seen.sort();
    assert_eq!((seen[0].clone(), seen[1].0, seen[1].1.clone()), ((1, one, second.position), 2, two));
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_large_change_is_fetched_from_its_announced_position() {
    const VALUE_BYTES: usize = 1 << 20;
    let harness = Harness::start(1).await;
    let mut records = harness.records();
    let key = harness.key(1, 1);
    let first = records.put(put(&key, "v")).await.unwrap().into_inner().position;
    for _ in 0..10 {
        records.put(put(&Bytes::from_static(b"other"), "v")).await.unwrap();
    }
    let large = PutRequest { value: vec![b'v'; VALUE_BYTES].into(), ..put(&key, "") };
    let large = records.put(large).await.unwrap().into_inner().position;

    let after = vec![PartitionPosition { partition_id: 1, position: first }];
    let request = WatchRequest { prefix: "key-".into(), after, ..WatchRequest::default() };
    let mut changes = harness.records_v3().watch(request).await.unwrap().into_inner();
    let received = next(&mut changes).await;
    assert_eq!((received.events.len(), received.position), (0, large - 1));
    assert_eq!(take(&mut changes, 1).await, [(1, key.clone(), large)]);
    let last = records.put(put(&key, "v")).await.unwrap().into_inner().position;
    assert_eq!(take(&mut changes, 1).await, [(1, key, last)]);

    let watched = harness.cluster.watched().into_iter().filter(|watched| watched.partition_id == 1);
    let watched: Vec<_> =
        watched.map(|w| (w.after_position.unwrap(), w.message_bytes_max, w.room_bytes)).collect();
    // This leader does not send it as a usual message even where the gateway allows that.
    let bytes = VALUE_BYTES as u64;
    assert_eq!(
        watched,
        [(first, 8 << 10, 0), (large - 1, bytes, 0), (large - 1, bytes, bytes), (large, bytes, 0)]
    );
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_watch_from_before_what_is_kept_names_the_first_available_position() {
    let harness = Harness::start(1).await;
    let mut records = harness.records();
    for i in 0..5 {
        records.put(put(&Bytes::from(format!("key-{i}")), "v")).await.unwrap();
    }
    harness.cluster.compact(1, harness.cluster.position(1) - 2);
    let after = vec![PartitionPosition { partition_id: 1, position: 1 }];
    let mut changes = harness
        .records_v3()
        .watch(WatchRequest { after, ..WatchRequest::default() })
        .await
        .unwrap()
        .into_inner();
    let status = tokio::time::timeout(PATIENCE, changes.message()).await.unwrap().unwrap_err();
    assert_eq!(status.code(), Code::OutOfRange);
    assert_eq!(error_info(&status).metadata["first_available_position"], "4");
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn watches_hold_a_permit_while_open() {
    let harness = Harness::with_options(1, |o| o.limits.watchers_max = 1).await;
    let mut changes = harness.records_v3().watch(WatchRequest::default()).await.unwrap().into_inner();
    next(&mut changes).await;
    let status = harness.records_v3().watch(WatchRequest::default()).await.unwrap_err();
    assert_eq!(error_info(&status).reason, "TOO_MANY_WATCHERS");
    drop(changes);
    until("a free permit", async || harness.records_v3().watch(WatchRequest::default()).await.is_ok()).await;
    let unknown = WatchRequest { partition_ids: vec![9], ..WatchRequest::default() };
    assert!(harness.records_v3().watch(unknown).await.is_err());
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_stopping_gateway_ends_watches_so_that_clients_resume_elsewhere() {
    let harness = Harness::start(1).await;
    let mut changes = harness.records_v3().watch(WatchRequest::default()).await.unwrap().into_inner();
    next(&mut changes).await;
    let stopping = tokio::spawn(harness.stop());
    let status = tokio::time::timeout(PATIENCE, changes.message()).await.unwrap().unwrap_err();
    assert_eq!((status.code(), error_info(&status).reason.as_str()), (Code::Unavailable, "STOPPING"));
    tokio::time::timeout(PATIENCE, stopping).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn watchers_that_do_not_read_hold_nobody_back() {
    const WATCHERS: usize = 8;
    let harness = Harness::start(1).await;
    let key = harness.key(1, 1);
    let mut idle = Vec::new();
    for _ in 0..WATCHERS {
        let mut records = RecordsClient::new(harness.new_channel());
        let mut changes = records.watch(WatchRequest::default()).await.unwrap().into_inner();
        next(&mut changes).await;
        idle.push(changes);
    }
    let value = Bytes::from(vec![b'v'; 1 << 20]);
    let mut records = harness.records();
    for version in 1..=24 {
        let request = PutRequest { value: value.clone(), ..put(&key, "") };
        assert_eq!(records.put(request).await.unwrap().into_inner().version, version);
    }
    drop(idle);
    harness.stop().await;
}
