//! The model's brokers and Raft groups.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use evenkeel_cluster::map::{ClusterMap, GroupEntry, Refounding};
use evenkeel_cluster::topology::{BrokerView, Integrity, PartitionView, ReplicaView, Topology};
use evenkeel_cluster::{BalanceRules, Quorum};
use evenkeel_protocol::internal::v1::change_members_request::Step;
use evenkeel_protocol::internal::v1::change_members_response::Result as StepResult;
use evenkeel_protocol::internal::v1::split_state::Phase;
use evenkeel_protocol::internal::v1::step_down_response::Result as StepDown;
use evenkeel_protocol::internal::v1::{
    ChangeMembersRequest, ChangeMembersResponse, EncodedMap, GroupMembers, JoinRequest, SplitProgress,
    SplitState, StepDownRequest, StepDownResponse, TornBatch,
};
use evenkeel_protocol::v1::Role;
use evenkeel_protocol::v2::Record;
use evenkeel_protocol::{ClusterUuid, ClusterVersion, Epoch, NodeId, PartitionId};

/// Every group has this size, of which a learner receives a third in each tick.
pub(super) const GROUP_BYTES: u64 = 3_000;
/// How late the second copy of a step arrives.
const DUPLICATE_TICKS: u64 = 7;

pub(crate) struct Broker {
    pub(crate) is_up: bool,
    pub(crate) disk_full: bool,
    pub(crate) has_slow_disk: bool,
    pub(crate) disk_free_bytes: Option<u64>,
    pub(crate) seed: ClusterMap,
    pub(crate) map: Option<ClusterMap>,
    /// Each copy's `since`, and how many bytes it has.
    pub(crate) copies: BTreeMap<PartitionId, (u64, u64)>,
}

#[derive(Debug)]
pub(crate) struct Group {
    pub(crate) epoch: Epoch,
    pub(crate) members: GroupMembers,
    pub(crate) split: SplitState,
    pub(crate) torn_batch: Option<TornBatch>,
    pub(crate) recovery_id: u64,
    pub(super) progress: SplitProgress,
}

pub(crate) struct World {
    pub(crate) brokers: BTreeMap<u64, Broker>,
    pub(crate) groups: Vec<Group>,
    pub(crate) records: BTreeMap<Bytes, Record>,
    /// The newest map that a gateway has published.
    pub(crate) map: Option<Arc<ClusterMap>>,
    /// The drained brokers that a gateway has published.
    pub(crate) drained: BTreeSet<NodeId>,
    /// The gateways' settings.
    pub(crate) rules: BalanceRules,
    pub(crate) replace_after: Option<Duration>,
    /// Unless empty, why no parent copies.
    pub(crate) split_stall: String,
    /// The most pairs that were admitted at a time.
    pub(crate) admitted_max: usize,
    /// Writes to the system group.
    pub(crate) writes: u64,
    /// Membership entries, steps of splits, and versions of the map. Tests interfere after each.
    pub(crate) events: u64,
    /// Learners that were added.
    pub(crate) copies: usize,
    /// The most learners that one broker had at a time.
    pub(crate) learners_max: usize,
    uuid: ClusterUuid,
    seed: ClusterMap,
    ticks: u64,
    duplicates: Vec<(u64, NodeId, ChangeMembersRequest)>,
}

impl Group {
    fn founded(entry: &GroupEntry) -> Self {
        let refounding = entry.refounding.as_ref();
        let split = refounding.and_then(|refounding| refounding.keys).map(|keys| SplitState {
            phase: if keys.waiting { Phase::Waiting } else { Phase::Serving }.into(),
            first_count: keys.first_count,
            doublings: keys.doublings,
            ..SplitState::default()
        });
        Self {
            epoch: Epoch {
                term: refounding.map_or(0, Refounding::first_term) + 1,
                node: entry.replicas[0].node,
            },
            members: GroupMembers {
                voters: entry.replicas.iter().map(|placed| placed.node.0).collect(),
                committed: true,
                ..GroupMembers::default()
            },
            split: split.unwrap_or_default(),
            torn_batch: None,
            recovery_id: 0,
            progress: SplitProgress::default(),
        }
    }

