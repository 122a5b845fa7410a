//! What the owner of a run writes about it, and its signs of life. There is one writer, so that writes keep
//! their order.
//!
//! Every write also changes the record of the active run, at the version that this gateway wrote last. So a
//! gateway that was taken for dead and replaced cannot write any more: it notices, and stops. Entries that
//! come together are written together, under the beat of that write. Beats keep growing from owner to owner.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use super::store::{RunStore, cancel_key, change_active, end_active, head_key, journal_key};
use crate::runs::model::{ActiveRun, RunHead, Transition};
use crate::system_store::{Expect, SystemStoreError, Versioned};

/// How often an owner gives a sign of life.
pub const BEAT_INTERVAL: Duration = Duration::from_millis(200);
/// An owner that has written within this time cannot have been taken for dead since.
const OWNED_FOR: Duration = BEAT_INTERVAL.saturating_mul(3);
/// Entries that may wait to be written; also the most that one write holds.
const WAITING_MAX: usize = 256;
/// How long to gather entries after a write: each write costs three brokers a sync, and partitions are
/// journalled long before their turn.
const GATHER: Duration = Duration::from_millis(60);
/// Pause before a failed write is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// A journal that cannot be written for this long gives up. Another gateway carries the run on, or this one
/// does so later.
const GIVE_UP_AFTER: Duration = Duration::from_secs(60);

enum Entry {
    Transition(Transition, Option<oneshot::Sender<()>>),
    /// Nothing but a sign of life.
    Beat(oneshot::Sender<()>),
    /// The run has ended, with this head if there is anything to say about it.
    Finish(Option<Box<RunHead>>, oneshot::Sender<()>),
    /// Another gateway should carry the run on.
    Release(oneshot::Sender<()>),
}

impl Entry {
    /// Whether the whole run waits for it. Then it should not wait for entries that may follow.
    fn is_urgent(&self) -> bool {
        !matches!(self, Self::Transition(..))
    }
}

/// A handle to a run's journal. Cheap to clone.
#[derive(Clone)]
pub struct Journal {
    entries: mpsc::Sender<Entry>,
    /// Cancelled once the run has to stop.
    pub cancelled: CancellationToken,
    /// Cancelled once this gateway no longer owns the run.
    pub lost: CancellationToken,
    /// When the last write that succeeded began.
    written_at: Arc<Mutex<Option<Instant>>>,
}

/// This gateway no longer owns the run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("another gateway has taken the run over")]
pub struct Lost;

impl Journal {
    /// Starts writing the journal of a run that this gateway owns, and giving signs of life.
    pub fn start(store: RunStore, active: Versioned<ActiveRun>) -> Self {
        let (entries, waiting) = mpsc::channel(WAITING_MAX);
        let (cancelled, lost, written_at) = Default::default();
        let journal = Self { entries, cancelled, lost, written_at };
        if active.value.cancel_requested {
            journal.cancelled.cancel();
        }
        let Journal { cancelled, lost, written_at, .. } = journal.clone();
        let Versioned { value: active, version } = active;
        tokio::spawn(Writer { store, active, version, cancelled, lost, written_at }.run(waiting));
        journal
    }

    /// Writes an entry, and returns once it is durable.
    pub async fn write(&self, transition: Transition) -> Result<(), Lost> {
        self.written(|done| Entry::Transition(transition, Some(done))).await
    }

    /// Writes an entry without waiting for it. It will be durable soon, and before anything that is written
    /// later.
    pub async fn note(&self, transition: Transition) -> Result<(), Lost> {
        self.entries.send(Entry::Transition(transition, None)).await.map_err(|_| Lost)
    }

    /// Returns once the system group has accepted a sign of life, and everything that was noted before.
    pub async fn beat(&self) -> Result<(), Lost> {
        self.written(Entry::Beat).await
    }

    /// Ends the run, durably.
    pub async fn finish(&self, head: RunHead) -> Result<(), Lost> {
        self.written(|done| Entry::Finish(Some(Box::new(head)), done)).await
    }

    /// Ends a run that nobody can carry out, durably.
    pub async fn give_up(&self) -> Result<(), Lost> {
        self.written(|done| Entry::Finish(None, done)).await
    }

    /// Leaves the run to another gateway.
    pub async fn release(&self) -> Result<(), Lost> {
        self.written(Entry::Release).await
    }

