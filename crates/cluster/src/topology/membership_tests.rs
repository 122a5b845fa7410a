//! Tests of the topology while brokers and replicas come and go.

use evenkeel_protocol::internal::v1::split_state::Phase;
use evenkeel_protocol::internal::v1::{
    GroupMembers, MembershipId, ReplicaPriority, ReplicaStatus, SplitState,
};
use evenkeel_protocol::{ClusterUuid, Priority};

use super::*;
use crate::Owners;
use crate::map::{BrokerEntry, Growth, Head, MemberState, Placed};
use crate::topology::ReplicaView;

const UUID: &str = "00000000000000000000000000000001";
const PARTITION: PartitionId = PartitionId(1);

/// `states` has a letter for each broker: active, waiting, or `x` for left. Both groups have these replicas.
fn map(version: u64, states: &str, replicas: &[u64], target: Option<&[u64]>) -> Event {
    let broker = |(node, state)| {
        let state = match state {
            'a' => MemberState::Active,
            'w' => MemberState::Waiting,
            _ => MemberState::Left,
        };
        (
            NodeId(node),
            BrokerEntry { uuid: String::new(), address: format!("b{node}:1"), zone: "z".into(), state },
        )
    };
    let placed = |nodes: &[u64]| {
        let ranked = nodes.iter().zip([3, 2, 1]);
        ranked
            .map(|(node, rank)| Placed { node: NodeId(*node), priority: Priority(rank), since: 0 })
            .collect()
    };
    let head = Head {
        version,
        cluster_uuid: ClusterUuid::from_wire(UUID).filter(|_| version > 0),
        cluster_id: "c".into(),
        layout: String::new(),
        replication_factor: replicas.len() as u32,
        leader_zones: Vec::new(),
        exporting: None,
        growth: None,
        hand_ranked: None,
    };
    let groups =
        vec![GroupEntry { replicas: placed(replicas), target: target.map(placed), refounding: None }; 2];
    Event::Map(Arc::new(ClusterMap {
        head,
        brokers: (0..).zip(states.chars()).map(broker).collect(),
        groups,
    }))
}

/// A broker without replicas.
fn empty(node: u64) -> BrokerStatus {
    BrokerStatus {
        node_id: node,
        cluster_id: "c".into(),
        cluster_uuid: UUID.into(),
        cluster_version: 5,
        cluster_version_max: 5,
        partitions_count: 1,
        cluster_size: 3,
        ..BrokerStatus::default()
    }
}

/// A broker whose replica of the partition follows `leader`, or is that, with these halves of voters.
fn holds(node: u64, (leader, term): (u64, u64), voters: &[u64], next_voters: &[u64]) -> BrokerStatus {
    let id = Some(MembershipId { term, node_id: leader, index: term });
    let members =
        GroupMembers { id, voters: voters.into(), next_voters: next_voters.into(), ..Default::default() };
    let ranked = |node: NodeId| ReplicaPriority { node_id: node.0, priority: 1 };
    let replica = ReplicaStatus {
        partition_id: PARTITION.0,
        role: if node == leader { Role::Leader } else { Role::Follower }.into(),
        term,
        leader: Some(leader),
        replicas: crate::topology::members::voters(&members).into_iter().map(ranked).collect(),
        members: Some(members),
        ..ReplicaStatus::default()
    };
    BrokerStatus { replicas: vec![replica], ..empty(node) }
}

/// A gateway whose only contact is broker 0. It checks that the deltas add up to the whole view.
struct Gateway {
    state: ClusterState,
    view: Topology,
    now: Instant,
}

impl Gateway {
    fn with(map: Event) -> Self {
        let state = ClusterState::new(&[Contact { node: NodeId(0), host: "given".into(), port: 2 }]);
        let mut gateway = Self { state, view: Topology::default(), now: Instant::now() };
        gateway.hears([empty(0)]).takes(map);
        gateway
    }

    fn takes(&mut self, event: Event) -> &mut Self {
        // The view shows a refusal.
        let _ = self.state.apply(event, self.now);
        if let Some(delta) = self.state.delta(&self.view, self.now) {
            self.view.apply(delta);
        }
        assert_eq!(self.view, self.state.view(self.now));
        self
    }

