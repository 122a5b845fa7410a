//! A view of a running broker's replicas, for programs that embed one. The simulation checks its invariants
//! with it.

use std::sync::Arc;

use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::{Epoch, NodeId, PartitionId, ReadVotes};
use evenkeel_raft_storage::type_config::raft::{LogId, StoredMembership};
use evenkeel_raft_storage::{Command, PartitionReader};
use openraft::async_runtime::WatchReceiver;
use prost::Message;

use crate::forward;
use crate::metric_definitions::ReplicaGauges;
use crate::replica::Replica;
use crate::status::StatusHub;

/// Cheap handle.
#[derive(Clone)]
pub struct Observer {
    status: StatusHub,
    /// For a gateway in the broker's process.
    pub votes: ReadVotes,
}

/// The current state of one replica. Log positions are indexes, 0 for none.
#[derive(Clone)]
pub struct Observed {
    pub partition: PartitionId,
    pub term: u64,
    /// The epoch in which it believes that it leads, if it does.
    pub leads: Option<Epoch>,
    /// The leader that it knows to have been elected, which may be itself.
    pub follows: Option<Epoch>,
    /// Why it has failed, if it has.
    pub stopped: Option<String>,
    /// It diverged from the majority and was stopped.
    pub quarantined: bool,
    /// It differs from another replica, and no majority decides.
    pub disputed: bool,
    /// It is new or has lost its data, and is no voter yet.
    pub recovering: bool,
    /// It recovers because its disk is an old copy.
    pub old_copy: bool,
    /// The newest membership in its log, and the newest that it knows to be committed.
    pub members: Arc<StoredMembership>,
    pub committed_members: Arc<StoredMembership>,
    pub purged: u64,
    pub snapshot: u64,
    pub applied: u64,
    pub committed: u64,
    /// The leader that proposed the entry at `committed`.
    pub committed_of: Option<Epoch>,
    /// Index of the last entry that would survive a crash, and the leader that proposed it. May be below
    /// `committed`: a majority has that entry, whether or not this replica belongs to it.
    pub flushed: Option<(Epoch, u64)>,
    pub appended: u64,
    /// The last entry in its WAL, durable or not. `appended` is from openraft's metrics, which follow later.
    pub logged: u64,
    /// The leader that proposed the entry at `applied`: all replicas must agree on it for any one index.
    pub applied_of: Option<Epoch>,
    pub reader: PartitionReader,
}

impl Observer {
    pub(crate) fn new(status: StatusHub, votes: ReadVotes) -> Self {
        Self { status, votes }
    }

    /// All replicas, by partition.
    pub fn replicas(&self) -> impl Iterator<Item = Observed> {
        self.status.registry().iter().map(|replica| observe(&replica))
    }

    /// What a scrape would show of all replicas, by partition. Call it on the broker's runtime, because it reads that
    /// clock.
    pub fn gauges(&self) -> impl Iterator<Item = ReplicaGauges> {
        self.status.registry().iter().map(|replica| self.status.gauges_of(&replica))
    }

    #[cfg(all(test, feature = "full"))]
    pub(crate) fn registry(&self) -> &crate::registry::Registry {
        self.status.registry()
    }

    /// Proposes a command as if a peer had sent it. Returns whether this broker leads, and has applied it.
    pub async fn propose(&self, to: PartitionId, command: &pb::Command) -> bool {
        let Some(replica) = self.status.registry().get(to.0) else { return false };
        forward::commit(&replica, Command(command.encode_to_vec().into())).await.is_ok()
    }
}

fn observe(replica: &Replica) -> Observed {
    let leads = replica.leads();
    let (quarantined, disputed) = (replica.is_quarantined(), replica.is_disputed());
    let metrics = replica.raft().metrics();
    // Borrowed, not cloned: a simulation polls every replica a thousand times a second.
    let metrics = metrics.borrow_watched();
    let epoch_of = |id: &LogId| {
        let leader = id.committed_leader_id();
        Epoch { term: leader.term, node: NodeId(leader.node_id) }
    };
    Observed {
        partition: replica.partition(),
        term: metrics.current_term,
        leads,
        follows: metrics.current_leader.map(|node| Epoch { term: metrics.current_term, node: NodeId(node) }),
        stopped: metrics.running_state.as_ref().err().filter(|_| !quarantined).map(ToString::to_string),
        quarantined,
        disputed,
        recovering: !replica.is_voter(),
        old_copy: replica.participation().has_old_copy(),
        members: metrics.membership_config.clone(),
        committed_members: metrics.committed_membership_config.clone(),
        purged: metrics.purged.as_ref().map_or(0, |id| id.index),
        snapshot: metrics.snapshot.as_ref().map_or(0, |id| id.index),
        applied: metrics.last_applied.as_ref().map_or(0, |id| id.index),
        committed: metrics.local_committed.as_ref().map_or(0, |id| id.index),
        committed_of: metrics.local_committed.as_ref().map(epoch_of),
        flushed: replica.log().durable().map(|id| (epoch_of(&id), id.index)),
        appended: metrics.last_log_index.unwrap_or(0),
        logged: replica.log().state().last_log_id.map_or(0, |id| id.index),
        applied_of: metrics.last_applied.as_ref().map(epoch_of),
        reader: replica.reader().clone(),
    }
}
