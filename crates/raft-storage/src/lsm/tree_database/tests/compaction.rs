//! The state database while its tables are compacted: what waits for a compaction, what it takes, and what it
//! gives back.

use std::sync::OnceLock;

use rustix::process::getpriority_process;

use super::*;
use crate::lsm::compactor::{LARGE_COMPACTION_THREAD, ONE_LEVEL_BYTES_MAX};
use crate::lsm::failure::tests::flip_bit;
use crate::lsm::tree::BLOB_BYTES_MIN;

/// A database that has several levels once its tables hold more bytes than this.
fn with_one_level(
    dir: &Path,
    options: &StoreOptions,
    free_bytes: FreeBytes,
    one_level_bytes_max: u64,
) -> TreeDatabase {
    let sizes = Sizes { one_level_bytes_max, ..Sizes::new(options.memtable_bytes) };
    TreeDatabase::open_with(dir, options, free_bytes, sizes).unwrap()
}

/// Tables that are not compacted yet.
fn l0_tables(database: &TreeDatabase) -> usize {
    database.tree.current_version().l0().table_count()
}

fn wait_for_tables(database: &TreeDatabase) {
    wait_until("memtables to be written", || database.memtables.unwritten() == 0);
}

/// Commits rows of 2,000 bytes until four tables are due for a compaction, and no more. Returns their number.
fn fill_l0(database: &TreeDatabase) -> u32 {
    let mut number = 0;
    loop {
        let mut rows = Rows::default();
        for _ in 0..database.memtable_bytes_max / 2_100 {
            rows.insert(scattered(number).to_be_bytes(), vec![0; 2_000]);
            number += 1;
        }
        database.commit(rows, false).unwrap();
        database.persist().unwrap();
        if l0_tables(database) == 4 {
            return number;
        }
    }
}

/// Whether the compaction of those four tables has begun to write.
fn has_output(dir: &Path) -> bool {
    table_files(dir) > 4
}

/// Space that a compaction has reserved for itself. Replaced tables that are still open do not count.
fn reserved_bytes(dir: &Path) -> u64 {
    bytes_without_name(|file| file.parent() == Some(&dir.join("tree")))
}

#[test]
fn compaction_keeps_up_with_many_memtables() {
    let dir = tempfile::tempdir().unwrap();
    let database = with_memtables_of_64_kib(dir.path());
    (0..6_000).for_each(|number| commit(&database, scattered(number), 1000));
    wait_until("tables to be compacted", || database.tree.l0_run_count() < 4);
    let missing = (0..6_000).find(|number| {
        let value = database.get(&scattered(*number).to_be_bytes()).unwrap();
        value.is_none_or(|value| value[..] != vec![scattered(*number) as u8; 1000])
    });
    assert_eq!(missing, None);
}

#[test]
fn deletes_write_no_table_without_space() {
    let dir = tempfile::tempdir().unwrap();
    let options = StoreOptions { free_bytes_min: 1 << 30, ..StoreOptions::default() };
    let looks = Arc::new(AtomicU64::new(0));
    let counted = looks.clone();
    let database = on_disk(dir.path(), &options, move || {
        counted.fetch_add(is_compactor().into(), Relaxed);
        60 << 20
    });
    (0..20).for_each(|number| commit(&database, number, 1 << 20));
    let mut rows = Rows::default();
    rows.remove(0u32.to_be_bytes());
    database.commit(rows, false).unwrap();
    looks.store(0, Relaxed);
    wait_until("the compactor to look twice", || looks.load(Relaxed) >= 4);
    assert_eq!((database.memtables.unwritten(), database.tree.table_count()), (0, 0));
}

#[test]
fn close_does_not_wait_for_a_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let options = StoreOptions { memtable_bytes: 4 << 20, ..StoreOptions::default() };
    // Enough for a table, not for four.
    let free = Arc::new(AtomicU64::new((48 + 12) << 20));
    let is_held = Arc::new(AtomicBool::new(false));
    let (reported, holds, path) = (free.clone(), is_held.clone(), dir.path().to_owned());
    let database = on_disk(dir.path(), &options, move || {
        // Once it has begun, the compaction waits for space forever.
        holds.fetch_or(is_compactor() && has_output(&path), Relaxed);
        if holds.load(Relaxed) { 0 } else { reported.load(Relaxed) }
    });
    let rows = fill_l0(&database);
    free.store(u64::MAX, Relaxed);
    wait_until("a compaction", || is_held.load(Relaxed));
    drop(database);
    let database = on_disk(dir.path(), &options, || 0);
    assert_eq!(l0_tables(&database), 4, "the compaction was aborted");
    assert!((0..rows).all(|number| has(&database, scattered(number))));
}

