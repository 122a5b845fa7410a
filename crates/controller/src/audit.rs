//! The audit log: who did what, when, from where, and with what result. The last thousand entries are in the
//! system group.
//!
//! ```text
//! audit/last          number of the newest entry
//! audit/entry/SLOT    an entry; SLOT is its number modulo the most that are kept
//! ```
//!
//! Both are written together, so numbers have no gaps, whichever gateways write. An entry is logged at once.
//! Its request gets a response once the entry is stored, or after [`STORED_WAIT`], and storing continues in
//! the background. A refused request changed nothing, so it waits only for [`REFUSED_WAIT`]. A stopping
//! gateway waits for pending entries, and reports how many it lost.

use std::time::{Duration, SystemTime};

use evenkeel_api::audit::AuditEntry;
use evenkeel_api::changes::Change;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::clock::timestamp;
use crate::metric_definitions;
use crate::system_store::{Batch, Expect, SystemStore, SystemStoreError, Versioned};

const LAST_KEY: &str = "audit/last";
const ENTRIES: &str = "audit/entry/";
/// How many entries can be looked up.
pub const ENTRIES_KEPT_MAX: u64 = 1_000;
/// How many entries may wait for the system group. Operators do not act faster than that for long.
const QUEUE_ENTRIES_MAX: usize = 256;
/// How long a request waits for its entry.
pub const STORED_WAIT: Duration = Duration::from_secs(1);
/// How long a refused request waits for its entry.
pub const REFUSED_WAIT: Duration = Duration::from_millis(10);
/// An entry that cannot be stored within this time is dropped. It remains in the process's log.
const STORE_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Longest text of an entry.
const TEXT_CHARS_MAX: usize = 300;

/// One action, done or refused. Stored, so the field names are fixed.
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
    /// What was done.
    pub action: String,
    /// What it was done to, if not to the whole cluster.
    pub target: Option<String>,
    /// How it ended.
    pub outcome: String,
    /// The rebalance that it started or concerned.
    pub rebalance_id: Option<u64>,
    /// Why it was refused, or what the controller did by itself.
    pub detail: Option<String>,
}

impl Entry {
    /// An action that the controller has started by itself.
    pub(crate) fn started(who: &str, action: &str) -> Self {
        Self {
            who: who.to_owned(),
            action: action.to_owned(),
            outcome: "started".to_owned(),
            ..Self::default()
        }
    }

    /// Adds the time, and truncates the texts.
    fn stamped(mut self, now: SystemTime) -> Self {
        self.at = timestamp(now);
        for text in [&mut self.who, &mut self.action, &mut self.outcome] {
            shorten(text);
        }
        for text in [&mut self.source, &mut self.target, &mut self.detail].into_iter().flatten() {
            shorten(text);
        }
        self
    }
}

