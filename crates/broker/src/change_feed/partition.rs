//! One partition's change feed, read once for all its watches and exporters.
//!
//! An applied change wakes only the subscribers of its key, so other subscribers add nothing to the cost of a
//! write. The newest changes are cached for them. Subscribers that lag further read from the state database.

use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use evenkeel_protocol::Position;
use evenkeel_protocol::v2::WatchEvent;
use evenkeel_raft_storage::{Changes, ChangesPage, PartitionReader};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::{EVENT_BYTES, ReadPermits, SplitStage, detach, size};

/// The changes of one partition, for as long as it has subscribers.
pub struct ChangeFeed {
    newest: Arc<Mutex<Newest>>,
    _following: AbortOnDropHandle<()>,
}

/// The cached changes and their subscribers.
struct Newest {
    /// Everything applied up to here has been processed.
    seen: u64,
    /// All changes after `events_after` up to `seen`.
    events: VecDeque<WatchEvent>,
    events_after: u64,
    bytes: usize,
    bytes_max: usize,
    /// Subscribers by prefix length: a key has only one prefix of each length.
    watched: BTreeMap<usize, BTreeMap<Bytes, Watched>>,
    /// The value of `seen` when all subscribers were last woken.
    all_woken_at: u64,
}

/// A prefix and the number of its subscribers.
#[derive(Default)]
struct Watched {
    changes: watch::Sender<NewestChanges>,
    watchers: usize,
}

/// The newest changes to keys with a prefix: between the one at `previous` and `first` there was none.
#[derive(Clone, Copy, Default)]
struct NewestChanges {
    previous: u64,
    first: u64,
    last: u64,
}

impl NewestChanges {
    /// Records a change of the batch applied since `previous`. Later changes of that batch may be recorded
    /// already. Returns whether this is the first one recorded.
    fn take(&mut self, position: u64) -> bool {
        let is_first = position > self.last;
        if is_first {
            *self = Self { previous: self.last, first: position, last: position };
        } else if position > self.previous {
            self.first = self.first.min(position);
        }
        is_first
    }
}

fn position(event: &WatchEvent) -> u64 {
    event.record.as_ref().map_or(0, |record| record.position)
}

impl Newest {
    fn new(seen: u64, bytes_max: usize) -> Self {
        let (events, watched) = (VecDeque::new(), BTreeMap::new());
        Self { seen, events, events_after: seen, bytes: 0, bytes_max, watched, all_woken_at: seen }
    }

    /// Ingests newly applied changes and wakes their subscribers. `kept` positions are still retained.
    fn take(&mut self, read: Changes, kept: u64) {
        self.seen = read.up_to.0;
        // The newest first, so that each is woken once.
        for record in read.events.iter().rev().filter_map(|event| event.record.as_ref()) {
            for (length, watched) in self.watched.range(..=record.key.len()) {
                if let Some(watched) = watched.get(&record.key[..*length]) {
                    watched.changes.send_if_modified(|newest| newest.take(record.position));
                }
            }
        }
        if read.events.is_empty()
            && let Some(everything) = self.watched.get(&0)
        {
            // Exporters report progress even if nothing changed.
            everything.values().for_each(|watched| watched.changes.send_modify(|_| ()));
        }
        self.keep(read.events);
        // Unaffected subscribers also need a new position while it is still retained.
        if self.seen - self.all_woken_at > kept / 4 {
            self.wake_all(|_| ());
        }
    }

    fn keep(&mut self, mut events: Vec<WatchEvent>) {
        let bytes = size(&events);
        if bytes > self.bytes_max {
            return self.clear();
        }
        // Detach once for all subscribers: a slow one holds events for longer than the cache does.
        detach(&mut events);
        self.bytes += bytes;
        self.events.extend(events);
        while let Some(oldest) = self.events.front() {
            // The other events of a position are of no use once one of them is gone.
            if self.bytes <= self.bytes_max && position(oldest) > self.events_after {
                break;
            }
            self.events_after = position(oldest);
            self.bytes -= size(std::slice::from_ref(oldest));
            self.events.pop_front();
        }
    }

    /// Clears the cache and frees its memory.
    fn clear(&mut self) {
        (self.events, self.events_after, self.bytes) = (VecDeque::new(), self.seen, 0);
    }

