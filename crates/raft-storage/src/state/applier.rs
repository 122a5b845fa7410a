//! Commits what partitions apply: small batches inline, the rest for all partitions together on a thread of
//! its own.
//!
//! A read from the database may wait while a table is being added (three syncs under a lock), and a commit
//! may wait for a flush ([`write_behind`](crate::state::write_behind)). On its own thread, that blocks no
//! runtime task. While one commit runs, the batches of all partitions accumulate, and the next commit takes
//! them together.
//!
//! But the round trip to that thread takes longer than a few writes to cached records. So the caller commits
//! those itself.

use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;

use tokio::sync::mpsc;

use crate::dispatcher::Dispatcher;
use crate::lsm::database::{Rows, StateDatabase};
use crate::metric_definitions::{APPLY_BATCH_PARTITIONS, APPLY_SECONDS};
use crate::offload::Offload;

/// Applies that may wait; each partition has at most one.
const QUEUE_MAX: usize = 4_096;
/// The most applies that one commit takes…
const APPLIES_MAX: usize = 256;
/// …and the most bytes, so that the first of them does not wait for megabytes.
const BYTES_MAX: usize = 1 << 20;

/// One partition's batch.
pub(crate) trait Apply: Send {
    /// Whether it is small and finds everything in memory.
    fn can_apply_inline(&mut self) -> bool;
    /// Computes outcomes and adds the rows to write; returns their approximate size in bytes.
    fn stage(&mut self, rows: &mut Rows) -> io::Result<usize>;
    /// Called when the rows are committed, or never will be.
    fn finish(self: Box<Self>, result: io::Result<()>);
}

/// The thread, or in a simulation the task, and the queue that leads to it.
pub(crate) struct Applier {
    inline: StateWriter,
    queue: Option<mpsc::Sender<Box<dyn Apply>>>,
    thread: Option<JoinHandle<()>>,
}

impl Applier {
    pub(crate) fn start(database: Arc<dyn StateDatabase>, offload: Offload) -> io::Result<Self> {
        let (queue, mut applies) = mpsc::channel(QUEUE_MAX);
        let inline = StateWriter::new(database);
        let writer = StateWriter { may_wait: true, ..inline.clone() };
        let thread = match offload {
            Offload::Threads => {
                let dispatcher = Dispatcher::new(finish);
                let run = move || {
                    while let Some(first) = applies.blocking_recv() {
                        dispatcher.dispatch(writer.commit(first, || applies.try_recv().ok()));
                    }
                };
                Some(std::thread::Builder::new().name("state-applier".into()).spawn(run)?)
            }
            Offload::InPlace => {
                tokio::spawn(async move {
                    while let Some(first) = applies.recv().await {
                        finish(writer.commit(first, || applies.try_recv().ok()));
                    }
                });
                None
            }
        };
        Ok(Self { inline, queue: Some(queue), thread })
    }

    /// Commits a batch, now or later; returns `false` if the applier has stopped.
    pub(crate) async fn take(&self, mut apply: Box<dyn Apply>) -> bool {
        if apply.can_apply_inline() {
            finish(self.inline.commit(apply, || None));
            return true;
        }
        match &self.queue {
            Some(queue) => queue.send(apply).await.is_ok(),
            None => false,
        }
    }
}

impl Drop for Applier {
    fn drop(&mut self) {
        self.queue = None;
        // The last owner of the store can be a batch that nobody waits for any more; then this runs on the
        // thread itself.
        if let Some(thread) = self.thread.take()
            && thread.thread().id() != std::thread::current().id()
        {
            let _ = thread.join();
        }
    }
}

/// Batches and their results.
type Committed = Vec<(Box<dyn Apply>, io::Result<()>)>;

fn finish(committed: Committed) {
    for (apply, result) in committed {
        apply.finish(result);
    }
}

/// Stages and commits.
#[derive(Clone)]
struct StateWriter {
    database: Arc<dyn StateDatabase>,
    may_wait: bool,
    seconds: metrics::Histogram,
    partitions: metrics::Histogram,
}

impl StateWriter {
    fn new(database: Arc<dyn StateDatabase>) -> Self {
        let (seconds, partitions) =
            (metrics::histogram!(APPLY_SECONDS), metrics::histogram!(APPLY_BATCH_PARTITIONS));
        Self { database, may_wait: false, seconds, partitions }
    }

    /// Commits `first` together with whatever else is waiting.
    fn commit(&self, first: Box<dyn Apply>, mut more: impl FnMut() -> Option<Box<dyn Apply>>) -> Committed {
        let began = std::time::Instant::now();
        let mut rows = Rows::default();
        let mut staged = Vec::new();
        let mut bytes = 0;
        let mut next = Some(first);
        while let Some(mut apply) = next.take() {
            let before = rows.0.len();
            let result = apply.stage(&mut rows).map(|more| bytes += more);
            if result.is_err() {
                rows.0.truncate(before);
            }
            staged.push((apply, result));
            if staged.len() < APPLIES_MAX && bytes < BYTES_MAX {
                next = more();
            }
        }
        let committed = if self.may_wait {
            self.database.commit(rows, false)
        } else {
            self.database.commit_without_waiting(rows)
        };
        self.seconds.record(began.elapsed().as_secs_f64());
        self.partitions.record(staged.len() as f64);
        if let Err(error) = committed {
            // `io::Error` cannot be cloned; the waiters need its kind and text.
            let failed = || Err(io::Error::new(error.kind(), error.to_string()));
            staged.iter_mut().filter(|(_, result)| result.is_ok()).for_each(|(_, result)| *result = failed());
        }
        staged
    }
}
