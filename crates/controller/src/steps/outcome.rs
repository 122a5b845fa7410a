//! What became of a partition in a run. These types are stored in the journal, so their field names are
//! fixed.

use evenkeel_protocol::NodeId;
use evenkeel_protocol::internal::v1::TransferPhases;
use serde::{Deserialize, Serialize};
use strum::{IntoStaticStr, VariantNames};

use crate::planner::Reason;

/// A partition's result. The names are exactly those of Zeebe 8.10; a [`Reason`] says more where they cannot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, IntoStaticStr, VariantNames)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
#[strum(serialize_all = "SCREAMING_SNAKE_CASE")]
pub(crate) enum PartitionResult {
    Transferred,
    AlreadyLeader,
    Cancelled,
    LagTooHigh,
    Unreachable,
    NoResponse,
    NotMember,
    NotReplicating,
    TransferInProgress,
    ReplicationTimedOut,
    TimeoutNowExhausted,
    LeaderChanged,
    LeaderInitializing,
    NoLeader,
    PauseFailed,
}

impl PartitionResult {
    /// The metric label.
    pub(crate) fn name(self) -> &'static str {
        self.into()
    }

    /// Whether the partition is balanced.
    pub(crate) fn is_success(self) -> bool {
        matches!(self, Self::Transferred | Self::AlreadyLeader)
    }

    /// Whether it may soon change by itself: an election is running, or a broker has just returned.
    pub(crate) fn is_transient(self) -> bool {
        matches!(self, Self::NoLeader | Self::NoResponse | Self::Unreachable | Self::NotReplicating)
    }

    /// Whether another attempt may succeed.
    pub(crate) fn is_retryable(self) -> bool {
        !self.is_success()
            && !matches!(self, Self::Cancelled | Self::LagTooHigh | Self::NotMember | Self::NoLeader)
    }
}

/// A partition's result with its details.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Outcome {
    pub(crate) result: PartitionResult,
    pub(crate) reason: Option<Reason>,
    pub(crate) detail: String,
    pub(crate) from: Option<NodeId>,
    pub(crate) to: Option<NodeId>,
    /// The leader in the topology when the step ended.
    pub(crate) leader: Option<NodeId>,
    /// The desired leader as known then; `None` for the one that the plan names.
    pub(crate) desired: Option<NodeId>,
    /// How long writes were frozen, over all attempts.
    pub(crate) frozen_us: Option<u64>,
    pub(crate) phases: Option<Phases>,
}

impl Outcome {
    /// The outcome for a partition that stays with `leader`, without a freeze and with no desired leader of its own.
    pub(crate) fn unmoved(
        result: PartitionResult,
        reason: Reason,
        detail: String,
        leader: Option<NodeId>,
    ) -> Self {
        Self {
            result,
            reason: Some(reason),
            detail,
            from: leader,
            to: None,
            leader,
            desired: None,
            frozen_us: None,
            phases: None,
        }
    }
}

/// Microseconds spent in each phase, over all attempts to transfer a partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Phases {
    /// Until the target responded.
    pub(crate) probe_us: u64,
    /// Until it had nearly caught up. Writes were served meanwhile.
    pub(crate) catch_up_us: u64,
    /// With writes frozen, until it had every entry.
    pub(crate) freeze_us: u64,
    /// While it campaigned.
    pub(crate) election_us: u64,
}

impl Phases {
    pub(super) fn add(&mut self, attempt: TransferPhases) {
        self.probe_us = self.probe_us.saturating_add(attempt.probe_us);
        self.catch_up_us = self.catch_up_us.saturating_add(attempt.catch_up_us);
        self.freeze_us = self.freeze_us.saturating_add(attempt.freeze_us);
        self.election_us = self.election_us.saturating_add(attempt.election_us);
    }
}