impl From<Entry> for AuditEntry {
    fn from(entry: Entry) -> Self {
        let Entry { number, at, who, source, action, target, outcome, rebalance_id, detail } = entry;
        Self { number, at, who, source, action, target, outcome, rebalance_id, detail }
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

/// Accepts entries. Cheap to clone.
#[derive(Clone)]
pub struct Audit {
    /// Operators' actions run in these tasks, to the end even if the client disconnects. A stopping gateway
    /// waits for them.
    pub actions: TaskTracker,
    queue: mpsc::Sender<Queued>,
    /// Entries that have been neither stored nor dropped.
    pending: TaskTracker,
    store: SystemStore,
}

/// Stores entries one after another.
pub(crate) struct AuditWriter {
    queue: mpsc::Receiver<Queued>,
    store: SystemStore,
}

impl Audit {
    pub(crate) fn new(store: SystemStore, actions: TaskTracker) -> (Self, AuditWriter) {
        let (queue, queued) = mpsc::channel(QUEUE_ENTRIES_MAX);
        let writer = AuditWriter { queue: queued, store: store.clone() };
        (Self { actions, queue, pending: TaskTracker::new(), store }, writer)
    }

    /// Records an entry, and waits at most `wait_max` for it to be stored.
    pub async fn record(&self, entry: Entry, wait_max: Duration) {
        let entry = entry.stamped(SystemTime::now());
        let Entry { who, source, action, target, outcome, rebalance_id, detail, .. } = &entry;
        tracing::info!(
            target: "evenkeel::audit",
            who, source = source.as_deref(), action, on = target.as_deref(), outcome, rebalance_id,
            detail = detail.as_deref(), "operator action"
        );
        let (stored, wait) = oneshot::channel();
        match self.queue.try_send((entry, stored, self.pending.token())) {
            // On a timeout the writer stores it later, or reports it as lost.
            Ok(()) => drop(timeout(wait_max, wait).await),
            Err(_) => lost(1, "too many are waiting for the system group"),
        }
    }

    /// Records a rebalance that the controller has started by itself.
    pub(crate) async fn started_rebalance(&self, who: &str, id: u64) {
        self.record(Entry { rebalance_id: Some(id), ..Entry::started(who, "rebalance") }, STORED_WAIT).await;
    }

    /// Records a change that the controller has started by itself.
    pub(crate) async fn started_change(&self, who: &str, change: &Change) {
        let target = Some(format!("change {}", change.id));
        let detail = Some(change.summary.clone());
        self.record(Entry { target, detail, ..Entry::started(who, "change") }, STORED_WAIT).await;
    }

    /// Returns once every entry has been stored or dropped.
    pub async fn flush(&self) {
        self.pending.close();
        self.pending.wait().await;
    }

    /// Reports the entries that are still pending as lost. Called just before the process exits.
    pub fn report_lost(&self) {
        let left = self.pending.len();
        if left > 0 {
            lost(left, "the gateway stopped before they were stored");
        }
    }

    /// The newest entries, the newest first.
    pub async fn newest(&self, limit: usize) -> Result<Vec<AuditEntry>, SystemStoreError> {
        let stored: Vec<(String, Versioned<Entry>)> = self.store.list(ENTRIES).await?;
        let mut entries: Vec<Entry> = stored.into_iter().map(|(_, entry)| entry.value).collect();
        entries.sort_by_key(|entry| std::cmp::Reverse(entry.number));
        Ok(entries.into_iter().take(limit).map(AuditEntry::from).collect())
    }
}

fn lost(entries: usize, why: &str) {
    tracing::error!(entries, "audit entries are in the log only: {why}");
    metric_definitions::audit_entries("lost").increment(entries as u64);
}

impl AuditWriter {
    /// Runs until every [`Audit`] is dropped.
    pub(crate) async fn run(mut self) {
        while let Some((entry, stored, _pending)) = self.queue.recv().await {
            match self.store_with_retries(entry).await {
                Ok(()) => metric_definitions::audit_entries("stored").increment(1),
                Err(error) => lost(1, &error.to_string()),
            }
            // The caller may have stopped waiting.
            let _ = stored.send(());
        }
    }

    async fn store_with_retries(&self, mut entry: Entry) -> Result<(), SystemStoreError> {
        let deadline = Instant::now() + STORE_TIMEOUT;
        loop {
            match self.store_next(&mut entry).await {
                Ok(()) => return Ok(()),
                Err(error) if Instant::now() >= deadline => return Err(error),
                Err(error) if error.is_conflict() => {}
                Err(_) => sleep(RETRY_INTERVAL).await,
            }
        }
    }

    async fn store_next(&self, entry: &mut Entry) -> Result<(), SystemStoreError> {
        let last: Option<Versioned<u64>> = self.store.get(LAST_KEY).await?;
        let expect = Expect::unchanged(&last);
        // An earlier attempt may have stored it, although its outcome is unknown. If that takes effect only
        // now, this attempt conflicts with it.
        if entry.number > 0 {
            let stored: Option<Versioned<Entry>> = self.store.get(&slot_key(entry.number)).await?;
            if stored.is_some_and(|stored| stored.value == *entry) {
                return Ok(());
            }
        }
        entry.number = last.map_or(1, |last| last.value + 1);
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
    fn entries_are_truncated_and_slots_wrap_around() {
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
    fn entries_of_other_versions_are_readable() {
        let entry: Entry = serde_json::from_str(r#"{"number":3,"who":"ops","more":true}"#).unwrap();
        assert_eq!((entry.number, entry.who.as_str(), entry.outcome.as_str()), (3, "ops", ""));
    }
}
