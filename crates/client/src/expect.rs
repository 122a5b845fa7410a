//! Conditions of writes.

use evenkeel_protocol::Revision;
use evenkeel_protocol::v1::{self, Precondition, precondition};

/// What a write expects of its record; see [`crate::Client::put_if`]. Converts into the precondition of an
/// operation in a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Expect {
    /// There is no record with this key.
    Absent,
    /// There is a record with this key.
    Present,
    /// The record has this version. Versions start again at 1 after a delete or a restore.
    Version(u64),
    /// The record has this revision, so nobody has written or deleted it since.
    Revision(Revision),
}

impl From<Revision> for Expect {
    fn from(revision: Revision) -> Self {
        Self::Revision(revision)
    }
}

impl From<v1::Revision> for Expect {
    fn from(revision: v1::Revision) -> Self {
        Self::Revision(revision.into())
    }
}

impl From<Expect> for Precondition {
    fn from(expect: Expect) -> Self {
        let condition = match expect {
            Expect::Absent => precondition::Condition::MustNotExist(true),
            Expect::Present => precondition::Condition::MustExist(true),
            Expect::Version(version) => precondition::Condition::VersionEquals(version),
            Expect::Revision(revision) => precondition::Condition::RevisionEquals(revision.into()),
        };
        Self { condition: Some(condition) }
    }
}

/// What must hold for a write to be applied. [`Expect`] also has conditions on revisions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// There is no record with this key.
    MustNotExist,
    /// The record has exactly this version.
    VersionEquals(u64),
}

impl From<Condition> for Expect {
    fn from(condition: Condition) -> Self {
        match condition {
            Condition::MustNotExist => Self::Absent,
            Condition::VersionEquals(version) => Self::Version(version),
        }
    }
}

impl From<Condition> for Precondition {
    fn from(condition: Condition) -> Self {
        Expect::from(condition).into()
    }
}
