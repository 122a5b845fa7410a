//! The figures of rounds that have passed.

use std::collections::BTreeMap;
use std::time::Duration;

/// The group in which the failover times of a fault are counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Category {
    BrokerKilled,
    BrokerPaused,
    BrokerCutOff,
    GatewayKilled,
    GatewayPausedOrCutOff,
    GatewayCutFromBroker,
}

impl Category {
    fn name(self) -> &'static str {
        match self {
            Self::BrokerKilled => "broker killed (-9)",
            Self::BrokerPaused => "broker paused",
            Self::BrokerCutOff => "broker cut off, one-way or both",
            Self::GatewayKilled => "gateway killed (-9)",
            Self::GatewayPausedOrCutOff => "gateway paused or cut off",
            Self::GatewayCutFromBroker => "gateway cut off from a broker",
        }
    }

    /// At most one wait in a hundred may exceed this.
    pub fn p99_goal(self) -> Duration {
        Duration::from_secs(if matches!(self, Self::BrokerKilled | Self::GatewayKilled) { 1 } else { 3 })
    }

    /// Whether the writes of all partitions wait, and not only of those that the fault's broker leads.
    pub fn affects_all_partitions(self) -> bool {
        matches!(self, Self::GatewayKilled | Self::GatewayPausedOrCutOff)
    }
}

/// What a round found out, if it did not fail.
#[derive(Debug, Default)]
pub struct Findings {
    pub operations: u64,
    pub acknowledged: u64,
    pub faults: u32,
    /// How often the cluster grew or shrank.
    pub changes: u32,
    pub doublings: u32,
    /// Calls without a useful response, by kind of failure.
    pub failures: BTreeMap<String, u64>,
    pub waits: BTreeMap<Category, Vec<Duration>>,
}

impl Findings {
    pub fn add(&mut self, other: Self) {
        self.operations += other.operations;
        self.acknowledged += other.acknowledged;
        self.faults += other.faults;
        self.changes += other.changes;
        self.doublings += other.doublings;
        for (how, count) in other.failures {
            *self.failures.entry(how).or_default() += count;
        }
        for (category, waits) in other.waits {
            self.waits.entry(category).or_default().extend(waits);
        }
    }

    pub fn print(&self, what: &str) {
        println!(
            "{what}: {} faults, {} changes of membership, {} doublings, {} operations, {} answered; without: {:?}",
            self.faults, self.changes, self.doublings, self.operations, self.acknowledged, self.failures
        );
        for (category, waits) in &self.waits {
            let mut waits = waits.clone();
            waits.sort();
            let at = |share: f64| waits[((waits.len() - 1) as f64 * share).round() as usize].as_millis();
            println!(
                "  writes waited after {:32} p50 {:5} ms   p99 {:5} ms   max {:5} ms   (of {}; goal for p99: {} ms)",
                category.name(),
                at(0.5),
                at(0.99),
                at(1.0),
                waits.len(),
                category.p99_goal().as_millis()
            );
        }
    }
}
