//! Lets the watchers of one prefix share one [`PartitionWatch`] for each partition.
//!
//! A *feed* follows the newest changes, and broadcasts them. It waits for no watcher. Each [`Update`] says from which
//! position on it is complete, so a [watcher](super::reader) that has missed something notices that, and catches
//! up at the leader. An update that the feed cannot pass on is therefore simply sent without its events.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use evenkeel_cluster::history::has_skipped;
use evenkeel_protocol::PartitionId;
use evenkeel_protocol::internal::v1::SplitState;
use evenkeel_protocol::v2::WatchResponse;
use evenkeel_transport::Connection;
use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use tokio::sync::broadcast;

use super::partition::{PartitionWatch, Report};
use crate::admission::budget::{Budget, Permit};
use crate::admission::watch_allowance::size;
use crate::records::router::Router;
use crate::refusals::Refusal;

/// A watcher that is further behind than this many updates has to catch up by itself.
const UPDATES_MAX: usize = 64;

/// One message of a feed. It is freed once all watchers have read it, or newer ones have displaced it.
pub(super) struct Update {
    /// `changes` has every event after this position.
    pub(super) floor: u64,
    pub(super) changes: WatchResponse,
    /// The last state that a leader sent before these changes.
    pub(super) split: Option<Arc<SplitState>>,
    _memory: Option<Permit>,
}

/// An error concerns every watcher of the partition.
type Message = Result<Arc<Update>, Arc<Refusal>>;
pub(super) type Updates = broadcast::Receiver<Message>;

/// The feeds that have watchers. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Feeds(Arc<Mutex<FeedsByKey>>);
type FeedsByKey = BTreeMap<(PartitionId, Bytes), Weak<Feed>>;

/// A prefix in one partition. Each of its watchers holds one reference. It runs only while some of them subscribe.
pub(super) struct Feed {
    pub(super) router: Arc<Router>,
    pub(super) partition: PartitionId,
    pub(super) prefix: Bytes,
    /// The channel of the last task, and the floor of that task's next update.
    running: Mutex<Option<(broadcast::WeakSender<Message>, Arc<AtomicU64>)>>,
    feeds: Feeds,
    /// Covers the feed's watch at the leader, or that of its only watcher.
    _permit: Permit,
}

impl Feeds {
    /// Finds a feed, or else creates one that takes `cost` from the budget of feeds.
    pub(super) fn get(
        &self,
        router: &Arc<Router>,
        partition: PartitionId,
        prefix: Bytes,
        cost: usize,
    ) -> Result<Arc<Feed>, Refusal> {
        let mut feeds = self.0.lock();
        let key = (partition, prefix.clone());
        if let Some(feed) = feeds.get(&key).and_then(Weak::upgrade) {
            return Ok(feed);
        }
        let _permit = router.watch_feeds.acquire(cost)?;
        let router = Arc::clone(router);
        let running = Mutex::default();
        let feed = Arc::new(Feed { router, partition, prefix, running, feeds: self.clone(), _permit });
        feeds.insert(key, Arc::downgrade(&feed));
        Ok(feed)
    }
}

impl Drop for Feed {
    fn drop(&mut self) {
        let mut feeds = self.feeds.0.lock();
        let key = (self.partition, self.prefix.clone());
        // A new feed may have taken its place already.
        if feeds.get(&key).is_some_and(|feed| feed.strong_count() == 0) {
            feeds.remove(&key);
        }
    }
}

