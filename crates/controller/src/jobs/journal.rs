//! The owner's journal writes and heartbeats. One task does all of them, so they keep their order.
//!
//! Every write also changes the active job's record, at the version that this gateway wrote last. That fences
//! a replaced owner: its next write fails, and it stops. Entries are batched, and stored under the beat of
//! their write. Beats keep growing from owner to owner.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use super::ledger::{ActiveJob, Ledger};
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

/// The summary of a job, which its last write stores.
pub(crate) trait Summary: Clone + Serialize + Send + Sync + 'static {
    /// What the job's journal records.
    type Transition: Serialize + Send + Sync + 'static;

    /// The summary as it is stored, now that it is final whether a cancellation was requested.
    fn sealed(self, cancel_requested: bool) -> Self;
}

enum Entry<H: Summary> {
    Transition(H::Transition),
    /// Only a heartbeat.
    Flush,
    /// The job has ended. An abandoned job has no head.
    Finish(Option<Box<H>>),
    /// Another gateway should take over.
    Release,
}

impl<H: Summary> Entry<H> {
    /// Whether the whole job waits for it, so that it should not be delayed for batching.
    fn is_urgent(&self) -> bool {
        !matches!(self, Self::Transition(..))
    }
}

/// An entry, and the caller that waits until it is durable.
type Queued<H> = (Entry<H>, Option<oneshot::Sender<()>>);

/// A handle to a job's journal. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Journal<H: Summary> {
    entries: mpsc::Sender<Queued<H>>,
    /// Cancelled once the job has to stop.
    pub(crate) cancelled: CancellationToken,
    /// Cancelled once the writer has exited: the job was finished, released or lost.
    pub(crate) closed: CancellationToken,
    /// When the last write that succeeded began.
    written_at: Arc<Mutex<Option<Instant>>>,
}

/// This gateway no longer owns the job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("another gateway has taken the job over")]
pub(crate) struct OwnershipLost;

impl<H: Summary> Journal<H> {
    /// Starts the writer and its heartbeats. They end when the last handle is dropped.
    pub(crate) fn start(ledger: Ledger, active: Versioned<ActiveJob>) -> Self {
        let (entries, waiting) = mpsc::channel(QUEUE_ENTRIES_MAX);
        let journal = Self {
            entries,
            cancelled: Default::default(),
            closed: Default::default(),
            written_at: Default::default(),
        };
        if active.value.cancel_requested {
            journal.cancelled.cancel();
        }
        let Journal { cancelled, closed, written_at, .. } = journal.clone();
        let Versioned { value: active, version } = active;
        tokio::spawn(Writer { ledger, active, version, cancelled, closed, written_at }.run(waiting));
        journal
    }

    /// Writes an entry, and returns once it is durable.
    pub(crate) async fn write(&self, transition: H::Transition) -> Result<(), OwnershipLost> {
        self.written(Entry::Transition(transition)).await
    }

    /// Queues an entry. It becomes durable before any later one.
    pub(crate) async fn enqueue(&self, transition: H::Transition) -> Result<(), OwnershipLost> {
        self.entries.send((Entry::Transition(transition), None)).await.map_err(|_| OwnershipLost)
    }

    /// Writes a heartbeat, and returns once it and all earlier entries are durable.
    pub(crate) async fn flush(&self) -> Result<(), OwnershipLost> {
        self.written(Entry::Flush).await
    }

    /// Ends the job, durably.
    pub(crate) async fn finish(&self, head: H) -> Result<(), OwnershipLost> {
        self.written(Entry::Finish(Some(Box::new(head)))).await
    }

    /// Ends a job that no gateway can execute, durably.
    pub(crate) async fn abandon(&self) -> Result<(), OwnershipLost> {
        self.written(Entry::Finish(None)).await
    }

    /// Releases the job to another gateway.
    pub(crate) async fn release(&self) -> Result<(), OwnershipLost> {
        self.written(Entry::Release).await
    }

    /// Returns once this gateway certainly owns the job: at once within the lease, otherwise after a write. A
    /// gateway that slept may have been replaced. Then this never returns, and the executor is dropped.
    pub(crate) async fn confirm_ownership(&self) {
        let is_owned = self.written_at.lock().is_some_and(|at| at.elapsed() < OWNERSHIP_LEASE);
        if !is_owned && self.flush().await.is_err() {
            std::future::pending().await
        }
    }

    async fn written(&self, entry: Entry<H>) -> Result<(), OwnershipLost> {
        let (done, is_done) = oneshot::channel();
        self.entries.send((entry, Some(done))).await.map_err(|_| OwnershipLost)?;
        is_done.await.map_err(|_| OwnershipLost)
    }
}

struct Writer {
    ledger: Ledger,
    active: ActiveJob,
    version: u64,
    cancelled: CancellationToken,
    closed: CancellationToken,
    written_at: Arc<Mutex<Option<Instant>>>,
}

impl Writer {
    async fn run<H: Summary>(mut self, mut waiting: mpsc::Receiver<Queued<H>>) {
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
                    if Instant::now() < batch_deadline && !entries.iter().any(|(entry, _)| entry.is_urgent()) {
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
                    let kind = self.ledger.kind;
                    tracing::warn!(run = self.active.id, "this gateway gives up the {kind}: {error}");
                    return;
                }
            }
        }
    }

    /// Returns whether this gateway still executes the job.
    async fn write<H: Summary>(&mut self, entries: Vec<Queued<H>>) -> Result<bool, WriteError> {
        let mut transitions = Vec::new();
        let mut waiting = Vec::new();
        let mut head = None;
        let (mut finish, mut release) = (false, false);
        for (entry, done) in entries {
            waiting.extend(done);
            match entry {
                Entry::Transition(transition) => transitions.push(transition),
                Entry::Flush => {}
                Entry::Finish(last_head) => (finish, head) = (true, last_head),
                Entry::Release => release = true,
            }
        }
        let next = ActiveJob {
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

    async fn commit<H: Summary>(
        &mut self,
        mut next: ActiveJob,
        transitions: &[H::Transition],
        finish: bool,
        head: Option<&H>,
    ) -> Result<(), WriteError> {
        assert!(next.id == self.active.id && next.beat > self.active.beat, "journal keys are never reused");
        let since = Instant::now();
        loop {
            let mut batch = if finish {
                self.ledger.end_active(next.id, self.version)?
            } else {
                self.ledger.change_active(&next, self.version)?
            };
            if !next.cancel_requested {
                batch.require_absent(&self.ledger.cancel_key(next.id));
            }
            if !transitions.is_empty() {
                batch.put(&self.ledger.journal_key(next.id, next.beat), &transitions, Expect::Anything)?;
            }
            if let Some(head) = head {
                let head = head.clone().sealed(self.cancelled.is_cancelled());
                batch.put(&self.ledger.head_key(next.id), &head, Expect::Anything)?;
            }
            match self.ledger.store.commit(batch).await {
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
                        "could not write the {}'s journal; retrying: {error}",
                        self.ledger.kind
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
    /// this cancels the job.
    async fn resolve_conflict(&mut self, next: &mut ActiveJob, finishing: bool) -> Result<bool, WriteError> {
        let stored = self.ledger.active().await?;
        match stored {
            Some(mut stored) if stored.value.id == next.id && stored.value.owner == self.active.owner => {
                stored.value.cancel_requested |= self.ledger.is_cancel_requested(next.id).await?;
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
