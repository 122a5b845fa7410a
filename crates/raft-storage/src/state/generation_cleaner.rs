//! Drops generations that are not live, in the background: first the tables that hold only their records,
//! then the remaining keys, a few at a time.
//!
//! A generation gets a `g` row before its first key is written, loses it when it goes live, and gets it again
//! when the next one goes live. So any generation with a `g` row when the store opens was abandoned, and is
//! dropped then.
//!
//! A broker that has installed snapshots drops all that it had before, which may be millions of keys. Nothing
//! waits for that, so the thread pauses after each batch.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::layout::{Kind, Scope};
use crate::background_priority::pause_after;
use crate::lsm::database::{KeyIter, Rows, StateDatabase};
use crate::offload::Offload;

/// Generations that may wait to be dropped; any others wait for the next start.
const QUEUE_MAX: usize = 4096;
/// Keys in one deleting batch: few, so that apply batches do not wait for it.
const BATCH_KEYS_MAX: usize = 512;
/// Batches of keys from one view. Each view forces memory to be written to the database first, and holds
/// files that nobody else needs any more.
const VIEW_BATCHES_MAX: usize = 32;
/// Leaves the thread a tenth of a core. Its priority stays normal, because it takes the lock that applies do.
const PAUSES_PER_BATCH: usize = 3;

pub(crate) struct GenerationCleaner {
    queue: Option<SyncSender<Scope>>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
    /// Set in a simulation, where generations are small: each is dropped in one step.
    in_place: Option<Arc<dyn StateDatabase>>,
}

impl GenerationCleaner {
    pub(crate) fn start(database: Arc<dyn StateDatabase>, offload: Offload) -> io::Result<Self> {
        let (queue, scopes) = sync_channel(QUEUE_MAX);
        let stop = Arc::new(AtomicBool::new(false));
        if offload == Offload::InPlace {
            return Ok(Self { queue: None, stop, thread: None, in_place: Some(database) });
        }
        let thread = std::thread::Builder::new().name("state-cleaner".into()).spawn({
            let stop = Arc::clone(&stop);
            move || run(&*database, &scopes, &stop)
        })?;
        Ok(Self { queue: Some(queue), stop, thread: Some(thread), in_place: None })
    }

    /// Queues a generation that has its `g` row.
    pub(crate) fn drop_later(&self, scope: Scope) {
        if let Some(database) = &self.in_place {
            let delay = database.cleanup_delay();
            if delay.is_zero() {
                return try_drop(&**database, scope, &self.stop, |_| ());
            }
            let (database, stop) = (Arc::downgrade(database), Arc::clone(&self.stop));
            // There is no runtime while a simulated machine is torn down; the next start drops it then.
            let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
            runtime.spawn(async move {
                tokio::time::sleep(delay).await;
                if let Some(database) = database.upgrade() {
                    try_drop(&*database, scope, &stop, |_| ());
                }
            });
        }
        if let Some(queue) = &self.queue
            && queue.try_send(scope).is_err()
        {
            tracing::warn!(
                ?scope,
                "too many generations wait to be dropped; this one is dropped at the next start"
            );
        }
    }
}

impl Drop for GenerationCleaner {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        self.queue = None;
        if let Some(thread) = self.thread.take() {
            // A panic there was reported by the panic hook; whatever is left is dropped at the next start.
            let _ = thread.join();
        }
    }
}

fn run(database: &dyn StateDatabase, scopes: &Receiver<Scope>, stop: &AtomicBool) {
    while let Ok(scope) = scopes.recv() {
        if stop.load(Ordering::Relaxed) {
            return;
        }
        try_drop(database, scope, stop, |worked| (0..PAUSES_PER_BATCH).for_each(|_| pause_after(worked)));
    }
}

/// `pause` is called with the duration of each batch.
fn try_drop(database: &dyn StateDatabase, scope: Scope, stop: &AtomicBool, pause: fn(Duration)) {
    if let Err(error) = drop_generation(database, scope, stop, pause) {
        tracing::warn!(?scope, %error, "could not drop a generation; tried again at the next start");
    }
}

