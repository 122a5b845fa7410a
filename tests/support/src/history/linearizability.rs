//! Looks for an order of one key's operations that respects time and explains every response.
//!
//! This is Lowe's just-in-time linearization. It goes through calls and responses in order of time and keeps
//! the set of all *configurations* that could be true. A configuration consists of the register and which of
//! the operations in flight have taken effect. An operation must have taken effect by the time its response
//! arrives. So at that point every configuration is extended with effects of operations in flight until this
//! operation's effect is among them; configurations for which that is impossible are dropped. If none is
//! left, the history is not linearizable. Operations without a response stay in flight to the end.
//!
//! Four things keep the set small. Operations that change nothing take effect as soon as they fit. Of several
//! identical open operations, only the earliest is tried. A configuration that used more open operations than
//! another to reach the same state is dropped. And all values that no read returned count as one value.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::fmt;

use crate::history::operation::Operation;
use crate::history::register::{self, Observed, Register, Step};
use crate::history::report;

/// Why a history is not linearizable.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    #[error("key {key}: no order of its operations explains this answer\n{report}")]
    NotLinearizable { key: String, report: String },
    #[error(
        "key {key}: {configurations} states of the search did not tell whether its operations are linearizable; \
         use more keys, or fewer clients for each"
    )]
    Undecided { key: String, configurations: usize },
}

/// What could be true at some point in time.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Configuration {
    register: Register,
    /// Operations in flight that have taken effect and will be answered, in ascending order.
    done: Vec<usize>,
    /// Open operations that have taken effect, in ascending order.
    used: Vec<usize>,
}

impl Configuration {
    fn with(mut self, operation: usize, step: &Step, register: Register) -> Self {
        let list = if step.observed == Observed::Nothing { &mut self.used } else { &mut self.done };
        if let Err(at) = list.binary_search(&operation) {
            list.insert(at, operation);
        }
        self.register = register;
        self
    }

    fn is_done(&self, operation: usize) -> bool {
        self.done.binary_search(&operation).is_ok() || self.used.binary_search(&operation).is_ok()
    }
}

/// A set of configurations without redundant ones. If two have the same register and the same effects still
/// to be answered, the one that has used fewer open operations can do everything that the other can.
#[derive(Debug, Clone, Default)]
struct Minimal(HashMap<(Register, Vec<usize>), Vec<Vec<usize>>>);

impl Minimal {
    /// Returns false if the configuration was redundant.
    fn insert(&mut self, configuration: &Configuration) -> bool {
        let alike = self.0.entry((configuration.register, configuration.done.clone())).or_default();
        if alike.iter().any(|used| is_subset(used, &configuration.used)) {
            return false;
        }
        alike.retain(|used| !is_subset(&configuration.used, used));
        alike.push(configuration.used.clone());
        true
    }

    fn contains(&self, configuration: &Configuration) -> bool {
        let alike = self.0.get(&(configuration.register, configuration.done.clone()));
        alike.is_some_and(|alike| alike.contains(&configuration.used))
    }

    fn iter(&self) -> impl Iterator<Item = Configuration> {
        self.0.iter().flat_map(|((register, done), alike)| {
            alike.iter().map(|used| Configuration {
                register: *register,
                done: done.clone(),
                used: used.clone(),
            })
        })
    }
}

/// Both must be in ascending order.
fn is_subset(some: &[usize], of: &[usize]) -> bool {
    let mut of = of.iter();
    some.iter().all(|number| of.by_ref().any(|other| other == number))
}

impl fmt::Display for Register {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.version {
            0 => write!(f, "no record, last position {}", self.position),
            version => write!(f, "version {version}, last position {}", self.position),
        }
    }
}

struct Search<'a> {
    steps: &'a [Option<Step>],
    in_flight: BTreeSet<usize>,
    possible: Minimal,
    configurations: usize,
    configurations_max: usize,
}

#[derive(Debug)]
struct TooMany;

