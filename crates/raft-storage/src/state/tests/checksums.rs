//! The running checksum.

use super::snapshots::moved;
use super::*;
use crate::lsm::database::{Rows, StateDatabase};
use crate::state::layout::{PartitionRow, row_key};
use crate::testing::SimulatedState;
use crate::{Checksum, entry_checksum};

fn sum(entries: &[raft::Entry]) -> Option<u64> {
    Some(entries.iter().map(entry_checksum).fold(0, u64::wrapping_add))
}

fn restart(index: u64) -> raft::Entry {
    entry(index, internal::Command { restart_checksum: true, ..Default::default() }.encode_to_vec().into())
}

#[test]
fn an_entry_keeps_its_checksum_across_releases() {
    let id = raft::LogId::new(raft::CommittedLeaderId { term: 3, node_id: 2 }, 7);
    let of = |payload| entry_checksum(&raft::Entry::new(id, payload));
    // Computed with Python's xxhash package.
    assert_eq!(of(EntryPayload::Normal(Command("command".into()))), 0x2d8a_12c8_84db_94dc);
    assert_eq!(of(EntryPayload::Blank), 0xad15_6b75_ecfe_af35);
    assert_eq!(of(membership(7).payload), 0xad15_6b75_ecfe_af35);
}

#[tokio::test]
async fn every_applied_entry_is_summed_across_restarts_and_snapshots() {
    let ((_a, here), (_b, there)) = (open_store(small()), open_store(small()));
    let mut partition = Partition::open(&here, 1);
    assert_eq!(partition.reader.checksum(), Checksum { applied: None, since: 0, value: Some(0) });
    let log = [
        membership(0),
        raft::Entry::new(log_id(1), EntryPayload::Blank),
        entry(2, parse("#1.1 put a x")),
        entry(3, parse("#1.1 put a x")),
        entry(4, Bytes::from_static(&[0xff; 9])),
        entry(5, parse("put a y absent")),
    ];
    partition.apply_entries(log[..3].to_vec()).await;
    drop(partition);
    let mut partition = Partition::open(&here, 1);
    partition.apply_entries(log[3..5].to_vec()).await;
    let mut partition = moved(&mut partition, &there, 1).await;
    assert_eq!(partition.reader.checksum().value, sum(&log[..5]));
    partition.apply_entries(log[5..].to_vec()).await;
    assert_eq!(
        partition.reader.checksum(),
        Checksum { applied: Some(log_id(5)), since: 0, value: sum(&log) }
    );
}

#[tokio::test]
async fn histories_with_equal_log_ids_have_different_checksums() {
    let (_folder, store) = open_store(small());
    let [mut one, mut other] = [1, 2].map(|id| Partition::open(&store, id));
    one.apply(&["put a x", "put a y"]).await;
    other.apply(&["put a y", "put a x"]).await;
    let [one, other] = [one.reader.checksum(), other.reader.checksum()];
    assert_eq!(one.applied, other.applied);
    assert_ne!(one.value, other.value);
}

#[tokio::test]
async fn a_row_rewritten_by_0_1_0_has_no_checksum_until_the_first_restart_entry() {
    let disk = SimulatedState::new();
    let open = || StateStore::open_simulated(&disk, small()).unwrap();
    let store = open();
    Partition::open(&store, 1).apply(&["put a x"]).await;
    store.persist().await.unwrap();
    let database = disk.open();
    let row = PartitionRow::of_view(&*database.view().unwrap(), 1).unwrap();
    let mut rows = Rows::default();
    rows.insert(row_key(1), PartitionRow { checksum: None, ..row }.encode_to_vec());
    database.commit(rows, true).unwrap();

    let (_folder, there) = open_store(small());
    let mut partition = moved(&mut Partition::open(&open(), 1), &there, 1).await;
    partition.apply(&["put a y"]).await;
    assert_eq!(partition.reader.checksum(), Checksum { applied: Some(log_id(2)), since: 0, value: None });
    assert_eq!(describe(&partition.apply_entries(vec![restart(3)]).await[0]), "@3");
    assert_eq!(partition.reader.checksum(), Checksum { applied: Some(log_id(3)), since: 3, value: Some(0) });

    let mut partition = moved(&mut partition, &open(), 1).await;
    let later = [entry(4, parse("put a z")), restart(5)];
    partition.apply_entries(later.to_vec()).await;
    assert_eq!(
        partition.reader.checksum(),
        Checksum { applied: Some(log_id(5)), since: 3, value: sum(&later) }
    );
}
