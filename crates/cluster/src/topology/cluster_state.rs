//! Merges the brokers' statuses into one view of the cluster. Pure: events and the time are arguments.
//!
//! A partition's leader is the replica that claims leadership in the highest epoch (term, then node id) ever
//! claimed, as long as its broker is reachable and still claims it. Because the highest epoch is remembered,
//! a deposed leader that has not noticed can never take the view back to an older term. That epoch is
//! forgotten only if all replicas follow an earlier one: then disks were lost or restored, and the partition
//! has started over.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Instant;

use evenkeel_protocol::v1::Role;
use evenkeel_protocol::{Epoch, NodeId, SYSTEM_GROUP};

use super::broker_state::{BrokerState, Contact, StatusRefused};
use super::delta::{Cluster, Group, TopologyDelta};
use super::identity::{Accepted, Identity};
use super::reported_status::ReportedStatus;
use super::view::Topology;
use super::{disagreements, group};

/// An input to [`ClusterState`].
#[derive(Clone, Debug)]
pub enum Event {
    /// A broker pushed its state.
    Status(Box<ReportedStatus>),
    /// A broker's status stream broke.
    Lost(NodeId),
    /// Exactly these brokers are drained, whatever they report: the flag of one that was down may be
    /// outdated.
    Drained(BTreeSet<NodeId>),
    /// Time passed.
    Tick,
}

/// Everything that the brokers have reported so far.
#[derive(Debug)]
pub struct ClusterState {
    brokers: BTreeMap<NodeId, BrokerState>,
    highest_epochs: HashMap<u32, Epoch>,
    cluster_id: Option<String>,
    identity: Identity,
    partitions_count: u32,
    /// Groups with reports since the last delta.
    dirty: BTreeSet<u32>,
}

impl ClusterState {
    /// A state without any status yet.
    #[must_use]
    pub fn new(contacts: &[Contact]) -> Self {
        Self {
            brokers: contacts
                .iter()
                .map(|contact| (contact.node, BrokerState::new(contact.clone())))
                .collect(),
            highest_epochs: HashMap::new(),
            cluster_id: None,
            identity: Identity::default(),
            partitions_count: 0,
            dirty: BTreeSet::new(),
        }
    }

    /// Applies an event.
    ///
    /// # Errors
    /// If a status cannot belong to this cluster. The view then shows the reason.
    pub fn apply(&mut self, event: Event, now: Instant) -> Result<(), StatusRefused> {
        match event {
            Event::Status(status) => {
                let node = NodeId(status.head.node_id);
                let admitted = self.admit(&status, now);
                if admitted.is_ok() {
                    self.store(*status, now);
                }
                if let Some(broker) = self.brokers.get_mut(&node) {
                    broker.refused = admitted.clone().err();
                    if matches!(admitted, Err(StatusRefused::ForeignBroker(_))) {
                        broker.last_status_at = None;
                    }
                }
                admitted
            }
            Event::Lost(node) => {
                if let Some(broker) = self.brokers.get_mut(&node) {
                    broker.last_status_at = None;
                }
                Ok(())
            }
            Event::Drained(drained) => {
                for (node, broker) in &mut self.brokers {
                    broker.desired_drained = Some(drained.contains(node));
                }
                Ok(())
            }
            Event::Tick => Ok(()),
        }
    }

    /// Checks that a status belongs to this cluster. If most brokers belong to another one, switches to that.
    fn admit(&mut self, status: &ReportedStatus, now: Instant) -> Result<(), StatusRefused> {
        let node = NodeId(status.head.node_id);
        let Some(broker) = self.brokers.get_mut(&node) else {
            return Err(StatusRefused::UnknownBroker(node));
        };
        broker.cluster_id = Some(status.head.cluster_id.clone());
        // A new data directory knows nothing of the old one's terms.
        let before = broker.status.as_ref();
        let is_replaced = before.is_some_and(|before| before.head.broker_uuid != status.head.broker_uuid);
        let others_reachable =
            self.brokers.iter().any(|(id, broker)| *id != node && broker.is_reachable(now));
        let support = |cluster: &String| {
            self.brokers.values().filter(|broker| broker.cluster_id.as_ref() == Some(cluster)).count()
        };
        let other_name = self.cluster_id.as_ref().filter(|ours| **ours != status.head.cluster_id);
        // One wrong address must not decide, whichever broker reports first. So brokers that are down count
        // too.
        if let Some(ours) = other_name.filter(|ours| support(&status.head.cluster_id) <= support(ours)) {
            let (theirs, ours) = (status.head.cluster_id.clone(), ours.clone());
            return Err(StatusRefused::OtherCluster { node, theirs, ours });
        }
        let is_renamed = other_name.is_some();
        if is_renamed {
            self.identity = Identity::default();
        }
        let has_other_uuid = self.identity.check(&status.head, now)? == Accepted::OtherCluster;
        if is_renamed || has_other_uuid || is_replaced && !others_reachable {
            self.forget_cluster();
        }
        if self.partitions_count != 0 && self.partitions_count != status.head.partitions_count {
            let (theirs, ours) = (status.head.partitions_count, self.partitions_count);
            return Err(StatusRefused::PartitionsCount { node, theirs, ours });
        }
        if let Some(ours) = self.other_size(node, status.head.cluster_size, now) {
            return Err(StatusRefused::ClusterSize { node, theirs: status.head.cluster_size, ours });
        }
        self.cluster_id = Some(status.head.cluster_id.clone());
        self.partitions_count = status.head.partitions_count;
        Ok(())
    }

