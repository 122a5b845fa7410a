//! Keeps the latest commits in memory and hands them to the database later, many at a time.
//!
//! Nothing needs a commit to be in the database at once: after a crash, the log replays whatever is missing
//! there, and it is not purged before [`StateDatabase::persist`] has returned. So a commit is a few
//! insertions into a hash table. Every [`FLUSH_BYTES`] or [`FLUSH_AGE_MS_MAX`] all of it goes to the database
//! as one commit, in key order, on a thread that yields to others. Applies do not wait for that, nor for what
//! the database does meanwhile (adding a table), unless it falls behind by as much again.
//!
//! ```text
//! commit ─► active ─► flushing ─► database
//!    get ◄─ active ◄─ flushing ◄─ flushed lately ◄─ database
//! ```
//!
//! # Order
//! A flush takes everything committed so far, and flushes follow one another. So the database always has
//! everything up to some earlier commit and nothing of later ones, as it would without this layer. A view is
//! made after a flush and holds everything.
//!
//! # A database that is behind
//! It accepts no commit while its tables have yet to be written or merged, which on a full disk may take for
//! ever. Meanwhile commits gather up to the bound and then wait, views lay what is in memory over the
//! database, and only what must become durable waits. Nothing is lost if the broker stops then: the log has
//! it.
//!
//! Such a view takes whole maps: `active` becomes `frozen`, and commits begin a new one. The rows are sorted
//! outside the lock, since runtime threads take that lock, too.
//!
//! # Costs
//! A row that is written again before the flush (a partition's own row, the answer to a client, a hot record)
//! reaches the database once. Measured with 256 clients and 12 partitions, inserting each batch into the
//! database at once and reading versions back from it took 40 % of a broker's processor time.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::ops::Bound;
use std::sync::{Arc, LazyLock, Weak};
use std::thread::JoinHandle;
use std::time::Duration;

use metrics::{gauge, histogram};
use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::metric_definitions::{STATE_FLUSH_SECONDS, STATE_UNSAVED_BYTES};
use crate::offload::Offload;
use crate::tables::background_priority;
use crate::tables::state_database::{KeyIter, RowIter, Rows, StateDatabase, StateView, UserKey, UserValue};
use crate::tables::store_failure::FirstFailure;

/// Bytes that gather before a flush. During the flush as much again may gather; then commits wait for it.
const FLUSH_BYTES: usize = 8 << 20;
/// Nothing waits longer, so that [earlier views](StateDatabase::earlier_view) are not far behind.
const FLUSH_AGE_MS_MAX: u64 = 1_000;
/// Interval for checking whether the database has fallen behind.
const BEHIND_INTERVAL_MS: u64 = 50;
/// The most rows that are moved for a view while everybody waits: a fraction of a millisecond.
const MOVED_ROWS_MAX: usize = 4_096;
/// Approximate memory of a row besides its bytes.
const ROW_BYTES: usize = 96;

type Map = HashMap<UserKey, Option<UserValue>, foldhash::fast::RandomState>;
type SortedMap = BTreeMap<UserKey, Option<UserValue>>;
/// Sorted when it is first read.
type Above = LazyLock<SortedMap, Box<dyn FnOnce() -> SortedMap + Send>>;

#[derive(Default)]
struct Pending {
    active: Map,
    /// Bytes of everything that is to be flushed.
    active_bytes: usize,
    /// To be flushed as well, and shared with views. The newest is last.
    frozen: Vec<Arc<Map>>,
    /// The newest is last.
    flushing: Vec<Arc<Map>>,
    /// Already in the database; kept because what was written last is what is read next. Covers several
    /// flushes as long as they are small.
    flushed: Option<Arc<Map>>,
    flushed_bytes: usize,
    /// What views lay over the database, for as long as one of them exists and nothing else is committed.
    above: Weak<Above>,
    /// Set after a failed flush, when nothing can be relied on any more: (kind, text), since `io::Error`
    /// cannot be cloned.
    failure: Option<(io::ErrorKind, String)>,
    closing: bool,
}

