//! The newest changes of each partition, read once and shared by its watches and exporters.

mod partition;
mod split_stage;

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use evenkeel_protocol::v2;
use evenkeel_raft_storage::PartitionReader;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use self::partition::ChangeFeed;
pub use self::partition::Subscription;
pub use self::split_stage::SplitStage;

/// The approximate size of a change without its key and value.
pub const EVENT_BYTES: usize = 128;
/// Maximum concurrent reads of changes. The size of a read is known only afterwards.
const READING_MAX: usize = 16;
/// The cache budget of all partitions, and the bounds for one.
const NEWEST_BYTES_MAX: usize = 64 << 20;
const NEWEST_OF_ONE_BYTES_MAX: usize = 1 << 20;
const NEWEST_OF_ONE_BYTES_MIN: usize = 64 << 10;

/// The feeds that watches and exporters share.
pub struct ChangeFeeds {
    pub permits: ReadPermits,
    /// By partition, while it has subscribers.
    feeds: Mutex<HashMap<u32, Weak<ChangeFeed>>>,
    /// How many partitions the broker had when it started.
    partitions: usize,
}

/// Limits concurrent reads of changes.
#[derive(Clone)]
pub struct ReadPermits(Arc<Semaphore>);

impl ReadPermits {
    fn new() -> Self {
        Self(Arc::new(Semaphore::new(READING_MAX)))
    }

    /// Reads with a permit; `None` if the broker is stopping.
    pub async fn read<T: Send + 'static>(
        &self,
        reader: &PartitionReader,
        read: impl FnOnce(&PartitionReader) -> T + Send + 'static,
    ) -> Option<T> {
        let permit = Arc::clone(&self.0).acquire_owned().await.ok()?;
        let read = move |reader: &PartitionReader| {
            // Held until the read ends, even if the caller is cancelled.
            let _held = permit;
            read(reader)
        };
        reader.off_runtime(read).await.ok()
    }
}

impl ChangeFeeds {
    /// For a broker with this many partitions.
    pub fn new(partitions: usize) -> Self {
        Self { permits: ReadPermits::new(), feeds: Mutex::default(), partitions }
    }

    /// Subscribes to a partition's changes to keys with this prefix.
    pub fn subscribe(&self, partition: u32, reader: &PartitionReader, prefix: Bytes) -> Subscription {
        let mut feeds = self.feeds.lock();
        let open = feeds.get(&partition).and_then(Weak::upgrade);
        let feed = open.unwrap_or_else(|| {
            feeds.remove(&partition);
            let share = NEWEST_BYTES_MAX / self.partitions.max(feeds.len() + 1);
            let share = share.clamp(NEWEST_OF_ONE_BYTES_MIN, NEWEST_OF_ONE_BYTES_MAX);
            // Splits and moves add partitions but no memory, so the existing feeds must shrink.
            if feeds.len() >= self.partitions {
                feeds.values().filter_map(Weak::upgrade).for_each(|feed| feed.set_bytes_max(share));
            }
            let feed = ChangeFeed::start(reader, self.permits.clone(), share);
            feeds.insert(partition, Arc::downgrade(&feed));
            feed
        });
        feed.subscribe(prefix)
    }

    /// The partition's replica is deleted. A later one must not share its feed.
    pub fn forget(&self, partition: u32) {
        self.feeds.lock().remove(&partition);
    }

    /// Whether changes of a partition are kept in memory.
    #[cfg(test)]
    pub fn has_feed(&self, partition: u32) -> bool {
        self.feeds.lock().get(&partition).is_some_and(|feed| feed.strong_count() > 0)
    }
}

/// The approximate size of events in memory.
pub fn size(events: &[v2::WatchEvent]) -> usize {
    let records = events.iter().filter_map(|event| event.record.as_ref());
    records.map(|record| record.key.len() + record.value.len() + EVENT_BYTES).sum()
}

/// Copies the events' bytes. They are slices of large rows, which they would otherwise keep in memory.
pub fn detach(events: &mut [v2::WatchEvent]) {
    for record in events.iter_mut().filter_map(|event| event.record.as_mut()) {
        let key_bytes = record.key.len();
        let own = Bytes::from([&*record.key, &*record.value].concat());
        (record.key, record.value) = (own.slice(..key_bytes), own.slice(key_bytes..));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::time::Duration;

    use evenkeel_raft_storage::{StateStore, StoreOptions};

    use super::*;

    #[tokio::test]
    async fn concurrent_reads_are_limited() {
        let folder = tempfile::tempdir().unwrap();
        let store = StateStore::open(folder.path(), StoreOptions::default()).unwrap();
        let (_machine, reader) = store.partition(1).unwrap();
        let (permits, reading) = (ReadPermits::new(), Arc::new(AtomicU64::new(0)));
        let reads = (0..8 * READING_MAX).map(|_| {
            let reading = Arc::clone(&reading);
            permits.read(&reader, move |_| {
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
