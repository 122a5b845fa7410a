//! The change history that watches read.

use evenkeel_protocol::Position;
use evenkeel_protocol::v1::watch_event::Kind;

use super::*;
use crate::lsm::database::StateDatabase;
use crate::lsm::failure::tests::damage_blobs;
use crate::lsm::tree_database::TreeDatabase;
use crate::{ChangesError, Trim};

pub(super) fn reported(partition: &Partition, after: u64, prefix: &str, limit: usize) -> (String, u64) {
    let changes = partition.reader.changes(Position(after), prefix.as_bytes(), limit, usize::MAX).unwrap();
    let events = changes.events.iter().map(|event| {
        let sign = if event.kind() == Kind::Put { '+' } else { '-' };
        format!("{sign}{}", describe_record(event.record.as_ref().unwrap()))
    });
    (events.collect::<Vec<_>>().join(" "), changes.up_to.0)
}

#[tokio::test]
async fn every_write_is_reported_once_in_order() {
    let (_folder, store) = open_store(small());
    let mut partition = Partition::open(&store, 1);
    partition
        .apply(&["#1.1 put a x", "#1.1 put a x", "put a y v7", "put b x ; put a y ; del b", "del c"])
        .await;
    assert_eq!(reported(&partition, 0, "", 99), ("+a=x@1v1 +b=x@4v1 +a=y@4v2 -b=@4v1".into(), 5));
    assert_eq!(reported(&partition, 1, "", 99), ("+b=x@4v1 +a=y@4v2 -b=@4v1".into(), 5));
    assert_eq!(reported(&partition, 5, "", 99), ("".into(), 5));
    assert_eq!(reported(&partition, 9, "", 99), ("".into(), 9));
}

#[tokio::test]
async fn pages_end_between_positions() {
    let (_folder, store) = open_store(small());
    let mut partition = Partition::open(&store, 1);
    partition.apply(&["put a 1 ; put b 1", "del z", "put a 2", "put b 2"]).await;
    assert_eq!(reported(&partition, 0, "", 1), ("+a=1@1v1 +b=1@1v1".into(), 2));
    assert_eq!(reported(&partition, 2, "", 1), ("+a=2@3v2".into(), 3));
    assert_eq!(reported(&partition, 3, "", 1), ("+b=2@4v2".into(), 4));
}

#[tokio::test]
async fn oversized_write_gets_its_own_page() {
    let (_folder, store) = open_store(small());
    let mut partition = Partition::open(&store, 1);
    partition.apply(&["put a 1", "put b 22 ; put c 33", "put d 4"]).await;
    let reported = |after| {
        let changes = partition.reader.changes(Position(after), b"", 99, 4).unwrap();
        (changes.events.len(), changes.up_to.0)
    };
    assert_eq!([reported(0), reported(1), reported(2)], [(1, 1), (2, 2), (1, 3)]);
}

#[tokio::test]
async fn prefix_watch_advances_without_matches() {
    let (_folder, store) = open_store(small());
    let mut partition = Partition::open(&store, 1);
    partition.apply(&["put a 1", "put b 1", "put a 2"]).await;
    assert_eq!(reported(&partition, 0, "b", 99), ("+b=1@2v1".into(), 3));
    assert_eq!(reported(&partition, 0, "c", 99), ("".into(), 3));
}

