use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use super::pending::ROW_BYTES;
use super::*;
use crate::lsm::database::UserKey;
use crate::testing::simulated_state::{SimulatedDatabase, SimulatedState};

fn database(disk: &SimulatedState, offload: Offload) -> WriteBehind {
    WriteBehind::start(Arc::new(disk.open()), offload, 1 << 20, Arc::default()).unwrap()
}

fn rows(rows: &[(&str, Option<&str>)]) -> Rows {
    let mut all = Rows::default();
    for (key, value) in rows {
        match value {
            Some(value) => all.insert(key.as_bytes(), value.as_bytes()),
            None => all.remove(key.as_bytes()),
        }
    }
    all
}

fn get(database: &WriteBehind, key: &str) -> Option<String> {
    let value = database.get(key.as_bytes()).unwrap();
    value.map(|value| String::from_utf8(value.to_vec()).unwrap())
}

fn all(view: &dyn StateView) -> Vec<String> {
    view.range(b"", b"~").map(|row| String::from_utf8(row.unwrap().0.to_vec()).unwrap()).collect()
}

#[test]
fn reads_return_the_newest_row() {
    let disk = SimulatedState::new();
    let database = database(&disk, Offload::InPlace);
    database.commit(rows(&[("a", Some("1")), ("b", Some("1"))]), false).unwrap();
    assert_eq!(disk.unsynced(), 0, "nothing has reached the database");
    assert_eq!(get(&database, "a").as_deref(), Some("1"));
    database.persist().unwrap();
    database.commit(rows(&[("a", Some("2")), ("b", None)]), false).unwrap();
    assert_eq!(get(&database, "a").as_deref(), Some("2"));
    assert_eq!(get(&database, "b"), None, "removed here, though the database still has it");
    assert_eq!(all(&*database.view().unwrap()), ["a"]);
    assert_eq!(get(&database, "c"), None);
}

#[test]
fn recently_flushed_rows_stay_cached_up_to_a_limit() {
    let disk = SimulatedState::new();
    let database = database(&disk, Offload::InPlace);
    let flush = |key: &str, bytes: usize| {
        database.commit(rows(&[(key, Some(&"v".repeat(bytes)))]), false).unwrap();
        database.persist().unwrap();
    };
    flush("a", 1);
    flush("b", 1);
    flush("a", 2);
    assert!(database.is_cached(b"a") && database.is_cached(b"b") && !database.is_cached(b"c"));
    assert_eq!(get(&database, "a").as_deref(), Some("vv"));
    flush("c", FLUSH_BYTES / 2);
    assert!(database.is_cached(b"a") && database.is_cached(b"c"));
    flush("d", FLUSH_BYTES / 2);
    assert!(!database.is_cached(b"a") && !database.is_cached(b"c") && database.is_cached(b"d"));
    assert_eq!(get(&database, "a").as_deref(), Some("vv"), "the database has it");
}

/// Makes all earlier commits leave memory.
fn push_out(database: &WriteBehind) {
    database.persist().unwrap();
    database.commit(rows(&[("filler", Some(&"v".repeat(FLUSH_BYTES)))]), true).unwrap();
}

#[test]
fn rows_that_were_read_stay_cached_until_they_are_written() {
    let database = database(&SimulatedState::new(), Offload::InPlace);
    database.commit(rows(&[("a", Some("1")), ("b", Some("1"))]), false).unwrap();
    push_out(&database);
    for key in [b"a", b"b", b"c"] {
        assert!(!database.is_cached(key));
        database.get_and_cache(key).unwrap();
        assert!(database.is_cached(key));
    }
    assert_eq!(["a", "b", "c"].map(|key| get(&database, key)), [Some("1".into()), Some("1".into()), None]);
    database.commit(rows(&[("a", Some("2")), ("b", None), ("c", Some("2"))]), false).unwrap();
    push_out(&database);
    assert_eq!(["a", "b", "c"].map(|key| get(&database, key)), [Some("2".into()), None, Some("2".into())]);

    database.get_and_cache(b"a").unwrap();
    database.drop_tables(UserKey::from("a")..UserKey::from("b"), &AtomicBool::new(false));
    assert!(!database.is_cached(b"a"));
}

#[test]
fn a_read_that_a_commit_has_overtaken_is_not_cached() {
    for has_left_memory in [false, true] {
        let database = database(&SimulatedState::new(), Offload::InPlace);
        let miss = database.shared.pending.lock().get(b"a").unwrap_err();
        database.commit(rows(&[("a", Some("new"))]), false).unwrap();
        if has_left_memory {
            push_out(&database);
        }
        database.shared.pending.lock().cache(&miss, b"a", Some(b"old"));
        assert_eq!(get(&database, "a").as_deref(), Some("new"));
    }
}