impl Pending {
    /// Whether commits have to wait. While nothing is being flushed, the limit is higher: the flusher may
    /// take a moment to begin.
    fn is_full(&self) -> bool {
        let late = if self.flushing.is_empty() { FLUSH_BYTES / 2 } else { 0 };
        self.active_bytes >= FLUSH_BYTES + late
    }

    fn check(&self) -> io::Result<()> {
        match &self.failure {
            None => Ok(()),
            Some((kind, text)) => Err(io::Error::new(*kind, text.clone())),
        }
    }

    fn merge(&mut self, rows: Rows) {
        self.above = Weak::new();
        for (key, value) in rows.0 {
            self.active_bytes += key.len() + bytes_beside_key(&value);
            if let Some(replaced) = self.active.insert(key, value) {
                self.active_bytes = self.active_bytes.saturating_sub(bytes_beside_key(&replaced));
            }
        }
    }

    /// `None` if only the database knows; `Some(None)` for a key that was removed.
    fn get(&self, key: &[u8]) -> Option<Option<UserValue>> {
        let held = self.flushed.iter().chain(&self.flushing).chain(&self.frozen).rev();
        std::iter::once(&self.active).chain(held.map(|map| &**map)).find_map(|map| map.get(key).cloned())
    }

    fn is_flushed(&self) -> bool {
        self.active.is_empty() && self.frozen.is_empty()
    }

    /// Shields what is there from later commits. Small maps are joined into one, since a get looks through
    /// all.
    fn freeze(&mut self) {
        if self.active.is_empty() {
            return;
        }
        let mut newest = Arc::new(std::mem::take(&mut self.active));
        if let Some(older) = self.frozen.pop_if(|older| older.len() + newest.len() <= MOVED_ROWS_MAX) {
            let replaced: usize = newest.keys().filter_map(|key| older.get(key)).map(bytes_beside_key).sum();
            self.active_bytes = self.active_bytes.saturating_sub(replaced);
            newest = joined(older, &newest);
        }
        self.frozen.push(newest);
    }

    /// Takes out what was flushed before these additional bytes, and returns whether it may stay in memory
    /// next to them.
    fn take_flushed(&mut self, more_bytes: usize) -> (Option<Arc<Map>>, bool) {
        let bytes = self.flushed_bytes + more_bytes;
        let may_stay = bytes <= FLUSH_BYTES;
        self.flushed_bytes = if may_stay { bytes } else { more_bytes };
        (self.flushed.take(), may_stay)
    }
}

fn bytes_beside_key(value: &Option<UserValue>) -> usize {
    ROW_BYTES + value.as_ref().map_or(0, |value| value.len())
}

fn joined(older: Arc<Map>, newer: &Map) -> Arc<Map> {
    let mut all = Arc::unwrap_or_clone(older);
    all.extend(newer.iter().map(|(key, value)| (key.clone(), value.clone())));
    Arc::new(all)
}

struct Shared {
    inner: Arc<dyn StateDatabase>,
    pending: Mutex<Pending>,
    /// Held while flushing: one flush at a time, in order.
    flush: Mutex<()>,
    /// Wakes the flusher: enough has gathered, or the store closes.
    work: Condvar,
    /// Wakes the committers: a flush has begun, or ended.
    room: Condvar,
    /// Notified if a flush fails: there will be no other.
    failure: Arc<FirstFailure>,
}

impl Shared {
    /// Returns once everything committed before the call is in the database, though perhaps not durable there
    /// yet.
    fn flush(&self) -> io::Result<()> {
        let _one_at_a_time = self.flush.lock();
        self.flush_alone()
    }

    /// A view of the database once it has everything; `None` if [`Shared::flush`] would wait for the
    /// database.
    fn flushed_view(&self) -> io::Result<Option<Box<dyn StateView>>> {
        let pause = Duration::from_millis(BEHIND_INTERVAL_MS);
        let _one_at_a_time = loop {
            if self.inner.would_wait() {
                return Ok(None);
            }
            if let Some(lock) = self.flush.try_lock_for(pause) {
                break lock;
            }
        };
        if self.inner.would_wait() {
            return Ok(None);
        }
        self.flush_alone()?;
        self.inner.view().map(Some)
    }

