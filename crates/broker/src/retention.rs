//! Bounds the retained changes of all partitions together, by size and by age, and tells the state database how
//! much of it is still needed.
//!
//! Changes carry no time. Their age follows from the positions that partitions had earlier, so a restart or a move
//! starts it again: changes may be kept longer, and never shorter.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use evenkeel_protocol::PartitionId;
use evenkeel_raft_storage::{StateStore, Trim};

use crate::clock;
use crate::config::Options;
use crate::disk::free_space::FreeSpace;
use crate::disk::shares::fair_share;
use crate::registry::Registry;

const INTERVAL: Duration = Duration::from_secs(1);
/// Changes outlive their age by one part in this many at most.
const AGE_STEPS: u32 = 64;

type Positions = BTreeMap<PartitionId, u64>;

pub struct Retention {
    bytes_max: u64,
    age_max: Duration,
    exporters: Vec<String>,
    registry: Registry,
    store: StateStore,
    free_space: FreeSpace,
    /// Oldest first.
    positions: VecDeque<(Instant, Positions)>,
}

impl Retention {
    pub fn new(options: &Options, registry: Registry, store: StateStore, free_space: FreeSpace) -> Self {
        Self {
            bytes_max: options.data.changes_retained_bytes_max,
            age_max: options.data.changes_retained_for,
            exporters: options.exporters.iter().map(|exporter| exporter.name.clone()).collect(),
            registry,
            store,
            free_space,
            positions: VecDeque::new(),
        }
    }

    /// Never returns.
    pub async fn run(mut self) {
        loop {
            tokio::time::sleep(INTERVAL).await;
            self.trim().await;
            let readers: Vec<_> = self.registry.iter().map(|replica| replica.reader().clone()).collect();
            if let Err(error) = self.store.reclaim_beyond(readers.iter()).await {
                tracing::debug!(%error, "no space is reclaimed");
            }
        }
    }

    async fn trim(&mut self) {
        let expired = self.newly_expired();
        let held: Vec<u64> = self.registry.iter().map(|replica| replica.reader().changes_bytes()).collect();
        let budget = self.free_space.changes_bytes_max(held.iter().sum()).await.min(self.bytes_max);
        let bytes_max = fair_share(held, budget);
        for replica in self.registry.iter().filter(|replica| !replica.is_quarantined()) {
            let reader = replica.reader();
            // Age alone takes nothing from an exporter.
            let exported =
                self.exporters.iter().map(|name| reader.exported(name).map_or(0, |position| position.0));
            let through = exported.fold(expired.get(&replica.partition()).copied().unwrap_or(0), u64::min);
            if reader.changes_bytes() <= bytes_max && through < reader.first_available_position().0 {
                continue;
            }
            let trim = Trim { bytes_max, through };
            // A replica that fails ends the broker elsewhere.
            if let Ok(Err(error)) =
                replica.raft().with_state_machine(move |state| Box::pin(state.trim_changes(trim))).await
            {
                tracing::debug!(partition = %replica.partition(), %error, "changes were not trimmed");
            }
        }
    }

    /// The positions that have reached the age since the last call.
    fn newly_expired(&mut self) -> Positions {
        let now = clock::now();
        if !self.age_max.is_zero()
            && self.positions.back().is_none_or(|(at, _)| now - *at >= self.age_max / AGE_STEPS)
        {
            let applied = self
                .registry
                .iter()
                .map(|replica| (replica.partition(), *replica.reader().applied().borrow()));
            self.positions.push_back((now, applied.collect()));
        }
        let expired = self.positions.iter().take_while(|(at, _)| now - *at >= self.age_max).count();
        self.positions.drain(..expired).next_back().map(|(_, positions)| positions).unwrap_or_default()
    }
}
