//! Decides what a request does after a failed attempt: ask another broker, or wait and retry. Pure.
//!
//! Redirects follow a broker's hint at once, but only a few times between waits: during a failed transfer two
//! leaders may point at each other. Waits double up to a cap, and end early if the topology changes.

use std::time::Duration;

use evenkeel_cluster::topology::PartitionView;
use evenkeel_protocol::{Backoff, NodeId};

use crate::refusals::MISROUTED;

/// How many hints to follow without a wait in between.
const REDIRECTS_MAX: u32 = 2;
const WAIT_MIN_MS: u64 = 2;
const WAIT_MAX_MS: u64 = 250;

/// Why an attempt has to be repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryReason {
    /// Nobody is known to lead the partition.
    NoLeader,
    /// The broker does not lead it, or no longer does. It may know who does, and in which term.
    NotLeader { hint: Option<NodeId>, term: u64 },
    /// The broker or the connection to it is overloaded. Nothing was written, and the client should pause at least this
    /// long.
    Overloaded(Duration),
    /// The broker's disk is full. Nothing was written, and another broker may take over as leader.
    DiskFull,
    /// The broker is stopping, or no longer has the partition. Nothing was written.
    Stopped,
    /// The partition does not serve the key, for the moment or for good. Nothing was written.
    Misrouted,
    /// There is no connection, or its queue is full. Nothing was sent.
    NotSent,
    /// The connection broke with the request on it.
    Disconnected,
    /// The broker says that the write may or may not take effect.
    UnknownOutcome,
    /// No response came, and another broker leads by now.
    NoResponse,
}

impl RetryReason {
    /// One of each kind.
    pub(crate) const ALL: [Self; 10] = [
        Self::NoLeader,
        Self::NotLeader { hint: None, term: 0 },
        Self::Overloaded(Duration::ZERO),
        Self::DiskFull,
        Self::Stopped,
        Self::Misrouted,
        Self::NotSent,
        Self::Disconnected,
        Self::UnknownOutcome,
        Self::NoResponse,
    ];

    /// Whether the request may have taken effect all the same.
    pub(crate) fn leaves_outcome_unknown(self) -> bool {
        matches!(self, Self::Disconnected | Self::UnknownOutcome | Self::NoResponse)
    }

    /// Label of the replay metric.
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::NoLeader => "no_leader",
            Self::NotLeader { .. } => "not_leader",
            Self::Overloaded(_) => "overloaded",
            Self::DiskFull => "disk_full",
            Self::Stopped => "stopped",
            Self::Misrouted => MISROUTED,
            Self::NotSent => "not_sent",
            Self::Disconnected => "disconnected",
            Self::UnknownOutcome => "unknown_outcome",
            Self::NoResponse => "no_answer",
        }
    }
}

/// What to do next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Next {
    /// Ask again at once; [`Replay::target`] says whom.
    Ask,
    /// Wait for a change of the partition's leader, for at most this long.
    Wait(Duration),
}

/// The retry state of one request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Replay {
    redirects: u32,
    waits: u32,
    hint: Option<(u64, NodeId)>,
    outcome_unknown: bool,
}

impl Replay {
    /// Whom to ask: the published leader, unless a broker has named a newer one.
    pub(crate) fn target(&self, partition: &PartitionView) -> Option<NodeId> {
        let known_term = partition.epoch.map_or(0, |epoch| epoch.term);
        match self.hint {
            Some((term, node)) if term > known_term || partition.leader.is_none() => Some(node),
            _ => partition.leader,
        }
    }

    /// Whether an earlier attempt may have taken effect.
    pub(crate) fn outcome_unknown(&self) -> bool {
        self.outcome_unknown
    }

    /// Resets the retry state for another partition. It keeps `outcome_unknown`, because an earlier attempt may
    /// have been applied.
    pub(crate) fn reroute(&mut self) {
        *self = Self { outcome_unknown: self.outcome_unknown, ..Self::default() };
    }