#[test]
fn flushed_rows_are_dropped_outside_the_lock() {
    let disk = SimulatedState::new();
    let database = database(&disk, Offload::InPlace);
    database.commit(rows(&[("a", Some("1"))]), true).unwrap();
    for (more_bytes, stays) in [(1, true), (FLUSH_BYTES, false)] {
        let mut pending = database.shared.pending.lock();
        let (flushed, may_stay) = pending.take_flushed(more_bytes);
        assert!(flushed.as_ref().is_some_and(|rows| rows.len() == 1) && may_stay == stays);
        pending.flushed = flushed;
    }
}

#[test]
fn view_holds_exactly_the_earlier_commits() {
    let disk = SimulatedState::new();
    let database = database(&disk, Offload::InPlace);
    database.commit(rows(&[("b", Some("1"))]), false).unwrap();
    let view = database.view().unwrap();
    database.commit(rows(&[("a", Some("1")), ("b", None)]), false).unwrap();
    assert_eq!(all(&*view), ["b"]);
    assert_eq!(all(&*database.earlier_view().unwrap()), ["b"], "not flushed for it");
    assert_eq!(all(&*database.view().unwrap()), ["a"]);
}

#[test]
fn crash_keeps_whole_commits_and_all_persisted_ones() {
    let disk = SimulatedState::new();
    let database = database(&disk, Offload::InPlace);
    database.commit(rows(&[("a", Some("1"))]), false).unwrap();
    database.commit(rows(&[("b", Some("1"))]), true).unwrap();
    database.commit(rows(&[("c", Some("1"))]), false).unwrap();
    disk.crash(0);
    assert_eq!(all(&*disk.open().view().unwrap()), ["a", "b"]);
    assert!(database.persist().is_err(), "that process is gone");
    assert!(database.commit(rows(&[("d", None)]), false).is_err(), "and writes no more");
}

#[test]
fn drop_flushes() {
    let disk = SimulatedState::new();
    for offload in [Offload::InPlace, Offload::Threads] {
        let database = database(&disk, offload);
        database.commit(rows(&[("a", Some("1"))]), false).unwrap();
        drop(database);
        assert_eq!(all(&*disk.open().view().unwrap()), ["a"]);
        disk.crash(0);
    }
}

#[test]
fn blocked_commits_resume_when_a_flush_begins() {
    let disk = SimulatedState::new();
    let (database, _) = over_stalled_database(&disk);
    let begins_late = database.shared.flush.lock();
    let value = "v".repeat(FLUSH_BYTES / 2);
    for key in ["a", "b", "c"] {
        assert!(database.has_memory());
        database.commit(rows(&[(key, Some(&value))]), false).unwrap();
    }
    assert!(!database.has_memory());
    // From a caller that had checked earlier.
    database.commit_without_waiting(rows(&[("d", Some("1"))])).unwrap();
    let mut pending = database.shared.pending.lock();
    drop(begins_late);
    let waited = database.shared.has_capacity.wait_for(&mut pending, Duration::from_secs(20));
    assert!(!waited.timed_out() && !pending.is_full());
}

#[test]
fn bulk_commits_leave_memory_for_applies() {
    let disk = SimulatedState::new();
    let database = database(&disk, Offload::Threads);
    let value = "v".repeat(FLUSH_BYTES / 16);
    for number in 0..64 {
        database.commit_bulk(rows(&[(&format!("k{number:02}"), Some(&value))])).unwrap();
        assert!(database.has_memory(), "after {number}");
    }
    assert_eq!(all(&*database.view().unwrap()).len(), 64);
}

#[test]
fn commits_continue_during_flushes() {
    let disk = SimulatedState::new();
    let database = database(&disk, Offload::Threads);
    let value = "v".repeat(FLUSH_BYTES / 16);
    for number in 0..64 {
        database.commit(rows(&[(&format!("k{number:02}"), Some(&value))]), false).unwrap();
        let pending = database.shared.pending.lock();
        assert!(pending.active_bytes < 2 * FLUSH_BYTES, "{}", pending.active_bytes);
    }
    assert!(disk.unsynced() > 0, "some of it is in the database");
    assert_eq!(all(&*database.view().unwrap()).len(), 64);
}

/// A database that accepts no commit while it is stalled.
struct Stalling {
    database: SimulatedDatabase,
    is_stalled: Arc<AtomicBool>,
}

impl StateDatabase for Stalling {
    fn get(&self, key: &[u8]) -> io::Result<Option<UserValue>> {
        self.database.get(key)
    }

    fn would_stall(&self) -> bool {
        self.is_stalled.load(Relaxed)
    }

    fn view(&self) -> io::Result<Box<dyn StateView>> {
        self.database.view()
    }

    fn commit(&self, rows: Rows, sync: bool) -> io::Result<()> {
        while self.would_stall() {
            std::thread::yield_now();
        }
        self.database.commit(rows, sync)
    }

    fn persist_within(&self, _: std::time::Duration) -> io::Result<()> {
        self.database.persist()
    }

    fn stop_waiting(&self) {
        self.is_stalled.store(false, Relaxed);
    }
}

