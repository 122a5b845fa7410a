//! What operators did: who, what, when, from where, and with what result. The last thousand entries are in
//! the system group.
//!
//! ```text
//! audit/last          number of the newest entry
//! audit/entry/SLOT    an entry; SLOT is its number modulo the most that are kept
//! ```
//!
//! Both are written together, so numbers have no gaps, whichever gateways write. A request is answered once
//! its entry is stored, or after [`STORED_WAIT`]: then the entry is stored as soon as the system group can
//! take it, and is in the log at once. A refused request waits no longer than [`REFUSED_WAIT`]: nothing was
//! done that must not be forgotten. A gateway that stops waits for entries that are not stored yet, and
//! reports how many it had to leave.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::metric_definitions;
use crate::system_store::{Batch, Expect, SystemStore, SystemStoreError, Versioned};

const LAST_KEY: &str = "audit/last";
const ENTRIES: &str = "audit/entry/";
/// How many entries can be looked up.
pub const ENTRIES_KEPT_MAX: u64 = 1_000;
/// How many entries may wait for the system group. Operators do not act faster than that for long.
const QUEUE_ENTRIES_MAX: usize = 256;
/// Most actions carried out at once. They go on when a client hangs up, so connections do not bound them.
pub const ACTIONS_MAX: usize = 256;
/// How long a request waits for its entry.
pub const STORED_WAIT: Duration = Duration::from_secs(1);
/// How long a refused request waits for its entry.
pub const REFUSED_WAIT: Duration = Duration::from_millis(10);
/// An entry that could not be stored for this long is given up. The log has it.
const STORE_TIME_MAX: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// Longest text of an entry.
const TEXT_CHARS_MAX: usize = 300;

/// One thing that was done, or refused.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Entry {
    /// Assigned when the entry is stored. Grows by one.
    pub number: u64,
    /// RFC 3339.
    pub at: String,
    /// Name of the token or certificate, `anonymous` without authentication, or what acted by itself.
    pub who: String,
    /// Address of the caller.
    pub source: Option<String>,
    pub action: String,
    /// What it was done to, if not to the whole cluster.
    pub target: Option<String>,
    pub outcome: String,
    /// The rebalance that it started or concerned.
    pub rebalance_id: Option<u64>,
    /// Why it was refused.
    pub detail: Option<String>,
}

impl Entry {
    /// Something that this cluster did by itself.
    pub fn automatic(who: &str, action: &str, rebalance_id: u64) -> Self {
        Self {
            who: who.to_owned(),
            action: action.to_owned(),
            outcome: "started".to_owned(),
            rebalance_id: Some(rebalance_id),
            ..Self::default()
        }
    }

    /// Adds the time, and cuts each text to the length that is kept.
    fn stamped(mut self, now: SystemTime) -> Self {
        self.at = humantime::format_rfc3339_millis(now).to_string();
        for text in [&mut self.who, &mut self.action, &mut self.outcome] {
            shorten(text);
        }
        for text in [&mut self.source, &mut self.target, &mut self.detail].into_iter().flatten() {
            shorten(text);
        }
        self
    }
}

fn shorten(text: &mut String) {
    if let Some((end, _)) = text.char_indices().nth(TEXT_CHARS_MAX) {
        text.truncate(end);
        text.push('…');
    }
}

fn slot_key(number: u64) -> String {
    format!("{ENTRIES}{:04}", number % ENTRIES_KEPT_MAX)
}

type Queued = (Entry, oneshot::Sender<()>, TaskTrackerToken);

/// Takes entries. Cheap to clone.
#[derive(Clone)]
pub struct Audit {
    /// What operators request is carried out in these tasks, to the end even if they hang up. A gateway that
    /// stops waits for them.
    pub actions: TaskTracker,
    /// Each of these tasks holds a permit.
    pub permits: Arc<Semaphore>,
    queue: mpsc::Sender<Queued>,
    /// Entries that have been neither stored nor given up.
    unsettled: TaskTracker,
    store: SystemStore,
}

/// Stores entries one after another.
pub struct AuditWriter {
    queue: mpsc::Receiver<Queued>,
    store: SystemStore,
}

impl Audit {
    pub fn new(store: SystemStore, actions: TaskTracker) -> (Self, AuditWriter) {
        let (queue, queued) = mpsc::channel(QUEUE_ENTRIES_MAX);
        let writer = AuditWriter { queue: queued, store: store.clone() };
        let permits = Arc::new(Semaphore::new(ACTIONS_MAX));
        (Self { actions, permits, queue, unsettled: TaskTracker::new(), store }, writer)
    }

