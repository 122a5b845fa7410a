//! Snapshots that are sent, received, and abandoned on the way.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use evenkeel_protocol::Position;
use futures::{FutureExt, StreamExt};
use openraft::storage::{RaftSnapshotBuilder, RaftStateMachine};
use rustix::io::Errno;

use super::*;
use crate::CHUNK_BYTES_MAX;
use crate::Offload;
use crate::SnapshotReceiver;
use crate::lsm::database::{Rows, StateDatabase, StateView, UserValue};
use crate::testing::SimulatedState;
use crate::testing::simulated_state::SimulatedDatabase;

/// The chunks of a partition's current snapshot, and its description.
pub(super) async fn sent(partition: &mut Partition) -> (raft::SnapshotMeta, Vec<Bytes>) {
    let snapshot = partition.machine.get_current_snapshot().await.unwrap().unwrap();
    let chunks = snapshot.snapshot.stream().map(Result::unwrap).collect().await;
    (snapshot.meta, chunks)
}

/// Moves the partition's state into another store by a snapshot, replacing whatever the partition is there.
pub(super) async fn moved(from: &mut Partition, there: &StateStore, id: GroupId) -> Partition {
    let mut target = Partition::open(there, id);
    if let Some(snapshot) = from.machine.get_current_snapshot().await.unwrap() {
        target.machine.install_snapshot(&snapshot.meta, snapshot.snapshot).await.unwrap();
        assert_eq!(
            target.machine.applied_state().await.unwrap(),
            from.machine.applied_state().await.unwrap()
        );
    }
    target.next = from.next;
    target
}

pub(super) async fn receive(receiver: SnapshotReceiver, chunks: &[Bytes]) -> io::Result<crate::Snapshot> {
    let mut receiver = receiver;
    for chunk in chunks {
        receiver.push(chunk.clone()).await?;
    }
    receiver.finish().await
}

/// Waits until abandoned generations are gone from disk.
pub(super) async fn cleaned(store: &StateStore) {
    let cleaned = async {
        while store.unfinished_generations().unwrap() > 0 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), cleaned).await.unwrap();
}

fn stored_keys(store: &StateStore) -> usize {
    store.keys_count().unwrap()
}

#[tokio::test]
async fn cancelled_install_completes() {
    let (_a, here) = open_store(small());
    let (dir, there) = open_store(small());
    let mut leader = Partition::open(&here, 1);
    leader.apply_entries(vec![membership(1)]).await;
    leader.apply(&["put a x", "put b y"]).await;
    let (meta, chunks) = sent(&mut leader).await;
    let snapshot = receive(there.snapshot_receiver(1).await.unwrap(), &chunks).await.unwrap();
    let mut tail = Partition::open(&there, 1);
    // As happens when the broker stops.
    drop(tail.machine.install_snapshot(&meta, snapshot).now_or_never());
    drop(tail);

    let installed = async {
        // It stays in use until the installation has ended.
        while there.partition(1).is_err() || Partition::open(&there, 1).keys() != leader.keys() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), installed).await.unwrap();
    drop(there);
    let there = StateStore::open(dir.path(), small()).unwrap();
    cleaned(&there).await;
    assert_eq!(Partition::open(&there, 1).keys(), leader.keys());
}

