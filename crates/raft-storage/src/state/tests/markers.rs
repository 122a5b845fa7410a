//! Hashing the records as of a marker.

use std::io::ErrorKind;

use futures::FutureExt;

use super::snapshots::moved;
use super::*;
use crate::RecordsHasher;

fn marker(index: u64, verify_marker: u64) -> raft::Entry {
    entry(index, internal::Command { verify_marker, ..Default::default() }.encode_to_vec().into())
}

pub(super) async fn hasher_now(partition: &mut Partition) -> RecordsHasher {
    let wait = partition.reader.view_at_marker(1).unwrap();
    partition.apply_entries(vec![marker(partition.next, 1)]).await;
    wait.await.unwrap()
}

pub(super) async fn finish(mut hasher: RecordsHasher) -> u64 {
    loop {
        if let Some(hash) = hasher.step().await.unwrap() {
            assert_eq!(hasher.records_hashed(), hasher.records_total());
            return hash;
        }
    }
}

#[tokio::test]
async fn records_are_hashed_as_of_the_marker_in_the_middle_of_a_batch() {
    let (_folder, store) = open_store(small());
    let mut partition = Partition::open(&store, 1);
    let waits = [77, 77].map(|marker| partition.reader.view_at_marker(marker).unwrap());
    let mut other = partition.reader.view_at_marker(78).unwrap();
    let write = |index, text| entry(index, parse(text));
    let log = vec![
        write(1, "put a x"),
        write(2, "put b y"),
        write(3, "put a z"),
        marker(4, 76),
        marker(5, 77),
        write(6, "del a ; put c x ; put d x"),
    ];
    assert_eq!(describe(&partition.apply_entries(log).await[4]), "@5");
    for wait in waits {
        let hasher = wait.await.unwrap();
        assert_eq!((hasher.position(), hasher.records_total(), hasher.records_hashed()), (5, 2, 0));
        // Computed with Python's xxhash package.
        assert_eq!(finish(hasher).await, 0xc925_c90f_aeb9_3b4e);
    }
    assert!((&mut other).now_or_never().is_none());
}

#[tokio::test]
async fn the_hash_covers_key_version_position_and_value() {
    let (_folder, store) = open_store(small());
    let histories = [
        ["", "put ab c"],
        ["", "put a bc"],
        ["", "put ax c"],
        ["", "put ab x"],
        ["put ab c", ""],
        ["put ab c", "put ab c"],
        ["", ""],
    ];
    let mut hashes = std::collections::HashSet::new();
    for (id, history) in (1..).zip(histories) {
        let mut partition = Partition::open(&store, id);
        partition.apply(&history).await;
        assert!(hashes.insert(finish(hasher_now(&mut partition).await).await), "{history:?}");
    }
}

#[tokio::test]
async fn a_replica_built_from_a_snapshot_has_the_same_hash_and_steps_are_bounded() {
    let ((_a, here), (_b, there)) = (open_store(small()), open_store(small()));
    let mut leader = Partition::open(&here, 1);
    for key in 0..5 {
        leader.apply(&[&format!("put {key} {}", "x".repeat(1 << 20))]).await;
    }
    let mut tail = moved(&mut leader, &there, 1).await;
    let mut hasher = hasher_now(&mut leader).await;
    assert_eq!((hasher.step().await.unwrap(), hasher.records_hashed()), (None, 2));
    leader.apply(&["del 4"]).await;
    assert_eq!(finish(hasher).await, finish(hasher_now(&mut tail).await).await);
}

#[tokio::test]
async fn waits_are_bounded_and_end_with_the_replica() {
    let (_folder, store) = open_store(small());
    let Partition { machine, reader, .. } = Partition::open(&store, 1);
    let refusal = |marker| reader.view_at_marker(marker).err().map(|error| error.kind());
    assert_eq!(refusal(0), Some(ErrorKind::InvalidInput));
    let mut waits: Vec<_> = (1..=8).map(|marker| reader.view_at_marker(marker).unwrap()).collect();
    assert_eq!(refusal(9), Some(ErrorKind::QuotaExceeded));
    waits.pop();
    assert_eq!(refusal(9), None);
    drop(machine);
    assert!(waits.remove(0).await.is_err());
    assert_eq!(refusal(9), Some(ErrorKind::Other));
}