    fn quorum(&self) -> Quorum {
        Quorum::joint(nodes(&self.members.voters), nodes(&self.members.next_voters))
    }

    fn voters(&self) -> Vec<NodeId> {
        let joining = self.members.next_voters.iter().filter(|node| !self.members.voters.contains(node));
        self.members.voters.iter().chain(joining).map(|node| NodeId(*node)).collect()
    }

    pub(crate) fn elect(&mut self, node: NodeId) {
        self.epoch = Epoch { term: self.epoch.term + 1, node };
    }

    fn append(&mut self) {
        self.members.id.get_or_insert_default().index += 1;
        self.members.committed = false;
    }
}

fn nodes(ids: &[u64]) -> Vec<NodeId> {
    ids.iter().map(|node| NodeId(*node)).collect()
}

impl World {
    pub(super) fn new(seed: ClusterMap) -> Self {
        let mut world = Self {
            brokers: BTreeMap::new(),
            groups: seed.groups.iter().map(Group::founded).collect(),
            records: BTreeMap::new(),
            map: None,
            drained: BTreeSet::new(),
            rules: BalanceRules::default(),
            replace_after: None,
            split_stall: String::new(),
            admitted_max: 0,
            writes: 0,
            events: 0,
            copies: 0,
            learners_max: 0,
            uuid: ClusterUuid::random(),
            seed: seed.clone(),
            ticks: 0,
            duplicates: Vec::new(),
        };
        seed.brokers.keys().for_each(|node| world.start_broker(node.0));
        world
    }

    /// A broker that the seed does not name asks to join.
    pub(crate) fn start_broker(&mut self, node: u64) {
        let copies = self.seed.placed_on(NodeId(node)).map(|(id, _)| (id, (0, GROUP_BYTES))).collect();
        self.brokers.insert(
            node,
            Broker {
                is_up: true,
                disk_full: false,
                has_slow_disk: false,
                disk_free_bytes: None,
                seed: self.seed.clone(),
                map: None,
                copies,
            },
        );
    }

    pub(crate) fn broker(&mut self, node: u64) -> &mut Broker {
        self.brokers.get_mut(&node).unwrap()
    }

    pub(crate) fn map(&self) -> Arc<ClusterMap> {
        self.map.clone().unwrap()
    }

    /// Whether every group's log and every running broker's disk is what the map says.
    pub(crate) fn is_settled(&self) -> bool {
        let Some(map) = &self.map else { return false };
        let logs_agree = map.groups.iter().zip(&self.groups).all(|(entry, group)| {
            let (voters, members) = (group.voters(), &group.members);
            entry.target.is_none()
                && members.committed
                && members.learners.is_empty()
                && voters.len() == entry.replicas.len()
                && entry.replicas.iter().all(|placed| voters.contains(&placed.node))
        });
        logs_agree
            && self.brokers.iter().filter(|(_, broker)| broker.is_up).all(|(node, broker)| {
                let placed =
                    map.placed_on(NodeId(*node)).map(|(id, placed)| (id, (placed.since, GROUP_BYTES)));
                broker.map.as_ref() == Some(&**map) && broker.copies == placed.collect()
            })
    }

    fn is_up(&self, node: NodeId) -> bool {
        self.brokers[&node.0].is_up
    }

    fn holds(&self, id: PartitionId, node: NodeId) -> bool {
        self.is_up(node) && self.brokers[&node.0].copies.get(&id).is_some_and(|copy| copy.1 == GROUP_BYTES)
    }