#[tokio::test]
async fn a_snapshot_carries_records_and_request_ids_to_another_broker() {
    let (_a, here) = open_store(small());
    let (_b, there) = open_store(small());
    let mut leader = Partition::open(&here, 1);
    leader.apply_entries(vec![membership(1)]).await;
    leader.apply(&["#1.5 put a x", "put b y", "put b z", "del a", "#2.1 put c x absent"]).await;
    let mut tail = Partition::open(&there, 1);
    tail.apply_entries(vec![membership(1)]).await;
    tail.apply(&["put stale x", "#9.9 put b x"]).await;

    let (meta, chunks) = sent(&mut leader).await;
    let snapshot = receive(there.snapshot_receiver(1).await.unwrap(), &chunks).await.unwrap();
    assert_eq!(tail.keys(), "b=x@3v1 stale=x@2v1", "still serves the old state");
    let mut applied = tail.reader.applied();
    applied.mark_unchanged();
    tail.machine.install_snapshot(&meta, snapshot).await.unwrap();

    assert!(applied.has_changed().unwrap());
    assert_eq!(*applied.borrow(), 6);
    assert_eq!(tail.keys(), leader.keys());
    assert_eq!(tail.machine.applied_state().await.unwrap(), leader.machine.applied_state().await.unwrap());
    assert_eq!(tail.reader.first_available_position(), Position(1));
    assert_eq!(tail.reader.changes(Position(0), b"", 9, usize::MAX).unwrap().events.len(), 5);
    assert_eq!(tail.reader.changes(Position(6), b"", 9, 9).unwrap().up_to, Position(6));
    cleaned(&there).await;
    assert_eq!(stored_keys(&there), 4, "two records, a row of request ids and a row of changes");

    drop(tail);
    let mut tail = Partition::open(&there, 1);
    let commands =
        ["#1.5 put a x", "#1.4 put a x", "#2.1 put c x absent", "#9.9 put b w", "put b v v3", "#1.5 del b"];
    let responses = ["@2 v1", "superseded by 5", "@6 v1", "@10 v3+", "@11 v4+", "reused"];
    assert_eq!(tail.apply(&commands).await, responses);
    leader.apply(&commands).await;
    assert_eq!(tail.keys(), leader.keys());
}

#[tokio::test]
async fn caught_up_watcher_misses_nothing_after_a_snapshot() {
    let (_a, here) = open_store(small());
    let (_b, there) = open_store(small());
    let mut leader = Partition::open(&here, 1);
    let unchanged = moved(&mut leader, &there, 1).await;
    assert_eq!(unchanged.reader.first_available_position(), Position(1));
    drop(unchanged);
    leader.apply(&["put a x", "put b x"]).await;
    // What an exporter that has got this far reports.
    let exported =
        vec![internal::ExportedPosition { exporter: "files".into(), position: 2, parent_done: false }];
    let reported = internal::Command { exported, ..Default::default() };
    leader.apply_entries(vec![entry(3, reported.encode_to_vec().into())]).await;
    let tail = moved(&mut leader, &there, 1).await;
    let after = tail.reader.exported("files").unwrap();
    let changes = tail.reader.changes(after, b"", 9, 9).unwrap();
    assert_eq!((changes.events.len(), changes.up_to), (0, Position(3)));
    assert_eq!(tail.reader.changes(Position(1), b"", 9, 9).unwrap().events.len(), 1);
}

#[tokio::test]
async fn snapshot_chunks_are_bounded_and_split_anywhere() {
    let (_folder, store) = open_store(small());
    let mut partition = Partition::open(&store, 1);
    let big = "x".repeat(600_000);
    partition.apply(&[&format!("put big {big}"), "put last x"]).await;
    for n in 0..40 {
        let commands =
            (0..50).map(|m| format!("#{n}.{m} put k{n}-{m} {}", "v".repeat(300))).collect::<Vec<_>>();
        partition.apply(&commands.iter().map(String::as_str).collect::<Vec<_>>()).await;
    }
    let (meta, chunks) = sent(&mut partition).await;
    assert!(chunks.len() > 4 && chunks.iter().all(|chunk| chunk.len() <= CHUNK_BYTES_MAX));
    let bytes = chunks.concat();
    let recut = bytes.chunks(70_001).map(Bytes::copy_from_slice).collect::<Vec<_>>();
    let before = partition.keys();
    let snapshot = receive(store.snapshot_receiver(1).await.unwrap(), &recut).await.unwrap();
    partition.machine.install_snapshot(&meta, snapshot).await.unwrap();
    assert_eq!(partition.keys(), before);
}

#[tokio::test]
async fn snapshot_is_a_point_in_time() {
    let (_folder, store) = open_store(small());
    let mut partition = Partition::open(&store, 1);
    partition.apply(&["put a 1", "put b 1"]).await;
    let mut builder = partition.machine.get_snapshot_builder().await;
    let current = partition.machine.get_current_snapshot().await.unwrap().unwrap();
    partition.apply(&["put a 2", "del b", "put c 1"]).await;
    let built = builder.build_snapshot().await.unwrap();
    assert_eq!(built.meta, current.meta);
    assert_eq!(built.meta.last_log_id, Some(log_id(2)));
    let chunks =
        |snapshot: crate::Snapshot| snapshot.chunks().unwrap().map(Result::unwrap).collect::<Vec<_>>();
    let chunks = (chunks(built.snapshot), chunks(current.snapshot));
    assert_eq!(chunks.0, chunks.1);
    let (_other, there) = open_store(small());
    let snapshot = receive(there.snapshot_receiver(1).await.unwrap(), &chunks.0).await.unwrap();
    let mut tail = Partition::open(&there, 1);
    tail.machine.install_snapshot(&built.meta, snapshot).await.unwrap();
    assert_eq!(tail.keys(), "a=1@1v1 b=1@2v1");
}

