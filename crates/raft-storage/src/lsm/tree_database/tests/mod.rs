//! The state database while tables are written, on disks with and without free space.

mod compaction;
mod growth;
mod reclaiming;

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use super::*;
use crate::lsm::failure::tests::with_table;
use crate::lsm::table_writer::HEADROOM_BYTES;
use crate::offload::Offload;
use crate::state::write_behind::WriteBehind;

fn small_memtables() -> StoreOptions {
    StoreOptions { memtable_bytes: 64 * 1024, ..StoreOptions::default() }
}

fn with_memtables_of_64_kib(dir: &Path) -> TreeDatabase {
    TreeDatabase::open(dir, &small_memtables()).unwrap()
}

/// A database on a disk with this many free bytes.
fn on_disk(
    dir: &Path,
    options: &StoreOptions,
    free: impl Fn() -> u64 + Send + Sync + std::panic::RefUnwindSafe + 'static,
) -> TreeDatabase {
    TreeDatabase::open_with(dir, options, Arc::new(move || Some(free())), Sizes::new(options.memtable_bytes))
        .unwrap()
}

fn try_commit(database: &TreeDatabase, number: u32, bytes: usize) -> io::Result<()> {
    let mut rows = Rows::default();
    rows.insert(number.to_be_bytes(), vec![number as u8; bytes]);
    database.commit(rows, false)
}

fn commit(database: &TreeDatabase, number: u32, bytes: usize) {
    try_commit(database, number, bytes).unwrap();
}

/// Consecutive numbers never share a table, so tables have to be compacted.
fn scattered(number: u32) -> u32 {
    number.wrapping_mul(0x9E37_79B9)
}

fn is_compactor() -> bool {
    std::thread::current().name() == Some("state-compactor")
}

