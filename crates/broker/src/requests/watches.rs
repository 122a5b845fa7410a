//! Watches: a partition's changes to a gateway, for as long as this broker leads it.
//!
//! A write wakes those who watch its key, and is read once for all of them
//! ([`crate::requests::change_feed`]). Each watch has a few messages in memory; a gateway that does not take
//! them stops the reading of changes, not the partition.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::internal::v1::broker_watch_response::Result as R;
use evenkeel_protocol::internal::v1::refused::Reason;
use evenkeel_protocol::{Position, v1};
use evenkeel_raft_storage::{Changes, ChangesError, PartitionReader};
use evenkeel_server::http::{LargeMessage, Share, sharing};
use futures::StreamExt;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, sleep_until};
use tonic::{Response, Status};

use super::broker_service::{other_leader, refused};
use super::change_feed::{ChangeFeed, Subscription};
use crate::leadership::tenure::Tenure;
use crate::replica::{ReadRefusal, Replica};

/// Messages of one watch in memory: one waits, one is being encoded, one is on its way.
const MESSAGES_MAX: usize = 3;
/// What the messages of all watches may hold, since all may fall behind at once: the more watches there are,
/// the smaller their messages.
const MESSAGES_BYTES_MAX: usize = 256 << 20;
const EVENTS_MAX: usize = 256;
const BYTES_MAX: usize = 1 << 20;
/// Smaller messages would cost more time than they save memory.
const BYTES_MIN: usize = 4 << 10;
/// What a change takes besides its key and value, roughly.
pub const EVENT_BYTES: usize = 128;
/// Reads of changes at once: how large one is shows only when it has been read.
const READING_MAX: usize = 16;
/// Memory for the newest changes of all partitions; and for those of one, at most and at least.
const NEWEST_BYTES_MAX: usize = 64 << 20;
const NEWEST_OF_ONE_BYTES_MAX: usize = 1 << 20;
const NEWEST_OF_ONE_BYTES_MIN: usize = 64 << 10;
/// A watcher that sees no change is told the position at least this often, so that it can resume from there.
const IDLE_MS: u64 = 5_000;

/// What all watches share, and exporters with them.
pub struct Watches {
    turns: ReadingTurns,
    /// By partition, while somebody watches it.
    feeds: Mutex<HashMap<u32, Weak<ChangeFeed>>>,
    newest_bytes_max: usize,
}

/// Turns to read changes.
#[derive(Clone)]
pub struct ReadingTurns(Arc<Semaphore>);

impl ReadingTurns {
    fn new() -> Self {
        Self(Arc::new(Semaphore::new(READING_MAX)))
    }

    /// Reads when it is the caller's turn; `None` if the broker is stopping.
    pub async fn read<T: Send + 'static>(
        &self,
        reader: &PartitionReader,
        read: impl FnOnce(&PartitionReader) -> T + Send + 'static,
    ) -> Option<T> {
        let turn = Arc::clone(&self.0).acquire_owned().await.ok()?;
        let read = move |reader: &PartitionReader| {
            // Held until it has read, even if nobody waits for that any more.
            let _turn = turn;
            read(reader)
        };
        reader.off_runtime(read).await.ok()
    }
}

impl Watches {
    /// For a broker with this many partitions.
    pub fn new(partitions: usize) -> Self {
        let share = NEWEST_BYTES_MAX / partitions.max(1);
        Self {
            turns: ReadingTurns::new(),
            feeds: Mutex::default(),
            newest_bytes_max: share.clamp(NEWEST_OF_ONE_BYTES_MIN, NEWEST_OF_ONE_BYTES_MAX),
        }
    }

    /// Subscribes to a partition's changes to keys with this prefix.
    pub fn subscribe(&self, partition: u32, reader: &PartitionReader, prefix: Bytes) -> Subscription {
        let mut feeds = self.feeds.lock();
        let open = feeds.get(&partition).and_then(Weak::upgrade);
        let feed = open.unwrap_or_else(|| {
            let feed = ChangeFeed::start(reader, self.turns.clone(), self.newest_bytes_max);
            feeds.insert(partition, Arc::downgrade(&feed));
            feed
        });
        feed.subscribe(prefix)
    }

    /// Whether changes of a partition are kept in memory.
    #[cfg(test)]
    pub fn has_feed(&self, partition: u32) -> bool {
        self.feeds.lock().get(&partition).is_some_and(|feed| feed.strong_count() > 0)
    }

    /// Answers a watch.
    pub fn serve(
        self: &Arc<Self>,
        watched: Result<(Arc<Replica>, Tenure), ReadRefusal>,
        request: pb::BrokerWatchRequest,
    ) -> Response<BoxStream<'static, Result<pb::BrokerWatchResponse, Status>>> {
        // A large change leaves in pieces. It takes up its gateway's room, and none here.
        let share = (request.room_bytes > 0).then(|| Arc::new(()) as Share);
        let (tx, rx) = mpsc::channel(1);
        match watched {
            Ok((replica, tenure)) => {
                drop(tokio::spawn(watch_partition(replica, tenure, request, Arc::clone(self), tx)));
            }
            Err(refusal) => {
                let result = match refusal {
                    ReadRefusal::NotLeader(not_leader) => R::NotLeader(not_leader),
                    ReadRefusal::Refused(refused) => R::Refused(refused),
                };
                // The queue is empty and its receiver is held below.
                let _ = tx.try_send(message(result));
            }
        }
        let told = tokio_stream::wrappers::ReceiverStream::new(rx);
        let told = told.map(move |message| Ok((message, share.clone())));
        sharing(Response::new(told), LargeMessage::default()).map(StreamExt::boxed)
    }
}

