//! The cluster that a seed simulates: its size, its settings, and which kinds of faults it meets.

use std::time::Duration;

use evenkeel_cluster::Member;
use evenkeel_cluster::placement::Distribution;
use evenkeel_protocol::NodeId;

use crate::rng::SeededRng;

/// Each size is drawn as often as it is listed. Large clusters cost the most CPU time.
const BROKERS: [usize; 16] = [1, 2, 2, 3, 3, 3, 3, 3, 3, 4, 4, 5, 5, 5, 6, 7];
/// The same for replication factors, of which those above the number of brokers are left out.
const REPLICATION_FACTORS: [u32; 12] = [1, 2, 2, 3, 3, 3, 3, 3, 4, 5, 5, 5];
/// Partitions times the replication factor stay within this.
const REPLICAS_MAX: u32 = 8;
/// How many seeds in a hundred change membership. They cost several times as much CPU time as the others.
const CHANGES_PERCENT: u64 = 33;
/// The last of so many seeds has a pool, and the seventh a backup.
const POOL_SEEDS: u64 = 16;
/// The second of so many seeds has TTLs, the fourth losses, and the sixth half-failures.
const LOSS_SEEDS: u64 = 8;
/// How many partitions a run with doublings begins with, by its seed. Each makes three splits.
const FIRST_PARTITIONS: [u32; 8] = [1, 1, 2, 1, 1, 1, 2, 3];

/// How accurate the clocks are in a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Clocks {
    Right,
    /// Wrong by less than the margin that elections leave beyond the lease.
    Drifting,
    /// Wrong by any amount, and machines are paused. Leases then prove nothing, but everything else must hold.
    Wild,
}

/// The worst accident that may happen to disks in a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Disks {
    /// Each broker keeps its disk.
    Kept,
    /// Disks are emptied and reverted, but only where that can lose nothing.
    Replaced,
    /// Brokers also get the disks of another cluster.
    Foreign,
    /// One revert may lose acknowledged writes.
    HarmfullyReverted,
}

/// How membership changes in a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Changes {
    /// Brokers that join, beside the founders.
    pub spares: usize,
    /// Brokers are in up to this many zones; 0 for none.
    pub zones: usize,
    /// The operator only moves single replicas, there and back.
    pub only_moves: bool,
}

/// Narrows what seeds draw to the runs in which a kind of bug shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Focus {
    /// Membership never changes.
    Fixed,
    /// Membership always changes.
    Changes,
    /// Three replicas that move there and back, on disks that are emptied.
    Moves,
    /// The same with a single replica.
    SoleMoves,
    /// Processes share a pool, on three brokers that keep their disks.
    Pools,
    /// A cluster changes shape, and then loses disks and files: see [`crate::losses`].
    Losses,
    /// Lasting cuts, slow disks and distance: see [`crate::half_failures`].
    HalfFailures,
    /// TTLs, increments, key locks and co-location: see [`crate::expiry`].
    Expiry,
    /// A backup follows the cluster: see [`crate::backups`].
    Backups,
    /// The partitions are doubled twice: see [`crate::doublings`]. No seed draws this by itself.
    Doublings,
}

impl Focus {
    pub const ALL: [(Self, &str); 10] = [
        (Self::Fixed, "fixed"),
        (Self::Changes, "changes"),
        (Self::Moves, "moves"),
        (Self::SoleMoves, "sole-moves"),
        (Self::Pools, "pools"),
        (Self::Losses, "losses"),
        (Self::HalfFailures, "half-failures"),
        (Self::Expiry, "expiry"),
        (Self::Backups, "backups"),
        (Self::Doublings, "doublings"),
    ];

    pub fn name(self) -> &'static str {
        Self::ALL[self as usize].1
    }
}

/// Which brokers have `raft.lease_reads`. Their requests are the same as those of 0.8.0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaseReads {
    Nowhere,
    Everywhere,
    EverySecond { first: usize },
}

