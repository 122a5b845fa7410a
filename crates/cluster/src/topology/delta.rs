//! Incremental updates of a [`Topology`]. With thousands of partitions, rebuilding it for each status costs
//! too much.

use evenkeel_protocol::v1::{Health, Role};
use evenkeel_protocol::{ClusterUuid, NodeId, PartitionId, SYSTEM_GROUP};

use super::view::{BrokerView, PartitionView, ReplicaView, Topology};

/// The changes to a topology, for [`Topology::apply`].
#[derive(Debug)]
pub struct TopologyDelta {
    /// Only what concerns the whole cluster: it has no groups, replicas, owners or rules.
    pub(super) cluster: Topology,
    /// How many partitions the cluster began with.
    pub(super) first_count: u32,
    /// The groups that have changed.
    pub groups: Vec<Group>,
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
        self.cluster.cluster_uuid
    }

    /// All members, without their replicas.
    pub fn brokers(&self) -> &[BrokerView] {
        &self.cluster.brokers
    }

    /// Whether this can change groups about which nothing was reported.
    pub(super) fn affects_groups(&self, view: &Topology) -> bool {
        let state = |broker: &BrokerView| (broker.node, broker.reachable, broker.drained);
        self.cluster.partitions_count != view.partitions_count
            || !self.cluster.brokers.iter().map(state).eq(view.brokers.iter().map(state))
    }

    /// Whether `view` shows everything but the groups already.
    pub(super) fn matches(&self, view: &Topology) -> bool {
        let new = &self.cluster;
        let rules = |of: &Topology| {
            (of.cluster_size, of.partitions_count, of.replication_factor, of.priority_election)
        };
        rules(new) == rules(view)
            && self.first_count == view.owners().first_count()
            && new.cluster_name == view.cluster_name
            && (new.cluster_uuid, new.cluster_version) == (view.cluster_uuid, view.cluster_version)
            && new.disagreements == view.disagreements
            && (&new.map, &new.standby, &new.joiners) == (&view.map, &view.standby, &view.joiners)
            && new.brokers.iter().map(BrokerView::head).eq(view.brokers.iter().map(BrokerView::head))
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

impl Topology {
    /// Applies the changes.
    pub fn apply(&mut self, delta: TopologyDelta) {
        let mut before = std::mem::replace(self, delta.cluster);
        self.rules = before.rules;
        self.system = before.system;
        self.system_replicas = before.system_replicas;
        if self.partitions_count == before.partitions_count {
            self.partitions = before.partitions;
            for now in &mut self.brokers {
                if let Ok(at) = before.brokers.binary_search_by_key(&now.node, |broker| broker.node) {
                    now.replicas = std::mem::take(&mut before.brokers[at].replicas);
                }
            }
        }
        for group in delta.groups {
            self.put(group);
        }
        self.derive_owners(delta.first_count);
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
