//! What a run does to one partition.
//!
//! A [`Step`] is one command to a partition's leader. It knows when it is [finished](Step::finished), whether
//! it [may go on](Step::check), and how to [send](Step::send) itself. The executor knows none of that. It
//! provides what all steps need: the journal, the concurrency limit, waiting for a leader, retries and
//! cancellation.
//!
//! Every step must be safe to send twice, because a gateway that takes a run over cannot always tell what the
//! previous owner sent. So a command names the leader's term, and a step judges its progress from the
//! topology alone.

mod context;
pub(crate) mod outcome;
pub(crate) mod planned;
mod transfer_leader;
pub(crate) mod transfer_outcome;

use evenkeel_protocol::{Epoch, NodeId};

pub(crate) use self::context::{Context, TOPOLOGY_TIMEOUT};
use self::outcome::{Outcome, PartitionResult};
use self::planned::PlannedPartition;
use self::transfer_leader::TransferLeader;

/// One operation on one partition, with the state of its attempts.
pub(crate) enum Step {
    /// Moves the leadership to another replica.
    TransferLeader(TransferLeader),
}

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

impl Step {
    /// The step that carries out the plan for a partition.
    pub(crate) fn new(planned: PlannedPartition) -> Self {
        Self::TransferLeader(TransferLeader::new(planned))
    }

    /// The plan that the step follows. [`check`](Self::check) may replace it.
    pub(crate) fn planned(&self) -> &PlannedPartition {
        match self {
            Self::TransferLeader(step) => step.planned(),
        }
    }

    /// Whether the cluster has changed so much that the partition should be planned again before the step
    /// begins.
    pub(crate) fn is_stale(&self, cx: &Context) -> bool {
        match self {
            Self::TransferLeader(step) => step.is_stale(cx),
        }
    }

    /// The outcome, if the step's goal is reached now that `leader` leads.
    pub(crate) fn finished(&self, cx: &Context, leader: NodeId, sent: Sent) -> Option<Outcome> {
        match self {
            Self::TransferLeader(step) => step.finished(cx, leader, sent),
        }
    }

    /// Checks that the command may be sent to `leader`.
    ///
    /// # Errors
    /// The outcome of this attempt, if it may not.
    pub(crate) async fn check(&mut self, cx: &Context, leader: NodeId) -> Result<(), Box<Outcome>> {
        match self {
            Self::TransferLeader(step) => step.check(cx, leader).await,
        }
    }

    /// Sends the command to the leader of `epoch`, and waits until the topology shows its effect.
    pub(crate) async fn send(&mut self, cx: &Context, epoch: Epoch) -> Attempt {
        match self {
            Self::TransferLeader(step) => step.send(cx, epoch).await,
        }
    }

    /// Why a failed attempt must not be retried although the run allows more, if there is such a reason.
    pub(crate) fn retry_veto(&self) -> Option<&'static str> {
        match self {
            Self::TransferLeader(step) => step.retry_veto(),
        }
    }

    /// Waits until the leader of `epoch` has no such command in flight, whoever sent it.
    pub(crate) async fn wait_for_in_flight(&self, cx: &Context, epoch: Epoch) {
        match self {
            Self::TransferLeader(step) => step.wait_for_in_flight(cx, epoch).await,
        }
    }

    /// An outcome with this result, and with what the attempts have cost so far.
    pub(crate) fn outcome(&self, result: PartitionResult, detail: String) -> Outcome {
        match self {
            Self::TransferLeader(step) => step.outcome(result, detail),
        }
    }

    /// The final outcome of a step that the executor gives up: `failure`, unless the goal was reached after
    /// all.
    pub(crate) fn give_up(&self, cx: &Context, failure: Outcome, sent: Sent) -> Outcome {
        match self {
            Self::TransferLeader(step) => step.give_up(cx, failure, sent),
        }
    }
}