    /// The caller holds the `flush` lock.
    fn flush_alone(&self) -> io::Result<()> {
        let (taken, bytes) = {
            let mut pending = self.pending.lock();
            pending.check()?;
            if pending.is_flushed() {
                return Ok(());
            }
            let bytes = std::mem::take(&mut pending.active_bytes);
            // As many rows will gather again: growing the map step by step would move them all several times.
            let next =
                Map::with_capacity_and_hasher(pending.active.len(), foldhash::fast::RandomState::default());
            let newest = Arc::new(std::mem::replace(&mut pending.active, next));
            pending.flushing = std::mem::take(&mut pending.frozen);
            pending.flushing.push(newest);
            (pending.flushing.clone(), bytes)
        };
        // Commits have room again, however long this flush takes.
        self.room.notify_all();
        let taken = taken.into_iter().reduce(|older, newer| joined(older, &newer)).unwrap_or_default();
        let began = std::time::Instant::now();
        let mut rows: Vec<_> = taken.iter().map(|(key, value)| (key.clone(), value.clone())).collect();
        rows.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        let committed = self.inner.commit(Rows(rows), false);
        histogram!(STATE_FLUSH_SECONDS).record(began.elapsed().as_secs_f64());
        if let Err(error) = &committed {
            // First, so that nobody sees an apply fail without the reason.
            self.failure.unwritten(error);
        }
        match &committed {
            Ok(()) => self.keep(taken, bytes),
            Err(error) => self.pending.lock().failure = Some((error.kind(), error.to_string())),
        }
        self.room.notify_all();
        committed
    }

    /// Keeps rows that have reached the database in memory for readers, along with earlier ones if that is
    /// not too much.
    fn keep(&self, flushed: Arc<Map>, bytes: usize) {
        let (earlier, may_stay) = self.pending.lock().take_flushed(bytes);
        // Joined, or freed, outside the lock: meanwhile the database answers for these rows.
        let kept = match earlier.filter(|_| may_stay).and_then(Arc::into_inner) {
            Some(mut kept) => {
                kept.extend(flushed.iter().map(|(key, value)| (key.clone(), value.clone())));
                Arc::new(kept)
            }
            None => flushed,
        };
        let flushing = {
            let mut pending = self.pending.lock();
            pending.flushed = Some(kept);
            std::mem::take(&mut pending.flushing)
        };
        // Outside the lock again: freeing many rows takes a moment.
        drop(flushing);
    }

    /// The database, overlaid with what is only in memory.
    fn overlaid_view(&self) -> io::Result<Box<dyn StateView>> {
        let mut pending = self.pending.lock();
        pending.check()?;
        // Taken under the lock, so that it holds nothing committed later.
        let below = self.inner.view()?;
        let above = pending.above.upgrade().unwrap_or_else(|| {
            pending.freeze();
            let maps: Vec<_> = pending.flushing.iter().chain(&pending.frozen).cloned().collect();
            let rows = move || {
                let rows = maps.iter().flat_map(|map| map.iter());
                rows.map(|(key, value)| (key.clone(), value.clone())).collect()
            };
            Arc::new(LazyLock::new(Box::new(rows)))
        });
        pending.above = Arc::downgrade(&above);
        Ok(Box::new(OverlaidView { below, above }))
    }

    fn run_flusher(&self) {
        background_priority::lower_this_thread();
        loop {
            let mut pending = self.pending.lock();
            if pending.failure.is_some() || (pending.closing && pending.is_flushed()) {
                return;
            }
            if !pending.closing && pending.active_bytes < FLUSH_BYTES {
                self.work.wait_for(&mut pending, Duration::from_millis(FLUSH_AGE_MS_MAX));
            }
            let unflushed = pending.active_bytes as u64;
            drop(pending);
            gauge!(STATE_UNSAVED_BYTES).set((unflushed + self.inner.unsaved_bytes()) as f64);
            if let Err(error) = self.flush() {
                tracing::error!(%error, "the state database takes no more writes; restart the broker");
            }
        }
    }
}