/// A write-behind layer over a database that stalled after `a`, `b` and `d` were written.
fn over_stalled_database(disk: &SimulatedState) -> (WriteBehind, Arc<AtomicBool>) {
    let is_stalled = Arc::new(AtomicBool::new(false));
    let behind = Stalling { database: disk.open(), is_stalled: is_stalled.clone() };
    let database = WriteBehind::start(Arc::new(behind), Offload::Threads, 1 << 20, Arc::default()).unwrap();
    database.commit(rows(&[("a", Some("1")), ("b", Some("1")), ("d", Some("1"))]), true).unwrap();
    is_stalled.store(true, Relaxed);
    (database, is_stalled)
}

#[test]
fn views_overlay_memory_while_the_database_stalls() {
    let disk = SimulatedState::new();
    let (database, is_stalled) = over_stalled_database(&disk);
    database.commit(rows(&[("b", None), ("c", Some("2")), ("e", Some("2"))]), false).unwrap();
    assert_eq!(all(&*database.view().unwrap()), ["a", "c", "d", "e"]);
    std::thread::scope(|scope| {
        let persisting = scope.spawn(|| database.persist());
        while database.shared.pending.lock().flushing.is_empty() {
            std::thread::yield_now();
        }
        // In addition to what waits; and what is in memory replaces what is below.
        database.commit(rows(&[("a", Some("3")), ("c", None)]), false).unwrap();
        let view = database.view().unwrap();
        assert_eq!(all(&*view), ["a", "d", "e"]);
        assert_eq!(&*view.range(b"a", b"b").next().unwrap().unwrap().1, b"3");
        assert_eq!(view.range(b"b", b"d").count(), 0);
        let values = [b"a", b"b", b"d"].map(|key| view.get(key).unwrap().map(|value| value[0]));
        assert_eq!(values, [Some(b'3'), None, Some(b'1')]);
        assert_eq!(view.keys(b"", b"~").map(|key| key.unwrap()[0]).collect::<Vec<_>>(), b"ade");
        assert_eq!(all(&*disk.open().view().unwrap()), ["a", "b", "d"], "the database was left alone");
        assert!(!persisting.is_finished());
        is_stalled.store(false, Relaxed);
        persisting.join().unwrap().unwrap();
    });
    assert_eq!(all(&*database.view().unwrap()), ["a", "d", "e"]);
    assert_eq!(all(&*disk.open().view().unwrap()), ["a", "d", "e"]);
}

#[test]
fn overlay_views_do_not_disturb_later_commits() {
    let disk = SimulatedState::new();
    let (database, is_stalled) = over_stalled_database(&disk);
    let mut expected = BTreeMap::from([("a", 1), ("b", 1), ("d", 1)].map(|(key, n)| (key.to_owned(), n)));
    let mut views = Vec::new();
    for number in 2..10_000 {
        // Most keys are written again and again, and every tenth is new.
        let key = if number % 10 == 0 { format!("k{number}") } else { format!("h{}", number % 7) };
        database.commit(rows(&[(&key, Some(&number.to_string()))]), false).unwrap();
        expected.insert(key, number);
        let view = database.view().unwrap();
        assert!(database.shared.pending.lock().active.is_empty(), "it was taken whole");
        if number % 1_000 == 0 {
            views.push((view, expected.clone()));
        }
    }
    {
        let pending = database.shared.pending.lock();
        assert!(pending.frozen.len() + pending.flushing.len() < 4);
        assert!(pending.active_bytes < 2_000 * 2 * ROW_BYTES, "{}", pending.active_bytes);
    }
    let read = |view: &dyn StateView| -> BTreeMap<String, i32> {
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
        let row = |row: io::Result<(UserKey, UserValue)>| row.map(|(key, value)| (text(&key), text(&value)));
        view.range(b"", b"~").map(|one| row(one).unwrap()).map(|(key, n)| (key, n.parse().unwrap())).collect()
    };
    assert!(views.iter().all(|(view, expected)| read(&**view) == *expected));
    assert!(expected.iter().all(|(key, number)| get(&database, key) == Some(number.to_string())));
    is_stalled.store(false, Relaxed);
    database.persist().unwrap();
    assert_eq!(read(&*disk.open().view().unwrap()), expected);
}

#[test]
fn drop_does_not_wait_for_a_stalled_database() {
    let disk = SimulatedState::new();
    let (database, _) = over_stalled_database(&disk);
    database.commit(rows(&[("c", Some("2"))]), false).unwrap();
    drop(database);
    assert_eq!(all(&*disk.open().view().unwrap()), ["a", "b", "c", "d"]);
}

#[test]
fn failed_flush_is_reported() {
    let disk = SimulatedState::new();
    let failure = Arc::<FailureReporter>::default();
    let database =
        WriteBehind::start(Arc::new(disk.open()), Offload::Threads, 1 << 20, failure.clone()).unwrap();
    disk.crash(0);
    database.commit(rows(&[("a", Some("1"))]), false).unwrap();
    assert!(database.persist().is_err());
    assert!(failure.known.borrow().is_some());
}