    fn hears(&mut self, statuses: impl IntoIterator<Item = BrokerStatus>) -> &mut Self {
        for status in statuses {
            self.takes(Event::Status(Box::new(status.into())));
        }
        self
    }

    fn hosts(&self) -> Vec<&str> {
        self.state.listed().map(|listed| listed.contact.host.as_str()).collect()
    }

    fn group(&self) -> Group {
        self.view.group(PARTITION).unwrap()
    }

    /// The brokers whose replicas are shown, and for which this holds.
    fn replicas(&self, holds: impl Fn(&ReplicaView) -> bool) -> Vec<u64> {
        self.group().replicas.iter().filter(|(_, replica)| holds(replica)).map(|(node, _)| node.0).collect()
    }
}

#[test]
fn a_seed_adds_brokers_until_its_size_is_outvoted() {
    let mut gateway = Gateway::with(map(0, "aaa", &[0, 1, 2], None));
    assert_eq!(gateway.takes(Event::Tick).hosts(), ["given", "b1", "b2"]);
    assert_eq!(gateway.view.map, None);
    gateway.hears([BrokerStatus { cluster_size: 2, ..empty(0) }]).takes(Event::Tick);
    assert_eq!(gateway.hosts(), ["given"]);
}

#[test]
fn only_a_newer_map_of_this_cluster_is_taken() {
    let mut gateway = Gateway::with(map(5, "xaaw", &[1, 2], None));
    let Event::Map(mut foreign) = map(9, "a", &[0], None) else { unreachable!() };
    Arc::make_mut(&mut foreign).head.cluster_uuid = ClusterUuid::from_wire(&UUID.replace('1', "2"));
    gateway.takes(map(4, "aa", &[0], None)).takes(map(0, "aa", &[0], None)).takes(Event::Map(foreign));
    let nodes =
        |brokers: &[crate::topology::BrokerView]| brokers.iter().map(|b| b.node.0).collect::<Vec<_>>();
    assert_eq!((nodes(&gateway.view.brokers), nodes(&gateway.view.standby)), (vec![1, 2], vec![0, 3]));
    assert_eq!((gateway.view.cluster_size, gateway.view.replication_factor), (2, 2));
}

#[test]
fn only_voters_count_at_each_step_of_a_move() {
    let (old, new, led) = (&[0, 1, 2], &[3, 1, 2], (1, 5));
    let mut gateway = Gateway::with(map(2, "aaaa", old, Some(new)));
    gateway.hears((0..3).map(|node| holds(node, led, old, &[])));
    assert_eq!(gateway.replicas(|replica| replica.learner && replica.recovering), [3]);
    gateway.hears([holds(3, led, old, &[])]);
    assert_eq!(gateway.replicas(|replica| replica.role == Role::Inactive), [3]);
    assert_eq!(
        (gateway.group().quorum_margin(), gateway.group().view.preferred_leader),
        (1, Some(NodeId(0)))
    );

    gateway.hears([holds(1, led, old, new)]).takes(Event::Lost(NodeId(0))).takes(Event::Lost(NodeId(3)));
    assert_eq!(gateway.group().quorum_margin(), 0, "two of four are a majority of each half");

    gateway.hears([holds(1, led, new, &[]), holds(0, led, old, new), holds(3, led, new, &[])]);
    assert_eq!(gateway.replicas(|replica| replica.learner), [0]);
    assert_eq!(gateway.group().view.preferred_leader, Some(NodeId(3)));
    gateway.takes(map(3, "aaaa", new, None));
    assert_eq!(gateway.replicas(|_| true), [1, 2, 3], "broker 0 has yet to delete its copy");
}