/// Rows laid over a view: they replace and remove what is in it.
struct OverlaidView {
    below: Box<dyn StateView>,
    above: Arc<Above>,
}

impl StateView for OverlaidView {
    fn range(&self, from: &[u8], to: &[u8]) -> RowIter {
        self.lay_over(self.below.range(from, to), from, to)
    }

    fn get(&self, key: &[u8]) -> io::Result<Option<UserValue>> {
        self.above.get(key).map_or_else(|| self.below.get(key), |value| Ok(value.clone()))
    }

    fn keys(&self, from: &[u8], to: &[u8]) -> KeyIter {
        let below = self.below.keys(from, to).map(|key| key.map(|key| (key, UserValue::empty())));
        Box::new(self.lay_over(Box::new(below), from, to).map(|row| row.map(|(key, _)| key)))
    }
}

impl OverlaidView {
    fn lay_over(&self, below: RowIter, from: &[u8], to: &[u8]) -> RowIter {
        let mut below = below.peekable();
        if from >= to {
            return Box::new(below);
        }
        let range = (Bound::Included(from), Bound::Excluded(to));
        let above = self.above.range::<[u8], _>(range);
        let above: Vec<_> = above.map(|(key, value)| (key.clone(), value.clone())).collect();
        let mut above = above.into_iter().peekable();
        Box::new(std::iter::from_fn(move || {
            loop {
                match (above.peek(), below.peek()) {
                    (None, _) | (_, Some(Err(_))) => return below.next(),
                    (Some((over, _)), Some(Ok((under, _)))) if over > under => return below.next(),
                    (Some((over, _)), Some(Ok((under, _)))) if over == under => drop(below.next()),
                    _ => {}
                }
                if let Some((key, Some(value))) = above.next() {
                    return Some(Ok((key, value)));
                }
            }
        }))
    }
}

/// A database with memory in front of it. Dropping it flushes.
pub(crate) struct WriteBehind {
    shared: Arc<Shared>,
    /// `None` in a simulation, where a commit that exceeds the limit flushes by itself.
    flusher: Option<JoinHandle<()>>,
}

impl WriteBehind {
    /// `failure` is told why the database takes no more writes.
    pub(crate) fn start(
        inner: Arc<dyn StateDatabase>,
        offload: Offload,
        failure: Arc<FirstFailure>,
    ) -> io::Result<Self> {
        let shared = Arc::new(Shared {
            inner,
            pending: Mutex::default(),
            flush: Mutex::default(),
            work: Condvar::new(),
            room: Condvar::new(),
            failure,
        });
        let flusher = match offload {
            Offload::Threads => {
                let shared = shared.clone();
                let run = move || shared.run_flusher();
                Some(std::thread::Builder::new().name("state-flusher".into()).spawn(run)?)
            }
            Offload::InPlace => None,
        };
        Ok(Self { shared, flusher })
    }

    fn merge(&self, mut pending: MutexGuard<'_, Pending>, rows: Rows) -> io::Result<()> {
        pending.check()?;
        pending.merge(rows);
        let is_much = pending.active_bytes >= FLUSH_BYTES;
        drop(pending);
        match (is_much, &self.flusher) {
            (false, _) => Ok(()),
            (true, Some(_)) => {
                self.shared.work.notify_one();
                Ok(())
            }
            (true, None) => self.shared.flush(),
        }
    }
}

impl Drop for WriteBehind {
    fn drop(&mut self) {
        self.shared.inner.stop_waiting();
        self.shared.pending.lock().closing = true;
        self.shared.work.notify_all();
        match self.flusher.take() {
            Some(flusher) => drop(flusher.join()),
            // Fails if the simulated machine has crashed since; then there is nothing to keep.
            None => drop(self.shared.flush()),
        }
    }
}

impl StateDatabase for WriteBehind {
    fn get(&self, key: &[u8]) -> io::Result<Option<UserValue>> {
        let held = self.shared.pending.lock().get(key);
        match held {
            Some(value) => Ok(value),
            // Whatever has left memory meanwhile is in the database.
            None => self.shared.inner.get(key),
        }
    }