/// A watch that has begun.
struct Progress {
    subscription: Subscription,
    /// Up to here, the watcher has everything that it watches.
    after: u64,
}

/// Sends a partition's changes for as long as this broker leads it and the gateway listens.
async fn watch_partition(
    replica: Arc<Replica>,
    tenure: Tenure,
    request: pb::BrokerWatchRequest,
    watches: Arc<Watches>,
    out: mpsc::Sender<pb::BrokerWatchResponse>,
) {
    #[cfg(feature = "known-bugs")]
    if request.after_position > Some(0) && evenkeel_raft_storage::known_bugs::KnownBug::DeafWatch.is_awake() {
        return tenure.ended().await;
    }
    let mut progress = None;
    let last = tokio::select! {
        biased;
        () = tenure.ended() => Some(R::NotLeader(other_leader(&replica))),
        last = send_changes(&replica, request, &watches, &out, &mut progress) => last,
    };
    if matches!(last, Some(R::NotLeader(_)))
        && let Some(Progress { subscription, after }) = progress
    {
        // The next leader may keep no changes from before, if it got a snapshot lately.
        let position = subscription.complete_up_to(after);
        let _ = out.send(changes(&replica, Vec::new(), position)).await;
    }
    if let Some(result) = last {
        let _ = out.send(message(result)).await;
    }
}

fn changes(replica: &Replica, events: Vec<v1::WatchEvent>, position: u64) -> pb::BrokerWatchResponse {
    let changes =
        v1::WatchResponse { partition_id: replica.partition.0, events, position, ..Default::default() };
    message(R::Changes(changes))
}

fn message(result: R) -> pb::BrokerWatchResponse {
    pb::BrokerWatchResponse { result: Some(result), next_bytes: 0 }
}

/// What events take, roughly.
pub fn size(events: &[v1::WatchEvent]) -> usize {
    let records = events.iter().filter_map(|event| event.record.as_ref());
    records.map(|record| record.key.len() + record.value.len() + EVENT_BYTES).sum()
}

/// Gives events bytes of their own, so that they do not keep whole rows of many others in memory, of which
/// they are slices.
pub fn detach(events: &mut [v1::WatchEvent]) {
    for record in events.iter_mut().filter_map(|event| event.record.as_mut()) {
        let key_bytes = record.key.len();
        let own = Bytes::from([&*record.key, &*record.value].concat());
        (record.key, record.value) = (own.slice(..key_bytes), own.slice(key_bytes..));
    }
}

/// Events, and bytes of keys and values, that a message may have while this many watches are open. `allowed`
/// is the gateway's bound for the whole message, or 0.
fn message_limits(watches: usize, allowed: u64) -> (usize, usize) {
    let share = MESSAGES_BYTES_MAX / MESSAGES_MAX / watches.max(1);
    let allowed = usize::try_from(allowed).ok().filter(|allowed| *allowed > 0).unwrap_or(usize::MAX);
    let bytes = share.min(allowed / 2).clamp(BYTES_MIN, BYTES_MAX);
    (EVENTS_MAX.min(bytes / EVENT_BYTES), bytes)
}

/// The position after which a watch begins, or why it does not begin.
async fn begins_after(replica: &Replica, asked: Option<u64>) -> Result<u64, R> {
    let applied = replica.reader.applied();
    let is_beyond_end = |after: u64| after > *applied.borrow();
    // A new leader would mistake what it has yet to apply for something new, or for something that never was.
    if asked.is_none_or(is_beyond_end) && !replica.has_caught_up().await {
        return Err(R::NotLeader(other_leader(replica)));
    }
    // Any position that a watcher was told is applied by now. After one beyond the end, nothing would be told
    // until the partition has got that far.
    if asked.is_some_and(is_beyond_end) {
        let first_available = replica.reader.first_available_position();
        return Err(untold(ChangesError::OutOfRange { first_available }));
    }
    Ok(asked.unwrap_or_else(|| *applied.borrow()))
}

/// Why there are no changes to report.
fn untold(error: ChangesError) -> R {
    match error {
        ChangesError::OutOfRange { first_available } => {
            R::OutOfRange(pb::OutOfRange { first_available_position: first_available.0 })
        }
        ChangesError::Io(error) => R::Refused(refused(Reason::Storage, error.to_string())),
    }
}

