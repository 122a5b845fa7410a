//! Merges what brokers push into one view of the cluster. Pure: events and the clock come in as arguments.
//!
//! A partition's leader is the replica that claims leadership in the highest epoch (term, then node id) ever
//! claimed, as long as its broker is reachable and still claims it. Because the highest epoch is remembered,
//! a deposed leader that has not noticed can never take the view back to an older term. That epoch is
//! forgotten only if all replicas follow an earlier one: then disks were lost or put back, and the partition
//! has started over.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use evenkeel_protocol::internal::v1::{FollowerLag, ReplicaPriority, ReplicaStatus};
use evenkeel_protocol::v1::{Health, Role};
use evenkeel_protocol::{ClusterVersion, Epoch, NodeId, PartitionId, SYSTEM_GROUP};

use super::disagreements;
use super::identity::{Accepted, ForeignBroker, Identity};
use super::reported_status::ReportedStatus;
use super::view::{
    BrokerView, Cluster, Group, HostFacts, Indices, Integrity, PartitionView, ReplicaView, Topology,
    TopologyDelta,
};

/// A broker that has been silent for longer than this counts as unreachable. Brokers speak at least once a
/// second.
pub const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// How to reach one broker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Contact {
    /// The broker.
    pub node: NodeId,
    /// Host name or address.
    pub host: String,
    /// gRPC port.
    pub port: u16,
}

/// What the view is made of, and what changes it.
#[derive(Clone, Debug)]
pub enum Event {
    /// A broker pushed its state.
    Status(Box<ReportedStatus>),
    /// A broker's status stream broke.
    Lost(NodeId),
    /// These brokers, and no others, should lead nothing, whatever they say: one that was away has yet to be
    /// told.
    Drained(BTreeSet<NodeId>),
    /// Time passed.
    Tick,
}

/// Why a pushed status was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StatusRefused {
    /// The broker is not one of the contact points.
    #[error("broker {0} is not in cluster.brokers; add it there")]
    UnknownBroker(NodeId),
    /// The broker belongs to another cluster than the others do.
    #[error(
        "broker {node} belongs to cluster {theirs}, the others to {ours}; correct its address in cluster.brokers"
    )]
    OtherCluster {
        /// The broker.
        node: NodeId,
        /// Its cluster.
        theirs: String,
        /// The cluster that the others form.
        ours: String,
    },
    /// The same, although the two clusters have one name.
    #[error(transparent)]
    ForeignBroker(#[from] ForeignBroker),
    /// The broker would route keys elsewhere.
    #[error("broker {node} has {theirs} partitions, the others {ours}; give every broker the same count")]
    PartitionsCount {
        /// The broker.
        node: NodeId,
        /// Its count.
        theirs: u32,
        /// The count that the others have.
        ours: u32,
    },
    /// The broker counts itself in where it may have no place.
    #[error(
        "broker {node} was given {theirs} brokers, the others {ours}; give every broker the list that the cluster was founded with"
    )]
    ClusterSize {
        /// The broker.
        node: NodeId,
        /// How many it was given.
        theirs: u32,
        /// How many the others were given.
        ours: u32,
    },
}

#[derive(Debug)]
struct Known {
    contact: Contact,
    /// The cluster that was last reported from its address, even if that was not believed.
    cluster_id: Option<String>,
    status: Option<ReportedStatus>,
    /// Why its last status was rejected, if it was.
    refused: Option<StatusRefused>,
    /// When the broker last spoke; `None` while its stream is down.
    heard_at: Option<Instant>,
    /// Whether it should lead nothing; `None` until that is known.
    wished_drained: Option<bool>,
}

impl Known {
    /// What it last reported.
    fn reports_drained(&self) -> bool {
        self.status.as_ref().is_some_and(|status| status.head.drained)
    }

    fn is_drained(&self) -> bool {
        self.wished_drained.unwrap_or_else(|| self.reports_drained())
    }

    /// The same as [`BrokerView::is_deprioritized`].
    fn is_deprioritized(&self) -> bool {
        self.is_drained() || self.status.as_ref().is_some_and(|status| status.head.state_damaged)
    }

    fn is_reachable(&self, now: Instant) -> bool {
        self.heard_at.is_some_and(|at| now.saturating_duration_since(at) <= STATUS_TIMEOUT)
    }

    /// Its replica of a group, as it last reported it.
    fn replica(&self, id: u32) -> Option<&ReplicaStatus> {
        let replicas = &self.status.as_ref()?.replicas;
        let at = replicas.binary_search_by_key(&id, |replica| replica.partition_id).ok()?;
        replicas.get(at).map(Arc::as_ref)
    }

