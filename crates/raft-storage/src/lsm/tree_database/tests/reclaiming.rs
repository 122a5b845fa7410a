//! Space that returns without further writes.

use super::*;

fn delete(database: &TreeDatabase, numbers: impl Iterator<Item = u32>) {
    let mut rows = Rows::default();
    numbers.for_each(|number| rows.remove(number.to_be_bytes()));
    database.commit(rows, false).unwrap();
}

#[test]
fn an_idle_database_shrinks_to_its_live_rows() {
    for bytes in [1000, 4000] {
        let dir = tempfile::tempdir().unwrap();
        let database = with_memtables_of_64_kib(dir.path());
        (0..1_000).for_each(|number| commit(&database, scattered(number), bytes));
        delete(&database, (0..1_000).filter(|number| number % 4 != 0).map(scattered));
        database.set_live_bytes(Some(250 * bytes as u64));
        wait_until("space to return", || database.backlog().disk_bytes < 400 * bytes as u64);
        assert!((0..1_000).all(|number| has(&database, scattered(number)) == (number % 4 == 0)));
    }
}

#[test]
fn space_returns_although_the_live_rows_do_not_fit_twice() {
    const ROWS: u32 = 40_000;
    let dir = tempfile::tempdir().unwrap();
    let options =
        StoreOptions { memtable_bytes: 256 << 10, free_bytes_min: 1 << 30, ..StoreOptions::default() };
    let free = Arc::new(AtomicU64::new(2 << 30));
    let reported = free.clone();
    let sizes = Sizes { one_level_bytes_max: 0, ..Sizes::new(options.memtable_bytes) };
    let database =
        TreeDatabase::open_with(dir.path(), &options, Arc::new(move || Some(reported.load(Relaxed))), sizes)
            .unwrap();
    // In order, so that the last level consists of many small tables, like that of a large database.
    (0..ROWS).for_each(|number| commit(&database, number, 300));
    database.persist().unwrap();
    wait_until("compactions", || database.backlog().l0_tables == 0);
    let before = database.backlog().disk_bytes;
    for first in [0, 2] {
        delete(&database, (first..ROWS).step_by(4));
        database.persist().unwrap();
    }
    free.store((48 + 4) << 20, Relaxed);
    database.set_live_bytes(Some(before / 2));
    wait_until("space to return", || database.backlog().disk_bytes < before * 3 / 4);
    assert!((0..ROWS).all(|number| has(&database, number) == (number % 2 == 1)));
}

/// A crash can leave a dead blob file: it is dropped only by the compaction after the one that emptied it.
#[test]
fn dropping_tables_leaves_no_statistics_for_a_reused_blob_file_id() {
    let dir = tempfile::tempdir().unwrap();
    let open = || TreeDatabase::open(dir.path(), &StoreOptions::default()).unwrap();
    let compact_all = |tree: &StateTree| tree.major_compact(u64::MAX, SeqNo::MAX).unwrap();
    let database = open();
    commit(&database, 0, 5_000);
    database.persist().unwrap();
    commit(&database, 0, 10);
    database.persist().unwrap();
    compact_all(&database.tree);
    assert_eq!((database.tree.blob_file_count(), database.tree.stale_blob_bytes()), (1, 5_000));
    database.drop_tables([0].into()..[1].into(), &AtomicBool::new(false));
    assert!(!has(&database, 0));
    drop(database);

    let database = open();
    commit(&database, 1, 5_000);
    database.persist().unwrap();
    compact_all(&database.tree);
    assert_eq!((database.tree.blob_file_count(), database.tree.stale_blob_bytes()), (1, 0));
    assert!(has(&database, 1));
}

/// They are too few to be compacted for their number, and the writes fill no memtable.
#[test]
fn tombstones_that_scans_keep_skipping_are_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let database = on_disk(dir.path(), &StoreOptions::default(), || 1 << 40);
    (0..10_010).for_each(|number| commit(&database, number, 10));
    let mut rows = Rows::default();
    (10..10_010u32).for_each(|number| rows.remove(number.to_be_bytes()));
    database.commit(rows, false).unwrap();
    wait_until("the tombstones to go", || {
        commit(&database, u32::MAX, 10);
        assert_eq!(database.view().unwrap().range(&[], &[0xff]).count(), 10);
        database.tree.table_count() > 0 && database.tree.tombstone_count() == 0
    });
}