/// Otherwise the largest compaction would begin while a commit waits for a smaller one.
#[test]
fn load_is_not_light_while_a_commit_stalls() {
    let dir = tempfile::tempdir().unwrap();
    let database = with_memtables_of_64_kib(dir.path());
    std::thread::scope(|scope| {
        let writes_no_table = database.tree.get_flush_lock();
        let committing = scope.spawn(|| (0..5).for_each(|number| commit(&database, number, 64 << 10)));
        wait_until("memtables to wait", || database.memtables.unwritten() == SEALED_MEMTABLES_MAX);
        let waited = std::time::Instant::now();
        wait_until("the compactor to know", || database.compactor.full_at() > waited);
        assert!(!committing.is_finished());
        drop(writes_no_table);
    });
}

/// Otherwise nothing would be applied that gives space back.
#[test]
fn commits_stall_for_space_only_after_the_memtable_has_grown() {
    let dir = tempfile::tempdir().unwrap();
    // Enough for a table, not for four.
    let free = Arc::new(AtomicU64::new((48 << 20) + (192 << 10)));
    let reported = free.clone();
    let database = Arc::new(on_disk(dir.path(), &small_memtables(), move || reported.load(Relaxed)));
    let committing = std::thread::spawn({
        let database = database.clone();
        move || {
            for number in 0..4_500 {
                commit(&database, scattered(number), 1000);
                wait_for_tables(&database);
            }
        }
    });
    wait_until("memory to grow", || database.has_grown(GROWN_TIMES_MAX));
    assert!(database.would_stall());
    let tables = database.tree.l0_run_count();
    assert!((L0_TABLES_MAX..=L0_TABLES_WHEN_STUCK_MAX).contains(&tables), "{tables}");
    free.store(u64::MAX, Relaxed);
    wait_until("commits", || committing.is_finished());
    wait_until("tables to be compacted", || database.tree.l0_run_count() < 4);
}

#[test]
fn l0_is_compacted_despite_many_stale_blob_files() {
    const VALUES: u32 = 400;
    let dir = tempfile::tempdir().unwrap();
    let options = StoreOptions { memtable_bytes: 256 << 10, ..StoreOptions::default() };
    let database = on_disk(dir.path(), &options, || u64::MAX);
    let commit = |number: u32, bytes: usize| {
        commit(&database, scattered(number), bytes);
        assert!(database.memtables.bytes() < 2 * options.memtable_bytes, "{number}");
    };

    let until_compacted = || wait_until("tables to be compacted", || l0_tables(&database) < 4);

    for first in [0, VALUES] {
        (first..first + VALUES).for_each(|number| commit(number, 16 << 10));
        until_compacted();
        let mut rows = Rows::default();
        let deleted = (first..first + VALUES).step_by(2);
        deleted.for_each(|number| rows.remove(scattered(number).to_be_bytes()));
        database.commit(rows, false).unwrap();
        until_compacted();
    }
    (2 * VALUES..15_000).for_each(|number| commit(number, 1000));
    until_compacted();
}

/// Tables count by their length: ext4 miscounts the blocks of a file while it writes them back.
fn bytes_on_disk(dir: &Path) -> u64 {
    length_of_files(&dir.join("tree/tables")) + reserved_bytes(dir)
}

#[test]
fn compaction_finishes_though_others_fill_the_disk() {
    const MB: u64 = 1 << 20;
    /// Others stop taking space when less is left.
    const LEFT: u64 = 50 * MB;
    let dir = tempfile::tempdir().unwrap();
    let options = StoreOptions { memtable_bytes: 16 * MB, ..StoreOptions::default() };
    // Enough for a table, not for four.
    let size = Arc::new(AtomicU64::new(0));
    let (reported, path) = (size.clone(), dir.path().to_owned());
    let taken = AtomicU64::new(0);
    let database = on_disk(dir.path(), &options, move || match reported.load(Relaxed) {
        0 => (48 + 40) * MB,
        size => {
            let free = size.saturating_sub(bytes_on_disk(&path) + taken.load(Relaxed));
            if has_output(&path) {
                taken.fetch_add(free.saturating_sub(LEFT), Relaxed);
            }
            free
        }
    });
    fill_l0(&database);
    // Its pauses would only make this test slow.
    database.throttle.expedite(true);
    size.store(2 * bytes_on_disk(dir.path()) + LEFT, Relaxed);
    wait_until("tables to be compacted", || l0_tables(&database) == 0);
}

