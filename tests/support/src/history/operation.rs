//! One operation of one client on one key.

/// The condition under which a write takes effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Condition {
    MustNotExist,
    VersionEquals(u64),
    /// The record was written at this position: a condition on its revision. An earlier response in the same
    /// history must have reported the position, because the checker knows no others.
    PositionEquals(u64),
}

/// What a client requested.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request {
    /// A linearizable read. Stale reads promise too little to be checked here.
    Get,
    Put {
        value: Vec<u8>,
        condition: Option<Condition>,
    },
    Delete {
        condition: Option<Condition>,
    },
}

/// A record as returned by a read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stored {
    pub value: Vec<u8>,
    /// 1 after the first put of a key, and one more after each later put. Starts again after a delete.
    pub version: u64,
    /// Raft log index of the write that produced this state. Grows with every write.
    pub position: u64,
}

/// The response that a client got.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// The reply to a [`Request::Get`]. `None` if there is no such record.
    Read(Option<Stored>),
    /// The reply to a [`Request::Put`] that took effect.
    Put { version: u64, position: u64 },
    /// The reply to a [`Request::Delete`] that took effect, even if there was nothing to delete.
    Deleted { existed: bool, position: u64 },
    /// The condition did not hold. Some interfaces report the record's current version, or 0 if there is
    /// none.
    ConditionFailed { current_version: Option<u64> },
    /// The operation certainly had no effect, and never will.
    NotDone,
    /// There was no response, or one that leaves open whether the operation has taken effect, or will.
    Unknown,
}

/// A recorded operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Operation {
    /// The client, for reports only.
    pub client: u64,
    pub key: Vec<u8>,
    pub request: Request,
    /// Read before anything was sent.
    pub called_at: u64,
    pub reply: Reply,
    /// Read after the response had arrived. `None` for [`Reply::Unknown`].
    pub returned_at: Option<u64>,
}
