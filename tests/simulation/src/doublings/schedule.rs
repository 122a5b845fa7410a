//! What happens before and after each entry of a split. A function of the seed and the entries.

use std::collections::BTreeSet;
use std::time::Duration;

use evenkeel_protocol::internal::v1::split_entry::Step;

use crate::rng::SeededRng;
use crate::split_tap::Entry;
use crate::split_tap::Moment::{self, After, Before};

/// A run has at most one random fault for so many of its seconds.
const SECONDS_PER_FAULT: u64 = 4;
/// About how often a pair's split stops at other entries than imports, with its repeated attempts.
const BREAKPOINTS_PER_PAIR: u64 = 24;
/// Imports are many, and attract so many times fewer faults.
const IMPORT_DISCOUNT: u64 = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Begin,
    Unseal,
    Import,
    Seal,
    Activate,
    Release,
    Sweep,
}

/// What the schedule needs to know of an entry.
#[derive(Clone, Copy, Debug)]
pub struct Summary {
    pub kind: Kind,
    pub parent: u32,
    pub child: u32,
    pub attempt: u64,
}

impl Summary {
    pub fn of(entry: &Entry) -> Option<Self> {
        let split = entry.command.split.as_ref()?;
        let kind = match split.step.as_ref()? {
            Step::Begin(_) => Kind::Begin,
            Step::Unseal(_) => Kind::Unseal,
            Step::Import(import) if import.activate.is_some() => Kind::Activate,
            Step::Import(_) => Kind::Import,
            Step::Seal(_) => Kind::Seal,
            Step::Release(_) => Kind::Release,
            Step::Sweep(_) => Kind::Sweep,
        };
        let distance = split.first_count << split.doublings.checked_sub(1)?;
        let parent = (entry.to.0 - 1) % distance + 1;
        Some(Self { kind, parent, child: parent + distance, attempt: split.attempt })
    }
}

/// The first four are requests of users, and the others are faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    ChangeRecords,
    CheckRecords,
    RaiseFence,
    List,
    Delay,
    /// The pair's earlier entries arrive again, the newest first, with those that never arrived.
    Redeliver,
    Cancel,
    TransferParent,
    TransferChild,
    /// Of the broker that drives the split.
    CrashDriver,
    CrashOther,
    PowerLoss,
    /// A follower is down until it needs snapshots. The split waits for longer than a short TTL.
    Snapshot,
    Isolate,
    StallLink,
    StallGateway,
}

/// Each is drawn as often as it is listed.
const FAULTS: [Action; 14] = [
    Action::Delay,
    Action::Cancel,
    Action::TransferParent,
    Action::TransferParent,
    Action::TransferChild,
    Action::CrashDriver,
    Action::CrashDriver,
    Action::CrashOther,
    Action::PowerLoss,
    Action::Snapshot,
    Action::Isolate,
    Action::StallLink,
    Action::StallGateway,
    Action::StallGateway,
];

pub struct Schedule {
    rng: SeededRng,
    /// What is left of the script. Random faults wait for its end.
    script: &'static [(Moment, Kind, &'static [Action])],
    faults_left: u64,
    /// One in so many breakpoints has a fault.
    odds: u64,
    /// The children that have had an import.
    copied: BTreeSet<u32>,
}

/// One attempt is abandoned just before it decides. Its entries then arrive during the next.
const SCRIPT: &[(Moment, Kind, &[Action])] = &[
    (Before, Kind::Activate, &[Action::List, Action::TransferParent]),
    (After, Kind::Unseal, &[Action::Redeliver, Action::ChangeRecords]),
    (Before, Kind::Activate, &[Action::RaiseFence, Action::Redeliver]),
    (After, Kind::Activate, &[Action::Delay]),
    (Before, Kind::Sweep, &[Action::Snapshot]),
];

impl Schedule {
    pub fn new(seed: u64, is_scripted: bool, pairs: u32, length: Duration) -> Self {
        let faults_left = length.as_secs() / SECONDS_PER_FAULT;
        Self {
            rng: SeededRng::new(seed, "schedule"),
            script: if is_scripted { SCRIPT } else { &[] },
            faults_left,
            odds: u64::from(pairs) * BREAKPOINTS_PER_PAIR / faults_left.max(1),
            copied: BTreeSet::new(),
        }
    }

    pub fn next(&mut self, moment: Moment, Summary { kind, child, .. }: Summary) -> Vec<Action> {
        if kind == Kind::Import {
            self.copied.insert(child);
        }
        let mut actions = match (moment, kind) {
            // All records have been copied once, so the child learns of these changes only from the delta.
            (Before, Kind::Seal) => vec![Action::ChangeRecords],
            (After, Kind::Release) => vec![Action::CheckRecords],
            _ => Vec::new(),
        };
        match self.script {
            [] => actions.extend(self.draw(moment, kind, child)),
            [(when, what, scripted), rest @ ..] if (*when, *what) == (moment, kind) => {
                actions.extend_from_slice(scripted);
                self.script = rest;
            }
            _ => {}
        }
        actions
    }

    fn draw(&mut self, moment: Moment, kind: Kind, child: u32) -> Vec<Action> {
        let percentages: &[(u64, Action)] = match (moment, kind) {
            (After, Kind::Unseal) if self.copied.contains(&child) => {
                &[(60, Action::Redeliver), (60, Action::ChangeRecords)]
            }
            (Before, Kind::Import) => &[(5, Action::ChangeRecords)],
            (After, Kind::Import) => &[(1, Action::Redeliver)],
            (Before, Kind::Seal) => &[(50, Action::RaiseFence)],
            (Before, Kind::Activate) => {
                &[(50, Action::RaiseFence), (50, Action::List), (30, Action::Redeliver)]
            }
            _ => &[(5, Action::List), (5, Action::Redeliver)],
        };
        let drawn = percentages.iter().filter(|(percent, _)| self.rng.percent(*percent));
        let mut actions: Vec<_> = drawn.map(|(_, action)| *action).collect();
        let odds = if kind == Kind::Import { self.odds * IMPORT_DISCOUNT } else { self.odds };
        if self.faults_left > 0 && self.rng.between(0, odds) == 0 {
            self.faults_left -= 1;
            actions.push(FAULTS[self.rng.index(FAULTS.len())]);
        }
        actions
    }
}