    /// What to do after `reason` when asking `asked`. `random`, in 0..1, spreads the waits.
    pub(crate) fn after(&mut self, reason: RetryReason, asked: Option<NodeId>, random: f64) -> Next {
        self.outcome_unknown |= reason.leaves_outcome_unknown();
        // A hint that led nowhere must not be followed again.
        if self.hint.is_some_and(|(_, node)| Some(node) == asked) {
            self.hint = None;
        }
        if let RetryReason::NotLeader { hint: Some(node), term } = reason
            && Some(node) != asked
        {
            self.hint = Some((term, node));
            if self.redirects < REDIRECTS_MAX {
                self.redirects += 1;
                return Next::Ask;
            }
        }
        self.redirects = 0;
        let wait = Backoff::new(Duration::from_millis(WAIT_MIN_MS), Duration::from_millis(WAIT_MAX_MS))
            .delay_after(self.waits, random);
        self.waits = self.waits.saturating_add(1);
        Next::Wait(wait)
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::{Epoch, PartitionId};

    use super::*;

    fn partition(leader: Option<u64>, term: u64) -> PartitionView {
        PartitionView {
            id: PartitionId(1),
            leader: leader.map(NodeId),
            epoch: leader.map(|node| Epoch { term, node: NodeId(node) }),
            preferred_leader: None,
            replicas: Vec::new(),
            records: 0,
            leader_caught_up: true,
            ..PartitionView::unknown(0)
        }
    }

    fn not_leader(hint: Option<u64>, term: u64) -> RetryReason {
        RetryReason::NotLeader { hint: hint.map(NodeId), term }
    }

    #[test]
    fn leaders_that_point_at_each_other_are_asked_a_few_times_and_then_waited_for() {
        let mut replay = Replay::default();
        let steps: Vec<Next> = (0..4)
            .map(|i| replay.after(not_leader(Some((i + 1) % 2), 5), Some(NodeId(i % 2)), 1.0))
            .collect();
        let first_wait = Next::Wait(Duration::from_millis(2));
        assert_eq!(steps, [Next::Ask, Next::Ask, first_wait, Next::Ask]);
    }

    #[test]
    fn a_newer_hint_beats_the_published_leader_until_it_fails() {
        let mut replay = Replay::default();
        let published = partition(Some(0), 5);
        assert_eq!(replay.target(&published), Some(NodeId(0)));
        replay.after(not_leader(Some(2), 6), Some(NodeId(0)), 1.0);
        assert_eq!(replay.target(&published), Some(NodeId(2)));
        assert_eq!(replay.target(&partition(Some(1), 6)), Some(NodeId(1)), "published in the same term wins");
        replay.after(not_leader(None, 6), Some(NodeId(2)), 1.0);
        assert_eq!(replay.target(&published), Some(NodeId(0)));
    }

    #[test]
    fn a_hint_at_the_broker_itself_is_no_redirect() {
        let mut replay = Replay::default();
        assert!(matches!(replay.after(not_leader(Some(0), 5), Some(NodeId(0)), 1.0), Next::Wait(_)));
    }

    #[test]
    fn waits_double_to_a_cap() {
        let mut replay = Replay::default();
        let waits: Vec<Next> = (0..9).map(|_| replay.after(RetryReason::NoLeader, None, 1.0)).collect();
        let expected = [2, 4, 8, 16, 32, 64, 128, 250, 250].map(|ms| Next::Wait(Duration::from_millis(ms)));
        assert_eq!(waits, expected);
    }

    #[test]
    fn only_what_may_have_taken_effect_is_unknown() {
        let table = [
            (RetryReason::NoLeader, false),
            (not_leader(None, 1), false),
            (RetryReason::Overloaded(Duration::ZERO), false),
            (RetryReason::DiskFull, false),
            (RetryReason::Stopped, false),
            (RetryReason::Misrouted, false),
            (RetryReason::NotSent, false),
            (RetryReason::Disconnected, true),
            (RetryReason::UnknownOutcome, true),
            (RetryReason::NoResponse, true),
        ];
        for (reason, unknown) in table {
            let mut replay = Replay::default();
            replay.after(reason, Some(NodeId(0)), 0.0);
            assert_eq!(replay.outcome_unknown(), unknown, "{reason:?}");
            replay.after(RetryReason::NoLeader, None, 0.0);
            assert_eq!(replay.outcome_unknown(), unknown, "a later failure does not make it known");
        }
    }
}
