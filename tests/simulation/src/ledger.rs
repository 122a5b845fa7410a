//! What the clients and the watcher of one partition saw.

use std::collections::BTreeSet;

use evenkeel_protocol::v2::Record;
use evenkeel_test_support::history::{Change, Delivery, History, OperationId, Reply, Request, WatchLog};

/// Keys with this prefix are written once and never deleted, so no later write hides their loss.
pub const WRITTEN_ONCE: &str = "once-";

pub struct Ledger {
    partition: u32,
    history: History,
    /// The history's clock: each recorded event has its own time.
    sequence: u64,
    watches: WatchLog,
    /// The number of the current watch.
    watcher: u64,
    /// Acknowledged keys with the prefix [`WRITTEN_ONCE`].
    written_once: BTreeSet<Vec<u8>>,
    /// How many keys have yet to be written and read back after the last fault.
    pub unread: usize,
}

impl Ledger {
    pub fn new(partition: u32) -> Self {
        Self {
            partition,
            history: History::new(),
            sequence: 0,
            watches: WatchLog::new(),
            watcher: 0,
            written_once: BTreeSet::new(),
            unread: 0,
        }
    }

    pub fn call(&mut self, client: u64, key: &str, request: Request) -> OperationId {
        self.sequence += 1;
        self.history.call(self.sequence, client, key, request)
    }

    pub fn reply(&mut self, id: OperationId, reply: Reply) {
        self.sequence += 1;
        let operation = &self.history.operations()[id.index()];
        let changed = match (&operation.request, &reply) {
            (Request::Put { value, .. }, Reply::Put { position, .. }) => {
                Some((*position, Some(value.clone())))
            }
            (Request::Delete { .. }, Reply::Deleted { existed: true, position }) => Some((*position, None)),
            _ => None,
        };
        if let Some((position, value)) = changed {
            let key = operation.key.clone();
            if key.starts_with(WRITTEN_ONCE.as_bytes()) {
                self.written_once.insert(key.clone());
            }
            self.watches.acknowledged(self.partition, Change { position, key, value });
        }
        self.history.reply(self.sequence, id, reply);
    }

    /// A new watch replaces the current one.
    pub fn watch_begun(&mut self, after: u64) {
        self.watcher += 1;
        self.watches.begun(self.watcher, self.partition, after);
    }

    pub fn watch_position(&self) -> u64 {
        self.watches.position(self.watcher, self.partition).unwrap_or(0)
    }

    pub fn delivered(&mut self, delivery: Delivery) {
        self.watches.delivered(self.watcher, self.partition, delivery);
    }

    /// Whether the watch has delivered everything that was acknowledged.
    pub fn is_watch_up_to_date(&self) -> bool {
        self.watches.is_up_to_date(self.watcher, self.partition)
    }

    /// Checks linearizability and the watches. Operations in flight count as open.
    pub fn check(&self) -> Result<(), String> {
        self.history.check().map_err(|violation| violation.to_string())?;
        self.watches.check().map_err(|violation| violation.to_string())
    }

    /// An acknowledged key that was written once and is not among `records`.
    pub fn lost(&self, records: &[Record]) -> Option<String> {
        let held: BTreeSet<&[u8]> = records.iter().map(|record| &record.key[..]).collect();
        let lost = self.written_once.iter().find(|key| !held.contains(key.as_slice()))?;
        Some(String::from_utf8_lossy(lost).into_owned())
    }
}