    /// Everything but its replicas.
    fn view(&self, now: Instant) -> BrokerView {
        let head = self.status.as_ref().map(|status| &status.head);
        let advertised = head.filter(|head| !head.host.is_empty());
        let reachable = self.is_reachable(now);
        let partitions = |wanted: fn(&ReplicaStatus) -> bool| {
            let replicas = self.status.iter().flat_map(|status| &status.replicas);
            replicas.filter(|replica| wanted(replica)).map(|replica| replica.partition_id).collect()
        };
        BrokerView {
            integrity: Integrity {
                version_max: head.map(|head| ClusterVersion::from_wire(head.cluster_version_max)),
                refused: self.refused.as_ref().map(ToString::to_string),
                quarantined: partitions(|replica| replica.quarantined),
                disputed: if reachable {
                    partitions(|replica| !replica.differs_from.is_empty())
                } else {
                    Vec::new()
                },
            },
            node: self.contact.node,
            host: advertised.map_or_else(|| self.contact.host.clone(), |head| head.host.clone()),
            port: advertised.map_or(u32::from(self.contact.port), |head| head.port),
            version: head.map_or_else(String::new, |head| head.version.clone()),
            uuid: head.map_or_else(String::new, |head| head.broker_uuid.clone()),
            reachable,
            // A broker that has stopped is away like any other.
            stopping: reachable && head.is_some_and(|head| head.draining),
            drained: self.is_drained(),
            reports_drained: self.reports_drained(),
            replicated_bytes_total: head.map_or(0, |head| head.replicated_bytes_total),
            facts: head.map_or_else(HostFacts::default, |head| HostFacts {
                disk_free_bytes: head.disk_free_bytes,
                disk_size_bytes: head.disk_size_bytes,
                disk_full: head.disk_full,
                disk_hangs: head.disk_hangs,
                state_damaged: head.state_damaged,
                certificate_expires_at: head.certificate_expires_at,
            }),
            replicas: Vec::new(),
        }
    }
}

/// Everything that has been heard so far.
#[derive(Debug)]
pub struct ClusterState {
    brokers: BTreeMap<NodeId, Known>,
    highest_epochs: HashMap<u32, Epoch>,
    cluster_id: Option<String>,
    identity: Identity,
    partitions_count: u32,
    /// Groups about which something has been heard since the last news.
    stale: BTreeSet<u32>,
}

impl ClusterState {
    /// A state in which nothing has been heard yet.
    #[must_use]
    pub fn new(contacts: &[Contact]) -> Self {
        let known = |contact: &Contact| {
            let contact = contact.clone();
            let (cluster_id, status, refused, heard_at, wished_drained) = Default::default();
            let known = Known { contact, cluster_id, status, refused, heard_at, wished_drained };
            (known.contact.node, known)
        };
        Self {
            brokers: contacts.iter().map(known).collect(),
            highest_epochs: HashMap::new(),
            cluster_id: None,
            identity: Identity::default(),
            partitions_count: 0,
            stale: BTreeSet::new(),
        }
    }

    /// Takes in an event.
    ///
    /// # Errors
    /// If a status cannot belong to this cluster. The view then shows the reason.
    pub fn apply(&mut self, event: Event, now: Instant) -> Result<(), StatusRefused> {
        match event {
            Event::Status(status) => {
                let node = NodeId(status.head.node_id);
                let taken = self.take(*status, now);
                if let Some(known) = self.brokers.get_mut(&node) {
                    known.refused = taken.clone().err();
                    if matches!(taken, Err(StatusRefused::ForeignBroker(_))) {
                        known.heard_at = None;
                    }
                }
                taken
            }
            Event::Lost(node) => {
                if let Some(known) = self.brokers.get_mut(&node) {
                    known.heard_at = None;
                }
                Ok(())
            }
            Event::Drained(wished) => {
                for (node, known) in &mut self.brokers {
                    known.wished_drained = Some(wished.contains(node));
                }
                Ok(())
            }
            Event::Tick => Ok(()),
        }
    }

