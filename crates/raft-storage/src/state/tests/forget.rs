//! Replicas that are removed from a running broker, and added again.

use std::io;

use evenkeel_protocol::Position;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt, RaftStateMachine};

use super::snapshots::{cleaned, sent};
use super::*;
use crate::testing::SimulatedState;
use crate::testing::faulty_disk::{Crash, FaultyDisk};
use crate::{CommitterDriver, Wal, WalOptions, forget_replica};

const CLEANUP_DELAY: Duration = Duration::from_secs(60);

fn open_wal(disk: &FaultyDisk) -> Wal {
    let options = WalOptions { driver: CommitterDriver::Task, ..WalOptions::new("/log") };
    Wal::open(Arc::new(disk.clone()), options).unwrap()
}

fn open_simulated(state: &SimulatedState) -> StateStore {
    state.delay_cleanup(CLEANUP_DELAY);
    StateStore::open_simulated(state, small()).unwrap()
}

async fn fill(wal: &Wal, store: &StateStore, group: GroupId) -> Partition {
    let entries = vec![membership(1), entry(2, parse("^p/0/5 #1.1 put a x ; put b y"))];
    let mut log = wal.group(group);
    log.save_vote(&raft::Vote::new(1, 0)).await.unwrap();
    log.blocking_append(entries.clone()).await.unwrap();
    let mut partition = Partition::open(store, group);
    partition.apply_entries(entries).await;
    store.persist().await.unwrap();
    partition
}

/// Also writes `a=new`, under a request id and a fence that the earlier copy would refuse.
async fn open_empty(store: &StateStore) -> Partition {
    let mut partition = Partition::open(store, 1);
    assert_eq!(partition.machine.applied_state().await.unwrap(), Default::default());
    assert_eq!((partition.keys().as_str(), partition.reader.size_bytes()), ("", 0));
    assert_eq!(store.applied_at_open(1), 0);
    assert_eq!(partition.apply(&["^p/0/1 #1.1 put a new"]).await, ["@1 v1"]);
    partition
}

#[tokio::test]
async fn forgotten_replica_leaves_no_row_and_spares_the_others() {
    let (wal, (dir, store)) = (open_wal(&FaultyDisk::new()), open_store(small()));
    fill(&wal, &store, 2).await;
    let keys = store.keys_count().unwrap();
    fill(&wal, &store, 1).await;
    drop(store);
    let store = StateStore::open(dir.path(), small()).unwrap();
    for group in [1, 1, 7] {
        forget_replica(&wal, &store, group).await.unwrap();
    }
    cleaned(&store).await;
    assert_eq!((wal.groups(), store.keys_count().unwrap()), (vec![2], keys));
    assert_eq!(Partition::open(&store, 2).keys(), "a=x@2v1 b=y@2v1");
    open_empty(&store).await;
}

#[tokio::test(start_paused = true)]
async fn replica_added_again_survives_the_cleanup_of_its_earlier_copy() {
    let (wal, store) = (open_wal(&FaultyDisk::new()), open_simulated(&SimulatedState::new()));
    fill(&wal, &store, 1).await;
    forget_replica(&wal, &store, 1).await.unwrap();
    let partition = open_empty(&store).await;
    assert_eq!(store.unfinished_generations().unwrap(), 1);
    tokio::time::sleep(2 * CLEANUP_DELAY).await;
    assert_eq!((store.unfinished_generations().unwrap(), partition.keys().as_str()), (0, "a=new@1v1"));
}

#[tokio::test(start_paused = true)]
async fn old_handles_fail_instead_of_reading_nothing() {
    let (wal, store) = (open_wal(&FaultyDisk::new()), open_simulated(&SimulatedState::new()));
    let mut old = fill(&wal, &store, 1).await;
    let (chunks, mut receiver) = (sent(&mut old).await.1, store.snapshot_receiver(1).await.unwrap());
    let busy = forget_replica(&wal, &store, 1).await.unwrap_err();
    assert_eq!((busy.kind(), wal.groups()), (io::ErrorKind::ResourceBusy, vec![1]));
    assert_eq!(old.keys(), "a=x@2v1 b=y@2v1");

    let Partition { machine, reader, .. } = old;
    let stops_late = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        drop(machine);
    };
    tokio::join!(forget_replica(&wal, &store, 1), stops_late).0.unwrap();
    let _new = open_empty(&store).await;
    assert_eq!(reader.get(b"a").unwrap_err().kind(), io::ErrorKind::NotFound);
    assert!(reader.list_page(b"", b"", b"", 9, 999).is_err());
    assert!(reader.changes(Position(0), b"", 9, 999).is_err());
    assert!(receiver.push(chunks[0].clone()).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn crash_at_any_step_is_completed_by_a_repetition() {
    let mut interrupted = 0;
    for (operations, seed) in (0..6).flat_map(|operations| (0..8).map(move |seed| (operations, seed))) {
        let (disk, state) = (FaultyDisk::new(), SimulatedState::new());
        let (wal, store) = (open_wal(&disk), open_simulated(&state));
        fill(&wal, &store, 1).await;
        fill(&wal, &store, 2).await;
        disk.die_after(operations);
        let state_dies = seed % 2 == 0;
        if state_dies {
            // Its commits are in the database, and a crash keeps any prefix of them.
            store.inner.forget(1, &Arc::default()).unwrap();
            drop(store.unfinished_generations());
            state.crash(seed as usize / 2 % 2);
        }
        let is_acknowledged = forget_replica(&wal, &store, 1).await.is_ok();
        disk.crash(Crash::Tears { seed });
        state.crash(0);
        drop((wal, store));

        let (wal, store) = (open_wal(&disk), open_simulated(&state));
        if !is_acknowledged {
            interrupted += 1;
            let keys = Partition::open(&store, 1).keys();
            assert!(["", "a=x@2v1 b=y@2v1"].contains(&keys.as_str()), "{keys}");
            assert_eq!(wal.group(1).vote().is_some(), wal.group(1).range() == Some((1, 2)));
            forget_replica(&wal, &store, 1).await.unwrap();
        }
        assert_eq!(wal.groups(), [2]);
        let partition = open_empty(&store).await;
        tokio::time::sleep(2 * CLEANUP_DELAY).await;
        assert_eq!(partition.keys(), "a=new@1v1");
        assert_eq!(Partition::open(&store, 2).keys(), "a=x@2v1 b=y@2v1");
        assert_eq!(store.unfinished_generations().unwrap(), 0);
    }
    assert!((25..48).contains(&interrupted), "{interrupted}");
}