/// Checks the operations of one key, for which there was no record at first.
pub(crate) fn check(operations: &[&Operation], configurations_max: usize) -> Result<(), Violation> {
    let key = || String::from_utf8_lossy(operations.first().map_or(&[], |o| &o.key)).into_owned();
    let steps = register::steps(operations);
    let mut search = Search {
        steps: &steps,
        in_flight: BTreeSet::new(),
        possible: Minimal(HashMap::from([((Register::default(), Vec::new()), vec![Vec::new()])])),
        configurations: 0,
        configurations_max,
    };
    for (_, is_reply, operation) in events(operations, &steps) {
        if !is_reply {
            search.in_flight.insert(operation);
            continue;
        }
        let before = search.possible.clone();
        match search.returned(operation) {
            Err(TooMany) => {
                return Err(Violation::Undecided { key: key(), configurations: search.configurations });
            }
            Ok(()) if search.possible.0.is_empty() => {
                let mut registers: Vec<_> =
                    before.0.keys().map(|(register, _)| register.to_string()).collect();
                registers.sort();
                registers.dedup();
                let report = report::around(operations, operation, &registers);
                return Err(Violation::NotLinearizable { key: key(), report });
            }
            Ok(()) => {}
        }
    }
    Ok(())
}

/// Calls and responses in order of time. If times are equal calls come first, so that the operations overlap.
fn events(operations: &[&Operation], steps: &[Option<Step>]) -> Vec<(u64, bool, usize)> {
    let mut events = Vec::with_capacity(operations.len() * 2);
    for (index, operation) in operations.iter().enumerate() {
        if steps[index].is_none() {
            continue;
        }
        events.push((operation.called_at, false, index));
        if let Some(at) = operation.returned_at {
            events.push((at, true, index));
        }
    }
    events.sort_unstable();
    events
}

impl Search<'_> {
    /// Keeps the configurations that are still possible now that `operation` has been answered.
    fn returned(&mut self, operation: usize) -> Result<(), TooMany> {
        let mut remaining = Minimal::default();
        let mut seen = Minimal::default();
        let mut open = VecDeque::new();
        for configuration in std::mem::take(&mut self.possible).iter() {
            let settled = self.settled(configuration);
            if seen.insert(&settled) {
                open.push_back(settled);
            }
        }
        // Configurations with few effects come first, so that they are found before those that they make
        // redundant.
        while let Some(mut configuration) = open.pop_front() {
            if !seen.contains(&configuration) {
                continue;
            }
            if let Ok(at) = configuration.done.binary_search(&operation) {
                configuration.done.remove(at);
                remaining.insert(&configuration);
                continue;
            }
            for next in self.successors(&configuration) {
                if seen.insert(&next) {
                    self.configurations += 1;
                    open.push_back(next);
                }
            }
            if self.configurations > self.configurations_max {
                return Err(TooMany);
            }
        }
        self.in_flight.remove(&operation);
        self.possible = remaining;
        Ok(())
    }

    /// All ways to add one more effect, of any operation in flight that fits.
    fn successors(&self, configuration: &Configuration) -> Vec<Configuration> {
        let mut tried = Vec::new();
        let mut successors = Vec::new();
        for &candidate in &self.in_flight {
            let Some(step) = self.steps[candidate] else { continue };
            if configuration.is_done(candidate) {
                continue;
            }
            // Identical and unanswered, so the first one stands for all of them.
            if step.observed == Observed::Nothing {
                if tried.contains(&step) {
                    continue;
                }
                tried.push(step);
            }
            if let Some(register) = step.apply(configuration.register) {
                successors.push(self.settled(configuration.clone().with(candidate, &step, register)));
            }
        }
        successors
    }

    /// Applies every operation that changes nothing and fits, which is never worse than applying it later. An
    /// open operation that would change nothing now may change something later, so it stays in flight.
    fn settled(&self, mut configuration: Configuration) -> Configuration {
        for &candidate in &self.in_flight {
            let unchanged = Some(configuration.register);
            let Some(step) = self.steps[candidate].filter(|step| step.observed != Observed::Nothing) else {
                continue;
            };
            if step.apply(configuration.register) == unchanged && !configuration.is_done(candidate) {
                let register = configuration.register;
                configuration = configuration.with(candidate, &step, register);
            }
        }
        configuration
    }
}