    pub(super) fn leader(&self, id: PartitionId) -> Option<NodeId> {
        let group = &self.groups[id.0 as usize];
        Some(group.epoch.node)
            .filter(|node| self.is_up(*node) && group.quorum().is_met(|node| self.holds(id, node)))
    }

    pub(super) fn publish(&mut self, map: Arc<ClusterMap>) {
        if self.map.as_ref().is_none_or(|known| known.head.version < map.head.version) {
            let moving = map.groups.iter().filter(|entry| entry.target.is_some()).count();
            assert!(map.groups[0].target.is_none() || moving == 1, "the system group moves alone");
            for (at, entry) in map.groups.iter().enumerate() {
                let first_term = entry.refounding.as_ref().map_or(0, Refounding::first_term);
                match self.groups.get_mut(at) {
                    None => self.groups.push(Group::founded(entry)),
                    Some(group) if group.epoch.term < first_term => *group = Group::founded(entry),
                    Some(_) => {}
                }
            }
            let admitted = map.head.growth.as_ref().map_or(0, |growth| growth.admitted.len());
            self.admitted_max = self.admitted_max.max(admitted);
            self.map = Some(map);
            self.events += 1;
        }
    }

    pub(super) fn map_of(&self, node: NodeId, or_seed: bool) -> EncodedMap {
        let broker = &self.brokers[&node.0];
        broker.map.as_ref().or(or_seed.then_some(&broker.seed)).map(ClusterMap::encode).unwrap_or_default()
    }

    pub(super) fn put_map(&mut self, node: NodeId, map: ClusterMap) -> u64 {
        let known = &mut self.broker(node.0).map;
        let version = map.head.version;
        assert!(
            known.as_ref().is_none_or(|known| known.head.version != version || *known == map),
            "one version, two maps"
        );
        known.take_if(|known| known.head.version < version);
        known.get_or_insert(map).head.version
    }

    pub(super) fn tick(&mut self) {
        self.ticks += 1;
        let due: Vec<_> = self.duplicates.extract_if(.., |(at, ..)| *at <= self.ticks).collect();
        for (_, node, request) in due {
            self.change_members(node, request);
        }
        for id in (0..self.groups.len() as u32).map(PartitionId) {
            self.tick_group(id);
            self.tick_copies(id);
            self.tick_split(id);
        }
    }

    fn tick_group(&mut self, id: PartitionId) {
        let voters = self.groups[id.0 as usize].voters();
        let holders: Vec<NodeId> = voters.into_iter().filter(|node| self.holds(id, *node)).collect();
        let group = &mut self.groups[id.0 as usize];
        if !group.quorum().is_met(|node| holders.contains(&node)) {
            return;
        }
        let next = nodes(&group.members.next_voters);
        if !holders.contains(&group.epoch.node) {
            group.elect(holders[0]);
        } else if !group.members.committed {
            group.members.committed = true;
        } else if next.contains(&group.epoch.node) {
            group.members.voters = std::mem::take(&mut group.members.next_voters);
            group.append();
            self.events += 1;
        } else if let Some(successor) = next.into_iter().find(|node| holders.contains(node)) {
            group.elect(successor);
        }
    }

    fn tick_copies(&mut self, id: PartitionId) {
        let has_leader = self.leader(id).is_some();
        let group = &self.groups[id.0 as usize];
        for (node, broker) in self.brokers.iter_mut().filter(|(_, broker)| broker.is_up) {
            let Some(entry) = broker.map.as_ref().and_then(|map| map.group(id)) else { continue };
            let founded_at = entry.refounding.as_ref().map(|refounding| refounding.version);
            let (votes, learns) =
                (group.voters().contains(&NodeId(*node)), group.members.learners.contains(node));
            match (entry.on(NodeId(*node)), broker.copies.get_mut(&id)) {
                (Some(placed), Some((since, bytes))) if *since == placed.since => {
                    if has_leader && (votes || learns) && !broker.disk_full {
                        *bytes = GROUP_BYTES.min(*bytes + GROUP_BYTES / 3);
                    }
                }
                (Some(placed), _) if founded_at == Some(placed.since) => {
                    broker.copies.insert(id, (placed.since, GROUP_BYTES));
                }
                (Some(placed), earlier) => {
                    assert!(
                        !votes || earlier.is_none(),
                        "broker {node} deletes the copy of group {id} that votes"
                    );
                    broker.copies.insert(id, (placed.since, 0));
                }
                (None, _) if has_leader && group.members.committed && !votes && !learns => {
                    broker.copies.remove(&id);
                }
                (None, _) => {}
            }
        }
    }

