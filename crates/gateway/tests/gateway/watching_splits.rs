//! Watches during and after doublings: no change is missed, and each key's changes keep their order.

use std::collections::BTreeMap;

use bytes::Bytes;
use evenkeel_cluster::map::Refounding;
use evenkeel_protocol::Cursor;
use evenkeel_protocol::v2::WatchResponse;
use evenkeel_protocol::v3::WatchRequest;
use evenkeel_protocol::v3::records_client::RecordsClient;
use http_body_util::BodyExt;
use tokio::time::timeout;
use tonic::{Code, Status, Streaming};

use crate::fake_cluster::FakeCluster;
use crate::harness::{Harness, PATIENCE, error_info, put};
use crate::network;

/// The positions of each key's changes, in order.
type History = BTreeMap<Bytes, Vec<u64>>;

/// It has one partition.
async fn cluster() -> Harness {
    Harness::splittable(FakeCluster::start(1).await).await
}

/// Writes one key of each of the four partitions that two doublings give.
async fn write(harness: &Harness, history: &mut History) {
    for key in (1..=4).map(|partition| harness.key(partition, 4)) {
        let written = harness.records().put(put(&key, "v")).await.unwrap().into_inner();
        history.entry(key).or_default().push(written.position);
    }
}

/// Writes before, between and after two doublings.
async fn double_twice(harness: &Harness) -> History {
    let mut history = History::new();
    for _ in 0..2 {
        write(harness, &mut history).await;
        harness.cluster.double();
    }
    write(harness, &mut history).await;
    history
}

struct Watcher {
    changes: Streaming<WatchResponse>,
    cursor: Cursor,
    seen: History,
}

impl Watcher {
    async fn open(harness: &Harness, request: WatchRequest, cursor: &str) -> Result<Self, Status> {
        let cursor: Cursor = cursor.parse().unwrap();
        let request = WatchRequest { after: cursor.after(), ..request };
        let changes = RecordsClient::new(harness.new_channel()).watch(request).await?.into_inner();
        Ok(Self { changes, cursor, seen: History::new() })
    }

    async fn of_all(harness: &Harness, cursor: &str) -> Result<Self, Status> {
        Self::open(harness, WatchRequest::default(), cursor).await
    }

    /// Reads until it has seen `count` changes in all.
    async fn read(&mut self, count: usize) -> Result<(), Status> {
        let reading = async {
            while self.seen.values().flatten().count() < count {
                let response = self.changes.message().await?.unwrap();
                self.cursor.reach(response.partition_id, response.position);
                for record in response.events.into_iter().filter_map(|event| event.record) {
                    self.seen.entry(record.key).or_default().push(record.position);
                }
            }
            Ok(())
        };
        timeout(PATIENCE, reading).await.unwrap()
    }
}

#[tokio::test(start_paused = true)]
async fn open_watches_and_old_cursors_pass_two_doublings() {
    let harness = cluster().await;
    let open = Watcher::of_all(&harness, "1:0").await.unwrap();
    let written = double_twice(&harness).await;
    let resumed = Watcher::of_all(&harness, "1:0").await.unwrap();
    for mut watcher in [open, resumed] {
        watcher.read(12).await.unwrap();
        assert_eq!(watcher.seen, written);
    }
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn watchers_that_share_feeds_pass_two_doublings() {
    let harness = cluster().await;
    let mut watchers = Vec::new();
    for _ in 0..3 {
        watchers.push(Watcher::of_all(&harness, "1:0").await.unwrap());
    }
    let written = double_twice(&harness).await;
    for watcher in &mut watchers {
        watcher.read(12).await.unwrap();
        assert_eq!(watcher.seen, written);
    }
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_key_is_watched_wherever_it_moves() {
    let harness = cluster().await;
    for (key, positions) in double_twice(&harness).await {
        let request = WatchRequest { key: key.clone(), ..WatchRequest::default() };
        let mut cursor = "1:0".to_owned();
        let mut seen: Vec<u64> = Vec::new();
        while seen.len() < positions.len() {
            let mut watcher = Watcher::open(&harness, request.clone(), &cursor).await.unwrap();
            watcher.read(1).await.unwrap();
            seen.extend(&watcher.seen[&key]);
            cursor = watcher.cursor.to_string();
        }
        assert_eq!(seen, positions);
    }
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_waiting_child_is_announced_and_never_asked() {
    let (harness, mut written) = (cluster().await, History::new());
    harness.cluster.add_children();
    harness.until_topology(|view| view.partitions_count == 2).await;
    let mut watcher = Watcher::of_all(&harness, "1:0").await.unwrap();
    harness.cluster.seal(1);
    // The keys that stay are not delayed.
    let stays = harness.key(1, 4);
    let position = harness.records().put(put(&stays, "v")).await.unwrap().into_inner().position;
    written.insert(stays, vec![position]);
    watcher.read(1).await.unwrap();
    harness.cluster.unseal(1);
    write(&harness, &mut written).await;
    watcher.read(5).await.unwrap();
    assert_eq!(watcher.cursor.positions[&2], Refounding::INDEX_STEP);
    assert!(harness.cluster.watched().iter().all(|request| request.partition_id != 2));

    harness.cluster.split(1);
    write(&harness, &mut written).await;
    watcher.read(9).await.unwrap();
    assert_eq!(watcher.seen, written);
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_watch_that_would_miss_a_childs_changes_ends() {
    let harness = cluster().await;
    let written = double_twice(&harness).await;
    // A client has filled in the child's newest position.
    let filled_in = format!("1:0,2:{}", written[&harness.key(2, 4)][2]);
    for (partition_ids, cursor) in [(vec![1], "1:0"), (Vec::new(), filled_in.as_str())] {
        let request = WatchRequest { partition_ids, ..WatchRequest::default() };
        let mut watcher = Watcher::open(&harness, request, cursor).await.unwrap();
        // Four changes precede the seal.
        assert_eq!(error_info(&watcher.read(5).await.unwrap_err()).reason, "POSITION_NOT_AVAILABLE");
    }
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_gateway_that_is_behind_the_cursor_asks_for_a_retry() {
    let harness = cluster().await;
    let cursor = format!("1:0,2:{}", Refounding::INDEX_STEP);
    assert_eq!(Watcher::of_all(&harness, &cursor).await.err().unwrap().code(), Code::Unavailable);
    let written = double_twice(&harness).await;
    let mut watcher = Watcher::of_all(&harness, &cursor).await.unwrap();
    watcher.read(12).await.unwrap();
    assert_eq!(watcher.seen, written);
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn an_old_event_id_gains_the_children() {
    let harness = cluster().await;
    double_twice(&harness).await;
    let headers = [("accept", "text/event-stream"), ("last-event-id", "1:0")];
    let mut body =
        network::request("GET", harness.addresses.api, "/v2/records", &headers, "").await.into_body();
    let mut text = String::new();
    let reading = async {
        while text.matches("event: put").count() < 12 {
            let data = body.frame().await.unwrap().unwrap().into_data().unwrap();
            text.push_str(std::str::from_utf8(&data).unwrap());
        }
    };
    timeout(PATIENCE, reading).await.unwrap();
    let first: Cursor = text.lines().find_map(|line| line.strip_prefix("id: ")).unwrap().parse().unwrap();
    let era = Refounding::INDEX_STEP;
    assert_eq!(first.positions, BTreeMap::from([(1, 0), (2, era), (3, era), (4, 2 * era)]));
    harness.stop().await;
}