#[tokio::test]
async fn snapshot_in_flight_defers_the_next_unless_requested() {
    let (_folder, store) = open_store(small());
    let mut partition = Partition::open(&store, 1);
    partition.apply(&["put a 1"]).await;
    let snapshot = partition.machine.get_current_snapshot().await.unwrap().unwrap().snapshot;
    let in_flight = snapshot.in_flight();
    snapshot.stream().for_each(async |chunk| drop(chunk.unwrap())).await;
    let machine = &mut partition.machine;
    assert!(machine.try_create_snapshot_builder(false).await.is_none(), "sent, and not installed yet");
    assert!(machine.try_create_snapshot_builder(true).await.is_some());
    partition.reader.want_snapshot();
    assert!(machine.try_create_snapshot_builder(false).await.is_some(), "the log is too long");
    assert!(machine.try_create_snapshot_builder(false).await.is_none(), "it was for once");
    drop(in_flight);
    assert!(machine.try_create_snapshot_builder(false).await.is_some());
}

#[tokio::test]
async fn a_partition_that_applied_nothing_has_no_snapshot() {
    let (_folder, store) = open_store(small());
    let mut partition = Partition::open(&store, 1);
    assert!(partition.machine.get_current_snapshot().await.unwrap().is_none());
}

#[tokio::test]
async fn damaged_or_truncated_snapshot_is_refused_and_dropped() {
    let (_folder, store) = open_store(small());
    let mut partition = Partition::open(&store, 1);
    partition.apply(&["put a 1", "#1.1 put b 1"]).await;
    let keys = stored_keys(&store);
    let (meta, chunks) = sent(&mut partition).await;
    let bytes = chunks.concat();
    for cut in 0..bytes.len() {
        let received =
            receive(store.snapshot_receiver(1).await.unwrap(), &[Bytes::copy_from_slice(&bytes[..cut])])
                .await;
        assert!(received.is_err(), "cut at {cut}");
    }
    for flipped in 0..bytes.len() {
        let mut bytes = bytes.clone();
        bytes[flipped] ^= 1;
        let received = receive(store.snapshot_receiver(1).await.unwrap(), &[bytes.into()]).await;
        assert!(received.is_err(), "flipped at {flipped}");
    }
    let wrong_partition = receive(store.snapshot_receiver(2).await.unwrap(), &chunks).await.unwrap_err();
    assert_eq!(wrong_partition.to_string(), "received snapshot: of partition 1, not 2");
    let mut other_meta = meta;
    other_meta.last_log_id = Some(log_id(3));
    let received = receive(store.snapshot_receiver(1).await.unwrap(), &chunks).await.unwrap();
    assert!(partition.machine.install_snapshot(&other_meta, received).await.is_err());
    cleaned(&store).await;
    assert_eq!(stored_keys(&store), keys);
    assert_eq!(partition.apply(&["put a 2"]).await, ["@3 v2+"]);
}

#[tokio::test]
async fn abandoned_snapshot_is_dropped() {
    let (_folder, store) = open_store(small());
    let mut partition = Partition::open(&store, 1);
    let commands = (0..2_000).map(|n| format!("put k{n} x")).collect::<Vec<_>>();
    partition.apply(&commands.iter().map(String::as_str).collect::<Vec<_>>()).await;
    let keys = stored_keys(&store);
    let (_, chunks) = sent(&mut partition).await;
    let mut receiver = store.snapshot_receiver(1).await.unwrap();
    for chunk in &chunks {
        receiver.push(chunk.clone()).await.unwrap();
    }
    assert_eq!(stored_keys(&store), keys + 2_011, "the records and eleven rows of changes");
    drop(receiver);
    cleaned(&store).await;
    assert_eq!(stored_keys(&store), keys);
    drop(receive(store.snapshot_receiver(1).await.unwrap(), &chunks).await.unwrap());
    cleaned(&store).await;
    assert_eq!(stored_keys(&store), keys);
}