fn wait_until(what: &str, holds: impl Fn() -> bool) {
    let deadline = std::time::Instant::now() + Duration::from_secs(300);
    while !holds() {
        assert!(std::time::Instant::now() < deadline, "waited in vain for {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn full_memtable_is_written_in_the_background() {
    let dir = tempfile::tempdir().unwrap();
    let database = with_memtables_of_64_kib(dir.path());
    (0..30).for_each(|number| commit(&database, number, 1000));
    assert_eq!(database.tree.table_count(), 0, "half a memtable");
    (30..70).for_each(|number| commit(&database, number, 1000));
    wait_until("the memtable to be written", || database.tree.table_count() > 0);
    assert!(database.get(&69u32.to_be_bytes()).unwrap().is_some());
}

#[test]
fn memtables_are_flushed_at_normal_priority() {
    let niceness = || rustix::process::getpriority_process(None).unwrap();
    let (dir, of_flush) = (tempfile::tempdir().unwrap(), Arc::new(std::sync::OnceLock::new()));
    let reported = of_flush.clone();
    let database = on_disk(dir.path(), &small_memtables(), move || {
        if std::thread::current().name() == Some("state-tables") {
            reported.get_or_init(niceness);
        }
        1 << 40
    });
    // Large enough for the flush to check the free space.
    commit(&database, 0, 2 << 20);
    database.persist().unwrap();
    assert_eq!(of_flush.get(), Some(&niceness()));
}

#[test]
fn applied_rows_reach_the_memtable_at_normal_priority() {
    let niceness = || rustix::process::getpriority_process(None).unwrap();
    let (dir, of_flusher) = (tempfile::tempdir().unwrap(), Arc::new(std::sync::OnceLock::new()));
    let reported = of_flusher.clone();
    let database = Arc::new(on_disk(dir.path(), &small_memtables(), move || {
        if std::thread::current().name() == Some("state-flusher") {
            reported.get_or_init(niceness);
        }
        1 << 40
    }));
    // The next commit finds the memtable full, and checks the free space.
    commit(&database, 0, 64 << 10);
    let above =
        WriteBehind::start(database.clone(), Offload::Threads, 1 << 20, database.failure.clone()).unwrap();
    above.commit(Rows(vec![([1].into(), None)]), false).unwrap();
    drop(above);
    assert_eq!(of_flusher.get(), Some(&niceness()));
}

#[test]
fn no_table_is_started_without_space() {
    let dir = tempfile::tempdir().unwrap();
    let free = Arc::new(AtomicU64::new(60 << 20));
    let reported = free.clone();
    let database = on_disk(dir.path(), &small_memtables(), move || reported.load(Relaxed));
    free.store(HEADROOM_BYTES, Relaxed);
    (0..100).for_each(|number| commit(&database, number, 1000));
    assert_eq!((database.memtables.unwritten(), database.tree.table_count()), (0, 0));
    free.store(60 << 20, Relaxed);
    commit(&database, 100, 1000);
    wait_until("the memtable to be written", || database.tree.table_count() > 0);
    assert!(database.get(&0u32.to_be_bytes()).unwrap().is_some());
}

/// Memory over a database that writes no tables: the database takes four rows, and memory holds a fifth.
fn with_a_commit_that_would_wait(database: &Arc<TreeDatabase>) -> WriteBehind {
    let above =
        WriteBehind::start(database.clone(), Offload::Threads, 1 << 20, database.failure.clone()).unwrap();
    for number in 0..5u32 {
        let mut rows = Rows::default();
        rows.insert(number.to_be_bytes(), vec![0; 64 << 10]);
        above.commit(rows, false).unwrap();
        if number < 4 {
            // This makes it reach the database.
            above.view().unwrap();
        }
    }
    above
}

#[test]
fn close_does_not_wait_for_space() {
    let dir = tempfile::tempdir().unwrap();
    let database = Arc::new(with_memtables_of_64_kib(dir.path()));
    let writes_no_table = database.tree.get_flush_lock();
    let above = with_a_commit_that_would_wait(&database);
    std::thread::scope(|scope| {
        let closing = scope.spawn(|| drop(above));
        wait_until("the last commit", || closing.is_finished());
        drop(writes_no_table);
    });
    assert!(database.get(&4u32.to_be_bytes()).unwrap().is_some());
}

#[test]
fn view_does_not_wait_for_a_table() {
    let dir = tempfile::tempdir().unwrap();
    let database = Arc::new(with_memtables_of_64_kib(dir.path()));
    let writes_no_table = database.tree.get_flush_lock();
    let above = with_a_commit_that_would_wait(&database);
    std::thread::scope(|scope| {
        let viewing = scope.spawn(|| above.view().unwrap().range(&[], &[0xff]).count());
        wait_until("a view", || viewing.is_finished());
        drop(writes_no_table);
        assert_eq!(viewing.join().unwrap(), 5);
    });
}

/// Disk space of those files without a name that `counts` selects: reservations, and what was deleted while
/// it was open.
fn bytes_without_name(counts: impl Fn(&Path) -> bool) -> u64 {
    let descriptors = std::fs::read_dir("/proc/self/fd").unwrap().map(|file| file.unwrap().path());
    let is_counted = |descriptor: &PathBuf| {
        let target = std::fs::read_link(descriptor).unwrap_or_default();
        counts(&target) && target.to_string_lossy().ends_with(" (deleted)")
    };
    descriptors.filter(is_counted).flat_map(std::fs::metadata).map(|file| 512 * file.blocks()).sum()
}

/// What another process would find after a crash.
fn after_a_crash(dir: &Path) -> (tempfile::TempDir, TreeDatabase) {
    let copy = tempfile::tempdir().unwrap();
    let copied = std::process::Command::new("cp").arg("-r").arg(dir.join(".")).arg(copy.path()).status();
    assert!(copied.unwrap().success());
    let database = with_memtables_of_64_kib(copy.path());
    (copy, database)
}

fn has(database: &TreeDatabase, number: u32) -> bool {
    database.get(&number.to_be_bytes()).unwrap().is_some()
}

#[test]
fn crash_loses_only_unpersisted_commits() {
    let dir = tempfile::tempdir().unwrap();
    let database = with_memtables_of_64_kib(dir.path());
    commit(&database, 0, 1000);
    database.persist().unwrap();
    commit(&database, 1, 1000);
    let (_copy, found) = after_a_crash(dir.path());
    assert_eq!([0, 1].map(|number| has(&found, number)), [true, false]);
    // Nothing was written since.
    let tables = found.tree.table_count();
    found.persist().unwrap();
    assert_eq!(found.tree.table_count(), tables);
}

#[test]
fn persist_with_a_delay_waits_for_a_full_memtable() {
    let dir = tempfile::tempdir().unwrap();
    let database = with_memtables_of_64_kib(dir.path());
    commit(&database, 0, 1000);
    database.persist_within(Duration::from_secs(3_600)).unwrap();
    assert_eq!(database.tree.table_count(), 1, "there was little in it");
    commit(&database, 0, 10_000);
    std::thread::scope(|scope| {
        let persisting = scope.spawn(|| database.persist_within(Duration::from_secs(3_600)));
        wait_until("a full memtable", || {
            commit(&database, 1, 1000);
            persisting.is_finished()
        });
        persisting.join().unwrap().unwrap();
    });
    assert!(has(&after_a_crash(dir.path()).1, 0));
}

#[test]
fn persist_waits_for_space_unless_stopping() {
    let dir = tempfile::tempdir().unwrap();
    let (free, looks) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
    let (reported, counted) = (free.clone(), looks.clone());
    let database = on_disk(dir.path(), &small_memtables(), move || {
        // Of all threads here only the one that persists has no name.
        counted.fetch_add(std::thread::current().name().is_none().into(), Relaxed);
        reported.load(Relaxed)
    });
    commit(&database, 0, 1000);
    std::thread::scope(|scope| {
        let persisting = scope.spawn(|| database.persist());
        wait_until("it to look again and again", || looks.load(Relaxed) >= 10 || persisting.is_finished());
        assert!(!persisting.is_finished() && database.tree.table_count() == 0);
        free.store(u64::MAX / 2, Relaxed);
        persisting.join().unwrap().unwrap();
    });
    assert_eq!(database.tree.table_count(), 1);
    free.store(0, Relaxed);
    commit(&database, 1, 1000);
    database.stop_waiting();
    assert_eq!(database.persist().unwrap_err().kind(), io::ErrorKind::StorageFull);
}

/// lsm-tree cannot open a tree that has 256 of them.
#[test]
fn persist_respects_the_l0_limit() {
    let dir = tempfile::tempdir().unwrap();
    let table = with_table(dir.path(), &[0x80]);
    let database = with_memtables_of_64_kib(dir.path());
    std::fs::remove_file(&table).unwrap();
    std::fs::create_dir(&table).unwrap();
    std::thread::scope(|scope| {
        let persisting = scope.spawn(|| {
            (0..).find_map(|number| {
                // Otherwise lsm-tree moves the table into a lower level.
                commit(&database, 0, 1000);
                commit(&database, u32::MAX - number, 1000);
                database.persist().err()
            })
        });
        wait_until("many tables that are not compacted", || {
            database.compactor.is_stuck() && database.tree.l0_run_count() == L0_TABLES_WHEN_STUCK_MAX
        });
        database.stop_waiting();
        assert!(persisting.join().unwrap().is_some());
    });
    assert_eq!(database.tree.l0_run_count(), L0_TABLES_WHEN_STUCK_MAX);
}

#[test]
fn memtable_is_sealed_only_with_space_for_its_table() {
    let dir = tempfile::tempdir().unwrap();
    let free = Arc::new(AtomicU64::new(0));
    let reported = free.clone();
    let options = StoreOptions { memtable_bytes: 4 << 20, ..StoreOptions::default() };
    let database = on_disk(dir.path(), &options, move || reported.load(Relaxed));
    let next = |free_mb: u64| {
        free.store(free_mb << 20, Relaxed);
        let next = database.next_of_full_memtable().unwrap();
        free.store(0, Relaxed);
        next
    };
    (0..6).for_each(|number| commit(&database, number, 1 << 20));
    assert_eq!([20, 22, 23].map(next), [FullMemtable::Grow, FullMemtable::Grow, FullMemtable::Seal]);
    (6..8).for_each(|number| commit(&database, number, 1 << 20));
    assert_eq!([20, 24, 25].map(next), [FullMemtable::Stall, FullMemtable::Stall, FullMemtable::Seal]);
}

#[test]
fn close_leaves_nothing_to_replay() {
    let dir = tempfile::tempdir().unwrap();
    commit(&with_memtables_of_64_kib(dir.path()), 0, 1000);
    assert!(has(&with_memtables_of_64_kib(dir.path()), 0));
}

#[test]
fn commit_fails_after_the_writer_has_failed() {
    let dir = tempfile::tempdir().unwrap();
    let database = with_memtables_of_64_kib(dir.path());
    let writes_no_table = database.tree.get_flush_lock();
    std::thread::scope(|scope| {
        let committing = scope.spawn(|| (0..).find_map(|number| try_commit(&database, number, 1000).err()));
        wait_until("memtables to wait", || database.memtables.unwritten() >= SEALED_MEMTABLES_MAX);
        std::fs::remove_dir_all(dir.path().join("tree/tables")).unwrap();
        drop(writes_no_table);
        assert!(committing.join().unwrap().is_some());
    });
}

#[test]
fn memtables_are_freed_once_they_are_tables() {
    let dir = tempfile::tempdir().unwrap();
    let database = with_memtables_of_64_kib(dir.path());
    for number in 0..1_000 {
        commit(&database, number, 1000);
    }
    wait_until("memtables to be freed", || database.memtables.held() == 0);
}

/// Bytes of all blob files.
fn value_bytes(dir: &Path) -> u64 {
    length_of_files(&dir.join("tree/blobs"))
}

fn length_of_files(dir: &Path) -> u64 {
    let files = std::fs::read_dir(dir).unwrap();
    files.map(|file| file.unwrap().metadata().map_or(0, |file| file.len())).sum()
}

#[test]
fn iterators_do_not_pin_later_writes() {
    let dir = tempfile::tempdir().unwrap();
    let database = with_memtables_of_64_kib(dir.path());
    (0..100).for_each(|number| commit(&database, number, 1000));
    let mut rows = database.view().unwrap().range(&[], &[0xff]);
    assert!(rows.next().is_some());
    (0..1_000).for_each(|number| commit(&database, number, 1_500));
    wait_until("memtables to be freed that are not read", || database.memtables.held() <= 2);
    let of_then = rows.filter(|row| row.as_ref().is_ok_and(|(_, value)| value.len() == 1000)).count();
    assert_eq!(of_then, 99);
}

/// Although tables may be added and compacted at any moment.
#[test]
fn view_never_sees_a_partial_commit() {
    let dir = tempfile::tempdir().unwrap();
    let database = with_memtables_of_64_kib(dir.path());
    std::thread::scope(|scope| {
        let committing = scope.spawn(|| {
            for number in 0..3_000u32 {
                let mut rows = Rows::default();
                (0..20u8).for_each(|key| rows.insert([key], number.to_be_bytes()));
                rows.insert([0xff], [0; 1000]);
                database.commit(rows, false).unwrap();
            }
        });
        while !committing.is_finished() {
            let view = database.view().unwrap();
            let values: Vec<_> = view.range(&[0], &[20]).map(|row| row.unwrap().1).collect();
            assert!(values.windows(2).all(|two| two[0] == two[1]), "{values:?}");
        }
    });
    assert!(database.tree.current_version().id() > 20, "tables were added");
}

#[test]
fn unsaved_bytes_are_reported() {
    let dir = tempfile::tempdir().unwrap();
    let database = TreeDatabase::open(dir.path(), &StoreOptions::default()).unwrap();
    commit(&database, 0, 1 << 20);
    assert!((1 << 20..2 << 20).contains(&database.unsaved_bytes()));
    database.persist().unwrap();
    assert_eq!(database.unsaved_bytes(), 0);
}

/// Although lsm-tree keeps finished blob files open.
#[test]
fn abandoned_table_releases_its_space() {
    let dir = tempfile::tempdir().unwrap();
    let options = StoreOptions { memtable_bytes: 8 << 20, ..StoreOptions::default() };
    let (path, is_full) = (dir.path().to_owned(), AtomicBool::new(false));
    let database = on_disk(dir.path(), &options, move || {
        // The disk fills up once a blob file is finished.
        let writes = std::thread::current().name() == Some("state-tables");
        is_full.fetch_or(writes && value_bytes(&path) > 5 << 20, Relaxed);
        if is_full.load(Relaxed) { 0 } else { u64::MAX / 2 }
    });
    (0..7).for_each(|number| commit(&database, number, 1 << 20));
    database.memtables.seal_active();
    wait_until("the table to be given up", || database.writer.lacks_space());
    wait_until("its files to go", || value_bytes(dir.path()) == 0);
    assert_eq!(bytes_without_name(|file| file.starts_with(dir.path())), 0);
    assert_eq!(database.tree.table_count(), 0);
    assert!((0..7).all(|number| has(&database, number)));
}