impl LeaseReads {
    pub fn on(self, node: usize) -> bool {
        match self {
            Self::Nowhere => false,
            Self::Everywhere => true,
            Self::EverySecond { first } => node % 2 == first,
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub struct Shape {
    /// The founders.
    pub brokers: usize,
    pub replication_factor: u32,
    pub partitions: u32,
    pub snapshot_after_entries: u64,
    pub log_entries_kept: u64,
    pub lease: Duration,
    pub lease_reads: LeaseReads,
    pub clocks: Clocks,
    pub disks: Disks,
    pub changes: Option<Changes>,
    /// Whether processes share a pool, through two gateways.
    pub has_pool: bool,
    /// Whether the run is one of [`crate::losses`].
    pub has_losses: bool,
    /// Whether the run is one of [`crate::half_failures`].
    pub has_half_failures: bool,
    /// Whether the run is one of [`crate::expiry`].
    pub has_expiry: bool,
    /// Whether the run is one of [`crate::backups`].
    pub has_backups: bool,
    /// Whether the partitions are doubled twice: in runs of [`crate::doublings`], and in some with backups.
    pub has_doublings: bool,
}

impl Shape {
    pub fn of(seed: u64, focus: Option<Focus>) -> Self {
        let (fixed, mut rng) = (Self::fixed(seed), SeededRng::new(seed, "changes"));
        let drawn = if rng.percent(CHANGES_PERCENT) { Focus::Changes } else { Focus::Fixed };
        let drawn = if (seed % POOL_SEEDS) + 1 == POOL_SEEDS { Focus::Pools } else { drawn };
        let drawn = if seed % LOSS_SEEDS == 3 { Focus::Losses } else { drawn };
        let drawn = if seed % LOSS_SEEDS == 5 { Focus::HalfFailures } else { drawn };
        let drawn = if seed % LOSS_SEEDS == 1 { Focus::Expiry } else { drawn };
        let drawn = if seed % POOL_SEEDS == 6 { Focus::Backups } else { drawn };
        let (brokers, replication_factor, partitions) = match focus.unwrap_or(drawn) {
            Focus::Fixed => return fixed,
            Focus::Pools => {
                // A gateway may serve a stale copy of the pools if leases do not hold.
                let clocks = if fixed.clocks == Clocks::Wild { Clocks::Drifting } else { fixed.clocks };
                let three = Self { brokers: 3, replication_factor: 3, partitions: 2, ..fixed };
                return Self { clocks, disks: Disks::Kept, has_pool: true, ..three };
            }
            Focus::Losses => {
                let brokers = 1 + rng.index(3);
                let changes = Some(Changes { spares: 2 + rng.index(2), zones: 0, only_moves: false });
                let replication_factor = 1 + rng.index(brokers) as u32;
                let founded = Self { brokers, replication_factor, partitions: 3, changes, ..fixed };
                return Self { clocks: Clocks::Right, disks: Disks::Kept, has_losses: true, ..founded };
            }
            Focus::HalfFailures => {
                let (brokers, replication_factor) = [(3, 3), (3, 3), (4, 3), (5, 5)][rng.index(4)];
                let founded = Self {
                    brokers,
                    replication_factor,
                    partitions: 3,
                    lease: Duration::from_millis(500),
                    ..fixed
                };
                return Self {
                    clocks: Clocks::Right,
                    disks: Disks::Kept,
                    has_half_failures: true,
                    ..founded
                };
            }
            Focus::Expiry => {
                let changes = Some(Changes { spares: 0, zones: 0, only_moves: true });
                let founded = Self {
                    brokers: 4,
                    replication_factor: 3,
                    partitions: 2,
                    lease: Duration::from_millis(500),
                    changes,
                    ..fixed
                };
                return Self { clocks: Clocks::Wild, disks: Disks::Kept, has_expiry: true, ..founded };
            }
            Focus::Backups => {
                let lease = Duration::from_millis(500);
                let three = Self { brokers: 3, replication_factor: 3, partitions: 3, lease, ..fixed };
                let three = Self { has_doublings: seed % 5 == 4, ..three };
                return Self { clocks: Clocks::Right, disks: Disks::Kept, has_backups: true, ..three };
            }
            Focus::Doublings => {
                return Self {
                    brokers: 3,
                    replication_factor: 3,
                    partitions: FIRST_PARTITIONS[seed as usize % FIRST_PARTITIONS.len()],
                    snapshot_after_entries: rng.between(8, 16),
                    log_entries_kept: 2,
                    lease: Duration::from_millis(500),
                    clocks: Clocks::Right,
                    disks: Disks::Kept,
                    has_doublings: true,
                    ..fixed
                };
            }
            Focus::Changes => (fixed.brokers.min(5), fixed.replication_factor, fixed.partitions.min(3)),
            Focus::Moves => (3, 3, 1),
            Focus::SoleMoves => (3, 1, 2),
        };
        let only_moves = matches!(focus, Some(Focus::Moves | Focus::SoleMoves));
        let spares = if only_moves || brokers > 3 { 1 } else { 2 };
        let changes = Some(Changes { spares, zones: if rng.percent(50) { 3 } else { 0 }, only_moves });
        // Foreign disks and harmful reverts are judged by a fixed number of replicas.
        let disks = if only_moves || rng.percent(75) { Disks::Replaced } else { Disks::Kept };
        Self { brokers, replication_factor, partitions, disks, changes, ..fixed }
    }

    fn fixed(seed: u64) -> Self {
        let mut rng = SeededRng::new(seed, "shape");
        let brokers = BROKERS[rng.index(BROKERS.len())];
        let factors = REPLICATION_FACTORS.partition_point(|factor| *factor as usize <= brokers);
        let replication_factor = REPLICATION_FACTORS[rng.index(factors)];
        Self {
            brokers,
            replication_factor,
            partitions: (REPLICAS_MAX / replication_factor).min(brokers.max(2) as u32),
            snapshot_after_entries: rng.between(40, 400),
            log_entries_kept: rng.between(10, 100),
            // Mostly the usual lease, but sometimes one long enough for brokers to come back within it.
            lease: Duration::from_millis(if rng.percent(25) { 2_000 } else { 500 }),
            clocks: match rng.between(0, 10) {
                0..5 => Clocks::Right,
                5..8 => Clocks::Drifting,
                _ => Clocks::Wild,
            },
            disks: match rng.between(0, 20) {
                0..5 => Disks::Kept,
                5..11 => Disks::Replaced,
                // A gateway must take a whole cluster with another UUID for a restored one.
                11..17 if brokers == 1 => Disks::Kept,
                11..17 => Disks::Foreign,
                _ => Disks::HarmfullyReverted,
            },
            lease_reads: match rng.between(0, 100) {
                0..20 => LeaseReads::Everywhere,
                20..40 => LeaseReads::EverySecond { first: rng.index(2) },
                _ => LeaseReads::Nowhere,
            },
            changes: None,
            has_pool: false,
            has_losses: false,
            has_half_failures: false,
            has_expiry: false,
            has_backups: false,
            has_doublings: false,
        }
    }

    /// How many partitions there are at the end.
    pub fn final_partitions(&self) -> u32 {
        if self.has_doublings { 4 * self.partitions } else { self.partitions }
    }

    /// Founders and spares.
    pub fn machines(&self) -> usize {
        self.brokers + self.changes.map_or(0, |changes| changes.spares)
    }

    /// A broker's zone, if brokers have zones.
    pub fn zone(&self, node: usize) -> Option<usize> {
        node.checked_rem(self.changes?.zones)
    }

    /// The founders of each Raft group, by group id. Group 0 is the system group.
    pub fn groups(&self) -> Vec<Vec<usize>> {
        let nodes: Vec<NodeId> = (0..self.brokers as u64).map(NodeId).collect();
        let distribution =
            Distribution::round_robin(&nodes, self.final_partitions(), self.replication_factor)
                .expect("a shape has partitions, and enough brokers for their replicas");
        let members = |replicas: &[Member]| replicas.iter().map(|replica| replica.node.0 as usize).collect();
        let partitions = distribution.partitions().map(|partition| members(distribution.replicas(partition)));
        std::iter::once(members(&Distribution::system_group(&nodes))).chain(partitions).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn seeds_cover_every_size_and_replication_factor() {
        let drawn: BTreeSet<_> = (0..2_000)
            .map(|seed| Shape::of(seed, None))
            .map(|shape| (shape.brokers, shape.groups()[1].len()))
            .collect();
        let all = (1..=7).flat_map(|brokers| (1..=brokers.min(5)).map(move |factor| (brokers, factor)));
        assert_eq!(drawn, all.collect());
    }
}