#[tokio::test]
async fn only_the_newest_changes_are_kept() {
    let options = StoreOptions { changes_retained_max: 4, ..small() };
    let (_folder, store) = open_store(options);
    for together in [true, false] {
        let mut partition = Partition::open(&store, u32::from(together));
        let commands = (1..=10).map(|n| format!("put k {n}")).collect::<Vec<_>>();
        let commands = commands.iter().map(String::as_str).collect::<Vec<_>>();
        if together {
            partition.apply(&commands).await;
        } else {
            for command in commands {
                partition.apply(&[command]).await;
            }
        }
        assert_eq!(partition.reader.first_available_position(), Position(7));
        assert_eq!(reported(&partition, 6, "", 99).0, "+k=7@7v7 +k=8@8v8 +k=9@9v9 +k=10@10v10");
        let error = partition.reader.changes(Position(5), b"", 99, 99).unwrap_err();
        assert!(matches!(error, ChangesError::OutOfRange { first_available: Position(7) }), "{error}");
        drop(partition);
        let partition = Partition::open(&store, u32::from(together));
        assert_eq!(partition.reader.first_available_position(), Position(7));
        assert_eq!(reported(&partition, 6, "", 99).1, 10);
    }
}

async fn commit_position(partition: &mut Partition, exporter: &str, position: u64) {
    let exported =
        vec![internal::ExportedPosition { exporter: exporter.into(), position, parent_done: false }];
    let command = internal::Command { exported, ..Default::default() };
    partition.apply_entries(vec![entry(partition.next, command.encode_to_vec().into())]).await;
}

#[tokio::test]
async fn unexported_changes_outlast_the_limits_on_every_replica() {
    let exporters = vec!["fast".to_owned(), "slow".to_owned()];
    let options = StoreOptions { changes_retained_max: 4, exporters, ..small() };
    let (_here, store) = open_store(options.clone());
    let mut leader = Partition::open(&store, 1);
    leader.apply(&["put k 1"; 20]).await;
    commit_position(&mut leader, "removed", 1).await;
    commit_position(&mut leader, "fast", 20).await;
    assert_eq!(leader.reader.first_available_position(), Position(1));
    commit_position(&mut leader, "slow", 5).await;

    let (_there, other) = open_store(options);
    let follower = super::snapshots::moved(&mut leader, &other, 1).await;
    for mut replica in [leader, follower] {
        let sparing = Trim { bytes_max: 0, through: u64::MAX, drops_unexported: false };
        replica.machine.trim_changes(sparing).await.unwrap();
        assert_eq!(replica.reader.first_available_position(), Position(6));

        let bytes_max = replica.reader.changes_bytes() - 1;
        replica.machine.trim_changes(Trim { bytes_max, through: 0, drops_unexported: true }).await.unwrap();
        assert_eq!(replica.reader.first_available_position(), Position(7));

        commit_position(&mut replica, "slow", 20).await;
        assert_eq!(replica.reader.first_available_position(), Position(17));
    }
}

#[tokio::test]
async fn the_system_group_keeps_nothing_for_exporters() {
    let options = StoreOptions { changes_retained_max: 4, exporters: vec!["index".to_owned()], ..small() };
    let (_folder, store) = open_store(options);
    let mut group = Partition::open(&store, 0);
    group.apply(&["put k 1"; 10]).await;
    assert_eq!(group.reader.first_available_position(), Position(7));
}

#[tokio::test]
async fn tail_skips_partly_trimmed_changes() {
    let options = StoreOptions { changes_retained_max: 4, ..small() };
    let (_folder, store) = open_store(options);
    let mut partition = Partition::open(&store, 1);
    let tail = partition.reader.tail_changes();
    partition.apply(&["put k 1", "put k 2"]).await;
    assert_eq!(tail.next(Position(0)).unwrap().events.len(), 2);
    partition.apply(&["put k 3"; 10]).await;
    assert_eq!(tail.next(Position(2)), None);
}

#[tokio::test]
async fn write_larger_than_the_retention_is_kept_until_others_follow() {
    let options = StoreOptions { changes_retained_max: 4, ..small() };
    let (_folder, store) = open_store(options);
    let large = "put a 1 ; put b 1 ; put c 1 ; put d 1 ; put e 1 ; put f 1";
    for together in [true, false] {
        let mut partition = Partition::open(&store, u32::from(together));
        let commands = ["put x 0", large, "put x 1", "put x 2", "put x 3"];
        for commands in commands.chunks(if together { commands.len() } else { 1 }) {
            partition.apply(commands).await;
        }
        assert_eq!(partition.reader.first_available_position(), Position(2));
        let all = partition.reader.changes(Position(1), b"", 99, usize::MAX).unwrap();
        assert_eq!((all.events.len(), all.up_to), (9, Position(5)));
        partition.apply(&["put x 4"]).await;
        assert_eq!(partition.reader.first_available_position(), Position(3));
        assert_eq!(reported(&partition, 2, "", 99).1, 6);
    }
}

