//! A run in progress, as a stream of events.
//!
//! Any gateway can show any run: it follows the run's journal in the system group.

use std::collections::VecDeque;
use std::time::Duration;

use evenkeel_api::rebalance as api;
use futures::stream::{Stream, unfold};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::model::{Run, Transition};
use super::response;
use super::store::RunStore;
use crate::system_store::SystemStoreError;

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

/// Finds runs, and follows them. Cheap to clone.
#[derive(Clone)]
pub struct RunEvents {
    runs: RunStore,
    stopping: CancellationToken,
}

/// Why there is no stream.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoEvents {
    #[error("run {0} is not known; see /cluster/v2/rebalance/history for those that are")]
    Unknown(u64),
    #[error(transparent)]
    Store(#[from] SystemStoreError),
}

impl RunEvents {
    pub(super) fn new(runs: RunStore, stopping: CancellationToken) -> Self {
        Self { runs, stopping }
    }

    /// Follows a run to its end. Each stream polls the system group, so the caller must limit their number.
    pub async fn follow(&self, id: u64) -> Result<impl Stream<Item = RunEvent> + use<>, NoEvents> {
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
        };
        stream.queue.push_back(RunEvent::Snapshot(response::run(&stream.run)));
        stream.finished = stream.queue_finished();
        Ok(unfold(stream, |mut stream| async move { Some((stream.next_event().await?, stream)) }))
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
}

impl EventStream {
    async fn next_event(&mut self) -> Option<RunEvent> {
        let mut read_at = Instant::now();
        loop {
            if let Some(event) = self.queue.pop_front() {
                return Some(event);
            }
            if self.finished {
                return None;
            }
            self.stopping.run_until_cancelled(sleep(POLL_INTERVAL)).await?;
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
