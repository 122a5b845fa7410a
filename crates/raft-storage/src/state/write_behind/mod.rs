//! Keeps the latest commits in memory and hands them to the database later, many at a time.
//!
//! Nothing needs a commit to be in the database at once: after a crash, the WAL replays whatever is missing
//! there, and it is not purged before [`StateDatabase::persist`] has returned. So a commit is a few
//! insertions into a hash table. Every [`FLUSH_BYTES`] or [`FLUSH_AGE_MS_MAX`] all of it goes to the database
//! as one commit, in key order, on a thread of its own. Applies do not wait for that, nor for what
//! the database does meanwhile (adding a table), unless it falls behind by as much again.
//!
//! ```text
//! commit ─► active ─► flushing ─► database
//!    get ◄─ active ◄─ flushing ◄─ recently flushed ◄─ recently read ◄─ database
//! ```
//!
//! # Order
//! A flush takes everything committed so far, and flushes follow one another. So the database always has
//! everything up to some earlier commit and nothing of later ones, as it would without this layer. A view is
//! made after a flush and holds everything.
//!
//! # Stalls
//! The database accepts no commit while it waits for tables to be written or compacted, which on a full disk
//! may take forever. Meanwhile commits accumulate up to the bound and then wait, views overlay memory on the
//! database, and only what must become durable waits. Nothing is lost if the broker stops then: the WAL has
//! it.
//!
//! A snapshot arrives faster than it is flushed. Its [bulk commits](StateDatabase::commit_bulk) wait at a
//! lower bound, so that applies do not wait with them.
//!
//! An overlaid view takes whole maps: `active` becomes `frozen`, and commits begin a new one. The rows are sorted
//! outside the lock, since runtime threads take that lock, too.
//!
//! # Costs
//! A row that is written again before the flush (a partition's own row, a row of responses, a hot record)
//! reaches the database once. With 256 clients and 12 partitions, inserting each batch into the database at
//! once and reading versions back from it took 40 % of a broker's CPU time.

mod overlay;
mod pending;
mod read_cache;
#[cfg(test)]
mod tests;

use std::io;
use std::ops::Range;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, LazyLock};
use std::thread::JoinHandle;
use std::time::Duration;

use metrics::{gauge, histogram};
use parking_lot::{Condvar, Mutex, MutexGuard};

use self::overlay::OverlaidView;
use self::pending::{FLUSH_BYTES, Map, Pending, joined};
use self::read_cache::ReadCache;
use crate::lsm::database::{Rows, StateDatabase, StateView, UserKey, UserValue};
use crate::lsm::failure::FailureReporter;
use crate::metric_definitions::{STATE_FLUSH_SECONDS, STATE_UNSAVED_BYTES};
use crate::offload::Offload;
use crate::{Backlog, background_priority};

/// Nothing waits longer, so that [earlier views](StateDatabase::earlier_view) are not far behind.
const FLUSH_AGE_MS_MAX: u64 = 1_000;
/// How often to check whether the database has stalled.
const STALL_POLL_MS: u64 = 50;

struct Shared {
    inner: Arc<dyn StateDatabase>,
    pending: Mutex<Pending>,
    /// Held while flushing: one flush at a time, in order.
    flush: Mutex<()>,
    /// Wakes the flusher: enough has accumulated, or the store closes.
    work: Condvar,
    /// Wakes the writers: a flush has begun, or ended.
    has_capacity: Condvar,
    /// Notified if a flush fails: there will be no other.
    failure: Arc<FailureReporter>,
}

impl Shared {
    /// Returns once everything committed before the call is in the database, though perhaps not durable there
    /// yet.
    fn flush(&self) -> io::Result<()> {
        let _one_at_a_time = self.flush.lock();
        self.flush_locked()
    }

    /// A view of the database once it has everything; `None` if [`Shared::flush`] would wait for the
    /// database.
    fn flushed_view(&self) -> io::Result<Option<Box<dyn StateView>>> {
        let pause = Duration::from_millis(STALL_POLL_MS);
        let _one_at_a_time = loop {
            if self.inner.would_stall() {
                return Ok(None);
            }
            if let Some(lock) = self.flush.try_lock_for(pause) {
                break lock;
            }
        };
        if self.inner.would_stall() {
            return Ok(None);
        }
        self.flush_locked()?;
        self.inner.view().map(Some)
    }

