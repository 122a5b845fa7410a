//! What the steps of one run share.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use evenkeel_cluster::topology::{BrokerView, SharedTopology};
use evenkeel_protocol::{Epoch, NodeId, PartitionId};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use super::planned::{PlannedPartition, plan_partitions};
use crate::cluster::Cluster;
use crate::leader_poll::{Poll, poll_leaders};
use crate::leader_reports::cluster_view;
use crate::run_settings::RunSettings;

/// How long the topology may take to show a new leader.
pub(crate) const TOPOLOGY_TIMEOUT: Duration = Duration::from_secs(3);

/// The cluster, the run's settings, and how much of the run's pause budget is spent.
pub(crate) struct Context {
    pub(crate) cluster: Arc<dyn Cluster>,
    pub(crate) settings: RunSettings,
    /// How long all steps of the run have frozen writes.
    frozen: Mutex<Duration>,
}

impl Context {
    /// `frozen` is what previous owners of the run have spent.
    pub(crate) fn new(cluster: Arc<dyn Cluster>, settings: RunSettings, frozen: Duration) -> Self {
        Self { cluster, settings, frozen: Mutex::new(frozen) }
    }

    pub(super) fn charge_budget(&self, frozen: Duration) {
        let mut total = self.frozen.lock();
        *total = total.saturating_add(frozen);
    }

    pub(crate) fn is_budget_spent(&self) -> bool {
        self.settings.pause_budget.is_some_and(|budget| *self.frozen.lock() >= budget)
    }

    /// The epoch of the partition's leader, if it has one.
    pub(crate) fn epoch(&self, partition: PartitionId) -> Option<Epoch> {
        self.cluster.topology().borrow().leader_epoch(partition)
    }

    pub(crate) fn leader(&self, partition: PartitionId) -> Option<NodeId> {
        self.epoch(partition).map(|epoch| epoch.node)
    }

    /// Whether the broker is known and satisfies `test`.
    pub(super) fn broker_is(&self, node: NodeId, test: impl FnOnce(&BrokerView) -> bool) -> bool {
        self.cluster.topology().borrow().broker(node).is_some_and(test)
    }

    /// Waits until the partition has a leader, in an epoch later than `after` if that is given. Returns its
    /// epoch, or `None` at the deadline.
    pub(crate) async fn wait_for_leader(
        &self,
        partition: PartitionId,
        after: Option<Epoch>,
        deadline: Instant,
    ) -> Option<Epoch> {
        let mut topology = self.cluster.topology().clone();
        let found = |view: &SharedTopology| view.leader_epoch(partition).filter(|epoch| Some(*epoch) > after);
        let view = timeout_at(deadline, topology.wait_for(|view| found(view).is_some())).await.ok()?.ok()?;
        found(&view)
    }

    /// Waits until the topology shows the leader that follows `epoch`, so that no outcome contradicts the
    /// topology.
    pub(crate) async fn wait_for_successor(&self, partition: PartitionId, epoch: Epoch) -> Option<NodeId> {
        let next = self.wait_for_leader(partition, Some(epoch), Instant::now() + TOPOLOGY_TIMEOUT).await;
        next.map(|epoch| epoch.node)
    }

    /// Plans these partitions again, from the cluster's current state.
    pub(crate) async fn replan(&self, partitions: BTreeSet<PartitionId>) -> Vec<PlannedPartition> {
        let reports = poll_leaders(&*self.cluster, Poll::Leaders).await;
        let topology = self.cluster.view();
        plan_partitions(partitions, &topology, &cluster_view(&topology, &reports), &self.settings)
    }
}