    fn take(&mut self, status: ReportedStatus, now: Instant) -> Result<(), StatusRefused> {
        let node = NodeId(status.head.node_id);
        let Some(known) = self.brokers.get_mut(&node) else { return Err(StatusRefused::UnknownBroker(node)) };
        known.cluster_id = Some(status.head.cluster_id.clone());
        // With another data folder, nobody knows what the old one's cluster went through.
        let before = known.status.as_ref();
        let is_replaced = before.is_some_and(|before| before.head.broker_uuid != status.head.broker_uuid);
        let others_reachable = self.brokers.iter().any(|(id, known)| *id != node && known.is_reachable(now));
        let told = |cluster: &String| {
            self.brokers.values().filter(|known| known.cluster_id.as_ref() == Some(cluster)).count()
        };
        let other_name = self.cluster_id.as_ref().filter(|ours| **ours != status.head.cluster_id);
        // One wrong address must not decide, whoever is heard first. So brokers that are away count as well.
        if let Some(ours) = other_name.filter(|ours| told(&status.head.cluster_id) <= told(ours)) {
            let (theirs, ours) = (status.head.cluster_id, ours.clone());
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
        let Some(known) = self.brokers.get_mut(&node) else { return Ok(()) };
        let before = known.status.take().unwrap_or_default().replicas;
        // Leaderships that replicas follow although there was a later one.
        let mut earlier = Vec::new();
        // If one is gone, or a new one has come in between, all after it are different.
        self.stale.extend(before.iter().skip(status.replicas.len()).map(|replica| replica.partition_id));
        for (at, replica) in status.replicas.iter().enumerate() {
            if before.get(at).is_some_and(|before| Arc::ptr_eq(before, replica)) {
                continue;
            }
            self.stale.insert(replica.partition_id);
            self.stale.extend(before.get(at).map(|before| before.partition_id));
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
        known.status = Some(status);
        known.heard_at = Some(now);
        for (id, epoch) in earlier {
            if self.is_followed_by_all(id, epoch, now) {
                self.highest_epochs.insert(id, epoch);
            }
        }
        Ok(())
    }

    /// What was known is gone, or was never right: the cluster that answers now has its own terms.
    fn forget_cluster(&mut self) {
        self.highest_epochs.clear();
        self.stale.extend(SYSTEM_GROUP.0..=self.partitions_count);
        self.partitions_count = 0;
        for known in self.brokers.values_mut() {
            known.status = None;
            known.heard_at = None;
            known.wished_drained = None;
        }
    }

    /// Whether all replicas of a group are there and follow this leader. Then there is no later leader,
    /// whatever was heard before: a broker that led has its own vote on its disk, and follows nobody from
    /// before that unless the disk was lost or put back. A majority is not enough: it may consist of replicas
    /// that forgot, and a deposed leader.
    fn is_followed_by_all(&self, id: u32, epoch: Epoch, now: Instant) -> bool {
        let replicas = || self.brokers.values().filter_map(|known| Some((known, known.replica(id)?)));
        let count = replicas().count();
        replicas().all(|(known, replica)| {
            known.is_reachable(now)
                && (replica.term, replica.leader) == (epoch.term, Some(epoch.node.0))
                && replica.replicas.len() == count
        })
    }

    /// A cluster size other than `theirs` that is reported by a broker which can be reached and is part of
    /// the cluster: it knows a leader.
    fn other_size(&self, node: NodeId, theirs: u32, now: Instant) -> Option<u32> {
        let others = self.brokers.iter().filter(|(id, known)| **id != node && known.is_reachable(now));
        let mut differ = others
            .filter_map(|(_, known)| known.status.as_ref())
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

    /// What has to change in `view` to make it show the cluster as it is at `now`; `None` if it does already.
    /// `view` has to be the one that resulted from the last news: only groups heard of since then are looked
    /// at, unless something concerns them all.
    pub fn delta(&mut self, view: &Topology, now: Instant) -> Option<TopologyDelta> {
        let stale = std::mem::take(&mut self.stale);
        let cluster = self.cluster(now);
        let all = SYSTEM_GROUP.0..=self.partitions_count;
        let group = |id| Some(self.group(id, now)).filter(|group| !view.shows(group));
        let groups: Vec<Group> = if cluster.concerns_groups(view) {
            all.filter_map(group).collect()
        } else {
            stale.into_iter().filter(|id| all.contains(id)).filter_map(group).collect()
        };
        (!groups.is_empty() || !cluster.is_shown(view)).then_some(TopologyDelta { cluster, groups })
    }

    fn cluster(&self, now: Instant) -> Cluster {
        let reachable = || self.brokers.values().filter(|known| known.is_reachable(now));
        let newest = reachable().chain(self.brokers.values()).find_map(|known| known.status.as_ref());
        let by_priority = |known: &Known| known.status.as_ref().is_some_and(|s| s.head.priority_election);
        let heads = reachable().filter_map(|known| known.status.as_ref()).map(|status| &status.head);
        Cluster {
            uuid: self.identity.uuid(),
            version: self.identity.version(),
            disagreements: disagreements::among(heads),
            size: newest.map_or(0, |status| status.head.cluster_size),
            partitions_count: self.partitions_count,
            replication_factor: newest.map_or(0, |status| status.head.replication_factor),
            priority_election: reachable().any(by_priority),
            brokers: self.brokers.values().map(|known| known.view(now)).collect(),
        }
    }

    /// A partition, or the system group, and its replica on each broker.
    fn group(&self, id: u32, now: Instant) -> Group {
        let mut view = PartitionView {
            id: PartitionId(id),
            leader: None,
            epoch: self.highest_epochs.get(&id).copied(),
            preferred_leader: None,
            replicas: Vec::new(),
            records: 0,
            leader_caught_up: false,
        };
        let (mut reported, mut last_known): (Vec<&[ReplicaPriority]>, _) = (Vec::new(), None);
        // As the leader reports them.
        let mut lags: &[FollowerLag] = &[];
        for (node, known) in &self.brokers {
            let Some(replica) = known.replica(id) else { continue };
            let leads = known.is_reachable(now)
                && replica.role == Role::Leader as i32
                && view.epoch == Some(Epoch { term: replica.term, node: *node });
            if leads {
                view.leader = Some(*node);
                view.records = replica.records;
                view.leader_caught_up = !replica.catching_up;
                lags = &replica.followers;
            } else if view.leader.is_none() {
                view.records = view.records.max(replica.records);
            }
            if !replica.replicas.is_empty() {
                last_known.get_or_insert(&replica.replicas[..]);
                reported.extend(known.is_reachable(now).then_some(&replica.replicas[..]));
            }
        }
        reported.extend(last_known.filter(|_| reported.is_empty()));
        let replica_set = disagreements::prevailing(&reported);
        let unwilling = |node: u64| self.brokers.get(&NodeId(node)).is_some_and(Known::is_deprioritized);
        view.preferred_leader = primary_of(replica_set, unwilling);
        view.replicas = replica_set.iter().map(|replica| NodeId(replica.node_id)).collect();
        let lag_of = |node: NodeId| match lags.iter().find(|lag| lag.node_id == node.0) {
            _ if view.leader == Some(node) => (Some(0), Some(0)),
            Some(lag) => (lag.entries, lag.bytes),
            None => (None, None),
        };
        let replica = |(node, known): (&NodeId, &Known)| {
            let status = known.replica(id);
            let placed = replica_set.iter().find(|replica| replica.node_id == node.0);
            let reachable = known.is_reachable(now);
            let (lag_entries, lag_bytes) = lag_of(*node);
            let replica = ReplicaView {
                partition: view.id,
                role: role_of(status.filter(|_| reachable), view.leader == Some(*node)),
                health: match status {
                    _ if !reachable => Health::Dead,
                    Some(status) => status.health(),
                    None => Health::Unhealthy,
                },
                priority: placed.map(|placed| placed.priority).or(status.map(|status| status.priority))?,
                term: status.map_or(0, |status| status.term),
                lag_entries,
                lag_bytes,
                indices: status.map_or_else(Indices::default, |status| Indices {
                    last_log: status.last_log_index,
                    commit: status.commit_index,
                    applied: status.applied_index,
                }),
            };
            Some((*node, replica))
        };
        let replicas = self.brokers.iter().filter_map(replica).collect();
        Group { view, replicas }
    }
}

/// If a broker claims to lead in an epoch that is not the highest, it is a deposed leader and counts as a
/// follower.
fn role_of(status: Option<&ReplicaStatus>, leads: bool) -> Role {
    match status.map(ReplicaStatus::role) {
        _ if leads => Role::Leader,
        Some(Role::Leader | Role::Follower) => Role::Follower,
        Some(Role::Candidate) => Role::Candidate,
        _ => Role::Inactive,
    }
}

fn primary_of(replicas: &[ReplicaPriority], unwilling: impl Fn(u64) -> bool) -> Option<NodeId> {
    let willing = || replicas.iter().filter(|replica| !unwilling(replica.node_id));
    let highest = willing().map(|replica| replica.priority).max()?;
    let mut primaries = willing().filter(|replica| replica.priority == highest);
    let first = primaries.next()?;
    primaries.next().is_none().then_some(NodeId(first.node_id))
}

#[cfg(test)]
#[path = "cluster_state_tests.rs"]
mod tests;
