//! Merges the brokers' statuses into one view of the cluster. Pure: events and the time are arguments.
//!
//! A partition's leader is the replica that claims leadership in the highest epoch (term, then node id) ever
//! claimed, as long as its broker is reachable and still claims it. Because the highest epoch is remembered,
//! a deposed leader that has not noticed can never take the view back to an older term. That epoch is
//! forgotten only if all voters follow an earlier one: then disks were lost or restored, and the partition
//! has started over.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Instant;

use evenkeel_protocol::internal::v1::{BrokerStatus, JoinRequest};
use evenkeel_protocol::v1::Role;
use evenkeel_protocol::{ClusterUuid, Epoch, NodeId, PartitionId, SYSTEM_GROUP};

use super::broker_state::{BrokerState, StatusRefused};
use super::delta::{Group, TopologyDelta};
use super::directory::{self, Contact, Listed};
use super::identity::{Accepted, Identity};
use super::reported_status::ReportedStatus;
use super::view::{Route, Topology};
use super::{disagreements, group};
use crate::map::{ClusterMap, GroupEntry};

/// An input to [`ClusterState`].
#[derive(Clone, Debug)]
pub enum Event {
    /// A broker pushed its state.
    Status(Box<ReportedStatus>),
    /// A broker's status stream broke.
    Lost(NodeId),
    /// The way to a broker has changed, or has failed for another reason.
    Route(NodeId, Route),
    /// A broker sends no status, because it has not entered a cluster. The text has the cause and the remedy.
    Unclaimed(NodeId, String),
    /// Exactly these brokers are drained, whatever they report: the flag of one that was down may be
    /// outdated.
    Drained(BTreeSet<NodeId>),
    /// A stored map, or at version 0 a broker's seed. An older map, or one of another cluster, is ignored.
    Map(Arc<ClusterMap>),
    /// Time passed.
    Tick,
}

/// Everything that the brokers have reported so far.
#[derive(Debug, Default)]
pub struct ClusterState {
    configured: Vec<Contact>,
    pinned: Option<ClusterUuid>,
    /// Never a seed.
    map: Option<Arc<ClusterMap>>,
    /// How many brokers the seed in use names.
    seed_size: Option<usize>,
    /// Members and brokers on standby.
    brokers: BTreeMap<NodeId, BrokerState>,
    highest_epochs: HashMap<u32, Epoch>,
    cluster_id: Option<String>,
    identity: Identity,
    /// How many partitions the cluster began with. All its brokers agree on that.
    first_count: u32,
    /// The highest partition count in any status or map, because brokers learn of a doubling at different times.
    partitions_count: u32,
    /// Groups with reports since the last delta.
    dirty: BTreeSet<u32>,
}

impl ClusterState {
    /// A state without any status yet.
    #[must_use]
    pub fn new(contacts: &[Contact]) -> Self {
        let state = |listed: Listed| (listed.contact.node, BrokerState::new(listed));
        let brokers = directory::list(contacts, None).into_iter().map(state).collect();
        Self { configured: contacts.to_vec(), brokers, ..Self::default() }
    }