    pub(super) fn change_members_twice(
        &mut self,
        node: NodeId,
        request: ChangeMembersRequest,
    ) -> ChangeMembersResponse {
        self.duplicates.push((self.ticks + DUPLICATE_TICKS, node, request));
        ChangeMembersResponse {
            result: self.change_members(node, request).into(),
            detail: "by the model".into(),
        }
    }

    /// Unlike a broker, it does not compare the step with its map, so the controller gets no help.
    fn change_members(&mut self, node: NodeId, request: ChangeMembersRequest) -> StepResult {
        let id = PartitionId(request.partition_id);
        let Group { epoch, members, .. } = &self.groups[id.0 as usize];
        if self.leader(id) != Some(node) || epoch.term != request.term {
            return StepResult::NotLeader;
        }
        if members.id != request.members_id {
            return StepResult::Outdated;
        }
        assert!(members.committed && members.next_voters.is_empty(), "{request:?} on {members:?}");
        let mut next = members.clone();
        match request.step.unwrap() {
            Step::AddLearner(learner) => {
                next.learners.push(learner);
                self.copies += 1;
                let others = self.groups.iter().filter(|group| group.members.learners.contains(&learner));
                self.learners_max = self.learners_max.max(others.count() + 1);
            }
            Step::RemoveLearner(learner) => next.learners.retain(|node| *node != learner),
            Step::Swap(swap) => {
                assert!(
                    swap.promote.is_none_or(|node| next.learners.contains(&node)),
                    "only a learner is promoted"
                );
                if swap.promote.is_some_and(|node| !self.holds(id, NodeId(node))) {
                    return StepResult::NotReady;
                }
                next.learners.retain(|node| Some(*node) != swap.promote);
                let staying = next.voters.iter().copied().filter(|node| Some(*node) != swap.remove);
                next.next_voters = staying.chain(swap.promote).collect();
            }
        }
        let group = &mut self.groups[id.0 as usize];
        group.members = next;
        group.append();
        self.events += 1;
        StepResult::Committed
    }

    pub(super) fn step_down(&mut self, node: NodeId, request: &StepDownRequest) -> StepDownResponse {
        let id = PartitionId(request.partition_id);
        let to = request.candidates.iter().copied().find(|to| self.holds(id, NodeId(*to)));
        let group = &mut self.groups[id.0 as usize];
        let result = match to.map(NodeId) {
            _ if group.epoch != (Epoch { term: request.term, node }) => StepDown::NotLeader,
            None => StepDown::Unreachable,
            Some(to) if to == node => StepDown::AlreadyLeader,
            Some(to) => {
                assert!(group.voters().contains(&to), "only a voter is asked to lead");
                group.elect(to);
                StepDown::Transferred
            }
        };
        StepDownResponse { result: result.into(), from: Some(node.0), to, ..StepDownResponse::default() }
    }

