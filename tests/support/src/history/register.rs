//! The model: the record of one key, and what each operation does to it.

use std::collections::HashMap;

use crate::history::operation::{Condition, Operation, Reply, Request};

/// Numbers the values: equal numbers mean equal values. All values that no read returned share [`UNSEEN`],
/// because nothing distinguishes them.
pub(crate) type ValueId = u32;
pub(crate) const UNSEEN: ValueId = 0;

/// The record of one key. If `version` is 0 there is none, and `value` is [`UNSEEN`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Register {
    pub version: u64,
    pub value: ValueId,
    /// The position of the last write for which it is known.
    pub position: u64,
    /// Whether that was the very last write.
    pub position_is_exact: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Effect {
    Nothing,
    Put(ValueId),
    Delete,
}

/// What the response says about the register: before the operation for reads, after it for writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Observed {
    Record { version: u64, value: ValueId, position: u64 },
    NoRecord,
    Put { version: u64, position: u64 },
    Deleted { existed: bool, position: u64 },
    ConditionFailed { current_version: Option<u64> },
    Nothing,
}

/// An operation in terms of the model.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Step {
    pub effect: Effect,
    pub condition: Option<Condition>,
    pub observed: Observed,
}

impl Step {
    /// The register after this step, or `None` if the step cannot come next.
    pub(crate) fn apply(&self, before: Register) -> Option<Register> {
        let holds = match self.condition {
            None => true,
            Some(Condition::MustNotExist) => before.version == 0,
            Some(Condition::VersionEquals(version)) => before.version == version,
            Some(Condition::PositionEquals(position)) => {
                before.version > 0 && before.position_is_exact && before.position == position
            }
        };
        if let Observed::ConditionFailed { current_version } = self.observed {
            let as_reported = current_version.is_none_or(|version| version == before.version);
            return (self.condition.is_some() && !holds && as_reported).then_some(before);
        }
        if !holds {
            return None;
        }
        // If a write's position is unknown, keep the last known one: later writes are beyond that as well.
        let beyond = |position: u64| position > before.position;
        let exactly =
            |version, value, position| Register { version, value, position, position_is_exact: true };
        let somewhere =
            |version, value| Register { version, value, position: before.position, position_is_exact: false };
        match (self.effect, self.observed) {
            (Effect::Nothing, Observed::NoRecord) => (before.version == 0).then_some(before),
            (Effect::Nothing, Observed::Record { version, value, position }) => {
                let same = before.version == version && before.version > 0 && before.value == value;
                let there =
                    if before.position_is_exact { position == before.position } else { beyond(position) };
                (same && there).then(|| exactly(version, value, position))
            }
            (Effect::Put(value), Observed::Put { version, position }) => {
                (before.version + 1 == version && beyond(position)).then(|| exactly(version, value, position))
            }
            (Effect::Put(value), Observed::Nothing) => Some(somewhere(before.version + 1, value)),
            (Effect::Delete, Observed::Deleted { existed, position }) => {
                (existed == (before.version > 0) && beyond(position)).then(|| exactly(0, UNSEEN, position))
            }
            (Effect::Delete, Observed::Nothing) => Some(somewhere(0, UNSEEN)),
            _ => None,
        }
    }
}

/// Translates one key's operations into the model. Operations that cannot matter become `None`.
pub(crate) fn steps(operations: &[&Operation]) -> Vec<Option<Step>> {
    let mut values: HashMap<&[u8], ValueId> = HashMap::new();
    // For values that were written by only one put: the version and position at which they were read. That
    // put must have produced exactly these.
    let mut seen: HashMap<ValueId, (u64, u64)> = HashMap::new();
    for operation in operations {
        if let Reply::Read(Some(stored)) = &operation.reply {
            let next = u32::try_from(values.len() + 1).unwrap_or(u32::MAX);
            let id = *values.entry(&stored.value).or_insert(next);
            seen.entry(id).or_insert((stored.version, stored.position));
        }
    }
    let value_of = |value: &Vec<u8>| values.get(value.as_slice()).copied().unwrap_or(UNSEEN);
    let mut writers: HashMap<ValueId, usize> = HashMap::new();
    for operation in operations {
        if let Request::Put { value, .. } = &operation.request {
            *writers.entry(value_of(value)).or_default() += 1;
        }
    }
    let step = |operation: &&Operation| {
        let (effect, condition) = match &operation.request {
            Request::Get => (Effect::Nothing, None),
            Request::Put { value, condition } => (Effect::Put(value_of(value)), *condition),
            Request::Delete { condition } => (Effect::Delete, *condition),
        };
        let observed = match &operation.reply {
            Reply::NotDone => return None,
            Reply::Unknown => match effect {
                Effect::Nothing => return None,
                Effect::Put(value) if value != UNSEEN && writers.get(&value) == Some(&1) => seen
                    .get(&value)
                    .map_or(Observed::Nothing, |&(version, position)| Observed::Put { version, position }),
                Effect::Put(_) | Effect::Delete => Observed::Nothing,
            },
            Reply::Read(None) => Observed::NoRecord,
            Reply::Read(Some(stored)) => Observed::Record {
                version: stored.version,
                value: value_of(&stored.value),
                position: stored.position,
            },
            Reply::Put { version, position } => Observed::Put { version: *version, position: *position },
            Reply::Deleted { existed, position } => {
                Observed::Deleted { existed: *existed, position: *position }
            }
            Reply::ConditionFailed { current_version } => {
                Observed::ConditionFailed { current_version: *current_version }
            }
        };
        Some(Step { effect, condition, observed })
    };
    operations.iter().map(step).collect()
}
