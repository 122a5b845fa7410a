//! The owner's journal writes and heartbeats. One task does all of them, so they keep their order.
//!
//! Every write also changes the active run's record, at the version that this gateway wrote last. That fences
//! a replaced owner: its next write fails, and it stops. Entries are batched, and stored under the beat of
//! their write. Beats keep growing from owner to owner.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use super::model::{ActiveRun, RunHead, Transition};
use super::store::{RunStore, cancel_key, change_active, end_active, head_key, journal_key};
use crate::clock::ticker;
use crate::system_store::{Expect, SystemStoreError, Versioned};

/// The longest time between two writes of an owner.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(200);
/// An owner that has written within this time cannot have been replaced. Shorter than the takeover's timeout.
const OWNERSHIP_LEASE: Duration = HEARTBEAT_INTERVAL.saturating_mul(3);
/// Entries that may wait to be written; also the most that one write holds.
const QUEUE_ENTRIES_MAX: usize = 256;
/// How long to batch entries after a write. Each write costs every replica an fsync, and partitions are
/// journalled well before their turn.
const BATCH_DELAY: Duration = Duration::from_millis(60);
/// The wait before a failed write is retried.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// After this long without a successful write, the owner gives up. Any gateway can then take over, this one
/// included.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

enum Entry {
    Transition(Transition, Option<oneshot::Sender<()>>),
    /// Only a heartbeat.
    Flush(oneshot::Sender<()>),
    /// The run has ended. An abandoned run has no head.
    Finish(Option<Box<RunHead>>, oneshot::Sender<()>),
    /// Another gateway should take over.
    Release(oneshot::Sender<()>),
}

impl Entry {
    /// Whether the whole run waits for it, so that it should not be delayed for batching.
    fn is_urgent(&self) -> bool {
        !matches!(self, Self::Transition(..))
    }
}

/// A handle to a run's journal. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Journal {
    entries: mpsc::Sender<Entry>,
    /// Cancelled once the run has to stop.
    pub(crate) cancelled: CancellationToken,
    /// Cancelled once the writer has exited: the run was finished, released or lost.
    pub(crate) closed: CancellationToken,
    /// When the last write that succeeded began.
    written_at: Arc<Mutex<Option<Instant>>>,
}

/// This gateway no longer owns the run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("another gateway has taken the run over")]
pub(crate) struct OwnershipLost;

impl Journal {
    /// Starts the writer and its heartbeats. They end when the last handle is dropped.
    pub(crate) fn start(store: RunStore, active: Versioned<ActiveRun>) -> Self {
        let (entries, waiting) = mpsc::channel(QUEUE_ENTRIES_MAX);
        let (cancelled, closed, written_at) = Default::default();
        let journal = Self { entries, cancelled, closed, written_at };
        if active.value.cancel_requested {
            journal.cancelled.cancel();
        }
        let Journal { cancelled, closed, written_at, .. } = journal.clone();
        let Versioned { value: active, version } = active;
        tokio::spawn(Writer { store, active, version, cancelled, closed, written_at }.run(waiting));
        journal
    }

    /// Writes an entry, and returns once it is durable.
    pub(crate) async fn write(&self, transition: Transition) -> Result<(), OwnershipLost> {
        self.written(|done| Entry::Transition(transition, Some(done))).await
    }

    /// Queues an entry. It becomes durable before any later one.
    pub(crate) async fn enqueue(&self, transition: Transition) -> Result<(), OwnershipLost> {
        self.entries.send(Entry::Transition(transition, None)).await.map_err(|_| OwnershipLost)
    }

    /// Writes a heartbeat, and returns once it and all earlier entries are durable.
    pub(crate) async fn flush(&self) -> Result<(), OwnershipLost> {
        self.written(Entry::Flush).await
    }

    /// Ends the run, durably.
    pub(crate) async fn finish(&self, head: RunHead) -> Result<(), OwnershipLost> {
        assert!(head.finished_at.is_some() && head.result.is_some(), "a finished run has a result");
        self.written(|done| Entry::Finish(Some(Box::new(head)), done)).await
    }

    /// Ends a run that no gateway can execute, durably.
    pub(crate) async fn abandon(&self) -> Result<(), OwnershipLost> {
        self.written(|done| Entry::Finish(None, done)).await
    }

    /// Releases the run to another gateway.
    pub(crate) async fn release(&self) -> Result<(), OwnershipLost> {
        self.written(Entry::Release).await
    }

    /// Returns once this gateway certainly owns the run: at once within the lease, otherwise after a write. A
    /// gateway that slept may have been replaced. Then this never returns, and the executor is dropped.
    pub(crate) async fn confirm_ownership(&self) {
        let is_owned = self.written_at.lock().is_some_and(|at| at.elapsed() < OWNERSHIP_LEASE);
        if !is_owned && self.flush().await.is_err() {
            std::future::pending().await
        }
    }

    async fn written(&self, entry: impl FnOnce(oneshot::Sender<()>) -> Entry) -> Result<(), OwnershipLost> {
        let (done, is_done) = oneshot::channel();
        self.entries.send(entry(done)).await.map_err(|_| OwnershipLost)?;
        is_done.await.map_err(|_| OwnershipLost)
    }
}

struct Writer {
    store: RunStore,
    active: ActiveRun,
    version: u64,
    cancelled: CancellationToken,
    closed: CancellationToken,
    written_at: Arc<Mutex<Option<Instant>>>,
}

