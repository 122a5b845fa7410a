//! The figures of rounds that have passed.

use std::collections::BTreeMap;
use std::io::Write;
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

/// For each planned action, how often it was shown to disturb nobody, and how often the machine was too busy to tell.
#[derive(Debug, Default)]
pub struct PlannedWork {
    judged: BTreeMap<&'static str, u32>,
    not_judged: BTreeMap<&'static str, u32>,
}

impl PlannedWork {
    pub fn count(&mut self, action: &'static str, was_judged: bool) {
        let counts = if was_judged { &mut self.judged } else { &mut self.not_judged };
        *counts.entry(action).or_default() += 1;
    }

    fn add(&mut self, other: Self) {
        for (own, others) in [(&mut self.judged, other.judged), (&mut self.not_judged, other.not_judged)] {
            for (action, count) in others {
                *own.entry(action).or_default() += count;
            }
        }
    }

    /// Whether any action was judged.
    pub fn has_judged(&self) -> bool {
        !self.judged.is_empty()
    }

    /// The actions that were tried, and not judged even once.
    pub fn never_judged(&self) -> Vec<&'static str> {
        self.not_judged.keys().copied().filter(|action| !self.judged.contains_key(action)).collect()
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
    pub drills: u32,
    pub disasters: u32,
    pub planned_work: PlannedWork,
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
        self.drills += other.drills;
        self.disasters += other.disasters;
        self.planned_work.add(other.planned_work);
        for (how, count) in other.failures {
            *self.failures.entry(how).or_default() += count;
        }
        for (category, waits) in other.waits {
            self.waits.entry(category).or_default().extend(waits);
        }
    }

    /// The kinds of fault after which writes waited longer than their goal.
    pub fn missed_goals(&self) -> Vec<&'static str> {
        let missed =
            self.waits.iter().filter(|(category, waits)| quantile(waits, 0.99) > category.p99_goal());
        missed.map(|(category, _)| category.name()).collect()
    }

    /// Writes to standard output itself, because the test runner hides what a passing test prints.
    pub fn print(&self, what: &str) {
        let mut lines = vec![format!(
            "{what}: {} faults, {} changes of membership, {} doublings, {} drills, {} disasters, {} operations, \
             {} answered; without: {:?}",
            self.faults,
            self.changes,
            self.doublings,
            self.drills,
            self.disasters,
            self.operations,
            self.acknowledged,
            self.failures
        )];
        let PlannedWork { judged, not_judged } = &self.planned_work;
        if !(judged.is_empty() && not_judged.is_empty()) {
            lines.push(format!(
                "  planned work judged: {judged:?}; not judged, because the machine was too busy: {not_judged:?}"
            ));
        }
        for (category, waits) in &self.waits {
            let at = |share: f64| quantile(waits, share).as_millis();
            lines.push(format!(
                "  writes waited after {:32} p50 {:5} ms   p99 {:5} ms   max {:5} ms   (of {}; goal for p99: {} ms)",
                category.name(),
                at(0.5),
                at(0.99),
                at(1.0),
                waits.len(),
                category.p99_goal().as_millis()
            ));
        }
        std::io::stdout().write_all((lines.join("\n") + "\n").as_bytes()).unwrap();
    }
}

/// Of up to 50 waits, the quantile 0.99 is the longest.
fn quantile(waits: &[Duration], share: f64) -> Duration {
    let mut waits = waits.to_vec();
    waits.sort();
    waits[((waits.len() - 1) as f64 * share).round() as usize]
}

#[test]
fn a_goal_is_missed_by_more_than_one_wait_in_a_hundred() {
    let waits =
        |short, long| [vec![Duration::from_millis(220); short], vec![Duration::from_secs(2); long]].concat();
    let mut findings = Findings::default();
    findings.waits.insert(Category::BrokerKilled, waits(99, 1));
    findings.waits.insert(Category::BrokerPaused, waits(0, 9));
    assert!(findings.missed_goals().is_empty());
    findings.waits.insert(Category::GatewayKilled, waits(98, 2));
    assert_eq!(findings.missed_goals(), ["gateway killed (-9)"]);
}

#[test]
fn an_action_is_judged_if_any_round_judged_it() {
    let (mut all, mut later) = (Findings::default(), Findings::default());
    all.planned_work.count("drain", false);
    all.planned_work.count("rebalance", false);
    assert_eq!(all.planned_work.never_judged(), ["drain", "rebalance"]);
    assert!(!all.planned_work.has_judged());
    later.planned_work.count("drain", true);
    later.planned_work.count("rebalance", false);
    all.add(later);
    assert_eq!(all.planned_work.never_judged(), ["rebalance"]);
    assert!(all.planned_work.has_judged());
}
