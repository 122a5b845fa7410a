//! The change history in snapshots of format 2.

use evenkeel_protocol::Position;
use evenkeel_protocol::internal::v1::Recovery;
use evenkeel_protocol::v1::watch_event;
use evenkeel_protocol::v2::WatchEvent;
use openraft::storage::RaftStateMachine;

use super::changes::reported;
use super::snapshots::{cleaned, moved, receive, sent};
use super::*;
use crate::lsm::database::StateDatabase;
use crate::lsm::failure::tests::damage_blobs;
use crate::lsm::tree_database::TreeDatabase;
use crate::state::snapshot_frames::{
    FRAME_CHANGES, FRAME_CHANGES_LOST, FRAME_END, FRAME_HEADER, SnapshotEnd, SnapshotHeader,
};
use crate::{ChangesError, Checksum, entry_checksum};

/// Partition 1 after [`fixture_log`], as release 0.2.0 sends it. Never write it again.
const FIXTURE: &[u8] = include_bytes!("../../../testdata/snapshot-format-2.bin");

fn fixture_log() -> Vec<raft::Entry> {
    let commands = ["#1.1 put a x", "put b y ; put c z", "del b", "#2.4 put a y v7"];
    let commands = commands.iter().zip(2..).map(|(text, index)| entry(index, parse(text)));
    std::iter::once(membership(1)).chain(commands).collect()
}

async fn install(store: &StateStore, applied: u64, chunks: &[Bytes]) -> Partition {
    let snapshot = receive(store.snapshot_receiver(1).await.unwrap(), chunks).await.unwrap();
    let meta = raft::SnapshotMeta { last_log_id: Some(log_id(applied)), last_membership: Default::default() };
    let mut partition = Partition::open(store, 1);
    partition.machine.install_snapshot(&meta, snapshot).await.unwrap();
    partition.next = applied + 1;
    partition
}

#[tokio::test]
async fn a_snapshot_of_release_0_2_0_opens() {
    let (_folder, store) = open_store(small());
    let mut partition = install(&store, 5, &[Bytes::from_static(FIXTURE)]).await;
    assert_eq!(partition.keys(), "a=x@2v1 c=z@3v1");
    assert_eq!(reported(&partition, 0, "", 99), ("+a=x@2v1 +b=y@3v1 +c=z@3v1 -b=@4v1".into(), 5));
    let value = Some(fixture_log().iter().map(entry_checksum).fold(0, u64::wrapping_add));
    assert_eq!(partition.reader.checksum(), Checksum { applied: Some(log_id(5)), since: 0, value });
    let retries = ["#1.1 put a x", "#1.1 put a z", "#2.4 put a y v7"];
    assert_eq!(partition.apply(&retries).await, ["@2 v1", "reused", "failed 0 at v1"]);
}

#[tokio::test]
async fn a_snapshot_carries_the_history() {
    let ((_a, here), (dir, there)) = (open_store(small()), open_store(small()));
    let mut leader = Partition::open(&here, 1);
    leader.apply_entries(fixture_log()).await;
    let format = |chunks: Vec<Bytes>| {
        let length = u32::from_le_bytes(chunks[0][1..5].try_into().unwrap()) as usize;
        SnapshotHeader::decode(&chunks[0][5..5 + length]).unwrap().format
    };
    assert_eq!(format(sent(&mut leader).await.1), 2);
    let mut tail = moved(&mut leader, &there, 1).await;
    assert_eq!(tail.reader.first_available_position(), Position(1));
    for replica in [&mut leader, &mut tail] {
        replica.apply(&["put d x"]).await;
    }
    drop((tail, there));
    let tail = Partition::open(&StateStore::open(dir.path(), small()).unwrap(), 1);
    assert_eq!(reported(&tail, 0, "", 99), reported(&leader, 0, "", 99));
}

