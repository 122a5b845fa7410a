//! What a replica and its network share about the replication of one partition.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use evenkeel_protocol::{NodeId, has_bug};
use evenkeel_raft_storage::TypeConfig;
use openraft::async_runtime::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use openraft::type_config::alias::WatchReceiverOf;
use parking_lot::Mutex;

use super::in_flight::InFlightCounter;
use super::positions::Positions;
use super::read_lease::ReadLease;

/// openraft's view of a replica's role and members.
pub type ServerMetrics = WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>;

/// The state of one partition's replication. Clones share it.
#[derive(Clone, Default)]
pub struct ReplicationState {
    /// Reads and writes that wait for a quorum to respond to the next heartbeat.
    pub heartbeat_waiters: InFlightCounter,
    /// Requests without a response, including deferred commit indexes.
    pub in_flight: InFlightCounter,
    /// Set by every request, after which its follower expects heartbeats.
    pub has_sent: Arc<AtomicBool>,
    /// Running leader transfers. They exempt the partition from the catch-up rate limit.
    pub transfers: InFlightCounter,
    /// Set while the broker is stopping: the replica must not become a candidate.
    pub campaign_barred: Arc<AtomicBool>,
    /// The log has to be purged up to this index. A follower that blocks that for long gets a snapshot.
    pub purge_index: Arc<AtomicU64>,
    /// Tells who votes. Set once openraft runs.
    pub server_metrics: Arc<OnceLock<ServerMetrics>>,
    pub read_lease: Arc<Mutex<ReadLease>>,
    /// As a leader, the replica serves no read from its lease. Its requests declare that.
    pub confirms_reads: bool,
    pub positions: Arc<Mutex<Positions>>,
    /// When each follower last installed a snapshot from this replica.
    pub(super) snapshot_sent_at: Arc<Mutex<HashMap<NodeId, Instant>>>,
}

impl ReplicationState {
    pub fn new(lease_reads: bool) -> Self {
        Self { confirms_reads: !lease_reads || has_bug!(HideLeaseReads), ..Self::default() }
    }

    /// Forgets what an earlier replica on that broker reported, before an empty one is added in its place.
    pub fn forget(&self, follower: NodeId) {
        self.positions.lock().forget(follower);
        self.snapshot_sent_at.lock().remove(&follower);
    }

    /// Whether `follower` is a learner, and all voters are up. If one is down, the learner may replace it, and the
    /// partition has a replica fewer until then.
    pub(super) fn is_planned_move(&self, follower: NodeId, is_up: impl Fn(NodeId) -> bool) -> bool {
        self.server_metrics.get().is_some_and(|metrics| {
            let members = metrics.borrow_watched().membership_config.clone();
            members.voter_ids().map(NodeId).all(|voter| voter != follower && is_up(voter))
        })
    }
}