fn drop_generation(
    database: &dyn StateDatabase,
    scope: Scope,
    stop: &AtomicBool,
    pause: fn(Duration),
) -> io::Result<()> {
    let records = scope.prefix(Kind::Record).into()..scope.end(Kind::Record).into();
    if database.can_drop_tables(&records) {
        // Otherwise a crash could leave the generation live without its records.
        database.persist()?;
        database.drop_tables(records, stop);
    }
    for kind in [
        Kind::Record,
        Kind::Responses,
        Kind::Change,
        Kind::Fence,
        Kind::Deadline,
        Kind::Renewal,
        Kind::Routing,
    ] {
        let mut from = scope.prefix(kind).to_vec();
        let mut keys: KeyIter = Box::new(std::iter::empty());
        for batch in 0.. {
            if stop.load(Ordering::Relaxed) {
                return Ok(());
            }
            let began = Instant::now();
            if batch % VIEW_BATCHES_MAX == 0 {
                // Continues after the last key instead of from the start, so as not to pass over the fresh
                // tombstones again.
                keys = database.view()?.keys(&from, &scope.end(kind));
            }
            let mut rows = Rows::default();
            for key in keys.by_ref().take(BATCH_KEYS_MAX) {
                rows.remove(key?);
            }
            let Some((last, _)) = rows.0.last() else { break };
            from = [&**last, &[0]].concat();
            database.commit_bulk(rows)?;
            pause(began.elapsed());
        }
    }
    let mut rows = Rows::default();
    rows.remove(scope.prefix(Kind::Garbage));
    database.commit(rows, false)
}

#[cfg(test)]
mod tests {
    use lsm_tree::AbstractTree;

    use super::*;
    use crate::StoreOptions;
    use crate::lsm::failure::tests::damage_blobs;
    use crate::lsm::tree_database::TreeDatabase;

    const OLD: Scope = Scope { partition: 1, generation: 1 };
    const LIVE: Scope = Scope { partition: 1, generation: 2 };

    /// Drops a generation that has a table of 1,000 records, in which a tombstone hides a row of a shared table.
    /// Returns how many keys had to be deleted one by one.
    fn tombstones_to_drop(value_bytes: usize) -> usize {
        let dir = tempfile::tempdir().unwrap();
        let database = TreeDatabase::open(dir.path(), &StoreOptions::default()).unwrap();
        let [mut shared, mut own, mut switch] = [(); 3].map(|()| Rows::default());
        shared.insert(OLD.number_key(Kind::Record, 0), []);
        shared.insert(LIVE.number_key(Kind::Record, 0), []);
        database.commit(shared, true).unwrap();
        own.remove(OLD.number_key(Kind::Record, 0));
        (1..=1_000).for_each(|number| own.insert(OLD.number_key(Kind::Record, number), vec![0; value_bytes]));
        database.commit(own, true).unwrap();
        switch.insert(OLD.prefix(Kind::Garbage), []);
        database.commit(switch, false).unwrap();
        let (earlier, files) = (database.view().unwrap(), database.tree().files());

        drop_generation(&database, OLD, &AtomicBool::new(false), |_| ()).unwrap();
        let tree = database.tree();
        let is_switch_durable = tree.active_memtable().iter().all(|row| row.is_tombstone());
        assert!(is_switch_durable || tree.files() == files);
        assert_eq!(earlier.range(b"r", b"s").flatten().count(), 1_001, "a snapshot that is being sent");
        let tombstones =
            tree.active_memtable().iter().filter(|row| row.key.user_key.starts_with(b"r")).count();
        drop((earlier, database));

        let database = TreeDatabase::open(dir.path(), &StoreOptions::default()).unwrap();
        let keys = database.view().unwrap().keys(&[], &[0xff]).map(Result::unwrap);
        assert!(keys.eq([&LIVE.number_key(Kind::Record, 0)[..]]));
        tombstones
    }

    #[test]
    fn tables_are_dropped_whole_unless_they_have_blobs() {
        assert_eq!([100, 5_000].map(tombstones_to_drop), [1, 1_000]);
    }

    #[test]
    fn dropping_a_generation_reads_no_blobs() {
        let dir = tempfile::tempdir().unwrap();
        let database = TreeDatabase::open(dir.path(), &StoreOptions::default()).unwrap();
        let (scope, other) = (OLD, LIVE);
        let mut rows = Rows::default();
        for number in 0..2 * (VIEW_BATCHES_MAX * BATCH_KEYS_MAX) as u64 {
            rows.insert(scope.number_key(Kind::Record, number), []);
        }
        for scope in [scope, other] {
            rows.insert(scope.prefix(Kind::Garbage), []);
            rows.insert(scope.number_key(Kind::Change, 1), format!("damaged{}", "x".repeat(5_000)));
        }
        database.commit(rows, false).unwrap();
        database.persist().unwrap();
        assert_eq!(damage_blobs(database.tree().path(), "damaged"), 2);

        drop_generation(&database, scope, &AtomicBool::new(false), |_| ()).unwrap();
        let keys = database.view().unwrap().keys(&[], &[0xff]).map(Result::unwrap);
        let left = [&other.number_key(Kind::Change, 1)[..], &other.prefix(Kind::Garbage)];
        assert!(keys.eq(left));
        assert!(database.failure.damage.borrow().is_none());
    }
}
