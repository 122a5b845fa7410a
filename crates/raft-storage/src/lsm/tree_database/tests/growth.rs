//! The state database while new keys arrive: what it writes, and what reads find.

use super::*;
use crate::lsm::thread_writes::{counter_of_this_thread, written_by_this_thread};
use crate::lsm::tree::BLOB_BYTES_MIN;

const ROWS_PER_TABLE: u32 = 50;
const ROW_BYTES: u32 = 1000;
/// Three times as many as fit into one level.
const TABLES: u32 = 64;

/// Bytes that compactions write per byte stored under new keys.
fn write_amplification(free_bytes: u64) -> f64 {
    let dir = tempfile::tempdir().unwrap();
    let options = small_memtables();
    let [written, looks] = [(); 2].map(|()| Arc::new(AtomicU64::new(0)));
    let (counted, looked) = (written.clone(), looks.clone());
    let free_bytes = Arc::new(move || {
        if is_compactor() {
            counted.store(written_by_this_thread().unwrap(), Relaxed);
            looked.fetch_add(1, Relaxed);
        }
        Some(free_bytes)
    });
    // The defaults, for tables of 14 MiB scaled down to these.
    let scaled = |bytes: u64| bytes * u64::from(ROWS_PER_TABLE * ROW_BYTES) / (14 << 20);
    let defaults = Sizes::new(StoreOptions::default().memtable_bytes);
    let sizes = Sizes {
        file_bytes: scaled(defaults.file_bytes),
        one_level_bytes_max: scaled(defaults.one_level_bytes_max),
        bytes_per_l0_table: scaled(defaults.bytes_per_l0_table),
    };
    let database = TreeDatabase::open_with(dir.path(), &options, free_bytes, sizes).unwrap();
    // However slow this test is, its load never counts as light.
    let wait_under_load = |what: &str, holds: &dyn Fn() -> bool| {
        wait_until(what, || {
            database.compactor.memtable_is_full();
            holds()
        });
    };
    for table in 0..TABLES {
        let numbers = table * ROWS_PER_TABLE..(table + 1) * ROWS_PER_TABLE;
        numbers.for_each(|number| commit(&database, scattered(number), ROW_BYTES as usize));
        database.memtables.seal_active();
        wait_under_load("compactions", &|| {
            database.memtables.unwritten() == 0
                && database.tree.l0_run_count() < 4 + database.compactor.deferred_tables()
        });
    }
    looks.store(0, Relaxed);
    wait_under_load("the last count", &|| looks.load(Relaxed) >= 2);
    assert!((0..TABLES * ROWS_PER_TABLE).all(|number| has(&database, scattered(number))));
    written.load(Relaxed) as f64 / f64::from(TABLES * ROWS_PER_TABLE * ROW_BYTES)
}

#[test]
fn compactions_write_less_if_space_allows_them_to_wait() {
    let [ample, scarce] = [100 << 30, 1 << 30].map(write_amplification);
    println!("{ample:.2} with ample space, {scarce:.2} without");
    assert!(ample > 1.0 && 1.4 * ample < scarce, "{ample} {scarce}");
}

/// Rows move from the active memtable to sealed ones, L0 tables and levels meanwhile.
#[test]
fn get_finds_the_last_commit_wherever_it_is() {
    const KEYS: u64 = 150;
    let dir = tempfile::tempdir().unwrap();
    let database = with_memtables_of_64_kib(dir.path());
    // Commit `n` writes key `n % KEYS`: a delete, a blob or a small value.
    let value = |number: u64| {
        let bytes = [None, Some(BLOB_BYTES_MIN as usize), Some(400), Some(8)][(number % 7 % 4) as usize];
        bytes.map(|bytes| number.to_be_bytes().repeat(bytes / 8))
    };
    let key = |number: u64| (number % KEYS).to_be_bytes();
    for number in 0..10 * KEYS {
        let mut rows = Rows::default();
        match value(number) {
            Some(value) => rows.insert(key(number), value),
            None => rows.remove(key(number)),
        }
        database.commit(rows, false).unwrap();
        for earlier in [0, 1, 60, 100, KEYS - 1].into_iter().filter_map(|age| number.checked_sub(age)) {
            let found = database.get(&key(earlier)).unwrap().map(|value| value.to_vec());
            assert_eq!(found, value(earlier), "commit {earlier} after {number}");
        }
    }
    assert!(database.tree.table_count() > 0);
}

/// A database that compacts nothing until the flag is cleared.
fn with_compactor_held(dir: &Path) -> (TreeDatabase, Arc<AtomicBool>) {
    let is_held = Arc::new(AtomicBool::new(true));
    let holds = is_held.clone();
    let database = on_disk(dir, &small_memtables(), move || {
        wait_until("the release", || !is_compactor() || !holds.load(Relaxed));
        u64::MAX / 2
    });
    (database, is_held)
}

#[test]
fn pressure_rises_gradually_while_compaction_is_held_back_and_then_falls() {
    let dir = tempfile::tempdir().unwrap();
    let (database, is_held) = with_compactor_held(dir.path());
    let (mut numbers, mut pressures) = (0.., vec![0.0]);
    while database.backlog().pressure < 1.0 {
        assert!(!database.would_stall());
        numbers
            .by_ref()
            .take(ROWS_PER_TABLE as usize)
            .for_each(|number| commit(&database, scattered(number), 1000));
        database.persist().unwrap();
        pressures.push(database.backlog().pressure);
    }
    is_held.store(false, Relaxed);
    assert!(pressures.windows(2).all(|two| (0.0..0.05).contains(&(two[1] - two[0]))), "{pressures:?}");
    wait_until("the backlog to clear", || database.backlog().pressure == 0.0);
}