#[tokio::test]
async fn changes_are_bounded_in_bytes_too() {
    let options = StoreOptions { changes_retained_bytes_max: 10_000, ..small() };
    let (_folder, store) = open_store(options);
    let mut partition = Partition::open(&store, 1);
    let value = "x".repeat(1_000);
    for n in 1..=30 {
        partition.apply(&[&format!("put k{n} {value}")]).await;
    }
    let first = partition.reader.first_available_position().0;
    assert!((22..=23).contains(&first), "{first}");
    assert_eq!(
        partition.reader.changes(Position(first - 1), b"", 99, 99_999).unwrap().events.len() as u64,
        31 - first
    );
}

#[tokio::test]
async fn damaged_change_does_not_block_writes() {
    let options = StoreOptions { changes_retained_max: 4, ..small() };
    let (dir, store) = open_store(options.clone());
    let mut partition = Partition::open(&store, 1);
    let large = format!("damaged{}", "x".repeat(5_000));
    for n in 1..=4 {
        partition.apply(&[&format!("put k{n} {large}")]).await;
    }
    drop((partition, store));
    let database = TreeDatabase::open(dir.path(), &options).unwrap();
    database.persist().unwrap();
    let tree = database.tree().path().to_owned();
    drop(database);
    assert_eq!(damage_blobs(&tree, "damaged"), 8, "records and changes");

    let store = StateStore::open(dir.path(), options).unwrap();
    let mut partition = Partition::open(&store, 1);
    assert!(partition.reader.changes(Position(0), b"", 99, usize::MAX).is_err());
    for n in 5..=9 {
        partition.apply(&[&format!("put k{n} 1")]).await;
    }
    assert_eq!(reported(&partition, 5, "", 99).0, "+k6=1@6v1 +k7=1@7v1 +k8=1@8v1 +k9=1@9v1");
}

#[tokio::test]
async fn waiting_watchers_are_woken_by_an_apply() {
    let (_folder, store) = open_store(small());
    let mut partition = Partition::open(&store, 1);
    let mut applied = partition.reader.applied();
    let buffered = tokio::spawn(async move { *applied.wait_for(|applied| *applied >= 2).await.unwrap() });
    partition.apply(&["put a 1", "put a 2"]).await;
    assert_eq!(buffered.await.unwrap(), 2);
}

#[tokio::test]
async fn a_skip_keeps_the_records_and_no_earlier_position() {
    const FAR: u64 = 1 << 38;
    let (dir, store) = open_store(small());
    let mut partition = Partition::open(&store, 1);
    partition.apply(&["put a 1", "put b 2"]).await;
    partition.machine.begin_with(raft::Entry::new(log_id(FAR), EntryPayload::Blank)).await.unwrap();
    drop((partition, store));

    let store = StateStore::open(dir.path(), small()).unwrap();
    let mut partition = Partition::open(&store, 1);
    partition.apply(&["put a 3"]).await;
    assert_eq!(partition.keys(), format!("a=3@{}v2 b=2@2v1", FAR + 1));
    let after = |position| partition.reader.changes(Position(position), b"", 10, 1 << 20);
    for earlier in [0, 2, 3, FAR - 1] {
        assert!(matches!(after(earlier), Err(ChangesError::OutOfRange { .. })), "{earlier}");
    }
    assert_eq!(after(FAR).unwrap().events.len(), 1);
}