#[tokio::test]
async fn the_receiver_keeps_what_both_brokers_limits_allow() {
    let count = |changes_retained_max| StoreOptions { changes_retained_max, ..small() };
    let bytes = StoreOptions { changes_retained_bytes_max: 4_500, ..small() };
    let command = format!("put k {}", "x".repeat(1_000));
    for (sender, receiver) in [(count(4), small()), (small(), count(4)), (small(), bytes)] {
        let (_a, here) = open_store(sender);
        let mut leader = Partition::open(&here, 1);
        for _ in 0..4 {
            leader.apply(&[command.as_str(); 5]).await;
        }
        let whole = sent(&mut leader).await.1.concat();
        for chunk_bytes in [700, whole.len()] {
            let (_b, there) = open_store(receiver.clone());
            let chunks: Vec<_> = whole.chunks(chunk_bytes).map(Bytes::copy_from_slice).collect();
            let tail = install(&there, 20, &chunks).await;
            assert_eq!(reported(&tail, 16, "", 99), reported(&leader, 16, "", 99));
            let refused = tail.reader.changes(Position(15), b"", 99, 99).unwrap_err();
            assert!(
                matches!(refused, ChangesError::OutOfRange { first_available: Position(17) }),
                "{refused}"
            );
            assert!(there.keys_count().unwrap() <= 5, "one record and four changes");
        }
    }
}

#[tokio::test]
async fn received_changes_are_trimmed_by_later_writes() {
    let options = StoreOptions { changes_retained_max: 4, ..small() };
    let ((_a, here), (_b, there)) = (open_store(small()), open_store(options));
    let mut leader = Partition::open(&here, 1);
    leader.apply(&["put k 1", "put k 2", "put k 3"]).await;
    let mut tail = moved(&mut leader, &there, 1).await;
    tail.apply(&["put k 4", "put k 5", "put k 6"]).await;
    assert_eq!(tail.reader.first_available_position(), Position(3));
    assert_eq!(reported(&tail, 2, "", 99).0, "+k=3@3v3 +k=4@4v4 +k=5@5v5 +k=6@6v6");
    assert_eq!(there.keys_count().unwrap(), 5);
}

#[tokio::test]
async fn damaged_change_does_not_block_a_snapshot() {
    let (dir, here) = open_store(small());
    let mut leader = Partition::open(&here, 1);
    for value in ["1", &format!("damaged{}", "x".repeat(5_000)), "3"] {
        leader.apply(&[&format!("put k {value}")]).await;
    }
    drop((leader, here));
    let database = TreeDatabase::open(dir.path(), &small()).unwrap();
    database.persist().unwrap();
    let tree = database.tree().path().to_owned();
    drop(database);
    assert!(damage_blobs(&tree, "damaged") > 0);

    let here = StateStore::open(dir.path(), small()).unwrap();
    let whole = sent(&mut Partition::open(&here, 1)).await.1.concat();
    let (_b, there) = open_store(small());
    let tail = install(&there, 3, &whole.chunks(7).map(Bytes::copy_from_slice).collect::<Vec<_>>()).await;
    assert_eq!((tail.keys(), tail.reader.first_available_position()), ("k=3@3v3".into(), Position(4)));
    assert_eq!(there.keys_count().unwrap(), 1, "no change is left");
}

/// A snapshot without records whose checksum is right.
fn stream(header: &SnapshotHeader, frames: &[(u8, Vec<u8>)]) -> Bytes {
    let frame =
        |kind: u8, payload: &[u8]| [&[kind][..], &(payload.len() as u32).to_le_bytes(), payload].concat();
    let mut bytes = frame(FRAME_HEADER, &header.encode_to_vec());
    bytes.extend(frames.iter().flat_map(|(kind, payload)| frame(*kind, payload)));
    let end = SnapshotEnd { crc32c: crc32c::crc32c(&bytes), ..SnapshotEnd::default() };
    [bytes, frame(FRAME_END, &end.encode_to_vec())].concat().into()
}

fn changes(events: &[WatchEvent]) -> (u8, Vec<u8>) {
    let encoded = events.iter().flat_map(Message::encode_length_delimited_to_vec);
    (FRAME_CHANGES, (events.len() as u32).to_le_bytes().into_iter().chain(encoded).collect())
}

