//! openraft's state machine of one partition, kept in the shared [`StateStore`](crate::StateStore).
//!
//! See [`store`](super::store) for what is durable when, and for the cost of an apply batch.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use evenkeel_protocol::internal::v1::{Outcome, Recovery, SplitState};
use futures::{Stream, StreamExt};
use openraft::storage::{ApplyResponder, EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use tokio::sync::oneshot;

use super::apply_batch::{ApplyBatch, Entries};
use super::markers::Markers;
use super::partition_reader::PartitionReader;
use super::partition_state::{PartitionState, RaftSnapshot};
use super::records_hasher::RecordsHasher;
use super::snapshot::Snapshot;
use super::store_inner::StoreInner;
use crate::type_config::{GroupId, TypeConfig, raft};
use crate::wal::unread::read_on_demand;
use crate::{GroupLog, Trim};

/// Entries in one batch.
const BATCH_ENTRIES_MAX: usize = 256;
/// Bytes of commands in one batch; the last command may exceed this.
const BATCH_BYTES_MAX: usize = 1024 * 1024;

/// Applies the log of one partition.
pub struct PartitionStateMachine {
    /// `None` while the applier has it, and permanently if the applier stopped meanwhile.
    state: Option<Box<PartitionState>>,
    store: Arc<StoreInner>,
    markers: Arc<Markers>,
    log: Option<GroupLog>,
}

impl PartitionStateMachine {
    pub(crate) fn load(
        store: Arc<StoreInner>,
        partition: GroupId,
        in_use: Arc<()>,
    ) -> io::Result<(Self, PartitionReader)> {
        let markers = Arc::default();
        let (state, reader) = PartitionState::load(Arc::clone(&store), partition, in_use, &markers)?;
        Ok((Self { state: Some(Box::new(state)), store, markers, log: None }, reader))
    }

    /// Sets the log from which it reads committed entries. Without one, it fails to apply those of openraft.
    #[must_use]
    pub fn reading(self, log: GroupLog) -> Self {
        Self { log: Some(log), ..self }
    }

    /// Durably applies the first entry after a loss, at a far later position. The records stay. Watches cannot resume
    /// before it, since their positions may belong to the lost history.
    ///
    /// # Errors
    /// When the state database has failed.
    pub async fn begin_with(&mut self, entry: raft::Entry) -> io::Result<()> {
        self.trim_changes(Trim { bytes_max: 0, through: u64::MAX, drops_unexported: true }).await?;
        while self.usable()?.changes.trim.is_some() {
            self.apply_batch(Vec::new(), |(), _| {}).await?;
        }
        self.usable()?.skip_changes_through(entry.log_id.index);
        self.apply_batch(vec![(entry, None)], |(), _| {}).await?;
        self.store.persist_now().await
    }

    /// Notes a recovery from a loss, with the time and the timeline of the last write.
    /// [`Self::begin_with`] must follow, and stores it.
    ///
    /// # Errors
    /// When the state database has failed.
    pub fn note_recovery(&mut self, recovery: Recovery) -> io::Result<()> {
        const RECOVERIES_MAX: usize = 8;
        let row = &mut self.usable()?.row;
        let timeline = Some(super::timelines::of_last_write(&row.timelines));
        row.recoveries.push(Recovery { last_write_unix_ms: row.last_write_unix_ms, timeline, ..recovery });
        row.recoveries.drain(..row.recoveries.len().saturating_sub(RECOVERIES_MAX));
        Ok(())
    }

    /// Gives an empty partition its keys. [`Self::begin_with`] must follow, and stores them.
    ///
    /// # Errors
    /// When the state database has failed.
    pub fn set_first_keys(&mut self, keys: SplitState) -> io::Result<()> {
        let state = self.usable()?;
        assert_eq!(state.row.records_count, 0, "only its log changes the keys of a partition with records");
        state.row.split = Some(keys);
        Ok(())
    }

    /// Gives up old changes, also while nothing is applied.
    ///
    /// # Errors
    /// When the state database has failed.
    pub async fn trim_changes(&mut self, trim: Trim) -> io::Result<()> {
        let state = self.usable()?;
        state.changes.trim = (state.row.changes_bytes > 0).then_some(trim);
        self.apply_batch(Vec::new(), |(), _| {}).await
    }

    /// The state, unless an earlier write failed or was interrupted.
    fn usable(&mut self) -> io::Result<&mut PartitionState> {
        let state = self.state.as_deref_mut().ok_or_else(stopped)?;
        state.check_usable()?;
        Ok(state)
    }

    /// Applies all entries, a batch at a time, and calls `respond` for each that has a responder once it is
    /// committed.
    pub(crate) async fn apply_all<A, F>(
        &mut self,
        mut entries: impl Stream<Item = io::Result<(raft::Entry, Option<A>)>> + Unpin,
        respond: F,
    ) -> io::Result<()>
    where
        A: Send + 'static,
        F: Fn(A, Outcome) + Clone + Send + 'static,
    {
        let mut ended = Ok(false);
        while let Ok(false) = ended {
            let mut batch = Vec::new();
            let mut bytes = 0;
            let mut waiters = Vec::new();
            // A marker that somebody waits for ends its batch.
            while batch.len() < BATCH_ENTRIES_MAX && bytes < BATCH_BYTES_MAX && waiters.is_empty() {
                match entries.next().await {
                    Some(Ok((entry, responder))) => {
                        if let EntryPayload::Normal(command) = &entry.payload {
                            bytes += command.0.len();
                            waiters = self.markers.take_waiters(&command.0);
                        }
                        batch.push((entry, responder));
                        continue;
                    }
                    None => ended = Ok(true),
                    Some(Err(error)) => ended = Err(error),
                }
                break;
            }
            self.apply_batch(batch, respond.clone()).await?;
            for waiter in waiters {
                // Fails if the caller has stopped waiting.
                let _ = waiter.send(self.records_hasher().await);
            }
        }
        ended.map(|_| ())
    }

    /// A hasher of the records as they are now. Nothing is applied to this partition until it has its view.
    async fn records_hasher(&mut self) -> io::Result<RecordsHasher> {
        let (partition, store) = (self.usable()?.partition, Arc::clone(&self.store));
        let open = move || RecordsHasher::new(Arc::clone(&store), &*store.database.view()?, partition);
        self.store.blocking(open).await
    }

    /// Lends the state to the applier, which stages and commits the entries and sends their responses.
    async fn apply_batch<A, F>(&mut self, mut entries: Entries<A>, respond: F) -> io::Result<()>
    where
        A: Send + 'static,
        F: Fn(A, Outcome) + Clone + Send + 'static,
    {
        if self.usable()?.changes.trim.is_none() && entries.is_empty() {
            return Ok(());
        }
        loop {
            let state = self.state.take().ok_or_else(stopped)?;
            let (done, committed) = oneshot::channel();
            let responses = Vec::with_capacity(entries.len());
            let decoded = VecDeque::with_capacity(entries.len());
            let apply = ApplyBatch { state, entries, decoded, responses, respond: respond.clone(), done };
            if !self.store.applier.take(Box::new(apply)).await {
                return Err(stopped());
            }
            let (state, left) = committed.await.map_err(|_| stopped())?;
            self.state = Some(state);
            // Those that did not fit into this commit.
            entries = left?;
            if entries.is_empty() {
                return Ok(());
            }
        }
    }
}

fn stopped() -> io::Error {
    io::Error::other("the state store has stopped; restart the broker")
}

impl RaftStateMachine<TypeConfig> for PartitionStateMachine {
    type SnapshotData = Snapshot;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<raft::LogId>, raft::StoredMembership), io::Error> {
        let state = self.usable()?;
        Ok((state.applied(), state.membership.clone()))
    }

    async fn apply<Strm>(&mut self, entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut log = self.log.clone();
        let entries = std::pin::pin!(read_on_demand(log.as_mut(), entries));
        self.apply_all(entries, |responder: ApplyResponder<TypeConfig>, outcome| responder.send(outcome))
            .await
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<SnapshotBuilder> {
        if force {
            return Some(self.get_snapshot_builder().await);
        }
        if self.state.as_deref().is_some_and(PartitionState::defers_snapshot) {
            return None;
        }
        // openraft only wants to know what it may purge. A view would keep compactions from freeing space.
        let snapshot = self
            .usable()
            .map(|state| RaftSnapshot { meta: state.meta(), snapshot: Snapshot::without_content() });
        Some(SnapshotBuilder { store: Arc::clone(&self.store), snapshot: Some(snapshot) })
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        let snapshot = match self.usable() {
            Ok(state) => state.raft_snapshot(None).await,
            Err(error) => Err(error),
        };
        SnapshotBuilder { store: Arc::clone(&self.store), snapshot: Some(snapshot) }
    }

    async fn install_snapshot(
        &mut self,
        meta: &raft::SnapshotMeta,
        snapshot: Snapshot,
    ) -> Result<(), io::Error> {
        let store = Arc::clone(&self.store);
        let state = self.usable()?;
        // Boxed, or this future would enlarge openraft's task for as long as that runs.
        let received = Box::pin(snapshot.into_received(&store, state.partition)).await?;
        Box::pin(state.install(meta, received)).await
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<RaftSnapshot>, io::Error> {
        let state = self.usable()?;
        if state.applied().is_none() {
            return Ok(None);
        }
        state.raft_snapshot(Some(Arc::clone(&state.in_flight))).await.map(Some)
    }
}

/// Makes a view of the state durable, so that the log up to it may be purged.
pub struct SnapshotBuilder {
    store: Arc<StoreInner>,
    /// Taken once.
    snapshot: Option<io::Result<RaftSnapshot>>,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = Snapshot;

    async fn build_snapshot(&mut self) -> Result<RaftSnapshot, io::Error> {
        let snapshot = self.snapshot.take();
        let snapshot =
            snapshot.ok_or_else(|| io::Error::other("a snapshot builder builds one snapshot"))??;
        self.store.persist().await?;
        Ok(snapshot)
    }
}
