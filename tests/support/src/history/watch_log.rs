//! Checks what watchers were sent against what was acknowledged.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// Why the deliveries cannot come from a correct watch.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WatchViolation {
    #[error("watcher {watcher}, partition {partition}: position {position} came after {before}")]
    OutOfOrder { watcher: u64, partition: u32, before: u64, position: u64 },
    #[error(
        "watcher {watcher}, partition {partition}: {change} was acknowledged, or told to another, but not delivered \
         between positions {from} and {to}"
    )]
    Missed { watcher: u64, partition: u32, change: Box<Change>, from: u64, to: u64 },
    #[error("partition {partition}: one was told {one}, another {other}")]
    Differs { partition: u32, one: Box<Change>, other: Box<Change> },
}

/// A change of one record.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Change {
    pub position: u64,
    pub key: Vec<u8>,
    /// `None` if the record was deleted.
    pub value: Option<Vec<u8>>,
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = String::from_utf8_lossy(&self.key);
        match &self.value {
            Some(value) => {
                write!(f, "{key} = {:?} at position {}", String::from_utf8_lossy(value), self.position)
            }
            None => write!(f, "{key} deleted at position {}", self.position),
        }
    }
}

/// The contents of one message of a watch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Delivery {
    pub changes: Vec<Change>,
    /// Everything up to this position has been delivered.
    pub position: u64,
}

/// The deliveries of several watches. Each starts at some position and may span any number of connections.
/// All of them watch the same keys.
#[derive(Debug, Clone, Default)]
pub struct WatchLog {
    watches: BTreeMap<(u64, u32), Watch>,
    acknowledged: BTreeMap<u32, BTreeSet<Change>>,
}

#[derive(Debug, Clone)]
struct Watch {
    /// Nothing up to this position has to be delivered.
    after: u64,
    deliveries: Vec<Delivery>,
}

impl Watch {
    /// The position after which to resume.
    fn position(&self) -> u64 {
        self.deliveries.last().map_or(self.after, |delivery| delivery.position)
    }
}

impl WatchLog {
    pub fn new() -> Self {
        Self::default()
    }

    /// Records that a watcher asked for a partition's changes after a position. Resuming a watch does not
    /// begin it again.
    pub fn begun(&mut self, watcher: u64, partition: u32, after: u64) {
        self.watches.entry((watcher, partition)).or_insert(Watch { after, deliveries: Vec::new() });
    }

    /// Records a message. If the watch was never begun, it begins just before this message.
    pub fn delivered(&mut self, watcher: u64, partition: u32, delivery: Delivery) {
        let first =
            delivery.changes.first().map_or(delivery.position, |change| change.position.saturating_sub(1));
        let fresh = Watch { after: first, deliveries: Vec::new() };
        self.watches.entry((watcher, partition)).or_insert(fresh).deliveries.push(delivery);
    }

    /// Records that a write of a single record was acknowledged.
    pub fn acknowledged(&mut self, partition: u32, change: Change) {
        self.acknowledged.entry(partition).or_default().insert(change);
    }

    /// The position after which to resume the watch.
    pub fn position(&self, watcher: u64, partition: u32) -> Option<u64> {
        self.watches.get(&(watcher, partition)).map(Watch::position)
    }

    /// Whether the watcher has been sent everything acknowledged in the partition so far.
    pub fn is_up_to_date(&self, watcher: u64, partition: u32) -> bool {
        let last = self.acknowledged.get(&partition).and_then(BTreeSet::last);
        self.position(watcher, partition) >= last.map(|change| change.position)
    }

    /// Checks that each watch was sent, exactly once and in order, everything that was acknowledged or sent
    /// to another watch, and that all were sent the same.
    ///
    /// # Errors
    /// The first contradiction found.
    pub fn check(&self) -> Result<(), WatchViolation> {
        // A batch may change several records at one position, but watchers see each key only once there.
        let mut made: BTreeMap<(u32, u64, &[u8]), &Change> = BTreeMap::new();
        for (&partition, changes) in &self.acknowledged {
            made.extend(
                changes.iter().map(|change| ((partition, change.position, change.key.as_slice()), change)),
            );
        }
        let mut observed = Vec::new();
        for (&(watcher, partition), watch) in &self.watches {
            let mut reached = watch.after;
            let mut delivered = BTreeSet::new();
            for delivery in &watch.deliveries {
                let mut last = reached;
                for change in &delivery.changes {
                    // The changes of a batch share a position and come in one message.
                    let again = change.position == last && last > reached;
                    let ordered = change.position > last || again;
                    if !ordered || !delivered.insert(change) {
                        let position = change.position;
                        return Err(WatchViolation::OutOfOrder {
                            watcher,
                            partition,
                            before: last,
                            position,
                        });
                    }
                    last = change.position;
                    let known = made.entry((partition, change.position, &change.key)).or_insert(change);
                    if *known != change {
                        let (one, other) = (Box::new((*known).clone()), Box::new(change.clone()));
                        return Err(WatchViolation::Differs { partition, one, other });
                    }
                }
                if delivery.position < last {
                    let position = delivery.position;
                    return Err(WatchViolation::OutOfOrder { watcher, partition, before: last, position });
                }
                reached = delivery.position;
            }
            observed.push(delivered);
        }
        for ((&(watcher, partition), watch), delivered) in self.watches.iter().zip(observed) {
            let (from, to) = (watch.after, watch.position());
            // Sorts before every key.
            let behind = |position: u64| (partition, position + 1, &b""[..]);
            if let Some((_, change)) =
                made.range(behind(from)..behind(to)).find(|(_, change)| !delivered.contains(**change))
            {
                let change = Box::new((*change).clone());
                return Err(WatchViolation::Missed { watcher, partition, change, from, to });
            }
        }
        Ok(())
    }
}