#[test]
fn a_promoted_learner_is_active_before_it_reports_so() {
    let (old, new, led) = (&[0, 1, 2], &[3, 1, 2], (1, 5));
    let mut gateway = Gateway::with(map(2, "aaaa", old, Some(new)));
    gateway.hears((0..3).map(|node| holds(node, led, old, new)));
    for (recovering, inactive) in [(false, &[][..]), (true, &[3])] {
        let mut learner = holds(3, led, old, &[]);
        let replica = &mut learner.replicas[0];
        (replica.role, replica.learner, replica.recovering) = (Role::Inactive.into(), true, recovering);
        assert_eq!(gateway.hears([learner]).replicas(|replica| replica.role == Role::Inactive), inactive);
    }
}

#[test]
fn copies_that_were_left_behind_lead_nothing() {
    for (states, term) in [("xa", 2), ("xa", 9), ("aa", 2)] {
        let mut gateway = Gateway::with(map(3, states, &[1], None));
        gateway.hears([holds(1, (1, 5), &[1], &[])]).takes(Event::Lost(NodeId(1)));
        gateway.hears([holds(0, (0, term), &[0], &[])]);
        assert_eq!(
            (gateway.group().view.leader, gateway.replicas(|_| true)),
            (None, vec![1]),
            "{states} {term}"
        );
        gateway.hears([holds(1, (1, 5), &[1], &[])]);
        assert_eq!(gateway.group().view.leader, Some(NodeId(1)), "{states} {term}");
    }
}

#[test]
fn restored_voters_go_back_to_their_epoch_whatever_was_left_behind() {
    let mut gateway = Gateway::with(map(3, "aaa", &[1, 2], None));
    gateway.hears([holds(0, (0, 1), &[0], &[]), holds(1, (1, 9), &[1, 2], &[])]);
    gateway.hears([1, 2].map(|node| holds(node, (2, 4), &[1, 2], &[])));
    assert_eq!(gateway.group().view.leader, Some(NodeId(2)));
}

#[test]
fn a_broker_leads_as_soon_as_the_map_shows_it_as_a_member() {
    let mut gateway = Gateway::with(map(1, "aw", &[0], None));
    gateway.hears([BrokerStatus { cluster_size: 2, map_version: 4, ..holds(1, (1, 5), &[1], &[]) }]);
    assert!(gateway.view.standby[0].reachable && gateway.group().view.leader.is_none());
    assert_eq!(gateway.takes(map(4, "aa", &[1], None)).group().view.leader, Some(NodeId(1)));
}

#[test]
fn an_announced_address_is_tried_until_the_map_has_another() {
    let mut gateway = Gateway::with(map(1, "aaa", &[0, 1, 2], None));
    let joiners =
        (0..3).map(|node_id| JoinRequest { node_id, address: "new:1".into(), ..Default::default() });
    gateway.hears([BrokerStatus { joiners: joiners.collect(), ..empty(2) }]).takes(Event::Lost(NodeId(0)));
    assert_eq!(gateway.takes(Event::Tick).hosts(), ["given", "new", "b2"]);
    assert_eq!(gateway.takes(map(2, "aaa", &[0, 1, 2], None)).hosts(), ["given", "new", "b2"]);
    let Event::Map(mut moved) = map(3, "aaa", &[0, 1, 2], None) else { unreachable!() };
    Arc::make_mut(&mut moved).brokers.get_mut(&NodeId(1)).unwrap().address = "newer:1".into();
    assert_eq!(gateway.takes(Event::Map(moved)).hosts(), ["given", "newer", "b2"]);
}

#[test]
fn an_outvoted_broker_is_refused_at_once() {
    let other_uuid = |node| BrokerStatus { cluster_uuid: UUID.replace('1', "2"), ..empty(node) };
    let other_name = |node| BrokerStatus { cluster_id: "d".into(), ..empty(node) };
    for replaced in [[1, 2].map(other_uuid), [1, 2].map(other_name)] {
        let mut gateway = Gateway::with(map(1, "aaa", &[0, 1, 2], None));
        let view = &gateway.hears(replaced).view;
        let refusal = view.brokers[0].integrity.refused.as_deref().unwrap_or_default();
        assert!(refusal.starts_with("broker 0 belongs to cluster"), "{refusal:?}");
        assert!(
            view.map.is_none() && view.brokers[2].reachable && view.brokers[2].integrity.refused.is_none()
        );
    }
}