impl Writer {
    async fn run(mut self, mut waiting: mpsc::Receiver<Entry>) {
        // A caller that waits for a write that never comes sees its sender dropped.
        let _close_on_exit = self.closed.clone().drop_guard();
        let mut heartbeat = ticker(HEARTBEAT_INTERVAL);
        let mut entries = Vec::new();
        let mut batch_deadline = Instant::now();
        loop {
            let capacity = QUEUE_ENTRIES_MAX - entries.len();
            tokio::select! {
                biased;
                received = waiting.recv_many(&mut entries, capacity), if capacity > 0 => {
                    if received == 0 {
                        return;
                    }
                    if Instant::now() < batch_deadline && !entries.iter().any(Entry::is_urgent) {
                        continue;
                    }
                }
                () = sleep_until(batch_deadline), if !entries.is_empty() => {}
                _ = heartbeat.tick() => {}
            }
            match self.write(std::mem::take(&mut entries)).await {
                Ok(true) => {
                    heartbeat.reset();
                    batch_deadline = Instant::now() + BATCH_DELAY;
                }
                Ok(false) => return,
                Err(error) => {
                    tracing::warn!(run = self.active.id, "this gateway gives up the rebalance: {error}");
                    return;
                }
            }
        }
    }

    /// Returns whether this gateway still executes the run.
    async fn write(&mut self, entries: Vec<Entry>) -> Result<bool, WriteError> {
        let mut transitions = Vec::new();
        let mut waiting = Vec::new();
        let mut head = None;
        let (mut finish, mut release) = (false, false);
        for entry in entries {
            match entry {
                Entry::Transition(transition, done) => {
                    transitions.push(transition);
                    waiting.extend(done);
                }
                Entry::Flush(done) => waiting.push(done),
                Entry::Finish(last_head, done) => {
                    (finish, head) = (true, last_head);
                    waiting.push(done);
                }
                Entry::Release(done) => {
                    release = true;
                    waiting.push(done);
                }
            }
        }
        let next = ActiveRun {
            beat: self.active.beat + 1,
            owner: if release { String::new() } else { self.active.owner.clone() },
            ..self.active.clone()
        };
        let began = Instant::now();
        self.commit(next, &transitions, finish, head.as_deref()).await?;
        *self.written_at.lock() = Some(began);
        for done in waiting {
            // The caller that waited may be gone.
            let _ = done.send(());
        }
        Ok(!(finish || release))
    }

    async fn commit(
        &mut self,
        mut next: ActiveRun,
        transitions: &[Transition],
        finish: bool,
        head: Option<&RunHead>,
    ) -> Result<(), WriteError> {
        assert!(next.id == self.active.id && next.beat > self.active.beat, "journal keys are never reused");
        let since = Instant::now();
        loop {
            let mut batch =
                if finish { end_active(next.id, self.version)? } else { change_active(&next, self.version)? };
            if !next.cancel_requested {
                batch.require_absent(&cancel_key(next.id));
            }
            if !transitions.is_empty() {
                batch.put(&journal_key(next.id, next.beat), &transitions, Expect::Anything)?;
            }
            if let Some(head) = head {
                let head = RunHead { cancel_requested: self.cancelled.is_cancelled(), ..head.clone() };
                batch.put(&head_key(next.id), &head, Expect::Anything)?;
            }
            match self.store.store.commit(batch).await {
                Ok(version) => {
                    self.version = version;
                    self.active = next;
                    return Ok(());
                }
                Err(SystemStoreError::Conflict { .. }) => {}
                Err(error) if since.elapsed() >= WRITE_TIMEOUT => return Err(error.into()),
                Err(error) => {
                    tracing::warn!(
                        run = next.id,
                        "could not write the rebalance's journal; retrying: {error}"
                    );
                    sleep(RETRY_INTERVAL).await;
                    continue;
                }
            }
            if self.resolve_conflict(&mut next, finish).await? {
                return Ok(());
            }
        }
    }

    /// After a conflict, returns whether the write took effect anyway. If the cause was the cancel marker,
    /// this cancels the run.
    async fn resolve_conflict(&mut self, next: &mut ActiveRun, finishing: bool) -> Result<bool, WriteError> {
        let stored = self.store.active().await?;
        match stored {
            Some(mut stored) if stored.value.id == next.id && stored.value.owner == self.active.owner => {
                stored.value.cancel_requested |= self.store.is_cancel_requested(next.id).await?;
                if stored.value.cancel_requested {
                    self.cancelled.cancel();
                    self.active.cancel_requested = true;
                    next.cancel_requested = true;
                }
                self.version = stored.version;
                let done = !finishing && stored.value.beat == next.beat;
                if done {
                    self.active = stored.value;
                }
                Ok(done)
            }
            Some(stored)
                if stored.value.id == next.id && next.owner.is_empty() && stored.value.owner.is_empty() =>
            {
                Ok(true)
            }
            stored if finishing && stored.as_ref().is_none_or(|stored| stored.value.id != next.id) => {
                Ok(true)
            }
            _ => Err(WriteError::OwnershipLost(OwnershipLost)),
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum WriteError {
    #[error(transparent)]
    OwnershipLost(#[from] OwnershipLost),
    #[error(transparent)]
    Store(#[from] SystemStoreError),
}
