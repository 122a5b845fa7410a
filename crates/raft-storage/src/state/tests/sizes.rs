//! The size of a partition, and the progress of a snapshot.

use super::snapshots::{moved, sent};
use super::*;
use crate::lsm::database::Rows;
use crate::state::layout::{PartitionRow, row_key};

fn records_bytes(store: &StateStore) -> Option<u64> {
    store.inner.read_row(1).unwrap().unwrap().records_bytes
}

#[tokio::test]
async fn size_follows_puts_overwrites_and_deletes() {
    let (dir, store) = open_store(small());
    let mut partition = Partition::open(&store, 1);
    partition.apply(&["put a 1234", "put b 12345678 ; put b 12", "put c 1 ; put a 1 absent"]).await;
    assert_eq!(records_bytes(&store), Some(21 + 19));
    let size = partition.reader.size_bytes();
    store.persist().await.unwrap();
    drop((partition, store));

    let store = StateStore::open(dir.path(), small()).unwrap();
    let mut partition = Partition::open(&store, 1);
    assert_eq!(partition.reader.size_bytes(), size);
    partition.apply(&["del a", "put b 1"]).await;
    assert_eq!(records_bytes(&store), Some(18));
}

#[tokio::test]
async fn size_of_an_older_release_is_estimated() {
    let (_dir, store) = open_store(small());
    let commands: Vec<_> = (100..400).map(|key| format!("put {key} value")).collect();
    let mut partition = Partition::open(&store, 1);
    partition.apply(&commands.iter().map(String::as_str).collect::<Vec<_>>()).await;
    let size = partition.reader.size_bytes();
    drop(partition);
    let row = PartitionRow { records_bytes: None, ..store.inner.read_row(1).unwrap().unwrap() };
    let mut rows = Rows::default();
    rows.insert(row_key(1), row.encode_to_vec());
    store.inner.database.commit(rows, false).unwrap();
    assert_eq!(Partition::open(&store, 1).reader.size_bytes(), size);
}

#[tokio::test]
async fn received_bytes_grow_to_the_senders_size() {
    let ((_a, here), (_b, there)) = (open_store(small()), open_store(small()));
    let mut leader = Partition::open(&here, 1);
    for key in 0..8 {
        leader.apply(&[&format!("put {key} {}", "v".repeat(100_000))]).await;
    }
    let reader = Partition::open(&there, 1).reader;
    let mut receiver = there.snapshot_receiver(1).await.unwrap();
    let mut progress = Vec::new();
    for chunk in sent(&mut leader).await.1 {
        receiver.push(chunk).await.unwrap();
        progress.push(reader.received_bytes());
    }
    let size = leader.reader.size_bytes();
    assert!(progress.is_sorted() && (1..size / 2).contains(&progress[0]), "{progress:?}");
    assert_eq!(progress.last(), Some(&size));
    drop(receiver);
    assert_eq!(reader.received_bytes(), 0);
    assert_eq!(moved(&mut leader, &there, 1).await.reader.size_bytes(), size);
}