#[test]
fn a_cluster_in_place_of_the_confirmed_one_is_refused() {
    for name in ["c", "d"] {
        let new = |node| BrokerStatus {
            cluster_id: name.into(),
            cluster_uuid: UUID.replace('1', "2"),
            ..holds(node, (1, 9), &[0, 1, 2], &[])
        };
        let mut gateway = Gateway::with(map(1, "aaa", &[0, 1, 2], None));
        gateway.hears([empty(1)]).takes(Event::Lost(NodeId(0))).takes(Event::Lost(NodeId(1)));
        let view = &gateway.hears((0..3).map(new)).view;
        assert_eq!(view.cluster_uuid, ClusterUuid::from_wire(UUID));
        for broker in &view.brokers {
            let refusal = broker.integrity.refused.as_deref().unwrap_or_default();
            assert!(!broker.reachable && refusal.ends_with("restart the gateway"), "{refusal:?}");
        }
    }
}

/// The map of three brokers after their one partition has become `count`.
fn grown_map(version: u64, count: usize, unfinished: &[u32]) -> Event {
    let Event::Map(map) = map(version, "aaa", &[0, 1, 2], None) else { panic!("no map") };
    let mut map = Arc::unwrap_or_clone(map);
    map.groups.resize(count + 1, map.groups[1].clone());
    let unfinished = unfinished.iter().copied().map(PartitionId).collect();
    map.head.growth = Some(Growth { first_count: 1, unfinished, admitted: BTreeSet::new() });
    Event::Map(Arc::new(map))
}

/// A broker that knows of two partitions, with a replica of one.
fn splitting(node: u64, partition_id: u32, applied_index: u64, phase: Phase, doublings: u32) -> BrokerStatus {
    let split = SplitState { phase: phase.into(), first_count: 1, doublings, ..Default::default() };
    let replica =
        ReplicaStatus { partition_id, applied_index, split: Some(Box::new(split)), ..Default::default() };
    BrokerStatus { partitions_count: 2, first_partitions_count: 1, replicas: vec![replica], ..empty(node) }
}

#[test]
fn a_child_waits_until_either_of_the_pair_reports_the_handover() {
    for known in [map(0, "aaa", &[0, 1, 2], None), map(1, "aaa", &[0, 1, 2], None), grown_map(2, 2, &[2])] {
        for serving in [1, 2] {
            let mut gateway = Gateway::with(known.clone());
            let before = [splitting(0, 1, 5, Phase::Sealed, 0), splitting(2, 2, 5, Phase::Waiting, 1)];
            assert_eq!(gateway.hears(before.clone()).view.owners(), Owners::new(1, 2, [PartitionId(2)]));
            gateway.hears([splitting(1, serving, 6, Phase::Serving, 1)]).hears(before);
            assert_eq!(gateway.view.owners(), Owners::new(1, 2, []));
        }
    }
}

#[test]
fn a_map_finishes_only_the_children_that_it_has() {
    let mut gateway = Gateway::with(grown_map(2, 2, &[]));
    assert_eq!(gateway.view.owners(), Owners::new(1, 2, []));
    gateway.hears([BrokerStatus { partitions_count: 4, ..splitting(1, 1, 9, Phase::Serving, 1) }]);
    assert_eq!(gateway.view.owners(), Owners::new(1, 4, [3, 4].map(PartitionId)));
    assert_eq!(gateway.takes(grown_map(3, 4, &[4])).view.owners(), Owners::new(1, 4, [PartitionId(4)]));
}

#[test]
fn neither_a_late_broker_nor_a_rolled_back_map_removes_children() {
    let mut gateway = Gateway::with(grown_map(2, 2, &[]));
    gateway.hears([holds(1, (1, 5), &[0, 1, 2], &[])]).takes(map(9, "aaa", &[0, 1, 2], None));
    assert_eq!(gateway.group().view.leader, Some(NodeId(1)));
    assert_eq!((gateway.view.owners(), gateway.view.partitions.len()), (Owners::new(1, 2, []), 2));
}
