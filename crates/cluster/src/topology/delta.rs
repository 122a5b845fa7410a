//! Incremental updates of a [`Topology`]. With thousands of partitions, rebuilding it for each status costs
//! too much.

use std::sync::Arc;

use evenkeel_protocol::internal::v1::JoinRequest;
use evenkeel_protocol::v1::{Disagreement, Health, Role};
use evenkeel_protocol::{ClusterUuid, ClusterVersion, NodeId, PartitionId, SYSTEM_GROUP};

use super::view::{BrokerView, PartitionView, ReplicaView, Topology};
use crate::map::ClusterMap;

/// The changes to a topology, for [`Topology::apply`].
#[derive(Debug)]
pub struct TopologyDelta {
    pub(super) cluster: Cluster,
    /// The groups that have changed.
    pub groups: Vec<Group>,
}

/// Everything in a view but its groups.
#[derive(Debug)]
pub(super) struct Cluster {
    pub(super) uuid: Option<ClusterUuid>,
    pub(super) name: Option<String>,
    pub(super) version: ClusterVersion,
    pub(super) disagreements: Vec<Disagreement>,
    pub(super) size: u32,
    pub(super) partitions_count: u32,
    pub(super) first_count: u32,
    pub(super) replication_factor: u32,
    pub(super) priority_election: bool,
    pub(super) map: Option<Arc<ClusterMap>>,
    /// Without replicas.
    pub(super) brokers: Vec<BrokerView>,
    pub(super) standby: Vec<BrokerView>,
    pub(super) joiners: Vec<JoinRequest>,
}

/// A partition, or the system group, with its replicas and the brokers that hold them.
#[derive(Debug, PartialEq)]
pub struct Group {
    /// The group as a whole.
    pub view: PartitionView,
    /// In order of node id.
    pub replicas: Vec<(NodeId, ReplicaView)>,
}

impl TopologyDelta {
    /// The cluster's UUID, once a broker has reported one.
    pub fn cluster_uuid(&self) -> Option<ClusterUuid> {
        self.cluster.uuid
    }

    /// All members, without their replicas.
    pub fn brokers(&self) -> &[BrokerView] {
        &self.cluster.brokers
    }
}

impl Group {
    /// How many more replicas it can lose and still have a majority; below 0 it has none now.
    pub fn quorum_margin(&self) -> i64 {
        // Replicas of unreachable brokers are shown as inactive.
        let is_up = |node| {
            self.replicas
                .iter()
                .any(|(n, replica)| *n == node && replica.role != Role::Inactive && !replica.cut_off)
        };
        self.view.quorum().margin(is_up)
    }

    /// Whether there may be a leader that this gateway does not reach: a replica follows one, or there may be
    /// a majority among the replicas that are out of reach.
    pub fn may_have_unseen_leader(&self) -> bool {
        let follows =
            |replica: &ReplicaView| replica.role == Role::Follower && replica.health == Health::Healthy;
        self.view.leader.is_none()
            && (self.quorum_margin() < 0 || self.replicas.iter().any(|(_, replica)| follows(replica)))
    }
}

impl BrokerView {
    /// Its replica of a partition.
    pub fn replica(&self, partition: PartitionId) -> Option<&ReplicaView> {
        let at = self.replicas.binary_search_by_key(&partition, |replica| replica.partition).ok()?;
        self.replicas.get(at)
    }

    /// Everything but the replicas, for comparison.
    fn head(&self) -> impl PartialEq {
        let Self { node, host, port, version, uuid, reachable, stopping, drained, reports_drained, .. } =
            self;
        let names = (*node, host, *port, version, uuid);
        let state = (*reachable, *stopping, *drained, *reports_drained);
        let settings = (&self.zone, self.map_version, self.replace_after);
        (
            names,
            state,
            settings,
            self.replicated_bytes_total,
            self.facts,
            &self.integrity,
            &self.vitals,
            &self.route,
        )
    }
}

impl Cluster {
    /// Whether this can change groups about which nothing was reported.
    pub(super) fn affects_groups(&self, view: &Topology) -> bool {
        let state = |broker: &BrokerView| (broker.node, broker.reachable, broker.is_deprioritized());
        self.partitions_count != view.partitions_count
            || !self.brokers.iter().map(state).eq(view.brokers.iter().map(state))
    }