    pub(crate) fn topology(&self) -> Topology {
        let map = self.map.as_deref().unwrap_or(&self.seed);
        let mut groups = map.groups().map(|(id, _)| self.group_view(map, id));
        let views = map.brokers.keys().map(|node| self.broker_view(map, *node));
        let (brokers, standby): (Vec<_>, _) =
            views.partition(|broker| map.brokers[&broker.node].state.is_member());
        let joiners = self.brokers.keys().filter(|node| !map.brokers.contains_key(&NodeId(**node)));
        let joiners = joiners.map(|node| JoinRequest {
            node_id: *node,
            broker_uuid: format!("u{node}"),
            address: format!("b{node}:1"),
            cluster_version_max: ClusterVersion::NEWEST.to_wire(),
            ..JoinRequest::default()
        });
        let system_replica = |node: &NodeId| Some((*node, self.replica_view(map, PartitionId(0), *node)?));
        let mut topology = Topology {
            cluster_uuid: Some(self.uuid),
            cluster_version: ClusterVersion::NEWEST,
            cluster_size: brokers.len() as u32,
            partitions_count: map.partitions_count(),
            priority_election: true,
            rules: self.rules,
            map: self.map.clone(),
            brokers,
            standby,
            joiners: joiners.collect(),
            system: groups.next(),
            partitions: groups.collect(),
            system_replicas: map.brokers.keys().filter_map(system_replica).collect(),
            ..Topology::default()
        };
        topology.derive_owners(map.first_count());
        topology
    }

    fn group_view(&self, map: &ClusterMap, id: PartitionId) -> PartitionView {
        let (group, leader) = (&self.groups[id.0 as usize], self.leader(id));
        let mut by_priority = map.groups[id.0 as usize].replicas.iter().map(|placed| placed.node);
        PartitionView {
            leader,
            epoch: Some(group.epoch),
            preferred_leader: by_priority.find(|node| !self.drained.contains(node)),
            replicas: group.voters(),
            joint: (!group.members.next_voters.is_empty()).then(|| group.quorum()),
            members: leader.map(|_| group.members.clone()),
            size_bytes: GROUP_BYTES,
            load: None,
            records: 100,
            split: (group.split.first_count > 0).then(|| Arc::new(group.split.clone())),
            split_progress: (group.progress.child > 0).then(|| Arc::new(group.progress.clone())),
            torn_batch: group.torn_batch.clone().map(Arc::new),
            recovery_id: group.recovery_id,
            leader_caught_up: leader.is_some(),
            ..PartitionView::unknown(id.0)
        }
    }

    fn broker_view(&self, map: &ClusterMap, node: NodeId) -> BrokerView {
        let broker = &self.brokers[&node.0];
        let mut view = BrokerView {
            uuid: format!("u{node}"),
            reachable: broker.is_up,
            drained: self.drained.contains(&node),
            map_version: broker.map.as_ref().map_or(0, |map| map.head.version),
            replace_after: self.replace_after,
            integrity: Integrity { version_max: Some(ClusterVersion::NEWEST), ..Integrity::default() },
            replicas: map.groups().skip(1).filter_map(|(id, _)| self.replica_view(map, id, node)).collect(),
            ..BrokerView::reachable(node.0)
        };
        view.facts.disk_full = broker.disk_full;
        view.vitals.storage_lags = broker.is_up && broker.has_slow_disk;
        view.facts.disk_free_bytes = broker.disk_free_bytes;
        view
    }

    fn replica_view(&self, map: &ClusterMap, id: PartitionId, node: NodeId) -> Option<ReplicaView> {
        let votes = self.groups[id.0 as usize].voters().contains(&node);
        let placed = map.groups[id.0 as usize].on(node);
        let (since, bytes) = self.brokers[&node.0].copies.get(&id).copied().unwrap_or_default();
        (votes || placed.is_some()).then(|| ReplicaView {
            priority: placed.map_or(0, |placed| placed.priority.0),
            lag_entries: Some(0),
            lag_bytes: Some(0),
            role: if votes && bytes == 0 { Role::Inactive } else { Role::Follower },
            learner: !votes,
            recovering: bytes < GROUP_BYTES,
            received_bytes: bytes,
            since,
            ..ReplicaView::following(id.0)
        })
    }
}
