//! One group's view of the WAL: openraft's log storage and log reader.

use std::fmt::{self, Debug};
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;

use futures::Stream;
use openraft::OptionalSend;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use super::entry_codec::{self, EncodedEntry};
use super::entry_source::{EntrySource, read_all};
use super::error::WalUnavailable;
use super::group_index::GroupIndex;
use super::shared::{CommitterDriver, WalHandle, WalShared};
use super::vote_state::Durable;
use super::wal_core::{Waiter, WalCore};
use crate::quiet_watch;
use crate::type_config::raft::{CommittedLeaderId, Entry, LogId, Vote};
use crate::type_config::{GroupId, TypeConfig};

/// The log of one group. Cheap to clone; clones see the same log.
#[derive(Clone)]
pub struct GroupLog {
    group: GroupId,
    /// See [`super::forget`].
    incarnation: u64,
    handle: Arc<WalHandle>,
    /// Index of the last entry appended through this handle or a clone of it.
    appended: Arc<watch::Sender<u64>>,
}

/// See [`GroupLog::promise`].
pub struct Promised<'a>(&'a GroupLog);

impl Drop for Promised<'_> {
    fn drop(&mut self) {
        let mut core = self.0.wal().core.lock();
        if self.0.check_writable(&core).is_ok() {
            core.withdraw_vote(self.0.group);
        }
        drop(core);
        // If nothing else is written, the promise would stay, and after a crash pass for a vote that was
        // given.
        self.0.wal().wake_committer();
    }
}

impl Debug for GroupLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "GroupLog({})", self.group)
    }
}

impl GroupLog {
    pub(super) fn new(group: GroupId, handle: Arc<WalHandle>) -> Self {
        let (last, incarnation) = {
            let core = handle.wal.core.lock();
            (core.groups.get(&group).and_then(|group| group.last_log_id()), core.incarnation(group))
        };
        let appended = Arc::new(watch::Sender::new(last.map_or(0, |last| last.index)));
        Self { group, incarnation, handle, appended }
    }

    /// Number of the group.
    pub fn group_id(&self) -> GroupId {
        self.group
    }

    /// Payload bytes of the entries with an index above `index`, or of all if `None`: what a follower that
    /// has everything up to `index` is missing. Constant time.
    pub fn bytes_after(&self, index: Option<u64>) -> u64 {
        self.index(&self.wal().core.lock()).map_or(0, |group| group.bytes_after(index))
    }

    /// Indexes of the first and the last entry; `None` if the log holds none.
    pub fn range(&self) -> Option<(u64, u64)> {
        self.index(&self.wal().core.lock())?.range()
    }

    /// Index of the last entry that has to go so that those after it take at most this many payload bytes;
    /// `None` if none has to.
    pub fn last_beyond(&self, bytes: u64) -> Option<u64> {
        self.index(&self.wal().core.lock())?.last_beyond(bytes)
    }

    /// The last entry of a leader before `leader`; `None` if there is none, or later entries are purged.
    pub fn last_before(&self, leader: CommittedLeaderId) -> Option<LogId> {
        self.index(&self.wal().core.lock())?.last_before(leader)
    }

    /// Last purged and last appended log id.
    pub fn state(&self) -> LogState<TypeConfig> {
        let core = self.wal().core.lock();
        self.index(&core).map_or_else(LogState::default, |group| LogState {
            last_purged_log_id: group.purged,
            last_log_id: group.last_log_id(),
        })
    }

    /// The log id of the entry with this index, if the log holds it.
    pub fn log_id(&self, index: u64) -> Option<LogId> {
        let core = self.wal().core.lock();
        let slot = self.index(&core)?.slot(index)?;
        Some(LogId::new(slot.leader, index))
    }

    /// Returns once everything that any group queued earlier is durable.
    pub async fn flush(&self) -> io::Result<()> {
        let (sender, receiver) = oneshot::channel();
        {
            let mut core = self.wal().core.lock();
            self.check_writable(&core)?;
            core.wait(Waiter::Caller(sender));
        }
        self.wal().wake_committer();
        durable(receiver).await
    }

    /// Index of the last entry appended through this handle or its clones, durable or not; at first, of the
    /// last entry that the log held when the handle was created. A truncation does not lower it.
    pub fn appended(&self) -> watch::Receiver<u64> {
        self.appended.subscribe()
    }

