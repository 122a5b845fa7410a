//! Bounds the retained changes of all partitions together, by size and by age, and tells the state database how
//! much of it is still needed.
//!
//! Changes carry no time. Their age follows from the positions that partitions had earlier, so a restart or a move
//! starts it again: changes may be kept longer, and never shorter.
//!
//! These limits spare the changes that an exporter has yet to export, its backlog. Only the disk bounds that. When
//! space runs out, the watchers' history goes first, and then the oldest changes of the largest backlogs.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::{PartitionId, SYSTEM_GROUP};
use evenkeel_raft_storage::{StateStore, Trim};

use crate::clock;
use crate::config::Options;
use crate::disk::free_space::{CHANGES_BYTES_MIN, FreeSpace};
use crate::disk::shares::fair_share;
use crate::export::exporter::Exporting;
use crate::registry::Registry;
use crate::replica::Replica;
use crate::status::StatusHub;

const INTERVAL: Duration = Duration::from_secs(1);
/// Changes outlive their age by one part in this many at most.
const AGE_STEPS: u32 = 64;

type Positions = BTreeMap<PartitionId, u64>;

pub struct Retention {
    bytes_max: u64,
    age_max: Duration,
    exporters: Vec<String>,
    exporting: Exporting,
    status: StatusHub,
    registry: Registry,
    store: StateStore,
    free_space: FreeSpace,
    /// Oldest first.
    positions: VecDeque<(Instant, Positions)>,
}

impl Retention {
    pub fn new(
        options: &Options,
        exporting: Exporting,
        status: StatusHub,
        store: StateStore,
        free_space: FreeSpace,
    ) -> Self {
        Self {
            bytes_max: options.data.changes_retained_bytes_max,
            age_max: options.data.changes_retained_for,
            exporters: options.exporters.iter().map(|exporter| exporter.name.clone()).collect(),
            exporting,
            registry: status.registry().clone(),
            status,
            store,
            free_space,
            positions: VecDeque::new(),
        }
    }

    /// Never returns.
    pub async fn run(mut self) {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let backlog_bytes = self.trim().await;
            let gaps = self.exporting.gaps(&self.registry.list());
            self.status.set_exports(pb::ExportVitals { backlog_bytes, gaps });
            let readers: Vec<_> = self.registry.iter().map(|replica| replica.reader().clone()).collect();
            if let Err(error) = self.store.reclaim_beyond(readers.iter()).await {
                tracing::debug!(%error, "no space is reclaimed");
            }
        }
    }

    /// Returns the bytes of the retained changes if exporters keep them far above their budget, and otherwise 0.
    async fn trim(&mut self) -> u64 {
        let expired = self.newly_expired();
        let budget = self.free_space.changes_bytes_max(self.held_bytes()).await.min(self.bytes_max);
        self.trim_to(budget, &expired, false).await;
        if self.exporters.is_empty() {
            return 0;
        }
        let backlog_budget = self.free_space.backlog_bytes_max(self.held_bytes()).await.max(budget);
        if self.held_bytes() > backlog_budget {
            self.trim_to(budget.min(CHANGES_BYTES_MIN), &Positions::new(), false).await;
            self.trim_to(backlog_budget, &Positions::new(), true).await;
        }
        let held = self.held_bytes();
        if held / 2 > budget { held } else { 0 }
    }

    fn held_bytes(&self) -> u64 {
        self.registry.iter().map(|replica| replica.reader().changes_bytes()).sum()
    }

    /// Trims each partition to its share of the budget, and through its expired position.
    async fn trim_to(&self, budget: u64, expired: &Positions, drops_unexported: bool) {
        let held: Vec<u64> = self.registry.iter().map(|replica| replica.reader().changes_bytes()).collect();
        let bytes_max = fair_share(held, budget);
        for replica in self.registry.iter().filter(|replica| !replica.is_quarantined()) {
            let first = replica.reader().first_available_position().0;
            let through = expired.get(&replica.partition()).copied().unwrap_or(0);
            if replica.reader().changes_bytes() <= bytes_max && through < first {
                continue;
            }
            if !drops_unexported && self.is_unexported(&replica, first) {
                continue;
            }
            let trim = Trim { bytes_max, through, drops_unexported };
            // A replica that fails ends the broker elsewhere.
            if let Ok(Err(error)) =
                replica.raft().with_state_machine(move |state| Box::pin(state.trim_changes(trim))).await
            {
                tracing::debug!(partition = %replica.partition(), %error, "changes were not trimmed");
            }
        }
    }

    fn is_unexported(&self, replica: &Replica, position: u64) -> bool {
        let is_behind = |name: &String| replica.reader().exported(name).is_none_or(|at| at.0 < position);
        replica.partition() != SYSTEM_GROUP && self.exporters.iter().any(is_behind)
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