/// Returns what is left to be told when there is nothing more to send.
async fn send_changes(
    replica: &Replica,
    request: pb::BrokerWatchRequest,
    watches: &Arc<Watches>,
    out: &mpsc::Sender<pb::BrokerWatchResponse>,
    progress: &mut Option<Progress>,
) -> Option<R> {
    let after = match begins_after(replica, request.after_position).await {
        Ok(after) => after,
        Err(refusal) => return Some(refusal),
    };
    // A slice would keep the buffer in which the request came for as long as the watch is open.
    let prefix = Bytes::copy_from_slice(&request.prefix);
    let subscription = watches.subscribe(replica.partition.0, &replica.reader, prefix);
    let Progress { subscription, after } = progress.insert(Progress { subscription, after });
    // The first message says where the watch begins, even if nothing has changed yet.
    let (mut told, mut tell_at) = (*after, Instant::now());
    // Changes of one write stay together, and may take more than a usual message.
    let room = request.room_bytes;
    loop {
        // Before anything is read, so that a watcher that falls behind holds only what is on its way.
        let place = out.reserve().await.ok()?;
        // Each open watch holds a reference; so do the service and the exporters, which count as two more.
        let (events_max, bytes_max) = message_limits(Arc::strong_count(watches), request.message_bytes_max);
        // What events take besides their keys and values may be as much again.
        let fitting = move |changes: Changes| match size(&changes.events) as u64 {
            bytes if bytes <= room.max(2 * bytes_max as u64) => Ok(changes),
            bytes => Err(bytes),
        };
        let next = match subscription.at_hand(*after, events_max, bytes_max) {
            Ok(changes) => Ok(fitting(changes)),
            Err(after) => {
                let prefix = subscription.prefix().clone();
                let read = move |reader: &PartitionReader| {
                    let changes = reader.changes(Position(after), &prefix, events_max, bytes_max)?;
                    // Changes that do not fit are dropped here, where few are read at once.
                    Ok(fitting(changes).map(|mut changes| {
                        detach(&mut changes.events);
                        changes
                    }))
                };
                watches.turns.read(&replica.reader, read).await?
            }
        };
        let next = match next {
            Ok(Ok(changes)) => changes,
            Ok(Err(next_bytes)) => {
                let position = changes(replica, Vec::new(), *after);
                place.send(pb::BrokerWatchResponse { next_bytes, ..position });
                return None;
            }
            Err(error) => return Some(untold(error)),
        };
        let up_to = next.up_to.0.max(*after);
        // A watcher resumes after the last position that it was told: changes from there on must still be
        // kept, even if none was for it.
        let kept = up_to.saturating_sub(replica.reader.first_available_position().0);
        let is_old = Instant::now() >= tell_at || up_to - told > kept / 2;
        if next.events.is_empty() && is_old && replica.is_cut_off() {
            // Signs of life would say that nothing is written, but another leader may be taking writes by
            // now.
            *after = up_to;
            return Some(R::NotLeader(replica.leads_nobody()));
        }
        if !next.events.is_empty() || is_old {
            (told, tell_at) = (up_to, Instant::now() + Duration::from_millis(IDLE_MS));
            // The gateway has no room for more, and a stream's buffers stay as large as its largest message.
            let is_last = room > 0 && !next.events.is_empty();
            place.send(changes(replica, next.events, up_to));
            if is_last {
                return None;
            }
        }
        *after = up_to;
        if subscription.is_behind(up_to) {
            continue;
        }
        tokio::select! {
            () = subscription.woken() => {}
            () = sleep_until(tell_at) => {}
            () = out.closed() => return None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use evenkeel_raft_storage::{StateStore, StoreOptions};

    use super::*;

    #[test]
    fn the_more_watch_the_less_is_in_a_message_for_each() {
        let table =
            [(1, (256, 1 << 20)), (1_000, (256, 89_478)), (10_000, (69, 8_947)), (100_000, (32, 4_096))];
        for (watches, limits) in table {
            assert_eq!(message_limits(watches, 0), limits, "{watches} watches");
        }
    }

    #[test]
    fn a_message_takes_no_more_than_the_gateway_allows() {
        assert_eq!(message_limits(1, 8 << 10), (32, 4 << 10));
        assert_eq!(message_limits(1, 256 << 10), (256, 128 << 10));
        assert_eq!(message_limits(10_000, 256 << 10), message_limits(10_000, 0));
    }

    #[tokio::test]
    async fn few_of_all_who_are_behind_read_at_once() {
        let folder = tempfile::tempdir().unwrap();
        let store = StateStore::open(folder.path(), StoreOptions::default()).unwrap();
        let (_machine, reader) = store.partition(1).unwrap();
        let (turns, reading) = (ReadingTurns::new(), Arc::new(AtomicU64::new(0)));
        let reads = (0..8 * READING_MAX).map(|_| {
            let reading = Arc::clone(&reading);
            turns.read(&reader, move |_| {
                let at_once = reading.fetch_add(1, Ordering::SeqCst) + 1;
                // As a disk would.
                std::thread::sleep(Duration::from_millis(5));
                reading.fetch_sub(1, Ordering::SeqCst);
                at_once
            })
        });
        let at_once = futures::future::join_all(reads).await;
        let most = at_once.into_iter().map(Option::unwrap).max().unwrap();
        assert!((2..=READING_MAX as u64).contains(&most), "{most} at once");
    }
}