    /// Returns once it is certain that this gateway owns the run: at once, if it wrote something a moment
    /// ago. A gateway that slept may have been replaced, and the run may be over. Then this never returns:
    /// whatever carries out the run is dropped when the run is lost.
    pub async fn until_owned(&self) {
        let is_owned = self.written_at.lock().is_some_and(|at| at.elapsed() < OWNED_FOR);
        if !is_owned && self.beat().await.is_err() {
            std::future::pending().await
        }
    }

    async fn written(&self, entry: impl FnOnce(oneshot::Sender<()>) -> Entry) -> Result<(), Lost> {
        let (done, is_done) = oneshot::channel();
        self.entries.send(entry(done)).await.map_err(|_| Lost)?;
        is_done.await.map_err(|_| Lost)
    }
}

struct Writer {
    store: RunStore,
    active: ActiveRun,
    version: u64,
    cancelled: CancellationToken,
    lost: CancellationToken,
    written_at: Arc<Mutex<Option<Instant>>>,
}

impl Writer {
    async fn run(mut self, mut waiting: mpsc::Receiver<Entry>) {
        // A caller that waits for a write that never comes sees its sender dropped.
        let _lost_at_the_end = self.lost.clone().drop_guard();
        let mut beat = interval(BEAT_INTERVAL);
        beat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut entries = Vec::new();
        let mut gathered_at = Instant::now();
        loop {
            let room = WAITING_MAX - entries.len();
            tokio::select! {
                biased;
                received = waiting.recv_many(&mut entries, room), if room > 0 => {
                    if received == 0 {
                        return;
                    }
                    if Instant::now() < gathered_at && !entries.iter().any(Entry::is_urgent) {
                        continue;
                    }
                }
                () = sleep_until(gathered_at), if !entries.is_empty() => {}
                _ = beat.tick() => {}
            }
            match self.write(std::mem::take(&mut entries)).await {
                Ok(true) => {
                    beat.reset();
                    gathered_at = Instant::now() + GATHER;
                }
                Ok(false) => return,
                Err(error) => {
                    tracing::warn!(run = self.active.id, "this gateway leaves the rebalance: {error}");
                    return;
                }
            }
        }
    }

    /// Returns whether the run goes on here.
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
                Entry::Beat(done) => waiting.push(done),
                Entry::Finish(told, done) => {
                    (finish, head) = (true, told);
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
        self.until_written(next, &transitions, finish, head.as_deref()).await?;
        *self.written_at.lock() = Some(began);
        for done in waiting {
            // The caller that waited may be gone.
            let _ = done.send(());
        }
        Ok(!(finish || release))
    }

    async fn until_written(
        &mut self,
        mut next: ActiveRun,
        transitions: &[Transition],
        finish: bool,
        head: Option<&RunHead>,
    ) -> Result<(), WriteError> {
        let since = Instant::now();
        loop {
            let mut batch = match finish {
                false => change_active(&next, self.version)?,
                true => end_active(next.id, self.version)?,
            };
            if !next.cancel_requested {
                // This deletes nothing. It makes sure that nobody has asked to cancel the run.
                batch.delete(&cancel_key(next.id), Expect::Absent);
            }
            if !transitions.is_empty() {
                batch.put(&journal_key(next.id, next.beat), &transitions, Expect::Anything)?;
            }
            if let Some(head) = head {
                let head = RunHead { cancel_requested: self.cancelled.is_cancelled(), ..head.clone() };
                batch.put(&head_key(next.id), &head, Expect::Anything)?;
            }
            match self.store.store.commit(batch).await {
                Ok(versions) => {
                    self.version = versions.first().copied().unwrap_or_default();
                    self.active = next;
                    return Ok(());
                }
                Err(SystemStoreError::Conflict { .. }) => {}
                Err(error) if since.elapsed() >= GIVE_UP_AFTER => return Err(error.into()),
                Err(error) => {
                    tracing::warn!(run = next.id, "journal of the rebalance: {error}");
                    sleep(RETRY_PAUSE).await;
                    continue;
                }
            }
            if self.look_again(&mut next, finish).await? {
                return Ok(());
            }
        }
    }

    /// After a conflict, finds out whether the write took effect all the same. The cause may also be that
    /// somebody has asked to cancel the run.
    async fn look_again(&mut self, next: &mut ActiveRun, finishing: bool) -> Result<bool, WriteError> {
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
            _ => Err(WriteError::Lost(Lost)),
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum WriteError {
    #[error(transparent)]
    Lost(#[from] Lost),
    #[error(transparent)]
    Store(#[from] SystemStoreError),
}
