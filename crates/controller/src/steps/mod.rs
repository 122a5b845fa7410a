//! What a run does to one partition.
//!
//! A step is one [`TransferLeader`] command to a partition's leader. The executor provides the journal, the
//! concurrency limit, waiting for a leader, retries and cancellation.
//!
//! Every step must be safe to send twice, because a gateway that takes a run over cannot always tell what the
//! previous owner sent. So a command names the leader's term, and a step judges its progress from the
//! topology alone.

mod context;
pub(crate) mod outcome;
pub(crate) mod planned;
mod transfer_leader;
pub(crate) mod transfer_outcome;

pub(crate) use self::context::{Context, TOPOLOGY_TIMEOUT};
use self::outcome::Outcome;
pub(crate) use self::transfer_leader::TransferLeader;

/// Whether the run has sent a step's command, from this gateway or from a previous owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sent {
    No,
    /// A previous owner had journalled it as next.
    Maybe,
    Yes,
}

/// How one attempt ended.
pub(crate) enum Attempt {
    /// The command took effect, and the topology shows it.
    Finished(Outcome),
    /// The outcome stands unless there is another attempt.
    Failed(Outcome),
}