    /// Accepts only the brokers of this cluster, if one is given.
    #[must_use]
    pub fn pinned_to(self, pinned: Option<ClusterUuid>) -> Self {
        Self { pinned, ..self }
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
                    broker.seen_at = Some(now);
                    if matches!(admitted, Err(StatusRefused::ForeignBroker(_) | StatusRefused::NotPinned(..)))
                    {
                        broker.last_status_at = None;
                    }
                }
                if matches!(&admitted, Err(StatusRefused::ForeignBroker(foreign)) if foreign.is_rival) {
                    for broker in self.brokers.values_mut().filter(|broker| broker.is_reachable(now)) {
                        (broker.last_status_at, broker.refused) = (None, admitted.clone().err());
                    }
                }
                admitted?;
            }
            Event::Unclaimed(node, why) => {
                if let Some(broker) = self.brokers.get_mut(&node) {
                    (broker.last_status_at, broker.refused) = (None, Some(StatusRefused::Unclaimed(why)));
                }
            }
            Event::Lost(node) => {
                if let Some(broker) = self.brokers.get_mut(&node) {
                    broker.last_status_at = None;
                    broker.refused.take_if(|refused| matches!(refused, StatusRefused::Unclaimed(_)));
                }
            }
            Event::Route(node, route) => {
                if let Some(broker) = self.brokers.get_mut(&node) {
                    broker.route = route;
                    broker.seen_at.get_or_insert(now);
                }
            }
            Event::Drained(drained) => {
                for (node, broker) in &mut self.brokers {
                    broker.desired_drained = Some(drained.contains(node));
                }
            }
            Event::Map(map) => self.adopt(map),
            Event::Tick => {
                // The seed came from a broker with a wrong list, which the others have since outvoted.
                let size = self.leading_head(now).map(|head| head.cluster_size as usize);
                if self.seed_size.take_if(|seeded| size.is_some_and(|size| size != *seeded)).is_some() {
                    self.relist(None);
                }
                self.follow_announcements(now);
            }
        }
        Ok(())
    }

    /// The brokers to connect to, in order of node id.
    pub fn listed(&self) -> impl Iterator<Item = &Listed> {
        self.brokers.values().map(|broker| &broker.listed)
    }

    fn adopt(&mut self, map: Arc<ClusterMap>) {
        let known_version = self.map.as_ref().map(|known| known.head.version);
        if map.head.version == 0 {
            if known_version.is_none() && self.cluster_id.as_ref() == Some(&map.head.cluster_id) {
                self.seed_size = Some(map.brokers.len());
                self.relist(Some(&map));
            }
            return;
        }
        let is_ours = map.head.cluster_uuid == self.identity.uuid() && map.first_count() == self.first_count;
        let lacks_children = self.map.as_ref().is_some_and(|known| known.groups.len() > map.groups.len());
        if !is_ours || lacks_children || known_version >= Some(map.head.version) {
            return;
        }
        self.partitions_count = self.partitions_count.max(map.partitions_count());
        let changed = map.groups().filter(|(id, entry)| self.entry(id.0) != Some(entry));
        let changed: Vec<u32> = changed.map(|(id, _)| id.0).collect();
        self.dirty.extend(changed);
        self.relist(Some(&map));
        (self.map, self.seed_size) = (Some(map), None);
    }

    /// Makes the brokers those of `map`. Only what members claim counts.
    fn relist(&mut self, map: Option<&ClusterMap>) {
        let mut before = std::mem::take(&mut self.brokers);
        for mut listed in directory::list(&self.configured, map) {
            let node = listed.contact.node;
            let mut broker = before.remove(&node).unwrap_or_else(|| BrokerState::new(listed.clone()));
            let is_admitted = listed.state.is_member() && !broker.is_member();
            broker.moved_from.take_if(|mapped| *mapped != listed.contact);
            if broker.moved_from.is_some() {
                listed.contact = broker.listed.contact.clone();
            }
            if broker.listed.contact != listed.contact {
                broker.last_status_at = None;
            }
            broker.listed = listed;
            let entry = map.and_then(|map| map.brokers.get(&node));
            broker.zone = entry.map_or_else(String::new, |entry| entry.zone.clone());
            let replicas = broker.status.iter().filter(|_| is_admitted).flat_map(|status| &status.replicas);
            for replica in replicas.filter(|replica| replica.role() == Role::Leader) {
                raise(&mut self.highest_epochs, replica.partition_id, Epoch { term: replica.term, node });
            }
            self.brokers.insert(node, broker);
        }
        let is_member = |node| self.brokers.get(&node).is_some_and(BrokerState::is_member);
        self.highest_epochs.retain(|_, epoch| is_member(epoch.node));
        self.identity.retain(is_member);
    }

    /// Tries the address that an unreachable broker has announced. The map cannot show it first: the system
    /// group may need that broker.
    fn follow_announcements(&mut self, now: Instant) {
        let mut joiners = self.joiners(now);
        joiners.retain(|joiner| self.configured.iter().all(|contact| contact.node.0 != joiner.node_id));
        joiners.dedup_by_key(|joiner| joiner.node_id);
        for joiner in joiners {
            let announced = directory::contact_of(NodeId(joiner.node_id), &joiner.address);
            let Some(broker) = self.brokers.get_mut(&announced.node) else { continue };
            if !broker.is_reachable(now) && broker.listed.contact != announced {
                let before = std::mem::replace(&mut broker.listed.contact, announced);
                broker.moved_from.get_or_insert(before);
            }
        }
    }

    fn entry(&self, id: u32) -> Option<&GroupEntry> {
        self.map.as_ref()?.group(PartitionId(id))
    }

    fn members(&self) -> impl Iterator<Item = &BrokerState> + Clone {
        self.brokers.values().filter(|broker| broker.is_member())
    }

    /// Checks that a status belongs to this cluster. Until that is confirmed, switches to one that more brokers report.
    fn admit(&mut self, status: &ReportedStatus, now: Instant) -> Result<(), StatusRefused> {
        let node = NodeId(status.head.node_id);
        let Some(broker) = self.brokers.get_mut(&node) else {
            return Err(StatusRefused::UnknownBroker(node));
        };
        if let Some(pinned) =
            self.pinned.filter(|pinned| ClusterUuid::from_wire(&status.head.cluster_uuid) != Some(*pinned))
        {
            return Err(StatusRefused::NotPinned(node, pinned));
        }
        if !broker.is_member() {
            if let Some(ours) = self.cluster_id.clone().filter(|ours| *ours != status.head.cluster_id) {
                return Err(StatusRefused::OtherCluster {
                    node,
                    theirs: status.head.cluster_id.clone(),
                    ours,
                });
            }
            return self.identity.check_standby(&status.head, now).map_err(Into::into);
        }
        broker.cluster_id = Some(status.head.cluster_id.clone());
        // A new data directory knows nothing of the old one's terms.
        let before = broker.status.as_ref();
        let is_replaced = before.is_some_and(|before| before.head.broker_uuid != status.head.broker_uuid);
        let others_reachable =
            self.members().any(|broker| broker.listed.contact.node != node && broker.is_reachable(now));
        let support = |cluster: &String| {
            self.members().filter(|broker| broker.cluster_id.as_ref() == Some(cluster)).count()
        };
        let other_name = self.cluster_id.as_ref().filter(|ours| **ours != status.head.cluster_id);
        // One wrong address must not decide, whichever broker reports first. So brokers that are down count
        // too.
        let stays =
            |ours: &String| self.identity.is_confirmed() || support(&status.head.cluster_id) <= support(ours);
        if let Some(ours) = other_name.filter(|ours| stays(ours)) {
            let (theirs, ours) = (status.head.cluster_id.clone(), ours.clone());
            return Err(StatusRefused::OtherCluster { node, theirs, ours });
        }
        let is_renamed = other_name.is_some();
        if is_renamed {
            self.identity = Identity::default();
        }
        let has_other_uuid = self.identity.check(&status.head, now)? == Accepted::OtherCluster;
        if is_renamed || has_other_uuid {
            // Its brokers stay listed until the new cluster's map replaces them.
            self.map = None;
            self.refuse_outvoted(&status.head.cluster_id, now);
        }
        if is_renamed || has_other_uuid || is_replaced && !others_reachable {
            self.forget_cluster();
        }
        let first_count = match status.head.first_partitions_count {
            0 => status.head.partitions_count,
            first_count => first_count,
        };
        if self.first_count != 0 && self.first_count != first_count {
            return Err(StatusRefused::PartitionsCount { node, theirs: first_count, ours: self.first_count });
        }
        if let Some(ours) = self.other_size(&status.head, now) {
            return Err(StatusRefused::ClusterSize { node, theirs: status.head.cluster_size, ours });
        }
        self.cluster_id = Some(status.head.cluster_id.clone());
        self.first_count = first_count;
        let mapped = self.map.as_ref().map_or(0, |map| map.partitions_count());
        self.partitions_count = self.partitions_count.max(status.head.partitions_count).max(mapped);
        Ok(())
    }

    /// Stores an accepted status, marks the groups that it changes, and updates their highest epochs.
    fn store(&mut self, status: ReportedStatus, now: Instant) {
        let node = NodeId(status.head.node_id);
        let Some(broker) = self.brokers.get_mut(&node) else { return };
        if !broker.is_member() {
            (broker.status, broker.last_status_at) = (Some(status), Some(now));
            return;
        }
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
                raise(&mut self.highest_epochs, replica.partition_id, Epoch { term: replica.term, node });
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

    /// Refuses the connected brokers of the cluster that was served until now. They would otherwise look
    /// unreachable until their next status, and operators would be told to start them.
    fn refuse_outvoted(&mut self, ours: &str, now: Instant) {
        for (&node, broker) in self.brokers.iter_mut().filter(|(_, broker)| broker.is_reachable(now)) {
            broker.refused = match broker.cluster_id.clone().filter(|theirs| theirs != ours) {
                Some(theirs) => Some(StatusRefused::OtherCluster { node, theirs, ours: ours.to_owned() }),
                None => self.identity.foreign(node).map(Into::into),
            };
        }
    }

    /// Starts again: the cluster that responds now has its own terms.
    fn forget_cluster(&mut self) {
        self.highest_epochs.clear();
        self.dirty.extend(SYSTEM_GROUP.0..=self.partitions_count);
        (self.first_count, self.partitions_count) = (0, 0);
        for broker in self.brokers.values_mut() {
            broker.status = None;
            broker.last_status_at = None;
            broker.desired_drained = None;
        }
    }

    /// Whether all voters of a group are reachable and follow this leader. Then there is no later leader,
    /// whatever was reported before: a broker that led has its own vote on disk, and follows no earlier
    /// leader unless that disk was lost or restored. A quorum is not enough, since it may consist of a
    /// deposed leader and replicas that lost their data. Nor are the voters that this leader names: they may
    /// all be copies that moves have left behind. So the map's replicas must follow too, and so must the
    /// later leader, if it still has a replica.
    fn is_followed_by_all(&self, id: u32, epoch: Epoch, now: Instant) -> bool {
        let replica_on = |node: NodeId| self.brokers.get(&node)?.replica(id);
        let Some(leading) = replica_on(epoch.node) else { return false };
        let mut needed: Vec<NodeId> = leading.replicas.iter().map(|voter| NodeId(voter.node_id)).collect();
        let mut holders = self.brokers.keys().copied().filter(|node| replica_on(*node).is_some());
        match self.entry(id) {
            Some(entry) => {
                needed.extend(entry.replicas.iter().map(|placed| placed.node));
                let later = self.highest_epochs.get(&id).map(|highest| highest.node);
                needed.extend(holders.find(|node| Some(*node) == later));
            }
            None => needed.extend(holders),
        }
        needed.into_iter().all(|node| {
            self.brokers.get(&node).is_some_and(|broker| broker.is_reachable(now))
                && replica_on(node).map(|replica| (replica.term, replica.leader))
                    == Some((epoch.term, Some(epoch.node.0)))
        })
    }

    /// Another cluster size than that of `head`, if it is reported by a broker which can be reached and is part
    /// of the cluster: it knows a leader. With a map the size changes, and brokers learn of it one by one.
    fn other_size(&self, head: &BrokerStatus, now: Instant) -> Option<u32> {
        if self.map.is_some() || head.map_version > 0 {
            return None;
        }
        let (node, theirs) = (NodeId(head.node_id), head.cluster_size);
        let others = self.brokers.iter().filter(|(id, broker)| **id != node && broker.is_reachable(now));
        let mut differ = others
            .filter_map(|(_, broker)| broker.status.as_ref())
            .filter(|status| status.head.map_version == 0 && status.head.cluster_size != theirs);
        let part = differ.find(|status| status.replicas.iter().any(|replica| replica.leader.is_some()));
        part.map(|status| status.head.cluster_size)
    }

    /// What the cluster looks like at `now`.
    #[must_use]
    pub fn view(&self, now: Instant) -> Topology {
        let mut view = Topology::default();
        let groups = (SYSTEM_GROUP.0..=self.partitions_count).map(|id| self.group(id, now)).collect();
        view.apply(TopologyDelta { groups, ..self.without_groups(now) });
        view
    }

    /// The changes that bring `view` up to date at `now`; `None` if there are none. `view` must include all
    /// earlier deltas: only groups reported since the last one are compared, unless a change affects them
    /// all.
    pub fn delta(&mut self, view: &Topology, now: Instant) -> Option<TopologyDelta> {
        let dirty = std::mem::take(&mut self.dirty);
        let cluster = self.without_groups(now);
        let all = SYSTEM_GROUP.0..=self.partitions_count;
        // With another count the view drops all its partitions.
        let is_resized = self.partitions_count != view.partitions_count;
        let group = |id| Some(self.group(id, now)).filter(|group| is_resized || !view.shows(group));
        let groups: Vec<Group> = if cluster.affects_groups(view) {
            all.filter_map(group).collect()
        } else {
            dirty.into_iter().filter(|id| all.contains(id)).filter_map(group).collect()
        };
        (!groups.is_empty() || !cluster.matches(view)).then_some(TopologyDelta { groups, ..cluster })
    }

    /// The status that speaks for the cluster: that of the first reachable member, or else the first known.
    fn leading_head(&self, now: Instant) -> Option<&BrokerStatus> {
        let reachable = self.members().filter(|broker| broker.is_reachable(now));
        reachable.chain(self.members()).find_map(|broker| Some(&broker.status.as_ref()?.head))
    }

    fn without_groups(&self, now: Instant) -> TopologyDelta {
        let reachable = self.members().filter(|broker| broker.is_reachable(now));
        let heads = reachable.filter_map(|broker| Some(&broker.status.as_ref()?.head));
        let (cluster_size, replication_factor) = match (&self.map, self.leading_head(now)) {
            (Some(map), _) => (map.members().count() as u32, map.head.replication_factor),
            (None, Some(head)) => (head.cluster_size, head.replication_factor),
            (None, None) => (0, 0),
        };
        let is_mapped = |node| self.map.as_ref().is_none_or(|map| map.brokers.contains_key(&node));
        let standby = self
            .brokers
            .values()
            .filter(|broker| !broker.is_member() && is_mapped(broker.listed.contact.node));
        let cluster = Topology {
            cluster_uuid: self.identity.uuid(),
            cluster_name: self.cluster_id.clone(),
            cluster_version: self.identity.version(),
            disagreements: disagreements::among(heads.clone()),
            cluster_size,
            partitions_count: self.partitions_count,
            replication_factor,
            priority_election: heads.clone().any(|head| head.priority_election),
            map: self.map.clone(),
            brokers: self.members().map(|broker| broker.view(self.members(), now)).collect(),
            standby: standby.map(|broker| broker.view(self.members(), now)).collect(),
            joiners: self.joiners(now),
            ..Topology::default()
        };
        TopologyDelta { cluster, first_count: self.first_count, groups: Vec::new() }
    }

    /// A broker may ask several others, and any broker takes its request.
    fn joiners(&self, now: Instant) -> Vec<JoinRequest> {
        let reachable = self.brokers.values().filter(|broker| broker.is_reachable(now));
        let mut joiners: Vec<JoinRequest> = Vec::new();
        for joiner in reachable.flat_map(|broker| &broker.status).flat_map(|status| &status.head.joiners) {
            if !joiners.contains(joiner) {
                joiners.push(joiner.clone());
            }
        }
        joiners.sort_by_key(|joiner| joiner.node_id);
        joiners
    }

    fn group(&self, id: u32, now: Instant) -> Group {
        group::assemble(&self.brokers, id, self.entry(id), self.highest_epochs.get(&id).copied(), now)
    }
}

fn raise(highest_epochs: &mut HashMap<u32, Epoch>, id: u32, claimed: Epoch) {
    let highest = highest_epochs.entry(id).or_insert(claimed);
    *highest = claimed.max(*highest);
}

#[cfg(test)]
#[path = "membership_tests.rs"]
mod membership_tests;
#[cfg(test)]
#[path = "cluster_state_tests.rs"]
mod tests;