#[tokio::test]
async fn partly_received_snapshot_is_dropped_after_a_crash() {
    let (dir, store) = open_store(small());
    let mut partition = Partition::open(&store, 1);
    partition.apply(&["put a 1", "put b 1"]).await;
    let (meta, chunks) = sent(&mut partition).await;
    let mut receiver = store.snapshot_receiver(1).await.unwrap();
    for chunk in &chunks {
        receiver.push(chunk.clone()).await.unwrap();
    }
    let keys = stored_keys(&store);
    store.persist().await.unwrap();
    let crashed = copy_of(dir.path());
    assert_eq!(store.unfinished_generations().unwrap(), 1);

    let store = StateStore::open(crashed.path(), small()).unwrap();
    cleaned(&store).await;
    assert_eq!(stored_keys(&store), keys - 3, "two records and a row of changes");
    let mut partition = Partition::open(&store, 1);
    assert_eq!(partition.keys(), "a=1@1v1 b=1@2v1");
    let snapshot = receive(store.snapshot_receiver(1).await.unwrap(), &chunks).await.unwrap();
    partition.machine.install_snapshot(&meta, snapshot).await.unwrap();
    assert_eq!(partition.keys(), "a=1@1v1 b=1@2v1");
}

#[tokio::test]
async fn readers_see_the_old_or_the_new_state_while_snapshots_are_installed() {
    let (_folder, store) = open_store(small());
    let mut partition = Partition::open(&store, 1);
    let commands = (0..300).map(|n| format!("put k{n} x")).collect::<Vec<_>>();
    partition.apply(&commands.iter().map(String::as_str).collect::<Vec<_>>()).await;
    let reader = partition.reader.clone();
    let (stop, stopped) = std::sync::mpsc::channel::<()>();
    let reading = std::thread::spawn(move || {
        let mut reads = 0;
        while stopped.try_recv() == Err(std::sync::mpsc::TryRecvError::Empty) {
            assert_eq!(reader.list_page(b"k", b"", b"", 1_000, usize::MAX).unwrap().records.len(), 300);
            assert!(reader.get(b"k299").unwrap().is_some());
            reads += 1;
        }
        reads
    });
    for _ in 0..20 {
        let (meta, chunks) = sent(&mut partition).await;
        let snapshot = receive(store.snapshot_receiver(1).await.unwrap(), &chunks).await.unwrap();
        partition.machine.install_snapshot(&meta, snapshot).await.unwrap();
    }
    drop(stop);
    assert!(reading.join().unwrap() > 0);
}

#[tokio::test]
async fn an_installed_snapshot_and_a_built_one_survive_a_crash() {
    let (dir, store) = open_store(small());
    let mut partition = Partition::open(&store, 1);
    partition.apply_entries(vec![membership(1)]).await;
    partition.apply(&["put a 1", "#1.1 put b 1"]).await;
    let built = partition.machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
    let crashed = copy_of(dir.path());
    {
        let store = StateStore::open(crashed.path(), small()).unwrap();
        let mut partition = Partition::open(&store, 1);
        assert!(partition.machine.applied_state().await.unwrap().0 >= built.meta.last_log_id);
    }
    let (meta, chunks) = sent(&mut partition).await;
    let snapshot = receive(store.snapshot_receiver(1).await.unwrap(), &chunks).await.unwrap();
    partition.machine.install_snapshot(&meta, snapshot).await.unwrap();
    let crashed = copy_of(dir.path());
    let store = StateStore::open(crashed.path(), small()).unwrap();
    let mut partition = Partition::open(&store, 1);
    assert_eq!(partition.keys(), "a=1@2v1 b=1@3v1");
    let (applied, stored_membership) = partition.machine.applied_state().await.unwrap();
    assert_eq!((applied, stored_membership), (meta.last_log_id, meta.last_membership));
    assert_eq!(partition.apply(&["#1.1 put b 1"]).await, ["@3 v1"]);
}

