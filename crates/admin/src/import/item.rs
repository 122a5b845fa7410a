//! What a reader yields: a record with its place in the input, or the reason why there is none.

use std::fmt;

use bytes::Bytes;

/// Where a record begins in its input.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
    /// Counted from 1.
    pub line: u64,
    /// Which record of that line it is, counted from 1. A whole array may be on one line.
    pub nth: u64,
}

impl Place {
    /// The first record of a line.
    pub fn line(line: u64) -> Self {
        Self { line, nth: 1 }
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.nth {
            1 => write!(f, "line {}", self.line),
            nth => write!(f, "line {}, record {nth}", self.line),
        }
    }
}

/// A record to write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Item {
    pub place: Place,
    pub key: Bytes,
    pub value: Bytes,
    /// 0 for a permanent record.
    pub ttl_ms: u64,
}

/// How much of the input an error affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// One bad record. Reading continues.
    Record,
    /// Reading continues, but skipping would lose good data, as with a wrong encoding.
    GoodData,
    /// The rest of the input. Reading ends.
    Input,
    /// The flags do not say how to read the input. Reading ends.
    Flags,
}

/// Why a part of the input is not a record. The message is one line, and names the place.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct ReadError {
    pub scope: Scope,
    pub message: String,
}

impl ReadError {
    pub(super) fn new(scope: Scope, message: impl fmt::Display) -> Self {
        Self { scope, message: evenkeel_input::escape(&message.to_string()).into_owned() }
    }

    pub(super) fn at(scope: Scope, place: Place, problem: impl fmt::Display) -> Self {
        Self::new(scope, format_args!("{place}: {problem}"))
    }

    /// Whether the records after this error can be read.
    pub fn is_skippable(&self) -> bool {
        matches!(self.scope, Scope::Record | Scope::GoodData)
    }
}

impl From<evenkeel_input::Error> for ReadError {
    fn from(error: evenkeel_input::Error) -> Self {
        match error {
            evenkeel_input::Error::NotUtf8 { .. } => Self::new(
                Scope::GoodData,
                format_args!("{error}, or name its encoding, such as --encoding windows-1252"),
            ),
            evenkeel_input::Error::Malformed { .. } => {
                Self::new(Scope::Input, format_args!("{error}, or name another encoding"))
            }
            _ => Self::new(Scope::Input, error),
        }
    }
}

impl From<std::io::Error> for ReadError {
    fn from(error: std::io::Error) -> Self {
        evenkeel_input::Error::from(error).into()
    }
}

/// A parser's message without its position, which counts from the record and not from the start of the input.
pub fn json_problem(error: &serde_json::Error) -> String {
    let text = error.to_string();
    let position = format!(" at line {} column {}", error.line(), error.column());
    text.strip_suffix(&position).unwrap_or(&text).to_owned()
}