    /// Stores an accepted status, marks the groups that it changes, and updates their highest epochs.
    fn store(&mut self, status: ReportedStatus, now: Instant) {
        let node = NodeId(status.head.node_id);
        let Some(broker) = self.brokers.get_mut(&node) else { return };
        let before = broker.status.take().unwrap_or_default().replicas;
        // Leaderships that replicas follow although there was a later one.
        let mut earlier = Vec::new();
        // If one is gone, or a new one has come in between, all after it are different.
        self.dirty.extend(before.iter().skip(status.replicas.len()).map(|replica| replica.partition_id));
        for (at, replica) in status.replicas.iter().enumerate() {
            if before.get(at).is_some_and(|before| Arc::ptr_eq(before, replica)) {
                continue;
            }
            self.dirty.insert(replica.partition_id);
            self.dirty.extend(before.get(at).map(|before| before.partition_id));
            if replica.role == Role::Leader as i32 {
                let epoch = Epoch { term: replica.term, node };
                let highest = self.highest_epochs.entry(replica.partition_id).or_insert(epoch);
                *highest = (*highest).max(epoch);
            }
            let followed = replica.leader.map(|leader| Epoch { term: replica.term, node: NodeId(leader) });
            let highest = self.highest_epochs.get(&replica.partition_id);
            let is_earlier = |followed: &Epoch| highest.is_some_and(|highest| followed < highest);
            earlier.extend(followed.filter(is_earlier).map(|epoch| (replica.partition_id, epoch)));
        }
        broker.status = Some(status);
        broker.last_status_at = Some(now);
        for (id, epoch) in earlier {
            if self.is_followed_by_all(id, epoch, now) {
                self.highest_epochs.insert(id, epoch);
            }
        }
    }

    /// Starts again: the cluster that responds now has its own terms.
    fn forget_cluster(&mut self) {
        self.highest_epochs.clear();
        self.dirty.extend(SYSTEM_GROUP.0..=self.partitions_count);
        self.partitions_count = 0;
        for broker in self.brokers.values_mut() {
            broker.status = None;
            broker.last_status_at = None;
            broker.desired_drained = None;
        }
    }

    /// Whether all replicas of a group are reachable and follow this leader. Then there is no later leader,
    /// whatever was reported before: a broker that led has its own vote on disk, and follows no earlier
    /// leader unless that disk was lost or restored. A quorum is not enough, since it may consist of a
    /// deposed leader and replicas that lost their data.
    fn is_followed_by_all(&self, id: u32, epoch: Epoch, now: Instant) -> bool {
        let replicas = || self.brokers.values().filter_map(|broker| Some((broker, broker.replica(id)?)));
        let count = replicas().count();
        replicas().all(|(broker, replica)| {
            broker.is_reachable(now)
                && (replica.term, replica.leader) == (epoch.term, Some(epoch.node.0))
                && replica.replicas.len() == count
        })
    }

    /// A cluster size other than `theirs` that is reported by a broker which can be reached and is part of
    /// the cluster: it knows a leader.
    fn other_size(&self, node: NodeId, theirs: u32, now: Instant) -> Option<u32> {
        let others = self.brokers.iter().filter(|(id, broker)| **id != node && broker.is_reachable(now));
        let mut differ = others
            .filter_map(|(_, broker)| broker.status.as_ref())
            .filter(|status| status.head.cluster_size != theirs);
        let part = differ.find(|status| status.replicas.iter().any(|replica| replica.leader.is_some()));
        part.map(|status| status.head.cluster_size)
    }

    /// What the cluster looks like at `now`.
    #[must_use]
    pub fn view(&self, now: Instant) -> Topology {
        let mut view = Topology::default();
        let groups = (SYSTEM_GROUP.0..=self.partitions_count).map(|id| self.group(id, now)).collect();
        view.apply(TopologyDelta { cluster: self.cluster(now), groups });
        view
    }

    /// The changes that bring `view` up to date at `now`; `None` if there are none. `view` must include all
    /// earlier deltas: only groups reported since the last one are compared, unless a change affects them
    /// all.
    pub fn delta(&mut self, view: &Topology, now: Instant) -> Option<TopologyDelta> {
        let dirty = std::mem::take(&mut self.dirty);
        let cluster = self.cluster(now);
        let all = SYSTEM_GROUP.0..=self.partitions_count;
        let group = |id| Some(self.group(id, now)).filter(|group| !view.shows(group));
        let groups: Vec<Group> = if cluster.affects_groups(view) {
            all.filter_map(group).collect()
        } else {
            dirty.into_iter().filter(|id| all.contains(id)).filter_map(group).collect()
        };
        (!groups.is_empty() || !cluster.matches(view)).then_some(TopologyDelta { cluster, groups })
    }

    fn cluster(&self, now: Instant) -> Cluster {
        let reachable = || self.brokers.values().filter(|broker| broker.is_reachable(now));
        let newest = reachable().chain(self.brokers.values()).find_map(|broker| broker.status.as_ref());
        let by_priority =
            |broker: &BrokerState| broker.status.as_ref().is_some_and(|s| s.head.priority_election);
        let heads = reachable().filter_map(|broker| broker.status.as_ref()).map(|status| &status.head);
        Cluster {
            uuid: self.identity.uuid(),
            version: self.identity.version(),
            disagreements: disagreements::among(heads),
            size: newest.map_or(0, |status| status.head.cluster_size),
            partitions_count: self.partitions_count,
            replication_factor: newest.map_or(0, |status| status.head.replication_factor),
            priority_election: reachable().any(by_priority),
            brokers: self.brokers.values().map(|broker| broker.view(now)).collect(),
        }
    }

    fn group(&self, id: u32, now: Instant) -> Group {
        group::assemble(&self.brokers, id, self.highest_epochs.get(&id).copied(), now)
    }
}

#[cfg(test)]
#[path = "cluster_state_tests.rs"]
mod tests;
