//! The planner's output.

use evenkeel_cluster::Load;
use evenkeel_protocol::{NodeId, PartitionId};
use serde::{Deserialize, Serialize};
use strum::IntoStaticStr;

/// What to do with every partition, and the result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// One for each partition, in order of partition.
    pub decisions: Vec<PartitionDecision>,
    /// The moves among them, in the order in which to carry them out.
    pub transfers: Vec<Transfer>,
    /// Before and after, for each broker, in order of node.
    pub brokers: Vec<BrokerLoad>,
    /// Records per broker if evenly owned: the total that brokers own, divided by the number of brokers that
    /// may own any, rounded up.
    pub records_optimal: u64,
    /// Identifies this plan with 16 hexadecimal digits. The same topology and request give the same
    /// fingerprint, as long as no replica's lag crosses the threshold.
    pub fingerprint: String,
    /// Whether load decided. Not so if the policy `load` found the cluster idle.
    pub by_load: bool,
    /// For people: what limits the plan as a whole.
    pub note: Option<String>,
}

impl Plan {
    /// Whether nothing is to be moved.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.transfers.is_empty()
    }

    /// The decisions about the requested partitions: first the transfers in their order, then the rest by id.
    pub(crate) fn in_execution_order(&self) -> impl Iterator<Item = &PartitionDecision> {
        let moves = self.transfers.iter().filter_map(|transfer| {
            let at =
                self.decisions.binary_search_by_key(&transfer.partition, |decided| decided.partition).ok()?;
            self.decisions.get(at)
        });
        let rest = self.decisions.iter().filter(|decided| !matches!(decided.decision, Decision::Move { .. }));
        moves.chain(rest).filter(|decided| decided.reason != Reason::Filtered)
    }
}

/// What to do with one partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionDecision {
    /// Its id.
    pub partition: PartitionId,
    /// Who leads now.
    pub current: Option<NodeId>,
    /// The broker that should lead: the target of a move, the leader that stays, or the blocked target of a
    /// skipped partition. `None` if no broker in particular. It differs from the first target only if
    /// the request names a broker, and another has to take the partition off an ineligible broker.
    pub desired: Option<NodeId>,
    /// How many log entries the desired leader lags by; 0 for the current leader.
    pub lag_entries: Option<u64>,
    /// How many bytes the desired leader lags by; 0 for the current leader.
    pub lag_bytes: Option<u64>,
    /// What to do.
    pub decision: Decision,
    /// Why, in a form for programs.
    pub reason: Reason,
    /// With [`Reason::NoCandidate`]: what blocks the replica that comes closest to being eligible.
    pub blocker: Option<Blocker>,
    /// Why, in a sentence for people: partition, brokers, numbers, and the remedy if there is one.
    pub detail: String,
}

impl PartitionDecision {
    /// Whether the desired leader leads. If no broker in particular is desired, any leader will do.
    pub(crate) fn needs_no_move(&self) -> bool {
        match self.decision {
            Decision::Stay => true,
            Decision::Skip if self.reason == Reason::Splitting => {
                self.desired.is_none() || self.desired == self.current
            }
            Decision::Skip => matches!(self.reason, Reason::NoPrimary | Reason::PriorityElectionDisabled),
            Decision::Move { .. } => false,
        }
    }
}

/// What makes a replica ineligible. Later variants clear more easily.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum Blocker {
    /// It is down, or ineligible.
    Unavailable,
    /// It has not responded to its leader.
    NotReplicating,
    /// It lags too far behind.
    Lagging,
}

/// What to do with a partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum Decision {
    /// Transfer its leadership.
    Move {
        /// Who leads now.
        from: NodeId,
        /// The first target.
        to: NodeId,
        /// The targets to try if `to` fails, in order. Each would still be an improvement. Empty if the move
        /// evens out loads.
        alternatives: Vec<NodeId>,
    },
    /// The leader is the one that the request wants.
    Stay,
    /// Leave it as it is, though that may not be what the request wants.
    Skip,
}

/// Why a partition is moved, stays or is skipped. Stored with runs and shown by the API, so the names are
/// fixed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, IntoStaticStr)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
#[strum(serialize_all = "SCREAMING_SNAKE_CASE")]
pub enum Reason {
    /// The desired leader already leads.
    AlreadyLeader,
    /// Its preferred leader does not lead it.
    Misplaced,
    /// A broker leads more partitions than another one. It gives this one away, or passes it on in a chain.
    Uneven,
    /// A broker has more than its share of records, or of load. It gives this partition away, or receives it
    /// in exchange for a larger one, or another broker passes it on in a chain.
    Overloaded,
    /// Leaders, records or loads are already as even as requested.
    EvenAlready,
    /// The preferred leader lags too far.
    PrimaryLagging,
    /// The preferred leader is unreachable.
    PrimaryUnreachable,
    /// The requested broker, or the one that would make things more even, lags too far behind.
    TargetLagging,
    /// The requested broker, or the one that would make things more even, is unreachable.
    TargetUnreachable,
    /// The desired leader has not responded to the current one yet, so its lag is unknown.
    NotReplicating,
    /// The requested broker holds no replica.
    NotMember,
    /// Several replicas share the highest priority.
    NoPrimary,
    /// It has no leader, or the leader is unresponsive.
    NoLeader,
    /// It should leave its broker, but no other replica can take it over, or none would make things more
    /// even.
    NoCandidate,
    /// Priorities do not decide who leads it.
    PriorityElectionDisabled,
    /// An ineligible broker gives it away, or cannot receive it.
    Drained,
    /// Ownership is paused.
    Paused,
    /// The cap on leaders per broker prevents the best move.
    Capped,
    /// It is not among the requested partitions.
    Filtered,
    /// The request names its leader.
    Override,
    /// The run has used up its total write-freeze time. Set by runs, never by a plan.
    BudgetSpent,
    /// It is being split, and only a drain or a named leader moves it.
    Splitting,
}

impl Reason {
    /// The name that the API shows and metrics use as a label.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// One move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transfer {
    /// Which partition.
    pub partition: PartitionId,
    /// Who leads it.
    pub from: NodeId,
    /// Who should lead it.
    pub to: NodeId,
}

/// What one broker leads and owns, before and after the plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BrokerLoad {
    /// Its node id.
    pub node: NodeId,
    /// Partitions that it leads now.
    pub leaders_before: u32,
    /// Partitions that it leads if every move succeeds.
    pub leaders_after: u32,
    /// Records that it owns now.
    pub records_before: u64,
    /// Records that it owns if every move succeeds.
    pub records_after: u64,
    /// Records of the partitions that are earmarked to leave it.
    pub records_requested: u64,
    /// The load of the partitions that it leads now.
    pub load_before: Load,
    /// The same if every move succeeds.
    pub load_after: Load,
}