    pub(super) fn matches(&self, view: &Topology) -> bool {
        let rules = (self.size, self.partitions_count, self.replication_factor, self.priority_election);
        let shown =
            (view.cluster_size, view.partitions_count, view.replication_factor, view.priority_election);
        rules == shown
            && self.first_count == view.owners().first_count()
            && self.name == view.cluster_name
            && (self.uuid, self.version) == (view.cluster_uuid, view.cluster_version)
            && self.disagreements == view.disagreements
            && (&self.map, &self.standby, &self.joiners) == (&view.map, &view.standby, &view.joiners)
            && self.brokers.len() == view.brokers.len()
            && self.brokers.iter().zip(&view.brokers).all(|(now, shown)| now.head() == shown.head())
    }
}

impl Topology {
    /// Applies the changes.
    pub fn apply(&mut self, delta: TopologyDelta) {
        let Cluster {
            uuid,
            name,
            version,
            disagreements,
            size,
            partitions_count,
            first_count,
            replication_factor,
            priority_election,
            map,
            brokers,
            standby,
            joiners,
        } = delta.cluster;
        (self.map, self.standby, self.joiners) = (map, standby, joiners);
        self.cluster_name = name;
        (self.cluster_uuid, self.cluster_version, self.disagreements) = (uuid, version, disagreements);
        let mut before = std::mem::take(&mut self.brokers);
        self.brokers = brokers;
        if self.partitions_count == partitions_count {
            for now in &mut self.brokers {
                if let Ok(at) = before.binary_search_by_key(&now.node, |broker| broker.node) {
                    now.replicas = std::mem::take(&mut before[at].replicas);
                }
            }
        } else {
            self.partitions.clear();
        }
        self.cluster_size = size;
        self.partitions_count = partitions_count;
        self.replication_factor = replication_factor;
        self.priority_election = priority_election;
        for group in delta.groups {
            self.put(group);
        }
        self.derive_owners(first_count);
    }

    fn put(&mut self, Group { view, replicas }: Group) {
        debug_assert!(
            view.leader.is_none() || view.leader == view.epoch.map(|epoch| epoch.node),
            "only the leader of the highest epoch is shown"
        );
        if view.id == SYSTEM_GROUP {
            self.system_replicas = replicas;
            self.system = Some(view).filter(|view| !view.replicas.is_empty());
            return;
        }
        for broker in &mut self.brokers {
            let now =
                replicas.iter().find(|(node, _)| *node == broker.node).map(|(_, replica)| replica.clone());
            match (broker.replicas.binary_search_by_key(&view.id, |replica| replica.partition), now) {
                (Ok(at), Some(now)) => broker.replicas[at] = now,
                (Ok(at), None) => drop(broker.replicas.remove(at)),
                (Err(at), Some(now)) => broker.replicas.insert(at, now),
                (Err(_), None) => {}
            }
        }
        match self.partitions.binary_search_by_key(&view.id, |partition| partition.id) {
            Ok(at) => self.partitions[at] = view,
            Err(at) => self.partitions.insert(at, view),
        }
    }

    /// A partition, or the system group, with its replicas.
    pub fn group(&self, id: PartitionId) -> Option<Group> {
        let view = self.partition(id)?.clone();
        if id == SYSTEM_GROUP {
            return Some(Group { view, replicas: self.system_replicas.clone() });
        }
        let replica = |broker: &BrokerView| Some((broker.node, broker.replica(id)?.clone()));
        Some(Group { view, replicas: self.brokers.iter().filter_map(replica).collect() })
    }

    pub(super) fn shows(&self, group: &Group) -> bool {
        if group.view.id == SYSTEM_GROUP {
            return self.system.as_ref() == Some(&group.view).filter(|view| !view.replicas.is_empty())
                && self.system_replicas == group.replicas;
        }
        let shown =
            self.brokers.iter().filter_map(|broker| Some((broker.node, broker.replica(group.view.id)?)));
        self.partition(group.view.id) == Some(&group.view)
            && shown.eq(group.replicas.iter().map(|(node, replica)| (*node, replica)))
    }
}