/// Otherwise a broker would refuse writes because of its own compactions.
#[test]
fn space_borrowed_by_a_compaction_counts_as_free() {
    let dir = tempfile::tempdir().unwrap();
    let options =
        StoreOptions { memtable_bytes: 4 << 20, free_bytes_min: 1 << 30, ..StoreOptions::default() };
    let [is_held, goes_on] = [(); 2].map(|()| Arc::new(AtomicBool::new(false)));
    let (holds, may_go_on, path) = (is_held.clone(), goes_on.clone(), dir.path().to_owned());
    let database = on_disk(dir.path(), &options, move || {
        while is_compactor() && reserved_bytes(&path) > 0 && !may_go_on.load(Relaxed) {
            holds.store(true, Relaxed);
            std::thread::sleep(Duration::from_millis(10));
        }
        u64::MAX / 2
    });
    fill_l0(&database);
    wait_until("a compaction", || is_held.load(Relaxed));
    let (taken, borrowed) = (reserved_bytes(dir.path()), database.borrowed_bytes());
    goes_on.store(true, Relaxed);
    // Exact except for part of a block.
    assert!(borrowed.next_multiple_of(4096) >= taken && borrowed < 2 * taken, "{borrowed} {taken}");
    wait_until("tables to be compacted", || l0_tables(&database) < 4);
    wait_until("space to be freed", || database.borrowed_bytes() == 0);
}

/// Until there are too many tables; then nobody waits for a compaction that never comes.
#[test]
fn commits_continue_for_a_while_after_a_failed_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let database = with_memtables_of_64_kib(dir.path());
    let mut rows = Rows::default();
    rows.insert([0x80], [7; 100]);
    database.commit(rows, false).unwrap();
    database.persist().unwrap();
    let damaged = database.tree.files().remove(0);
    drop(database);
    flip_bit(&damaged);

    let database = with_memtables_of_64_kib(dir.path());
    let commit = |number| try_commit(&database, scattered(number), 1000);
    let mut seqnos = 0..;
    while database.failure.damage.borrow().is_none() {
        commit(seqnos.next().unwrap()).unwrap();
    }
    (0..400).for_each(|_| commit(seqnos.next().unwrap()).unwrap());
    assert_eq!(*database.failure.known.borrow(), None);
    let error = seqnos.by_ref().find_map(|number| commit(number).err()).unwrap();
    assert!(error.to_string().starts_with("a compaction failed: "), "{error}");
    let mut committed = 0..seqnos.start - 1;
    assert!(committed.all(|number| database.get(&scattered(number).to_be_bytes()).unwrap().is_some()));
}

/// Otherwise nobody would take over in time.
#[test]
fn unreadable_table_is_reported_before_commits_fail() {
    let dir = tempfile::tempdir().unwrap();
    let table = with_table(dir.path(), &[0x80]);
    let database = with_memtables_of_64_kib(dir.path());
    // A directory can be opened like a file, but not read.
    std::fs::remove_file(&table).unwrap();
    std::fs::create_dir(&table).unwrap();
    let error = (0..).find_map(|number| try_commit(&database, scattered(number), 1000).err()).unwrap();
    assert!(error.to_string().starts_with("a compaction failed: "), "{error}");
    assert!(database.failure.damage.borrow().is_some());
}

/// It would only be given back after the deletes were written.
#[test]
fn compaction_reserves_no_space_for_tombstones() {
    let dir = tempfile::tempdir().unwrap();
    let options = StoreOptions { memtable_bytes: 16 << 20, ..StoreOptions::default() };
    let most = Arc::new(AtomicU64::new(0));
    let (kept, path) = (most.clone(), dir.path().to_owned());
    let database = on_disk(dir.path(), &options, move || {
        kept.fetch_max(reserved_bytes(&path), Relaxed);
        u64::MAX
    });
    // 15 MB of keys in all. lsm-tree moves the first table into the last level.
    for table in 0..5u32 {
        let mut rows = Rows::default();
        let keys = (0..15_000u32).map(|number| [table, number].map(u32::to_be_bytes).concat().repeat(25));
        keys.for_each(|key| rows.remove(key));
        // The only row that a compaction shows to its filter.
        rows.insert([0xff], vec![0; BLOB_BYTES_MIN as usize]);
        database.commit(rows, false).unwrap();
        database.memtables.seal_active();
        wait_for_tables(&database);
    }
    database.compactor.memtable_is_full();
    wait_until("tables to be compacted", || l0_tables(&database) < 4);
    let most = most.load(Relaxed);
    assert!((1..4 << 20).contains(&most), "{most}");
}

