//! The replicas that this broker hosts.

use std::sync::Arc;
use std::time::{Duration, Instant};

use evenkeel_protocol::PartitionId;
use parking_lot::Mutex;

use crate::clock;
use crate::leadership::elector::Elector;
use crate::replica::Replica;

/// Fixed once the broker has started.
#[derive(Clone)]
pub struct Replicas {
    /// In order of partition.
    all: Arc<[Arc<Replica>]>,
    pub elector: Elector,
    last_quarantine: Arc<Mutex<Option<Instant>>>,
}

impl Replicas {
    pub fn new(replicas: impl IntoIterator<Item = Arc<Replica>>, elector: Elector) -> Self {
        let mut all: Vec<_> = replicas.into_iter().collect();
        all.sort_by_key(|replica| replica.partition);
        Self { all: all.into(), elector, last_quarantine: Arc::default() }
    }

    /// A replica has just been stopped. If it was a quiesced leader, its followers still rely on this broker's
    /// heartbeat.
    pub fn note_quarantine(&self) {
        *self.last_quarantine.lock() = Some(clock::now());
    }

    /// Whether that happened within this time.
    pub fn quarantined_within(&self, time: Duration) -> bool {
        self.last_quarantine.lock().is_some_and(|at| clock::now() - at < time)
    }

    pub fn get(&self, partition: u32) -> Option<&Arc<Replica>> {
        let at = self.all.binary_search_by_key(&PartitionId(partition), |replica| replica.partition).ok()?;
        self.all.get(at)
    }

    pub fn iter(&self) -> impl Iterator<Item = &Arc<Replica>> {
        self.all.iter()
    }

    /// `raft.lease`, which all of them share; zero if there are none.
    pub fn lease(&self) -> Duration {
        self.all.first().map_or(Duration::ZERO, |replica| replica.lease)
    }

    /// Whether the disk with the log, which all of them share, does not answer.
    pub fn disk_hangs(&self) -> bool {
        self.all.first().is_some_and(|replica| replica.disk_hangs())
    }

    /// In order of partition.
    pub fn as_slice(&self) -> &[Arc<Replica>] {
        &self.all
    }

    pub fn len(&self) -> usize {
        self.all.len()
    }
}