#[tokio::test]
async fn invalid_history_is_refused_and_leaves_nothing() {
    let (_folder, store) = open_store(small());
    let applied = Some(crate::type_config::encode_log_id(&log_id(9)));
    let header = SnapshotHeader {
        format: 2,
        partition: 1,
        applied,
        changes_first: 3,
        changes_last: Some(5),
        ..Default::default()
    };
    let record =
        |position| Record { key: "k".into(), version: 1, position, partition_id: 1, ..Default::default() };
    let put =
        |record| WatchEvent { kind: watch_event::Kind::Put.into(), record: Some(record), expired: false };
    let at = |positions: &[u64]| changes(&positions.iter().map(|at| put(record(*at))).collect::<Vec<_>>());
    let of_rows = |frames: &[(u8, Vec<u8>)]| stream(&header, frames);
    let of_event = |event| of_rows(&[changes(&[event])]);
    let table = [
        (of_rows(&[at(&[4, 3, 5])]), "out of order"),
        (of_rows(&[at(&[3, 5]), at(&[5])]), "out of order"),
        (of_rows(&[at(&[3, 4])]), "end at position 4, not 5"),
        (of_rows(&[]), "end at position 0, not 5"),
        (of_rows(&[at(&[5, 6])]), "none of this partition's"),
        (of_event(put(Record { partition_id: 2, ..record(5) })), "none of this partition's"),
        (of_event(put(Record { key: Bytes::new(), ..record(5) })), "none of this partition's"),
        (of_event(WatchEvent { kind: 77, ..put(record(5)) }), "none of this partition's"),
        (of_event(WatchEvent { record: None, ..put(record(5)) }), "none of this partition's"),
        (of_rows(&[(FRAME_CHANGES, u32::MAX.to_le_bytes().into())]), "cannot be decoded"),
        (stream(&SnapshotHeader { format: 1, ..header.clone() }, &[at(&[5])]), "format does not allow"),
        (stream(&SnapshotHeader { format: 6, ..header.clone() }, &[]), "upgrade this broker"),
        (stream(&SnapshotHeader { changes_first: 11, ..header.clone() }, &[]), "contradict"),
        (stream(&SnapshotHeader { changes_last: Some(u64::MAX), ..header.clone() }, &[]), "contradict"),
    ];
    for (bytes, reason) in table {
        let refused = receive(store.snapshot_receiver(1).await.unwrap(), &[bytes]).await.unwrap_err();
        assert!(refused.to_string().contains(reason), "{refused} instead of {reason}");
    }
    cleaned(&store).await;
    assert_eq!(store.keys_count().unwrap(), 0);

    let begins_early = install(&store, 9, &[of_rows(&[at(&[2, 3]), at(&[5, 5])])]).await;
    assert_eq!(reported(&begins_early, 2, "", 99), ("+k=@3v1 +k=@5v1 +k=@5v1".into(), 9));
    drop(begins_early);
    let lost = install(&store, 9, &[of_rows(&[at(&[3]), (FRAME_CHANGES_LOST, Vec::new())])]).await;
    assert_eq!(lost.reader.first_available_position(), Position(6));
}

#[tokio::test]
async fn a_snapshot_says_where_the_log_ended_before_its_skips() {
    let ((_a, here), (_b, there)) = (open_store(small()), open_store(small()));
    let mut survivor = Partition::open(&here, 1);
    survivor.apply(&["put a x"]).await;
    let recovery = |position| Recovery { position, timeline: Some(0), ..Recovery::default() };
    for index in [1_000, 2_000] {
        survivor.machine.note_recovery(recovery(index)).unwrap();
        survivor.machine.begin_with(raft::Entry::new(log_id(index), EntryPayload::Blank)).await.unwrap();
    }
    assert_eq!(moved(&mut survivor, &there, 1).await.reader.recoveries(), [1_000, 2_000].map(recovery));
}
