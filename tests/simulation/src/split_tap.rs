//! Stops a broker at each entry of a split, and makes it propose earlier entries again.

use std::sync::Arc;
use std::time::Duration;

use evenkeel_broker::{Observer, SplitHook};
use evenkeel_protocol::PartitionId;
use evenkeel_protocol::internal::v1::Command;
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio::time::timeout;

const PROPOSAL_TIMEOUT: Duration = Duration::from_millis(300);

#[derive(Clone)]
pub struct Entry {
    pub to: PartitionId,
    pub command: Command,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moment {
    Before,
    After,
}

/// The split goes on when this is dropped.
pub struct Breakpoint {
    pub node: usize,
    pub moment: Moment,
    pub entry: Entry,
    _resume: oneshot::Sender<()>,
}

/// An entry, and where to say whether it was committed.
type Duplicate = (Entry, oneshot::Sender<bool>);

/// One for each machine.
pub struct SplitTap {
    node: usize,
    import_bytes: usize,
    breakpoints: mpsc::Sender<Breakpoint>,
    duplicates: mpsc::Sender<Duplicate>,
    inbox: Mutex<mpsc::Receiver<Duplicate>>,
}

impl SplitTap {
    pub fn new(node: usize, import_bytes: usize, breakpoints: mpsc::Sender<Breakpoint>) -> Arc<Self> {
        let (duplicates, inbox) = mpsc::channel(4);
        Arc::new(Self { node, import_bytes, breakpoints, duplicates, inbox: Mutex::new(inbox) })
    }

    /// Returns whether the entry was committed in time.
    pub async fn deliver(&self, entry: Entry) -> bool {
        let (done, committed) = oneshot::channel();
        let is_queued = self.duplicates.try_send((entry, done)).is_ok();
        is_queued && matches!(timeout(PROPOSAL_TIMEOUT, committed).await, Ok(Ok(true)))
    }

    /// Runs on the broker's host, whose timers a proposal needs.
    pub async fn propose_duplicates(self: Arc<Self>, broker: Observer) {
        let mut inbox = self.inbox.lock().await;
        while let Some((entry, done)) = inbox.recv().await {
            let committed = timeout(PROPOSAL_TIMEOUT, broker.propose(entry.to, &entry.command)).await;
            let _ = done.send(committed.unwrap_or(false));
        }
    }

    async fn stop(&self, moment: Moment, to: PartitionId, command: &Command) {
        let (resume, resumed) = oneshot::channel();
        let entry = Entry { to, command: command.clone() };
        drop(self.breakpoints.send(Breakpoint { node: self.node, moment, entry, _resume: resume }).await);
        let _ = resumed.await;
    }
}

#[tonic::async_trait]
impl SplitHook for SplitTap {
    fn import_bytes(&self) -> usize {
        self.import_bytes
    }

    async fn before(&self, to: PartitionId, command: &Command) {
        self.stop(Moment::Before, to, command).await;
    }

    async fn after(&self, to: PartitionId, command: &Command) {
        self.stop(Moment::After, to, command).await;
    }
}