    /// Records an entry, and waits until it is stored, for `patience` at most.
    pub async fn record(&self, entry: Entry, patience: Duration) {
        let entry = entry.stamped(SystemTime::now());
        let Entry { who, source, action, target, outcome, rebalance_id, detail, .. } = &entry;
        tracing::info!(
            target: "evenkeel::audit",
            who, source = source.as_deref(), action, on = target.as_deref(), outcome, rebalance_id,
            detail = detail.as_deref(), "operator action"
        );
        let (stored, wait) = oneshot::channel();
        match self.queue.try_send((entry, stored, self.unsettled.token())) {
            // It is stored later, or the writer gives it up and says so.
            Ok(()) => drop(timeout(patience, wait).await),
            Err(_) => lost(1, "too many wait for the system group"),
        }
    }

    /// Returns once every entry has been stored or given up.
    pub async fn flush(&self) {
        self.unsettled.close();
        self.unsettled.wait().await;
    }

    /// Reports the entries that are left, when nobody can wait for them any longer.
    pub fn report_lost(&self) {
        let left = self.unsettled.len();
        if left > 0 {
            lost(left, "the gateway ends before the system group has taken them");
        }
    }

    /// The newest entries, the newest first.
    pub async fn newest(&self, limit: usize) -> Result<Vec<Entry>, SystemStoreError> {
        let stored: Vec<(String, Versioned<Entry>)> = self.store.list(ENTRIES).await?;
        let mut entries: Vec<Entry> = stored.into_iter().map(|(_, entry)| entry.value).collect();
        entries.sort_by_key(|entry| std::cmp::Reverse(entry.number));
        entries.truncate(limit);
        Ok(entries)
    }
}

fn lost(entries: usize, why: &str) {
    tracing::error!(entries, "audit entries are in the log only: {why}");
    metric_definitions::audit_entries("lost").increment(entries as u64);
}

impl AuditWriter {
    /// Runs until nobody can record anything any more.
    pub async fn run(mut self) {
        while let Some((entry, stored, _unsettled)) = self.queue.recv().await {
            match self.keep_trying(entry).await {
                Ok(()) => metric_definitions::audit_entries("stored").increment(1),
                Err(error) => lost(1, &error.to_string()),
            }
            // The caller may have stopped waiting.
            let _ = stored.send(());
        }
    }

    async fn keep_trying(&self, mut entry: Entry) -> Result<(), SystemStoreError> {
        let deadline = Instant::now() + STORE_TIME_MAX;
        loop {
            match self.store_next(&mut entry).await {
                Ok(()) => return Ok(()),
                Err(error) if Instant::now() >= deadline => return Err(error),
                Err(error) if error.is_conflict() => {}
                Err(_) => sleep(RETRY_PAUSE).await,
            }
        }
    }

    async fn store_next(&self, entry: &mut Entry) -> Result<(), SystemStoreError> {
        let last: Option<Versioned<u64>> = self.store.get(LAST_KEY).await?;
        let (last, expect) =
            last.map_or((0, Expect::Absent), |last| (last.value, Expect::Version(last.version)));
        // An earlier attempt may have stored it, although its outcome is unknown. If that takes effect only
        // now, this attempt conflicts with it.
        if entry.number > 0 {
            let stored: Option<Versioned<Entry>> = self.store.get(&slot_key(entry.number)).await?;
            if stored.is_some_and(|stored| stored.value == *entry) {
                return Ok(());
            }
        }
        entry.number = last + 1;
        let mut batch = Batch::default();
        batch.put(LAST_KEY, &entry.number, expect)?;
        batch.put(&slot_key(entry.number), entry, Expect::Anything)?;
        self.store.commit(batch).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_is_bounded_and_the_oldest_gives_its_place_to_the_newest() {
        let long = "é".repeat(TEXT_CHARS_MAX + 1);
        let entry = Entry { who: long.clone(), detail: Some(long), ..Entry::default() };
        let entry = entry.stamped(SystemTime::UNIX_EPOCH);
        assert_eq!(entry.at, "1970-01-01T00:00:00.000Z");
        for text in [entry.who, entry.detail.unwrap()] {
            assert!(text.chars().count() == TEXT_CHARS_MAX + 1 && text.ends_with('…'));
        }
        assert_eq!(slot_key(1), slot_key(1 + ENTRIES_KEPT_MAX));
        assert_ne!(slot_key(1), slot_key(ENTRIES_KEPT_MAX));
    }

    #[test]
    fn an_entry_of_another_version_is_still_read() {
        let entry: Entry = serde_json::from_str(r#"{"number":3,"who":"ops","more":true}"#).unwrap();
        assert_eq!((entry.number, entry.who.as_str(), entry.outcome.as_str()), (3, "ops", ""));
    }
}