/// What a killed process would leave: the directory as it is while the store is open.
fn copy_of(dir: &std::path::Path) -> TempDir {
    fn copy(from: &std::path::Path, to: &std::path::Path) {
        for file in std::fs::read_dir(from).unwrap() {
            let file = file.unwrap();
            let target = to.join(file.file_name());
            if file.file_type().unwrap().is_dir() {
                std::fs::create_dir(&target).unwrap();
                copy(&file.path(), &target);
            } else {
                std::fs::copy(file.path(), target).unwrap();
            }
        }
    }
    let copied = tempfile::tempdir().unwrap();
    copy(dir, copied.path());
    copied
}

#[tokio::test]
async fn simulated_crash_keeps_a_prefix_with_all_synced_commits() {
    for kept in 0..=3 {
        let disk = SimulatedState::new();
        let store = StateStore::open_simulated(&disk, small()).unwrap();
        let mut partition = Partition::open(&store, 1);
        partition.apply(&["put a 1"]).await;
        partition.machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
        for command in ["put b 1", "put b 2", "put c 1"] {
            partition.apply(&[command]).await;
            // Listing reads the database, which by then has every commit.
            partition.keys();
        }
        assert_eq!(disk.unsynced(), 3);
        partition.apply(&["put d 1"]).await;
        assert_eq!(disk.unsynced(), 3, "the last commit is in memory only");
        disk.crash(kept);
        assert!(partition.reader.list_page(b"", b"", b"", 9, 999).is_err(), "a dead process reads nothing");
        let store = StateStore::open_simulated(&disk, small()).unwrap();
        let left = ["a=1@1v1", "a=1@1v1 b=1@2v1", "a=1@1v1 b=2@3v2", "a=1@1v1 b=2@3v2 c=1@4v1"];
        assert_eq!(Partition::open(&store, 1).keys(), left[kept]);
    }
}

/// A database that finds no file descriptor for the next read, once `lacks_descriptor` is set.
struct Crowded {
    database: SimulatedDatabase,
    lacks_descriptor: Arc<AtomicBool>,
}

impl Crowded {
    fn open_file(&self) -> io::Result<()> {
        if self.lacks_descriptor.swap(false, Relaxed) { Err(Errno::MFILE.into()) } else { Ok(()) }
    }
}

impl StateDatabase for Crowded {
    fn get(&self, key: &[u8]) -> io::Result<Option<UserValue>> {
        self.open_file()?;
        self.database.get(key)
    }

    fn view(&self) -> io::Result<Box<dyn StateView>> {
        self.open_file()?;
        self.database.view()
    }

    fn commit(&self, rows: Rows, sync: bool) -> io::Result<()> {
        self.database.commit(rows, sync)
    }

    fn persist_within(&self, _: Duration) -> io::Result<()> {
        self.database.persist()
    }
}

#[tokio::test]
async fn apply_and_install_survive_fd_exhaustion() {
    let disk = SimulatedState::new();
    let earlier = StateStore::open_simulated(&disk, small()).unwrap();
    let mut partition = Partition::open(&earlier, 1);
    partition.apply(&["put a x"]).await;
    // Listing hands everything to the database.
    assert_eq!(partition.keys(), "a=x@1v1");

    // The next store does not have the versions in memory.
    let lacks_descriptor = Arc::<AtomicBool>::default();
    let database = Crowded { database: disk.open(), lacks_descriptor: lacks_descriptor.clone() };
    let path = Path::new("crowded");
    let store =
        StateStore::start(Arc::new(database), Offload::InPlace, path, small(), Arc::default()).unwrap();
    let mut partition = Partition::open(&store, 1);
    lacks_descriptor.store(true, Relaxed);
    assert_eq!(partition.apply(&["#1.1 put a y"]).await, ["@2 v2+"]);
    assert!(!lacks_descriptor.load(Relaxed));

    let (meta, chunks) = sent(&mut partition).await;
    let snapshot = receive(store.snapshot_receiver(1).await.unwrap(), &chunks).await.unwrap();
    lacks_descriptor.store(true, Relaxed);
    partition.machine.install_snapshot(&meta, snapshot).await.unwrap();
    assert!(!lacks_descriptor.load(Relaxed));
    assert_eq!(partition.apply(&["#1.1 put a y"]).await, ["@2 v2+"]);
    assert_eq!(partition.keys(), "a=y@2v2");
}