    /// The caller holds the `flush` lock.
    fn flush_locked(&self) -> io::Result<()> {
        let (taken, bytes) = {
            let mut pending = self.pending.lock();
            pending.check()?;
            if pending.is_flushed() {
                return Ok(());
            }
            debug_assert!(pending.flushing.is_empty(), "flushes must not overlap");
            let bytes = std::mem::take(&mut pending.active_bytes);
            // As many rows will accumulate again: growing the map step by step would move them all several
            // times.
            let next =
                Map::with_capacity_and_hasher(pending.active.len(), foldhash::fast::RandomState::default());
            let newest = Arc::new(std::mem::replace(&mut pending.active, next));
            pending.flushing = std::mem::take(&mut pending.frozen);
            pending.flushing.push(newest);
            (pending.flushing.clone(), bytes)
        };
        // Commits can continue, however long this flush takes.
        self.has_capacity.notify_all();
        let taken = taken.into_iter().reduce(|older, newer| joined(older, &newer)).unwrap_or_default();
        let began = std::time::Instant::now();
        let mut rows: Vec<_> = taken.iter().map(|(key, value)| (key.clone(), value.clone())).collect();
        rows.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        let committed = self.inner.commit(Rows(rows), false);
        histogram!(STATE_FLUSH_SECONDS).record(began.elapsed().as_secs_f64());
        if let Err(error) = &committed {
            // First, so that nobody sees an apply fail without the reason.
            self.failure.write_failed(error);
        }
        match &committed {
            Ok(()) => self.keep(taken, bytes),
            Err(error) => self.pending.lock().failure = Some((error.kind(), error.to_string())),
        }
        self.has_capacity.notify_all();
        committed
    }

    /// Keeps rows that have reached the database in memory for readers, along with earlier ones if that is
    /// not too much.
    fn keep(&self, flushed: Arc<Map>, bytes: usize) {
        let (earlier, may_stay) = self.pending.lock().take_flushed(bytes);
        // Joined, or freed, outside the lock: meanwhile the database serves these rows.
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
        // It keeps its priority, because applies and lists wait for it.
        background_priority::take_breaks();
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

/// A database with memory in front of it. Dropping it flushes.
pub(crate) struct WriteBehind {
    shared: Arc<Shared>,
    /// `None` in a simulation, where a commit that exceeds the limit flushes by itself.
    flusher: Option<JoinHandle<()>>,
    read_cache_bytes: u64,
}

impl WriteBehind {
    /// A failed flush is reported to `failure`.
    pub(crate) fn start(
        inner: Arc<dyn StateDatabase>,
        offload: Offload,
        read_cache_bytes: u64,
        failure: Arc<FailureReporter>,
    ) -> io::Result<Self> {
        let shared = Arc::new(Shared {
            inner,
            pending: Mutex::new(Pending::new(ReadCache::new(read_cache_bytes))),
            flush: Mutex::default(),
            work: Condvar::new(),
            has_capacity: Condvar::new(),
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
        Ok(Self { shared, flusher, read_cache_bytes })
    }

    fn wait_while(&self, is_full: fn(&Pending) -> bool) -> io::Result<MutexGuard<'_, Pending>> {
        let mut pending = self.shared.pending.lock();
        while self.flusher.is_some() && is_full(&pending) {
            pending.check()?;
            self.shared.has_capacity.wait(&mut pending);
        }
        Ok(pending)
    }

    fn insert(&self, mut pending: MutexGuard<'_, Pending>, rows: Rows) -> io::Result<()> {
        pending.check()?;
        pending.insert(rows);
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
        // Whatever has left memory meanwhile is in the database.
        held.or_else(|_| self.shared.inner.get(key))
    }

    fn get_and_cache(&self, key: &[u8]) -> io::Result<Option<UserValue>> {
        let held = self.shared.pending.lock().get(key);
        held.or_else(|miss| {
            let value = self.shared.inner.get(key)?;
            self.shared.pending.lock().cache(&miss, key, value.as_deref());
            Ok(value)
        })
    }

    fn is_cached(&self, key: &[u8]) -> bool {
        self.shared.pending.lock().get(key).is_ok()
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
        self.insert(self.wait_while(Pending::is_full)?, rows)?;
        if sync { self.persist() } else { Ok(()) }
    }

    fn commit_bulk(&self, rows: Rows) -> io::Result<()> {
        self.insert(self.wait_while(Pending::is_full_for_bulk)?, rows)
    }

    fn commit_without_waiting(&self, rows: Rows) -> io::Result<()> {
        self.insert(self.shared.pending.lock(), rows)
    }

    fn persist_within(&self, delay_max: Duration) -> io::Result<()> {
        self.shared.flush()?;
        self.shared.inner.persist_within(delay_max)
    }

    fn check(&self) -> io::Result<()> {
        self.shared.inner.check().inspect_err(|error| self.shared.failure.write_failed(error))
    }

    fn check_compactor(&self) -> io::Result<()> {
        self.shared.inner.check_compactor()
    }

    fn borrowed_bytes(&self) -> u64 {
        self.shared.inner.borrowed_bytes()
    }

    fn backlog(&self) -> Backlog {
        self.shared.inner.backlog()
    }

    fn set_live_bytes(&self, bytes: Option<u64>) {
        self.shared.inner.set_live_bytes(bytes);
    }

    fn cleanup_delay(&self) -> Duration {
        self.shared.inner.cleanup_delay()
    }

    fn can_drop_tables(&self, keys: &Range<UserKey>) -> bool {
        self.shared.inner.can_drop_tables(keys)
    }

    fn drop_tables(&self, keys: Range<UserKey>, stop: &AtomicBool) {
        self.shared.inner.drop_tables(keys, stop);
        let empty = ReadCache::new(self.read_cache_bytes);
        let outdated = self.shared.pending.lock().replace_cache(empty);
        drop(outdated);
    }

    fn stop_waiting(&self) {
        self.shared.inner.stop_waiting();
    }
}
