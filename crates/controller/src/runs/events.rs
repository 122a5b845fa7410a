//! A run in progress, as a stream of events.
//!
//! Any gateway can show any run: it follows the run's journal in the system group.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures::Stream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::store::RunStore;
use crate::runs::model::{PartitionRunJson, Run, RunJson, Transition, partition_of_run};
use crate::system_store::SystemStoreError;

/// Most streams open at once: each of them reads the system group.
pub const STREAMS_MAX: usize = 64;
/// How often a stream looks for news.
const LOOK_INTERVAL: Duration = Duration::from_millis(50);
/// A stream that cannot read the run for this long ends, and its client asks again.
const GIVE_UP_AFTER: Duration = Duration::from_secs(30);

/// An event of a run.
#[derive(Clone, Debug)]
pub enum RunEvent {
    /// The whole run when the stream begins. Always the first event.
    Snapshot(RunJson),
    /// A partition whose state has changed.
    Partition(PartitionRunJson),
    /// The whole run at its end. Always the last event.
    Finished(RunJson),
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
    pub fn new(runs: RunStore, stopping: CancellationToken) -> Self {
        Self { runs, streams: Arc::new(Semaphore::new(STREAMS_MAX)), stopping }
    }

    /// Follows a run to its end.
    pub async fn follow(&self, id: u64) -> Result<impl Stream<Item = RunEvent> + use<>, NoEvents> {
        let Ok(permit) = Arc::clone(&self.streams).try_acquire_owned() else { return Err(NoEvents::TooMany) };
        let active = self.runs.active().await?.map(|active| active.value);
        let (run, next) = self.runs.load_with_journal(id).await?.ok_or(NoEvents::Unknown(id))?;
        let mut follower = Follower {
            runs: self.runs.clone(),
            run: run.under_way_as(active.as_ref()),
            next,
            waiting: VecDeque::new(),
            finished: false,
            stopping: self.stopping.clone(),
            _permit: permit,
        };
        follower.waiting.push_back(RunEvent::Snapshot(RunJson::of(&follower.run)));
        follower.finished = follower.tell_finished();
        Ok(follower.events())
    }
}

struct Follower {
    runs: RunStore,
    run: Run,
    /// The journal from this beat on is not in `run` yet.
    next: u64,
    waiting: VecDeque<RunEvent>,
    finished: bool,
    stopping: CancellationToken,
    _permit: OwnedSemaphorePermit,
}

impl Follower {
    fn events(self) -> impl Stream<Item = RunEvent> {
        futures::stream::unfold(self, |mut this| async move { Some((this.next_event().await?, this)) })
    }

    async fn next_event(&mut self) -> Option<RunEvent> {
        let mut read_at = Instant::now();
        loop {
            if let Some(event) = self.waiting.pop_front() {
                return Some(event);
            }
            if self.finished {
                return None;
            }
            tokio::select! {
                () = self.stopping.cancelled() => return None,
                () = sleep(LOOK_INTERVAL) => {}
            }
            match self.look().await {
                Ok(()) => read_at = Instant::now(),
                Err(error) if read_at.elapsed() >= GIVE_UP_AFTER => {
                    tracing::warn!(run = self.run.head.id, "events of a rebalance end early: {error}");
                    return None;
                }
                Err(_) => {}
            }
        }
    }

    async fn look(&mut self) -> Result<(), SystemStoreError> {
        let id = self.run.head.id;
        // Read the head first: if the run has finished by then, its journal is complete.
        let head = self.runs.head(id).await?;
        let part = self.runs.journal(id, self.next).await?;
        self.next = part.next;
        for transition in part.transitions {
            let is_news = !matches!(transition, Transition::Next(_));
            let partition = self.run.take(transition);
            if let Some(shown) = partition_of_run(&self.run, partition).filter(|_| is_news) {
                self.waiting.push_back(RunEvent::Partition(shown));
            }
        }
        match head {
            Some(head) => {
                self.run.head = head;
                self.finished = self.tell_finished();
            }
            // The run has been forgotten.
            None => self.finished = true,
        }
        Ok(())
    }

    fn tell_finished(&mut self) -> bool {
        let finished = self.run.head.finished_at.is_some();
        if finished {
            self.waiting.push_back(RunEvent::Finished(RunJson::of(&self.run)));
        }
        finished
    }
}