impl Feed {
    /// The updates from now on, unless a watcher at `position` is known to lack earlier events.
    pub(super) fn subscribe(&self, position: u64) -> Option<Updates> {
        let mut running = self.running.lock();
        if let Some((sender, floor)) = &*running
            && let Some(sender) = sender.upgrade()
        {
            // The task stores the floor and then sends. In this order, an update is received or shows in the floor.
            let updates = sender.subscribe();
            return (floor.load(SeqCst) <= position).then_some(updates);
        }
        let (sender, updates) = broadcast::channel(UPDATES_MAX);
        let floor = Arc::default();
        *running = Some((sender.downgrade(), Arc::clone(&floor)));
        let router = &self.router;
        let connection = Arc::new(Connection::new(None, None));
        // It begins at the newest change, so a watcher that replays the past does not delay the others.
        let mut watch =
            PartitionWatch::new(router, &connection, self.partition, self.prefix.clone(), None, None);
        watch.has_reported = true;
        router.runtime.spawn(publish(watch.reports(), sender, floor, router.shared_changes.clone()));
        Some(updates)
    }
}

/// Ends with the last subscriber, or with an error.
async fn publish(
    reports: impl Stream<Item = Result<Report, Refusal>>,
    sender: broadcast::Sender<Message>,
    next_floor: Arc<AtomicU64>,
    memory: Budget,
) {
    let mut reports = std::pin::pin!(reports.take_until(sender.closed()));
    let mut position = None;
    let mut split = None;
    let mut sent_split = None;
    while let Some(report) = reports.next().await {
        match report {
            Ok(Report::Split(_, state)) => split = Some(Arc::from(state)),
            Ok(Report::Changes((mut changes, _permit))) => {
                let _memory = memory.try_acquire(if changes.events.is_empty() { 0 } else { size(&changes) });
                // After a recovery, only the leader knows whether a watcher's position has survived.
                let continues = position.is_some_and(|before| !has_skipped(before, changes.position));
                if !continues || _memory.is_none() {
                    changes.events = Vec::new();
                    next_floor.store(changes.position, SeqCst);
                }
                position = Some(changes.position);
                let last = changes.events.last().and_then(|event| event.record.as_ref());
                // A split has no event, but a watcher that missed it would start the child late.
                let has_split = std::mem::replace(&mut sent_split, split.clone()) != split;
                let news_at = if has_split { changes.position } else { last.map_or(0, |last| last.position) };
                let floor = next_floor.fetch_max(news_at, SeqCst);
                let _ = sender.send(Ok(Arc::new(Update { floor, changes, split: split.clone(), _memory })));
            }
            Err(error @ Refusal::Unavailable { .. }) => drop(sender.send(Err(Arc::new(error)))),
            // Other errors depend on the position, so each watcher asks the leader itself.
            Err(_) => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_cluster::history::SKIP_STEP;
    use evenkeel_protocol::v2::{Record, WatchEvent};

    use super::*;
    use crate::limit;

    #[tokio::test]
    async fn the_floor_covers_whatever_an_update_leaves_out() {
        const RECOVERED: u64 = 2 * SKIP_STEP;
        // A message's position, its event's position and size, and the update's floor and number of events.
        let table = [
            (5, Some((5, 1)), (5, 0)),
            (8, Some((7, 1)), (5, 1)),
            (9, None, (7, 0)),
            (11, Some((10, 9_000)), (11, 0)),
            (12, Some((12, 1)), (11, 1)),
            (RECOVERED, None, (RECOVERED, 0)),
        ];
        let event = |(position, bytes): (u64, usize)| WatchEvent {
            record: Some(Record { position, value: vec![0; bytes].into(), ..Record::default() }),
            ..WatchEvent::default()
        };
        let reports = table.map(|(position, only, _)| {
            let events = only.map(event).into_iter().collect();
            Ok(Report::Changes((WatchResponse { position, events, ..WatchResponse::default() }, None)))
        });
        let (sender, mut updates) = broadcast::channel(UPDATES_MAX);
        let memory = Budget::new(limit::RESPONSE_BYTES, 8_000);
        publish(futures::stream::iter(reports), sender, Arc::default(), memory.clone()).await;
        for (position, _, expected) in table {
            let update = updates.recv().await.unwrap().unwrap();
            assert_eq!((update.floor, update.changes.events.len()), expected, "at {position}");
        }
        assert_eq!(memory.used(), 0);
    }
}