    /// The last durable entry, or the last purged one.
    pub fn durable(&self) -> Option<LogId> {
        let core = self.wal().core.lock();
        self.index(&core).and_then(|group| group.durable(core.durable_until))
    }

    /// Since when appends, of any group, have been blocked by a full queue; `None` while none is. The disk
    /// may be stalled then.
    pub fn queue_full_since(&self) -> Option<Instant> {
        self.wal().core.lock().queue_full_since
    }

    /// Since when the committer's current round has been running; `None` while it is idle. The disk may stall
    /// long before the queue is full.
    pub fn disk_busy_since(&self) -> Option<Instant> {
        *self.wal().round_since.lock()
    }

    /// Starts to make a vote durable before this replica casts it. Dropping the result withdraws the promise,
    /// unless the vote was cast.
    pub fn promise(&self, vote: Vote) -> Promised<'_> {
        let mut core = self.wal().core.lock();
        if self.check_writable(&core).is_ok() {
            core.promise_vote(self.group, vote);
        }
        drop(core);
        self.wal().wake_committer();
        Promised(self)
    }

    /// The last vote saved, or promised.
    pub fn vote(&self) -> Option<Vote> {
        self.index(&self.wal().core.lock()).and_then(|group| group.vote)
    }

    /// The last vote saved; a promised vote does not count until it is cast.
    pub fn given_vote(&self) -> Option<Vote> {
        let core = self.wal().core.lock();
        self.index(&core).and_then(|_| core.given_vote(self.group))
    }

    /// The last committed log id saved.
    pub fn committed(&self) -> Option<LogId> {
        self.index(&self.wal().core.lock()).and_then(|group| group.committed)
    }

    fn wal(&self) -> &WalShared {
        &self.handle.wal
    }

    /// What the WAL holds of this incarnation of the group.
    fn index<'a>(&self, core: &'a WalCore) -> Option<&'a GroupIndex> {
        core.groups.get(&self.group).filter(|_| core.incarnation(self.group) == self.incarnation)
    }

    fn check_writable(&self, core: &WalCore) -> Result<(), WalUnavailable> {
        if core.incarnation(self.group) != self.incarnation {
            return Err(WalUnavailable::Forgotten(self.group));
        }
        core.check_usable()
    }

    fn prepare(&self, entries: impl IntoIterator<Item = Entry>) -> io::Result<Vec<EncodedEntry>> {
        let salt = self.wal().salt;
        let encoded = entries.into_iter().map(|entry| entry_codec::encode(self.group, entry, 0, salt));
        encoded.collect::<Result<_, _>>().map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))
    }

    fn queue_append(&self, entries: Vec<EncodedEntry>, callback: IOFlushed<TypeConfig>) -> io::Result<()> {
        let last = entries.last().map(|encoded| encoded.entry.log_id.index);
        let mut core = self.wal().core.lock();
        let checked = self.check_writable(&core).map_err(io::Error::from).and_then(|()| {
            core.check_append(self.group, &entries).map_err(|inconsistency| {
                io::Error::new(
                    io::ErrorKind::InvalidInput,
                    format!("group {}: append: {inconsistency}", self.group),
                )
            })
        });
        if let Err(error) = checked {
            drop(core);
            return Err(refuse(callback, error));
        }
        core.append(self.group, entries, Waiter::Raft(callback));
        drop(core);
        self.wal().wake_committer();
        if let Some(last) = last {
            quiet_watch::set(&self.appended, last);
        }
        Ok(())
    }

    /// The entries in `range` that the log holds, limited to `bytes_max` payload bytes but at least one.
    async fn read(&self, range: Range<u64>, bytes_max: u64) -> io::Result<Vec<Entry>> {
        let (sources, any_stored) = self.sources(range, bytes_max)?;
        let (group, salt) = (self.group, self.wal().salt);
        if !any_stored || self.wal().options.driver == CommitterDriver::Task {
            return read_all(sources, group, salt);
        }
        let read = tokio::task::spawn_blocking(move || read_all(sources, group, salt));
        read.await.map_err(io::Error::other)?
    }

    fn sources(&self, range: Range<u64>, bytes_max: u64) -> io::Result<(Vec<EntrySource>, bool)> {
        let mut core = self.wal().core.lock();
        let group = self.index(&core);
        let Some((group, (first, last))) = group.and_then(|group| Some((group, group.range()?))) else {
            return Ok((Vec::new(), false));
        };
        let range = range.start.max(first)..range.end.min(last + 1);
        // Only a piece of a long range is read.
        let mut sources = Vec::with_capacity(range.end.saturating_sub(range.start).min(1_024) as usize);
        let (mut any_stored, mut bytes) = (false, 0);
        for index in range {
            let Some(slot) = group.slot(index) else { break };
            bytes += slot.location.payload_bytes();
            if bytes > bytes_max && !sources.is_empty() {
                break;
            }
            let source = EntrySource::of(&core, index, slot);
            let source = source.ok_or_else(|| {
                io::Error::other(format!("group {}, entry {index}: neither cached nor stored", self.group))
            })?;
            any_stored |= matches!(source, EntrySource::Stored { .. });
            sources.push(source);
        }
        if any_stored {
            core.cache.missed();
        }
        Ok((sources, any_stored))
    }
}

