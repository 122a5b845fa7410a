//! Watchers of one prefix share what the gateway follows at the brokers, and each still gets every change once.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::v1::PutRequest;
use evenkeel_protocol::v2::WatchResponse;
use evenkeel_protocol::v3::WatchRequest;
use evenkeel_protocol::v3::records_client::RecordsClient;
use tokio::time::{sleep, timeout};
use tonic::{Status, Streaming};

use crate::fake_cluster::Manner;
use crate::harness::{Harness, PATIENCE, error_info, put};

/// The positions of each partition's changes, in order.
type History = BTreeMap<u32, Vec<u64>>;

/// A watch on a connection with a small window, once it has begun in every partition.
async fn watch(harness: &Harness, prefix: &str, partitions: u32) -> Result<Streaming<WatchResponse>, Status> {
    let channel = harness.channel_with(|endpoint| endpoint.initial_stream_window_size(16 << 10));
    let request = WatchRequest { prefix: prefix.to_owned().into(), ..WatchRequest::default() };
    let mut changes = RecordsClient::new(channel).watch(request).await?.into_inner();
    let mut begun = History::new();
    while begun.len() < partitions as usize {
        begun.entry(timeout(PATIENCE, changes.message()).await.unwrap()?.unwrap().partition_id).or_default();
    }
    Ok(changes)
}

async fn write(harness: &Harness, count: usize, bytes: usize) -> History {
    let mut history = History::new();
    for key in (0..count).map(|number| Bytes::from(format!("key-{number}"))) {
        let request = PutRequest { value: vec![b'v'; bytes].into(), ..put(&key, "") };
        let written = harness.records().put(request).await.unwrap().into_inner();
        history.entry(written.partition_id).or_default().push(written.position);
    }
    history
}

async fn read(changes: &mut Streaming<WatchResponse>, count: usize) -> History {
    let mut history = History::new();
    let reading = async {
        while history.values().flatten().count() < count {
            let message = changes.message().await.unwrap().unwrap();
            for event in message.events {
                history.entry(message.partition_id).or_default().push(event.record.unwrap().position);
            }
        }
    };
    timeout(PATIENCE, reading).await.unwrap();
    history
}

/// How many watches of partition 1 the gateway has opened at brokers.
fn opened(harness: &Harness) -> usize {
    harness.cluster.watched().iter().filter(|watch| watch.partition_id == 1).count()
}

#[tokio::test(start_paused = true)]
async fn watchers_share_one_watch_through_failovers_and_large_changes() {
    const WATCHERS: usize = 20;
    let harness = Harness::start(1).await;
    let mut watchers = Vec::new();
    for _ in 0..WATCHERS {
        watchers.push(watch(&harness, "key-", 1).await.unwrap());
    }
    let before = opened(&harness);
    for (leader, bytes) in [(1, 1), (2, 1 << 20), (0, 1)] {
        let old = harness.cluster.leader(1).unwrap();
        harness.cluster.set_leader(1, Some(leader));
        harness.cluster.break_streams(old);
        let written = write(&harness, 1, bytes).await;
        for changes in &mut watchers {
            assert_eq!(read(changes, 1).await, written);
        }
    }
    assert!(opened(&harness) - before < WATCHERS, "{} more watches", opened(&harness) - before);

    // Only this gateway loses the leader, so all its watchers must learn that they should try another.
    harness.cluster.set_manner(0, Manner::Dead);
    harness.cluster.break_streams(0);
    for mut changes in watchers {
        let ended = timeout(PATIENCE, changes.message()).await.unwrap();
        assert_eq!(error_info(&ended.unwrap_err()).reason, "NO_LEADER");
    }
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_slow_watcher_holds_up_no_other_and_catches_up() {
    const WRITES: usize = 400;
    let harness = Harness::start(1).await;
    let mut fast = watch(&harness, "key-", 1).await.unwrap();
    let mut slow = watch(&harness, "key-", 1).await.unwrap();
    let (written, seen) = tokio::join!(write(&harness, WRITES, 1_000), read(&mut fast, WRITES));
    assert_eq!(seen, written);
    let before = opened(&harness);
    assert_eq!(read(&mut slow, WRITES).await, written);
    assert!(opened(&harness) > before, "it has not fallen behind the feed");
    let written = write(&harness, 3, 1).await;
    assert_eq!(read(&mut slow, 3).await, written);
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_watched_prefix_gets_more_watchers_when_no_other_prefix_fits() {
    const PARTITIONS: u32 = 48;
    let harness = Harness::with_options(PARTITIONS, |o| o.limits.memory_bytes_max = 500 << 20).await;
    let mut open = vec![watch(&harness, "key-", PARTITIONS).await.unwrap()];
    let refused = loop {
        match watch(&harness, &open.len().to_string(), PARTITIONS).await {
            Ok(changes) => open.push(changes),
            Err(refused) => break refused,
        }
    };
    assert_eq!(error_info(&refused).reason, "TOO_MANY_WATCHERS");
    assert!(refused.message().contains("limits.memory_bytes_max"), "{refused}");

    // Their partitions begin one after another, and one without a leader does not keep the others waiting.
    let mut second = watch(&harness, "key-", PARTITIONS).await.unwrap();
    let written = write(&harness, 3, 1).await;
    assert_eq!(read(&mut second, 3).await, written);
    harness.cluster.set_leader(1, None);
    harness.until_leader(1, None).await;
    watch(&harness, "key-", PARTITIONS - 1).await.unwrap();

    drop(open);
    sleep(Duration::from_secs(1)).await;
    watch(&harness, "another", PARTITIONS - 1).await.unwrap();
    harness.stop().await;
}
