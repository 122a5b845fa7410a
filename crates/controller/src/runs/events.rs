//! A run in progress, as a stream of events.
//!
//! Any gateway can show any run: it follows the run's journal in the system group.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use evenkeel_api::rebalance as api;
use futures::Stream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::model::{Run, Transition};
use super::response;
use super::store::RunStore;
use crate::system_store::SystemStoreError;

/// Most streams open at once: each of them reads the system group.
const STREAMS_MAX: usize = 64;
/// How often a stream polls the journal.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A stream that cannot read the run for this long ends, and its client reconnects.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// An event of a run.
#[derive(Clone, Debug)]
pub enum RunEvent {
    /// The whole run when the stream begins. Always the first event.
    Snapshot(api::Run),
    /// A partition whose state has changed.
    Partition(api::RunPartition),
    /// The whole run at its end. Always the last event.
    Finished(api::Run),
}

/// Finds runs, and limits the streams that follow them. Cheap to clone.
#[derive(Clone)]
pub struct RunEvents {
    runs: RunStore,
    streams: Arc<Semaphore>,
    stopping: CancellationToken,
}

/// Why there is no stream.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoEvents {
    #[error("run {0} is not known; see /cluster/v2/rebalance/history for those that are")]
    Unknown(u64),
    #[error("{STREAMS_MAX} streams of events are open already; poll the run, or ask again later")]
    TooMany,
    #[error(transparent)]
    Store(#[from] SystemStoreError),
}

impl RunEvents {
    pub(super) fn new(runs: RunStore, stopping: CancellationToken) -> Self {
        Self { runs, streams: Arc::new(Semaphore::new(STREAMS_MAX)), stopping }
    }

    /// Follows a run to its end.
    pub async fn follow(&self, id: u64) -> Result<impl Stream<Item = RunEvent> + use<>, NoEvents> {
        let Ok(permit) = Arc::clone(&self.streams).try_acquire_owned() else { return Err(NoEvents::TooMany) };
        let active = self.runs.ledger.active().await?.map(|active| active.value);
        let (mut run, next) = self.runs.load_with_journal(id).await?.ok_or(NoEvents::Unknown(id))?;
        run.head.merge_active(active.as_ref());
        let mut stream = EventStream {
            runs: self.runs.clone(),
            run,
            next,
            queue: VecDeque::new(),
            finished: false,
            stopping: self.stopping.clone(),
            _permit: permit,
        };
        stream.queue.push_back(RunEvent::Snapshot(response::run(&stream.run)));
        stream.finished = stream.queue_finished();
        Ok(stream.events())
    }
}

struct EventStream {
    runs: RunStore,
    run: Run,
    /// The journal from this beat on is not in `run` yet.
    next: u64,
    queue: VecDeque<RunEvent>,
    finished: bool,
    stopping: CancellationToken,
    _permit: OwnedSemaphorePermit,
}

impl EventStream {
    fn events(self) -> impl Stream<Item = RunEvent> {
        futures::stream::unfold(self, |mut this| async move { Some((this.next_event().await?, this)) })
    }

    async fn next_event(&mut self) -> Option<RunEvent> {
        let mut read_at = Instant::now();
        loop {
            if let Some(event) = self.queue.pop_front() {
                return Some(event);
            }
            if self.finished {
                return None;
            }
            tokio::select! {
                () = self.stopping.cancelled() => return None,
                () = sleep(POLL_INTERVAL) => {}
            }
            match self.poll().await {
                Ok(()) => read_at = Instant::now(),
                Err(error) if read_at.elapsed() >= READ_TIMEOUT => {
                    tracing::warn!(
                        run = self.run.head.id,
                        "ending a stream of rebalance events early: {error}"
                    );
                    return None;
                }
                Err(_) => {}
            }
        }
    }

    async fn poll(&mut self) -> Result<(), SystemStoreError> {
        let id = self.run.head.id;
        // Read the head first: if the run has finished by then, its journal is complete.
        let head = self.runs.head(id).await?;
        let part = self.runs.journal(id, self.next).await?;
        self.next = part.next;
        for transition in part.transitions {
            let is_visible = !matches!(transition, Transition::Next(_));
            let partition = self.run.apply(transition);
            if let Some(changed) = response::partition(&self.run, partition).filter(|_| is_visible) {
                self.queue.push_back(RunEvent::Partition(changed));
            }
        }
        match head {
            Some(head) => {
                self.run.head = head;
                self.finished = self.queue_finished();
            }
            // The run has been pruned.
            None => self.finished = true,
        }
        Ok(())
    }

    fn queue_finished(&mut self) -> bool {
        let finished = self.run.head.finished_at.is_some();
        if finished {
            self.queue.push_back(RunEvent::Finished(response::run(&self.run)));
        }
        finished
    }
}