/// Fails an append's callback, and returns the error for its caller.
fn refuse(callback: IOFlushed<TypeConfig>, error: io::Error) -> io::Error {
    callback.io_completed(Err(io::Error::new(error.kind(), error.to_string())));
    error
}

/// Converts any range of indexes to `start..end`.
fn half_open(range: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(&start) => start,
        Bound::Excluded(&before) => before.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(&last) => last.saturating_add(1),
        Bound::Excluded(&end) => end,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}

pub(super) async fn durable(receiver: Durable) -> io::Result<()> {
    match receiver.await {
        Ok(outcome) => outcome.map_err(|failure| WalUnavailable::Failed(failure).into()),
        Err(_) => Err(WalUnavailable::Closed.into()),
    }
}

impl RaftLogReader<TypeConfig> for GroupLog {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        self.read(half_open(&range), u64::MAX).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        self.read(start..end, self.wal().options.read_bytes_max).await
    }

    /// Yields only the ids: see `wal/unread.rs`.
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (range, core) = (half_open(&range), self.wal().core.lock());
        let mut ids = Vec::new();
        if let Some(group) = self.index(&core)
            && let Some((first, last)) = group.range()
        {
            let held = range.start.max(first)..range.end.min(last + 1);
            ids.extend(held.map_while(|index| Some(LogId::new(group.slot(index)?.leader, index))));
        }
        futures::stream::iter(ids.into_iter().map(super::unread::unread).map(Ok))
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.vote())
    }
}

impl RaftLogStorage<TypeConfig> for GroupLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        Ok(self.state())
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    /// `votes.rs` explains what is waited for.
    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let awaited = {
            let mut core = self.wal().core.lock();
            self.check_writable(&core)?;
            core.save_vote(self.group, *vote, self.wal().options.node)
        };
        // A vote that a majority has granted goes with the next batch if nobody waits for it.
        if !vote.committed || awaited.is_some() {
            self.wal().wake_committer();
        }
        match awaited {
            Some(awaited) => durable(awaited).await,
            None => Ok(()),
        }
    }

    /// Neither waits nor causes a write: the position goes with the next batch. If a crash comes first, no
    /// record is lost; the group only has to learn again what was committed.
    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        let mut core = self.wal().core.lock();
        self.check_writable(&core)?;
        core.save_committed(self.group, committed);
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.committed())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries = match self.prepare(entries) {
            Ok(entries) => entries,
            Err(error) => return Err(refuse(callback, error)),
        };
        self.wal().wait_for_queue().await;
        self.queue_append(entries, callback)
    }

    /// Waits until the truncation is durable: a snapshot that is installed next must not find the old tail
    /// again after a crash.
    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        let (sender, receiver) = oneshot::channel();
        let removed = {
            let mut core = self.wal().core.lock();
            self.check_writable(&core)?;
            core.truncate_after(self.group, last_log_id.as_ref(), Waiter::Caller(sender))
        };
        drop(removed);
        self.wal().wake_committer();
        durable(receiver).await
    }

    /// Does not wait: segments are deleted only once the purge is durable.
    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        let removed = {
            let mut core = self.wal().core.lock();
            self.check_writable(&core)?;
            core.purge(self.group, log_id)
        };
        drop(removed);
        // On a full disk no other batch comes: everything waits for the space that this one frees.
        self.wal().wake_committer();
        Ok(())
    }
}
