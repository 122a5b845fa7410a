//! What a replica and its network share about the replication of one partition.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use evenkeel_protocol::NodeId;
use evenkeel_raft_storage::{GroupLog, TypeConfig};
use openraft::RaftMetrics;
use openraft::async_runtime::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use openraft::type_config::alias::WatchReceiverOf;
use parking_lot::Mutex;

use super::in_flight::InFlightCounter;
use super::read_lease::ReadLease;
use super::voter_logs::VoterLogs;

/// The state of one partition's replication. Clones share it.
#[derive(Clone, Default)]
pub struct ReplicationState {
    /// Reads and writes that wait for a quorum to respond to the next heartbeat.
    pub heartbeat_waiters: InFlightCounter,
    /// Requests without a response, including deferred commit indexes.
    pub in_flight: InFlightCounter,
    /// Running leader transfers. They exempt the partition from the catch-up rate limit.
    pub transfers: InFlightCounter,
    /// Set while the broker is stopping: the replica must not become a candidate.
    pub campaign_barred: Arc<AtomicBool>,
    /// The log has to be purged up to this index. A follower that blocks that for long gets a snapshot.
    pub purge_index: Arc<AtomicU64>,
    /// Tells who votes. Set once openraft runs.
    pub server_metrics: Arc<OnceLock<WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>>>,
    pub read_lease: Arc<Mutex<ReadLease>>,
    pub(super) voter_logs: VoterLogs,
    /// The highest index that each follower has acknowledged to this leader, for entries or heartbeats.
    pub(super) acknowledged: Arc<Mutex<HashMap<NodeId, u64>>>,
    /// When each follower last installed a snapshot from this replica.
    pub(super) snapshot_sent_at: Arc<Mutex<HashMap<NodeId, Instant>>>,
}

impl ReplicationState {
    /// Forgets what an earlier replica on that broker reported, before an empty one is added in its place.
    pub fn forget(&self, follower: NodeId) {
        self.voter_logs.forget(follower);
        self.acknowledged.lock().remove(&follower);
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

    /// The follower's match index; `None` if it has not responded to this leader.
    pub fn matched(
        &self,
        metrics: &RaftMetrics<TypeConfig>,
        follower: NodeId,
        log: &GroupLog,
    ) -> Option<u64> {
        let matched = metrics.replication.as_ref()?.get(&follower.0)?.as_ref()?.index;
        // openraft reports each step of its search for the last matching entry. Meanwhile the vote says more.
        let voted_with = self.voter_logs.last_shared(follower, &metrics.vote, |index| log.log_id(index));
        Some(voted_with.map_or(matched, |last| matched.max(last.index)))
    }
}