    fn is_at_hand(&self, key: &[u8]) -> bool {
        self.shared.pending.lock().get(key).is_some()
    }

    fn has_memory(&self) -> bool {
        !self.shared.pending.lock().is_full()
    }

    fn view(&self) -> io::Result<Box<dyn StateView>> {
        self.shared.flushed_view()?.map_or_else(|| self.shared.overlaid_view(), Ok)
    }

    fn earlier_view(&self) -> io::Result<Box<dyn StateView>> {
        self.shared.inner.view()
    }

    fn commit(&self, rows: Rows, sync: bool) -> io::Result<()> {
        let mut pending = self.shared.pending.lock();
        while self.flusher.is_some() && pending.is_full() {
            pending.check()?;
            self.shared.room.wait(&mut pending);
        }
        self.merge(pending, rows)?;
        if sync { self.persist() } else { Ok(()) }
    }

    fn commit_little(&self, rows: Rows) -> io::Result<()> {
        self.merge(self.shared.pending.lock(), rows)
    }

    fn persist(&self) -> io::Result<()> {
        self.shared.flush()?;
        self.shared.inner.persist()
    }

    fn persist_within(&self, patience: Duration) -> io::Result<()> {
        self.shared.flush()?;
        self.shared.inner.persist_within(patience)
    }

    fn check(&self) -> io::Result<()> {
        self.shared.inner.check().inspect_err(|error| self.shared.failure.unwritten(error))
    }

    fn check_that_it_merges(&self) -> io::Result<()> {
        self.shared.inner.check_that_it_merges()
    }

    fn lent_bytes(&self) -> u64 {
        self.shared.inner.lent_bytes()
    }

