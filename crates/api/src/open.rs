//! Enum values that a newer gateway may add to.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A value of the enum `T`, or the name of one that this release does not know. Displays as on the wire.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Open<T> {
    Known(T),
    Unknown(String),
}

impl<T: Copy> Open<T> {
    /// The value, if this release knows it.
    pub fn known(&self) -> Option<T> {
        match self {
            Self::Known(value) => Some(*value),
            Self::Unknown(_) => None,
        }
    }
}

impl<T: Default> Default for Open<T> {
    fn default() -> Self {
        Self::Known(T::default())
    }
}

impl<T> From<T> for Open<T> {
    fn from(value: T) -> Self {
        Self::Known(value)
    }
}

impl<T: PartialEq> PartialEq<T> for Open<T> {
    fn eq(&self, other: &T) -> bool {
        matches!(self, Self::Known(value) if value == other)
    }
}

impl<T: Serialize> fmt::Display for Open<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rebalance::RunResult;

    #[test]
    fn known_and_unknown_values_round_trip() {
        for (name, known) in [("FAILED", Some(RunResult::Failed)), ("POSTPONED", None)] {
            let value: Open<RunResult> = serde_json::from_value(name.into()).unwrap();
            assert_eq!((value.known(), value.to_string()), (known, name.to_owned()));
            assert_eq!(serde_json::to_value(&value).unwrap(), name);
        }
    }
}
