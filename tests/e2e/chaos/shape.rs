//! The kind of cluster that a seed gets.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::selection;

/// Half the default, so that two cores can run the cluster.
const PARTITIONS: u32 = 6;
/// What a cluster that doubles ends with. Every other count divides it.
pub const PARTITIONS_MAX: u32 = 12;
const DOUBLINGS: u32 = 2;
const ZONES: usize = 3;
/// Founders, spares and the replication factor. The usual cluster is the most likely.
const SIZES: [(usize, usize, usize); 8] =
    [(3, 2, 3), (3, 2, 3), (3, 1, 3), (3, 1, 3), (4, 1, 3), (5, 1, 5), (3, 1, 2), (3, 1, 1)];
/// Well within what the default settings are documented to suit.
const ROUND_TRIP_MS: std::ops::Range<u64> = 20..100;

/// Machines are numbered from 0: founders, spares, and then the separate gateway. A broker's number is its node id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shape {
    /// The brokers that the cluster begins with.
    pub founders: usize,
    /// The brokers that join later.
    pub spares: usize,
    pub replication_factor: usize,
    pub first_partitions: u32,
    /// How often the operator doubles the partitions.
    pub doublings: u32,
    pub zoned: bool,
    /// A broker, and its round trip to everybody else.
    pub distant: Option<(usize, Duration)>,
    /// Whether there is a gateway besides the embedded ones.
    pub separate_gateway: bool,
    /// After how many entries a partition is snapshotted. With the default, a round has no snapshot and seals no segment.
    pub snapshot_after: Option<u32>,
}

impl Shape {
    pub fn of(seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed ^ 0x5aa9e);
        let (founders, spares, replication_factor) = *SIZES.choose(&mut random).unwrap();
        let distant =
            (random.random_range(0..founders), Duration::from_millis(random.random_range(ROUND_TRIP_MS)));
        let doubles = selection::doubles(seed);
        Self {
            first_partitions: if doubles { PARTITIONS_MAX >> DOUBLINGS } else { PARTITIONS },
            doublings: if doubles { DOUBLINGS } else { 0 },
            founders,
            spares,
            replication_factor,
            zoned: random.random_bool(0.3),
            distant: random.random_bool(0.25).then_some(distant),
            separate_gateway: random.random_bool(0.5),
            snapshot_after: random.random_bool(0.5).then_some(500),
        }
    }

    pub fn doubles(&self) -> bool {
        self.doublings > 0
    }

    /// How many partitions there are once the operator has finished.
    pub fn last_partitions(&self) -> u32 {
        self.first_partitions << self.doublings
    }

    pub fn brokers(&self) -> usize {
        self.founders + self.spares
    }

    /// Each has a gateway.
    pub fn machines(&self) -> usize {
        self.brokers() + usize::from(self.separate_gateway)
    }

    pub fn zone(&self, broker: usize) -> Option<usize> {
        self.zoned.then_some(broker % ZONES)
    }

    /// Whether it is the usual cluster, on which a round ends soonest. It is spared the longest faults.
    pub fn is_small(&self) -> bool {
        (self.brokers(), self.replication_factor, self.distant) == (4, 3, None)
    }

    /// Whether every partition keeps a majority without any one broker.
    pub fn is_redundant(&self) -> bool {
        self.replication_factor >= 3
    }
}