    fn stop_waiting(&self) {
        self.shared.inner.stop_waiting();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicBool;
    use std::sync::atomic::Ordering::Relaxed;

    use super::*;
    use crate::tables::simulated_state::{SimulatedDatabase, SimulatedState};

    fn database(disk: &SimulatedState, offload: Offload) -> WriteBehind {
        WriteBehind::start(Arc::new(disk.open()), offload, Arc::default()).unwrap()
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
    fn the_newest_row_is_read_wherever_it_is() {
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
    fn what_was_flushed_lately_is_at_hand_until_it_is_too_much() {
        let disk = SimulatedState::new();
        let database = database(&disk, Offload::InPlace);
        let flush = |key: &str, bytes: usize| {
            database.commit(rows(&[(key, Some(&"v".repeat(bytes)))]), false).unwrap();
            database.persist().unwrap();
        };
        flush("a", 1);
        flush("b", 1);
        flush("a", 2);
        assert!(database.is_at_hand(b"a") && database.is_at_hand(b"b") && !database.is_at_hand(b"c"));
        assert_eq!(get(&database, "a").as_deref(), Some("vv"));
        flush("c", FLUSH_BYTES / 2);
        assert!(database.is_at_hand(b"a") && database.is_at_hand(b"c"));
        flush("d", FLUSH_BYTES / 2);
        assert!(!database.is_at_hand(b"a") && !database.is_at_hand(b"c") && database.is_at_hand(b"d"));
        assert_eq!(get(&database, "a").as_deref(), Some("vv"), "the database has it");
    }

    #[test]
    fn who_ends_the_stay_of_flushed_rows_in_memory_can_free_them_without_the_lock() {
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
    fn a_view_holds_every_commit_before_it_and_none_after() {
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
    fn a_crash_leaves_whole_commits_and_all_that_was_persisted() {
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
    fn dropping_it_hands_everything_over() {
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
    fn who_waits_for_memory_goes_on_when_a_flush_begins() {
        let disk = SimulatedState::new();
        let (database, _) = over_one_behind(&disk);
        let begins_late = database.shared.flush.lock();
        let value = "v".repeat(FLUSH_BYTES / 2);
        for key in ["a", "b", "c"] {
            assert!(database.has_memory());
            database.commit(rows(&[(key, Some(&value))]), false).unwrap();
        }
        assert!(!database.has_memory());
        // From a caller that had checked earlier.
        database.commit_little(rows(&[("d", Some("1"))])).unwrap();
        let mut pending = database.shared.pending.lock();
        drop(begins_late);
        let waited = database.shared.room.wait_for(&mut pending, Duration::from_secs(20));
        assert!(!waited.timed_out() && !pending.is_full());
    }

    #[test]
    fn more_than_memory_may_hold_is_flushed_while_commits_go_on() {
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

    /// A database that accepts no commit while it is behind.
    struct Behind {
        database: SimulatedDatabase,
        is_behind: Arc<AtomicBool>,
    }

    impl StateDatabase for Behind {
        fn get(&self, key: &[u8]) -> io::Result<Option<UserValue>> {
            self.database.get(key)
        }

        fn would_wait(&self) -> bool {
            self.is_behind.load(Relaxed)
        }

        fn view(&self) -> io::Result<Box<dyn StateView>> {
            self.database.view()
        }

        fn commit(&self, rows: Rows, sync: bool) -> io::Result<()> {
            while self.would_wait() {
                std::thread::yield_now();
            }
            self.database.commit(rows, sync)
        }

        fn persist(&self) -> io::Result<()> {
            self.database.persist()
        }

        fn stop_waiting(&self) {
            self.is_behind.store(false, Relaxed);
        }
    }

    /// A write-behind layer over a database that has fallen behind after `a`, `b` and `d` were written.
    fn over_one_behind(disk: &SimulatedState) -> (WriteBehind, Arc<AtomicBool>) {
        let is_behind = Arc::new(AtomicBool::new(false));
        let behind = Behind { database: disk.open(), is_behind: is_behind.clone() };
        let database = WriteBehind::start(Arc::new(behind), Offload::Threads, Arc::default()).unwrap();
        database.commit(rows(&[("a", Some("1")), ("b", Some("1")), ("d", Some("1"))]), true).unwrap();
        is_behind.store(true, Relaxed);
        (database, is_behind)
    }

    #[test]
    fn while_the_database_is_behind_flushes_wait_and_views_lay_memory_over_it() {
        let disk = SimulatedState::new();
        let (database, is_behind) = over_one_behind(&disk);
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
            is_behind.store(false, Relaxed);
            persisting.join().unwrap().unwrap();
        });
        assert_eq!(all(&*database.view().unwrap()), ["a", "d", "e"]);
        assert_eq!(all(&*disk.open().view().unwrap()), ["a", "d", "e"]);
    }

    #[test]
    fn views_leave_memory_as_it_is_for_others() {
        let disk = SimulatedState::new();
        let (database, is_behind) = over_one_behind(&disk);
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
            let row =
                |row: io::Result<(UserKey, UserValue)>| row.map(|(key, value)| (text(&key), text(&value)));
            view.range(b"", b"~")
                .map(|one| row(one).unwrap())
                .map(|(key, n)| (key, n.parse().unwrap()))
                .collect()
        };
        assert!(views.iter().all(|(view, expected)| read(&**view) == *expected));
        assert!(expected.iter().all(|(key, number)| get(&database, key) == Some(number.to_string())));
        is_behind.store(false, Relaxed);
        database.persist().unwrap();
        assert_eq!(read(&*disk.open().view().unwrap()), expected);
    }

    #[test]
    fn who_stops_waits_for_no_database_that_is_behind() {
        let disk = SimulatedState::new();
        let (database, _) = over_one_behind(&disk);
        database.commit(rows(&[("c", Some("2"))]), false).unwrap();
        drop(database);
        assert_eq!(all(&*disk.open().view().unwrap()), ["a", "b", "c", "d"]);
    }

    #[test]
    fn a_flush_that_fails_is_told() {
        let disk = SimulatedState::new();
        let failure = Arc::<FirstFailure>::default();
        let database = WriteBehind::start(Arc::new(disk.open()), Offload::Threads, failure.clone()).unwrap();
        disk.crash(0);
        database.commit(rows(&[("a", Some("1"))]), false).unwrap();
        assert!(database.persist().is_err());
        assert!(failure.known.borrow().is_some());
    }
}