#[test]
fn flush_pressure_rises_with_sealed_memtables() {
    let dir = tempfile::tempdir().unwrap();
    let database = with_memtables_of_64_kib(dir.path());
    let writes_no_table = database.tree.get_flush_lock();
    let percents = [0, 1, 2, 3].map(|number| {
        commit(&database, number, 64 << 10);
        (100.0 * database.backlog().flush_pressure) as u32
    });
    assert!(database.would_stall());
    drop(writes_no_table);
    assert_eq!(percents, [0, 0, 50, 100]);
    wait_until("the flushes", || database.backlog().flush_pressure == 0.0);
}

/// With many processors, the cache refuses large blocks. This one refuses all.
#[test]
fn a_get_reads_small_blocks_without_a_cache() {
    const ROWS: u32 = 8_000;
    let dir = tempfile::tempdir().unwrap();
    let options = StoreOptions { cache_bytes: 1, ..StoreOptions::default() };
    let sizes = Sizes { one_level_bytes_max: 0, ..Sizes::new(options.memtable_bytes) };
    let open = || TreeDatabase::open_with(dir.path(), &options, Arc::new(|| None), sizes).unwrap();
    let key = |number: u32| scattered(number).to_be_bytes().repeat(50);
    let database = open();
    // The first compaction is a full one, and the second is leveled.
    for round in 0..2 {
        for table in 0..4 {
            let mut rows = Rows::default();
            (4 * round + table..ROWS).step_by(8).for_each(|number| rows.insert(key(number), [0; 200]));
            database.commit(rows, false).unwrap();
            database.memtables.seal_active();
            database.persist().unwrap();
        }
        wait_until("a compaction", || {
            database.memtables.reset_small_tables();
            database.compactor.wake();
            database.tree.l0_run_count() == 0
        });
    }
    drop(database);
    let database = open();
    let read = || counter_of_this_thread("rchar: ").unwrap();
    let before = read();
    assert!((0..100).all(|number| database.get(&key(number)).unwrap().is_some()));
    let (per_get, pinned) = ((read() - before) / 100, database.tree.pinned_block_index_size());
    assert!(per_get < 16 << 10 && pinned < 32 << 10, "{per_get} {pinned}");
}

/// Here the free space ends the deferral. So do a pause in the writes and many deletes.
#[test]
fn pressure_does_not_jump_when_compactions_may_no_longer_be_deferred() {
    let dir = tempfile::tempdir().unwrap();
    let options = small_memtables();
    // The compactor stops when it looks at the free space more often than allowed.
    let counters = Arc::new([100 << 30, 0, u64::MAX].map(AtomicU64::new));
    let shared = counters.clone();
    let free_bytes = Arc::new(move || {
        let [free, looks, allowed] = &*shared;
        if is_compactor() {
            let look = looks.fetch_add(1, Relaxed);
            wait_until("the next step", || look < allowed.load(Relaxed));
        }
        Some(free.load(Relaxed))
    });
    let [free, looks, allowed] = &*counters;
    let sizes = Sizes { bytes_per_l0_table: 1, ..Sizes::new(options.memtable_bytes) };
    let database = TreeDatabase::open_with(dir.path(), &options, free_bytes, sizes).unwrap();
    let mut numbers = 0..;
    let mut add_table = || {
        numbers.by_ref().take(10).for_each(|number| commit(&database, scattered(number), 1000));
        database.compactor.memtable_is_full();
        database.persist().unwrap();
    };
    let step = || {
        allowed.store(looks.load(Relaxed), Relaxed);
        wait_until("the compactor to stop", || {
            database.compactor.memtable_is_full();
            looks.load(Relaxed) > allowed.load(Relaxed)
        });
    };
    (0..12).for_each(|_| add_table());
    while database.compactor.deferred_tables() == 0 {
        step();
    }
    step();
    while database.backlog().pressure < 0.75 {
        add_table();
    }
    free.store(1 << 30, Relaxed);
    let mut highest = 0.0;
    while database.backlog().pressure > 0.0 {
        highest = database.backlog().pressure.max(highest);
        step();
    }
    allowed.store(u64::MAX, Relaxed);
    assert_eq!(highest, 0.75);
    wait_until("the deferral to end", || database.compactor.deferred_tables() == 0);
}

#[test]
fn snapshots_add_no_small_tables_while_compaction_lags() {
    let dir = tempfile::tempdir().unwrap();
    let (database, is_held) = with_compactor_held(dir.path());
    while database.tree.l0_run_count() < 20 {
        commit(&database, 0, 1000);
        // This wait is bounded too.
        database.persist_within(Duration::from_micros(1)).unwrap();
    }
    let tables = std::thread::scope(|scope| {
        let snapshots = [(); 12].map(|()| {
            // Always the same key: tables that do not overlap count as one.
            commit(&database, 0, 1000);
            let snapshot = scope.spawn(|| database.persist_within(Duration::from_secs(3_600)).unwrap());
            std::thread::sleep(2 * POLL_INTERVAL);
            snapshot
        });
        let tables = database.memtables.unwritten() + database.tree.l0_run_count();
        is_held.store(false, Relaxed);
        wait_until("a full memtable", || {
            commit(&database, 0, 1000);
            snapshots.iter().all(|snapshot| snapshot.is_finished())
        });
        tables
    });
    assert_eq!(tables, 20);
}