/// By then they are still to be written.
#[test]
fn compaction_leaves_space_for_sealed_memtables() {
    let dir = tempfile::tempdir().unwrap();
    let options = StoreOptions { memtable_bytes: 4 << 20, ..StoreOptions::default() };
    // Enough for a table, not for four.
    let free = Arc::new(AtomicU64::new((48 + 12) << 20));
    let looks = Arc::new(AtomicU64::new(0));
    let (reported, counted) = (free.clone(), looks.clone());
    let database = on_disk(dir.path(), &options, move || {
        counted.fetch_add(is_compactor().into(), Relaxed);
        reported.load(Relaxed)
    });
    let (mut number, tables) = (0, || l0_tables(&database));
    let mut commit_until = |is_enough: &dyn Fn() -> bool| {
        while !is_enough() {
            (number..number + 100).for_each(|number| commit(&database, scattered(number), 1000));
            number += 100;
        }
    };
    commit_until(&|| {
        wait_for_tables(&database);
        tables() == 4
    });
    let writes_no_table = database.tree.get_flush_lock();
    commit_until(&|| database.memtables.unwritten() == 2);
    // Enough for four tables, and one more.
    free.store((48 + 20) << 20, Relaxed);
    looks.store(0, Relaxed);
    wait_until("the compactor to look", || looks.load(Relaxed) >= 10);
    assert!(database.compactor.is_stuck());
    free.store((48 + 40) << 20, Relaxed);
    wait_until("tables to be compacted", || tables() == 0);
    drop(writes_no_table);
}

#[test]
fn large_compaction_needs_headroom_for_writes() {
    let dir = tempfile::tempdir().unwrap();
    let options =
        StoreOptions { memtable_bytes: 512 << 10, free_bytes_min: 400 << 20, ..StoreOptions::default() };
    let [large, others] = [(); 2].map(|()| Arc::new(AtomicU64::new(0)));
    let (by_large, by_others) = (large.clone(), others.clone());
    let free_bytes = Arc::new(move || {
        let is_large = std::thread::current().name() == Some(LARGE_COMPACTION_THREAD);
        if is_large { &by_large } else { &by_others }.fetch_add(1, Relaxed);
        Some(501 << 20)
    });
    // Four tables hold more than twice as much as one level may.
    let database = with_one_level(dir.path(), &options, free_bytes, 768 << 10);
    // lsm-tree moves the first one into the last level.
    for round in 0..5u8 {
        let mut rows = Rows::default();
        let keys = (0..4_000).map(|number| 5 * number + u32::from(round));
        keys.for_each(|key| rows.insert(key.to_be_bytes(), [round; 100]));
        database.commit(rows, false).unwrap();
        database.memtables.seal_active();
        wait_for_tables(&database);
    }
    let wake = || database.compactor.memtable_is_full();
    wake();
    wait_until("L0 tables to be compacted", || l0_tables(&database) < 4);
    others.store(0, Relaxed);
    wait_until("the compactor to look again", || {
        wake();
        others.load(Relaxed) >= 10
    });
    assert_eq!(large.load(Relaxed), 0);
}