    /// Makes each subscriber read for itself up to `up_to`, because the shared read failed.
    fn skip_to(&mut self, up_to: u64) {
        let first = self.seen + 1;
        self.seen = up_to;
        self.clear();
        self.wake_all(|newest| *newest = NewestChanges { previous: newest.last, first, last: up_to });
    }

    fn wake_all(&mut self, change: impl Fn(&mut NewestChanges)) {
        self.all_woken_at = self.seen;
        for watched in self.watched.values().flat_map(BTreeMap::values) {
            watched.changes.send_modify(&change);
        }
    }

    /// Changes after a position to keys with a prefix, if all of them are here.
    fn after(&self, after: u64, prefix: &[u8], events_max: usize, bytes_max: usize) -> Option<Changes> {
        if after < self.events_after {
            return None;
        }
        let first = self.events.partition_point(|event| position(event) <= after);
        let mut page = ChangesPage::new(Position(after), Position(self.seen), prefix, events_max, bytes_max);
        let _ = self.events.range(first..).all(|event| page.add(Cow::Borrowed(event)));
        Some(page.end())
    }
}

impl ChangeFeed {
    /// Keeps about `bytes_max` of the newest changes in memory.
    pub fn start(reader: &PartitionReader, permits: ReadPermits, bytes_max: usize) -> Arc<Self> {
        let newest = Arc::new(Mutex::new(Newest::new(*reader.applied().borrow(), bytes_max)));
        let following = tokio::spawn(follow(reader.clone(), permits, Arc::clone(&newest)));
        Arc::new(Self { newest, _following: AbortOnDropHandle::new(following) })
    }

    /// Takes effect with the next applied entry.
    pub fn set_bytes_max(&self, bytes_max: usize) {
        self.newest.lock().bytes_max = bytes_max;
    }

    /// Watches keys with this prefix.
    pub fn subscribe(self: Arc<Self>, prefix: Bytes) -> Subscription {
        let mut newest = self.newest.lock();
        let began_at = newest.seen;
        let watched = newest.watched.entry(prefix.len()).or_default().entry(prefix.clone()).or_default();
        watched.watchers += 1;
        let changes = watched.changes.subscribe();
        drop(newest);
        Subscription { feed: self, prefix, changes, began_at }
    }
}

/// Ingests changes as they are applied.
async fn follow(reader: PartitionReader, permits: ReadPermits, newest: Arc<Mutex<Newest>>) {
    let tail = reader.tail_changes();
    let mut applied = reader.applied();
    let mut last_stage = SplitStage::default();
    loop {
        let up_to = *applied.borrow_and_update();
        let (after, bytes_max) = {
            let newest = newest.lock();
            (newest.seen, newest.bytes_max)
        };
        let changes = if let Some(changes) = tail.next(Position(after)) {
            // Changes applied meanwhile form the next batch.
            tokio::task::yield_now().await;
            Some(changes)
        } else if after < up_to {
            let read = move |reader: &PartitionReader| {
                // Half of it is for what events take besides their keys and values.
                reader.changes(Position(after), b"", bytes_max / 2 / EVENT_BYTES, bytes_max / 2)
            };
            permits.read(&reader, read).await.and_then(Result::ok)
        } else {
            match applied.changed().await {
                Ok(()) => continue,
                Err(_) => return,
            }
        };
        match changes {
            Some(changes) => {
                let kept = changes.up_to.0.saturating_sub(reader.first_available_position().0);
                let stage = SplitStage::at(changes.up_to.0, &reader.split());
                let mut newest = newest.lock();
                newest.take(changes, kept);
                // A child's changes wait until its parent's watchers know of the release.
                if std::mem::replace(&mut last_stage, stage) != stage {
                    newest.wake_all(|_| ());
                }
            }
            // Each watcher learns why when it reads.
            None => newest.lock().skip_to(up_to),
        }
    }
}

/// A subscription to the keys with a prefix.
pub struct Subscription {
    feed: Arc<ChangeFeed>,
    prefix: Bytes,
    changes: watch::Receiver<NewestChanges>,
    /// Changes applied up to here were processed before it subscribed.
    began_at: u64,
}

impl Subscription {
    pub fn prefix(&self) -> &Bytes {
        &self.prefix
    }