/// Such a compaction may take minutes.
#[test]
fn commits_continue_during_a_large_compaction() {
    const KEYS: u32 = 4_000;
    let dir = tempfile::tempdir().unwrap();
    let (goes_on, niceness) = (Arc::new(AtomicBool::new(false)), Arc::new(OnceLock::new()));
    let (check_can_continue, of_merge) = (goes_on.clone(), niceness.clone());
    let free_bytes = Arc::new(move || {
        if std::thread::current().name() == Some(LARGE_COMPACTION_THREAD) {
            of_merge.get_or_init(|| getpriority_process(None).unwrap());
            while !check_can_continue.load(Relaxed) {
                std::thread::sleep(Duration::from_millis(1));
            }
        }
        None
    });
    // Four tables hold more than twice as much as one level may.
    let options = StoreOptions { memtable_bytes: 512 << 10, ..StoreOptions::default() };
    let database = with_one_level(dir.path(), &options, free_bytes, 768 << 10);
    let database = Arc::new(database);
    let has = |database: &TreeDatabase, round: u8| {
        let value = |key: u32| database.get(&key.to_be_bytes()).unwrap().unwrap();
        (0..KEYS).step_by(50).all(|key| value(key)[..] == [round; 100])
    };
    let committing = std::thread::spawn({
        let database = database.clone();
        move || {
            for round in 0..40 {
                let mut rows = Rows::default();
                (0..KEYS).for_each(|key| rows.insert(key.to_be_bytes(), [round; 100]));
                database.commit(rows, false).unwrap();
                wait_for_tables(&database);
                assert!(has(&database, round), "{round}");
            }
        }
    });
    wait_until("commits", || committing.is_finished());
    committing.join().unwrap();
    // It inherits the compactor's priority. With a lower one, writes on a busy machine would outrun both.
    let expected = getpriority_process(None).unwrap();
    wait_until("a large compaction", || niceness.get().is_some());
    assert_eq!(niceness.get(), Some(&expected));
    let version = || database.tree.current_version();
    let compacted = version().level(5).unwrap().list_ids();
    goes_on.store(true, Relaxed);
    wait_until("the large compaction", || {
        version().iter_tables().all(|table| !compacted.contains(&table.id()))
    });
    assert!(has(&database, 39));
}

/// Number of table files.
fn table_files(dir: &Path) -> usize {
    std::fs::read_dir(dir.join("tree/tables")).unwrap().count()
}

/// No memtable is sealed while writes are refused, and lsm-tree keeps compacted tables until one is.
#[test]
fn compacted_tables_are_deleted_without_further_writes() {
    let dir = tempfile::tempdir().unwrap();
    let options = StoreOptions { free_bytes_min: 1 << 30, ..small_memtables() };
    let database = on_disk(dir.path(), &options, || 700 << 20);
    commit(&database, 0, 1000);
    let view = database.view().unwrap();
    let mut number = 1;
    // Until four tables were compacted that the view still holds.
    while table_files(dir.path()) < database.tree.table_count() + 4 {
        commit(&database, scattered(number), 1000);
        number += 1;
    }
    drop(view);
    wait_until("compacted tables to be deleted", || table_files(dir.path()) == database.tree.table_count());
}

/// Snapshots are sent from such iterators.
#[test]
fn files_pinned_by_an_iterator_are_freed_with_it() {
    let dir = tempfile::tempdir().unwrap();
    let database = with_memtables_of_64_kib(dir.path());
    (0..100).for_each(|number| commit(&database, scattered(number), 1000));
    let mut rows = database.view().unwrap().range(&[], &[0xff]);
    assert!(rows.next().is_some());
    (100..1_000).for_each(|number| commit(&database, scattered(number), 1000));
    wait_until("the last compaction", || {
        database.memtables.unwritten() == 0
            && l0_tables(&database) < 4
            && database.tree.version_free_list_len() == 0
    });
    assert!(database.memtables.held() > 0);
    drop(rows);
    wait_until("memtables and compacted tables to be deleted", || {
        database.memtables.held() == 0 && table_files(dir.path()) == database.tree.table_count()
    });
}

#[test]
fn deletes_reclaim_space_at_once_on_a_full_disk() {
    for one_level_bytes_max in [ONE_LEVEL_BYTES_MAX, 0] {
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions { free_bytes_min: 1 << 30, ..small_memtables() };
        let free_bytes = Arc::new(|| Some(700 << 20));
        let database = with_one_level(dir.path(), &options, free_bytes, one_level_bytes_max);
        (0..40).for_each(|number| commit(&database, number, 64 << 10));
        wait_until("values beside the tables", || value_bytes(dir.path()) > 30 * (64 << 10));
        let mut rows = Rows::default();
        (0..39u32).for_each(|number| rows.remove(number.to_be_bytes()));
        database.commit(rows, false).unwrap();
        wait_until("deleted values to go", || value_bytes(dir.path()) < 3 * (64 << 10));
        assert_eq!(database.get(&39u32.to_be_bytes()).unwrap().map(|value| value.len()), Some(64 << 10));
    }
}