    /// The cached changes after a position, or else the position to read from. Later changes wake the
    /// subscriber.
    pub fn cached(&mut self, after: u64, events_max: usize, bytes_max: usize) -> Result<Changes, u64> {
        let newest = self.feed.newest.lock();
        let changes = *self.changes.borrow_and_update();
        if !self.is_behind(after) {
            return Ok(Changes { events: Vec::new(), up_to: Position(newest.seen.max(after)) });
        }
        // What was applied since may no longer be kept, and none of it was for this subscriber.
        let misses_none = after >= changes.previous.max(self.began_at);
        let after = if misses_none { after.max(changes.first - 1) } else { after };
        newest.after(after, &self.prefix, events_max, bytes_max).ok_or(after)
    }

    /// Whether there may be changes for it after this position.
    pub fn is_behind(&self, after: u64) -> bool {
        after < self.changes.borrow().last.max(self.began_at)
    }

    /// The position up to which it has all matching changes, given that it has them up to `after`.
    pub fn complete_up_to(&self, after: u64) -> u64 {
        let newest = self.feed.newest.lock();
        if self.is_behind(after) { after } else { newest.seen.max(after) }
    }

    /// Waits until there may be new changes or progress.
    pub async fn woken(&mut self) {
        // Its sender exists for as long as this does.
        let _ = self.changes.changed().await;
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let mut newest = self.feed.newest.lock();
        let Some(of_length) = newest.watched.get_mut(&self.prefix.len()) else { return };
        let Some(watched) = of_length.get_mut(&self.prefix) else { return };
        watched.watchers -= 1;
        if watched.watchers == 0 {
            of_length.remove(&self.prefix);
            if of_length.is_empty() {
                newest.watched.remove(&self.prefix.len());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::v2::Record;
    use proptest::prelude::*;

    use super::*;

    const KEYS: [&str; 5] = ["", "a", "a/b", "a/b/c", "b"];

    fn change(position: u64, key: &'static str) -> WatchEvent {
        let record = Record { key: key.into(), value: "v".into(), position, ..Default::default() };
        WatchEvent { record: Some(record), ..Default::default() }
    }

    /// A feed that the test fills.
    fn feed(seen: u64, bytes_max: usize) -> Arc<ChangeFeed> {
        let newest = Arc::new(Mutex::new(Newest::new(seen, bytes_max)));
        Arc::new(ChangeFeed { newest, _following: AbortOnDropHandle::new(tokio::spawn(async {})) })
    }

    #[tokio::test]
    async fn a_change_wakes_only_subscribers_of_its_key() {
        let feed = feed(1_000, usize::MAX);
        let mut watching = KEYS.map(|prefix| Arc::clone(&feed).subscribe(prefix.into()));
        let woken = |watching: &[Subscription]| {
            let woken = watching.iter().filter(|one| one.changes.has_changed().unwrap());
            woken.map(|one| String::from_utf8_lossy(one.prefix()).into_owned()).collect::<Vec<_>>()
        };
        let changes = Changes { events: vec![change(1_001, "a/b")], up_to: Position(1_002) };
        feed.newest.lock().take(changes, 1_000);
        assert_eq!(woken(&watching), ["", "a", "a/b"]);
        for one in &mut watching {
            assert_eq!(one.cached(1_000, 9, 999).unwrap().up_to, Position(1_002));
        }
        assert_eq!(woken(&watching), [""; 0]);

        // Every subscriber gets a position while it is still retained.
        feed.newest.lock().take(Changes { events: Vec::new(), up_to: Position(1_500) }, 1_000);
        assert_eq!(woken(&watching), KEYS);
        drop(watching);
        assert!(feed.newest.lock().watched.is_empty());
    }

    #[tokio::test]
    async fn an_empty_change_wakes_only_the_empty_prefix() {
        let feed = feed(1_000, 9_999);
        let mut watching = ["", "a"].map(|prefix| Arc::clone(&feed).subscribe(prefix.into()));
        feed.newest.lock().take(Changes { events: Vec::new(), up_to: Position(1_001) }, 1_000);
        let woken = watching.each_ref().map(|one| one.changes.has_changed().unwrap());
        assert_eq!(woken, [true, false]);
        assert_eq!(watching[0].cached(1_000, 9, 999).unwrap().up_to, Position(1_001));
    }

    #[tokio::test]
    async fn writes_to_other_keys_cause_no_gap() {
        let feed = feed(1_000, 9_999);
        let mut watcher = Arc::clone(&feed).subscribe("a".into());
        let others = Changes { events: vec![change(1_001, "b")], up_to: Position(1_200) };
        feed.newest.lock().take(others, 1_000);
        assert_eq!(watcher.complete_up_to(1_000), 1_200);
        // A write so large that nothing before it is kept, here or elsewhere.
        let large = (0..10_000).map(|number| change(1_300, if number == 9 { "a" } else { "b" }));
        feed.newest.lock().take(Changes { events: large.collect(), up_to: Position(1_300) }, 1);
        assert_eq!(watcher.complete_up_to(1_000), 1_000);
        assert_eq!(watcher.cached(1_000, 9, 999), Err(1_299));
        assert_eq!(feed.newest.lock().events.capacity(), 0);
    }

    #[test]
    fn a_small_change_does_not_retain_its_row() {
        let row = Bytes::from(vec![b'a'; 100_000]);
        let (key, value) = (row.slice(..1), row.slice(1..3));
        let record = Record { key, value, position: 1_001, ..Default::default() };
        let event = WatchEvent { record: Some(record), ..Default::default() };
        let mut newest = Newest::new(1_000, usize::MAX);
        newest.take(Changes { events: vec![event.clone()], up_to: Position(1_001) }, 1_000);
        assert_eq!(newest.events, [event]);
        assert!(row.is_unique());
    }

    /// A watcher as the broker runs it: it polls only when woken.
    struct Watcher {
        subscription: Subscription,
        after: u64,
        received: Vec<u64>,
    }

    impl Watcher {
        fn poll(&mut self, all: &[WatchEvent]) {
            loop {
                let (after, prefix) = (self.after, self.subscription.prefix().clone());
                let changes = self.subscription.cached(after, 3, 99).unwrap_or_else(|after| {
                    let mut page =
                        ChangesPage::new(Position(after), Position(all.len() as u64), &prefix, 3, 99);
                    let _ = all.iter().all(|event| page.add(Cow::Borrowed(event)));
                    page.end()
                });
                self.received
                    .extend(changes.events.iter().map(|event| event.record.as_ref().unwrap().position));
                self.after = changes.up_to.0;
                if !self.subscription.is_behind(self.after) {
                    return;
                }
            }
        }
    }

    proptest! {
        #[test]
        fn subscribers_get_every_change_once_and_in_order(
            keys in prop::collection::vec(0..KEYS.len(), 1..60),
            steps in prop::collection::vec((0..6_usize, 0..KEYS.len(), any::<u8>()), 1..60),
            bytes_max in 0..2_000_usize,
        ) {
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            let _entered = runtime.enter();
            let all: Vec<_> = (1..).zip(&keys).map(|(position, key)| change(position, KEYS[*key])).collect();
            let (feed, mut applied, mut watchers) = (feed(0, bytes_max), 0, Vec::new());
            let everything = all.len();
            for (step, prefix, number) in steps.into_iter().chain([(0, 0, u8::MAX)]) {
                match step {
                    0..=2 => {
                        let from = feed.newest.lock().seen as usize;
                        applied = (applied + usize::from(number)).min(everything);
                        let changes = Changes { events: all[from..applied].to_vec(), up_to: Position(applied as u64) };
                        feed.newest.lock().take(changes, applied as u64);
                    }
                    // The shared read fails.
                    3 => feed.newest.lock().skip_to(applied as u64),
                    _ => {
                        let after = u64::from(number) % (applied as u64 + 1);
                        let subscription = Arc::clone(&feed).subscribe(KEYS[prefix].into());
                        watchers.push((after, Watcher { subscription, after, received: Vec::new() }));
                        watchers.last_mut().unwrap().1.poll(&all[..applied]);
                    }
                }
                for (_, watcher) in &mut watchers {
                    if watcher.subscription.changes.has_changed().unwrap() {
                        watcher.poll(&all[..applied]);
                    }
                }
            }
            for (after, watcher) in watchers {
                let prefix = watcher.subscription.prefix();
                let due = all.iter().filter_map(|event| event.record.as_ref());
                let due = due.filter(|record| record.position > after && record.key.starts_with(prefix));
                prop_assert_eq!(watcher.received, due.map(|record| record.position).collect::<Vec<_>>());
            }
        }
    }
}