/// Deletes that could not be removed then are no reason to leave others alone.
#[test]
fn deletes_reclaim_space_after_pinned_tombstones() {
    let dir = tempfile::tempdir().unwrap();
    let options = StoreOptions { free_bytes_min: 1 << 30, ..small_memtables() };
    let database = on_disk(dir.path(), &options, || 700 << 20);
    let deletes = || database.tree.tombstone_count();
    let delete = |seqnos: std::ops::Range<u32>| {
        let mut rows = Rows::default();
        seqnos.for_each(|number| rows.remove(number.to_be_bytes()));
        database.commit(rows, false).unwrap();
    };
    commit(&database, 0, 1000);
    let view = database.view().unwrap();
    (0..20).for_each(|number| commit(&database, number, 64 << 10));
    // Seals the last full memtable.
    commit(&database, 20, 1000);
    wait_until("L0 tables to be compacted", || {
        database.memtables.unwritten() == 0 && l0_tables(&database) < 4
    });
    let changes = || database.tree.current_version().id();
    let before = changes();
    delete(0..10);
    // One table, and one compaction.
    wait_until("a full compaction that frees nothing", || changes() >= before + 2);
    assert!(deletes() >= 10);
    drop(view);
    let mut number = 100;
    // Until L0 tables are compacted.
    while deletes() >= 5 {
        commit(&database, scattered(number), 1000);
        number += 1;
    }
    delete(10..18);
    wait_until("deleted values to go", || value_bytes(dir.path()) < 4 * (64 << 10));
}

/// If only some tables are compacted at a time, no blob file can be emptied.
#[test]
fn replaced_blobs_are_reclaimed_in_a_large_database() {
    for (small_rows, one_level_bytes_max) in [(5_000, ONE_LEVEL_BYTES_MAX), (500, 64 << 10)] {
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions { memtable_bytes: 256 << 10, ..StoreOptions::default() };
        let free_bytes = Arc::new(|| None);
        let database = with_one_level(dir.path(), &options, free_bytes, one_level_bytes_max);
        (0..small_rows).for_each(|number| commit(&database, scattered(number), 1000));
        // Every file contains some values that stay.
        for number in 0..24_000 {
            let stays = number % 16 == 0;
            commit(&database, scattered(if stays { number } else { number % 100 }), 2 << 10);
        }
        // What the last compaction found dead goes with the next one.
        wait_until("replaced values to go", || {
            (1..16).for_each(|number| commit(&database, scattered(number), 2 << 10));
            value_bytes(dir.path()) < 6_000 * (2 << 10)
        });
    }
}

/// The disk has space for a twentieth of the live values, and every file keeps most of its own.
#[test]
fn deleted_blobs_are_reclaimed_on_a_full_disk() {
    const VALUES: u32 = 4_000;
    const BYTES: usize = 8 << 10;
    let dir = tempfile::tempdir().unwrap();
    let options =
        StoreOptions { memtable_bytes: 512 << 10, free_bytes_min: 1 << 30, ..StoreOptions::default() };
    let size = Arc::new(AtomicU64::new(u64::MAX / 2));
    let (reported, path) = (size.clone(), dir.path().to_owned());
    let database =
        on_disk(dir.path(), &options, move || reported.load(Relaxed).saturating_sub(value_bytes(&path)));
    (0..VALUES).for_each(|number| commit(&database, number, BYTES));
    database.persist().unwrap();
    let full = value_bytes(dir.path());
    size.store(full + (48 << 20) + full / 20, Relaxed);
    let mut rows = Rows::default();
    (0..VALUES).step_by(5).for_each(|number| rows.remove(number.to_be_bytes()));
    database.commit(rows, false).unwrap();
    wait_until("deleted values to go", || value_bytes(dir.path()) < full * 82 / 100);
    drop(database);
    let database = on_disk(dir.path(), &options, || u64::MAX);
    for number in 0..VALUES {
        let value = database.get(&number.to_be_bytes()).unwrap().map(|value| value.to_vec());
        assert!(value == (number % 5 != 0).then(|| vec![number as u8; BYTES]), "{number}");
    }
}

#[test]
fn large_values_are_stored_as_blobs_and_reclaimed() {
    let dir = tempfile::tempdir().unwrap();
    let bytes = 16 * 1024;
    let blobs = || value_bytes(dir.path());
    let database = with_memtables_of_64_kib(dir.path());
    for round in 0..15 {
        (0..20).for_each(|number| commit(&database, number, bytes));
        wait_until("memtables to be written", || database.memtables.unwritten() < 3);
        if round == 0 {
            wait_until("values beside the tables", || blobs() > bytes as u64);
        }
    }
    wait_until("replaced values to go", || blobs() < 150 * bytes as u64);
    drop(database);
    let database = with_memtables_of_64_kib(dir.path());
    for number in 0..20u32 {
        let value = database.get(&number.to_be_bytes()).unwrap().unwrap();
        assert!(value.len() == bytes && value.iter().all(|byte| *byte == number as u8));
    }
}
