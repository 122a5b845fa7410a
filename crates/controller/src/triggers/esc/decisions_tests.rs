use evenkeel_cluster::topology::ReplicaView;
use evenkeel_protocol::SYSTEM_GROUP;
use evenkeel_protocol::internal::v1::{BrokerStatus, FollowerLag, ReplicaStatus};
use evenkeel_protocol::v1::{Health, Role};
use proptest::prelude::*;

use super::*;

fn epoch(term: u64, node: u64) -> Epoch {
    Epoch { term, node: NodeId(node) }
}

/// Every partition has a replica on every broker; `partitions` are (leader, records).
fn topology(brokers: u64, partitions: &[(Option<u64>, u64)]) -> Topology {
    let replica = |id: u32| ReplicaView {
        partition: PartitionId(id),
        role: Role::Follower,
        health: Health::Healthy,
        priority: 1,
        term: 4,
        lag_entries: Some(0),
        lag_bytes: Some(0),
        ..ReplicaView::following(0)
    };
    let broker = |node: u64| BrokerView {
        uuid: format!("esc{}-uuid", node + 1),
        replicas: (1..=partitions.len() as u32).map(replica).collect(),
        ..BrokerView::reachable(node)
    };
    let partition = |(id, &(leader, records)): (u32, &(Option<u64>, u64))| PartitionView {
        id: PartitionId(id),
        leader: leader.map(NodeId),
        epoch: Some(epoch(4, leader.unwrap_or(0))),
        preferred_leader: None,
        replicas: (0..brokers).map(NodeId).collect(),
        records,
        leader_caught_up: true,
        ..PartitionView::unknown(0)
    };
    Topology {
        cluster_size: brokers as u32,
        partitions_count: partitions.len() as u32,
        replication_factor: brokers as u32,
        priority_election: true,
        brokers: (0..brokers).map(broker).collect(),
        partitions: (1..).zip(partitions).map(partition).collect(),
        ..Topology::default()
    }
}

/// ESC's example: 12 partitions of 50 records, six on each of two brokers, none on the third.
fn example() -> Topology {
    let partitions: Vec<_> = (0..12).map(|i| (Some(i % 2), 50)).collect();
    topology(3, &partitions)
}

/// Broker `to` leads the partition from now on.
fn lead(topology: &mut Topology, partition: PartitionId, to: NodeId) {
    let partition = &mut topology.partitions[partition.0 as usize - 1];
    partition.leader = Some(to);
    partition.epoch = Some(epoch(5, to.0));
}

/// Previous, requested, accepted, current, in order of UUID.
fn numbers(accounts: &BTreeMap<String, OwnerCounts>) -> Vec<(u64, u64, u64, u64)> {
    let numbers = |account: &OwnerCounts| {
        let OwnerCounts {
            previous_configs_count,
            requested_unload_count,
            accepted_unload_count,
            current_configs_count,
        } = *account;
        assert!(accepted_unload_count <= requested_unload_count);
        (previous_configs_count, requested_unload_count, accepted_unload_count, current_configs_count)
    };
    let all: Vec<_> = accounts.values().map(numbers).collect();
    assert_eq!(all.iter().map(|a| a.0).sum::<u64>(), all.iter().map(|a| a.3).sum::<u64>(), "{all:?}");
    all
}

#[test]
fn fresh_record_counts_override_the_topology() {
    let stale = topology(3, &[(Some(0), 0), (Some(0), 7), (Some(1), 0)]);
    let mut now = LeaderReports::default();
    let led = |partition_id: u32, term: u64, records: u64| ReplicaStatus {
        partition_id,
        role: Role::Leader.into(),
        term,
        records,
        ..ReplicaStatus::default()
    };
    // The last one reports a leadership that the topology does not show.
    now.add(&BrokerStatus { node_id: 0, replicas: vec![led(1, 4, 50), led(3, 5, 90)], ..Default::default() });
    let counted = now.applied_to(&stale);
    assert_eq!(counted.partitions.iter().map(|p| p.records).collect::<Vec<_>>(), [50, 7, 0]);
    assert_eq!(earmark(&stale, &LeaderReports::default()).unwrap().moves.len(), 0);
    assert_ne!(earmark(&counted, &now).unwrap().moves.len(), 0);
}

#[test]
fn a_leader_that_is_catching_up_refuses() {
    let after_a_failover = example();
    let reported = |catching_up: bool| {
        let led = ReplicaStatus {
            partition_id: 2,
            role: Role::Leader.into(),
            term: 4,
            records: if catching_up { 3 } else { 50 },
            catching_up,
            ..ReplicaStatus::default()
        };
        let mut now = LeaderReports::default();
        now.add(&BrokerStatus { node_id: 1, replicas: vec![led], ..BrokerStatus::default() });
        earmark(&now.applied_to(&after_a_failover), &now)
    };
    let refused = reported(true).unwrap_err();
    assert_eq!(refused, Refused::FailoverInProgress { leaderless: PartitionId(2) });
    assert_eq!(reported(false).unwrap().moves.len(), 4);
}

#[test]
fn escs_example_300_300_0_ends_at_200_each() {
    let before = example();
    let earmarked = earmark(&before, &LeaderReports::default()).unwrap();
    let mut after = before;
    let mut transferred = BTreeMap::new();
    for moving in &earmarked.moves {
        assert_eq!(moving.to, NodeId(2));
        assert_eq!(moving.epoch, epoch(4, moving.from.0));
        lead(&mut after, moving.partition, moving.to);
        transferred.insert(moving.partition, moving.to);
    }
    let accounts = account(&earmarked, &after, &transferred);
    assert_eq!(numbers(&accounts), [(300, 100, 100, 200), (300, 100, 100, 200), (0, 0, 0, 200)]);
    assert_eq!(accounts.keys().collect::<Vec<_>>(), ["esc1-uuid", "esc2-uuid", "esc3-uuid"]);
    assert!(accounts.values().all(is_complete));
    assert!(
        earmark(&after, &LeaderReports::default()).unwrap().moves.is_empty(),
        "a second call finds nothing"
    );
}

#[test]
fn an_overloaded_broker_receives_nothing() {
    // Sizes as keys are distributed, with an optimal count of 195.
    let sizes = [(0, 94), (2, 94), (0, 99), (2, 104), (0, 98), (2, 96)];
    let before = topology(3, &sizes.map(|(leader, records)| (Some(leader), records)));
    let earmarked = earmark(&before, &LeaderReports::default()).unwrap();
    let mut after = before;
    for moving in &earmarked.moves {
        lead(&mut after, moving.partition, moving.to);
    }
    let accounts = account(&earmarked, &after, &BTreeMap::new());
    assert_eq!(numbers(&accounts), [(291, 94, 94, 197), (0, 0, 0, 190), (294, 96, 96, 198)]);
}

#[test]
fn an_underloaded_broker_is_not_asked_to_swap() {
    let uneven = topology(2, &[(Some(0), 70), (Some(0), 60), (Some(1), 40), (Some(1), 30)]);
    assert!(earmark(&uneven, &LeaderReports::default()).unwrap().moves.is_empty());
    let view = cluster_view(&uneven, &LeaderReports::default());
    let by_policy = plan(&view, &PlanRequest { policy: Policy::Records, ..PlanRequest::default() });
    assert_eq!(by_policy.transfers.len(), 2, "a run may");
}

/// Partitions with their records, their leaders, and the number of brokers on which each has replicas, in a
/// ring from its first.
fn any_ownership() -> impl Strategy<Value = Topology> {
    (2_u64..6).prop_flat_map(|brokers| {
        let partition = (0..brokers, 0..brokers, 2..=brokers, 0_u64..300);
        prop::collection::vec(partition, 1..24).prop_map(move |partitions| {
            let leaders = partitions
                .iter()
                .map(|(first, nth, replicas, records)| (Some((first + nth % replicas) % brokers), *records));
            let mut topology = topology(brokers, &leaders.collect::<Vec<_>>());
            for (partition, (first, _, replicas, _)) in topology.partitions.iter_mut().zip(&partitions) {
                partition.replicas = (0..*replicas).map(|nth| NodeId((first + nth) % brokers)).collect();
            }
            topology
        })
    })
}

/// What each broker owns, the largest first.
fn loads(topology: &Topology) -> Vec<u64> {
    let mut loads: Vec<u64> = topology.brokers.iter().map(|broker| owned(topology, broker.node).0).collect();
    loads.sort_by_key(|records| std::cmp::Reverse(*records));
    loads
}

proptest! {
    #[test]
    fn repeated_calls_unload_only_the_overloaded_and_converge(
        mut topology in any_ownership(),
    ) {
        let before = loads(&topology);
        let optimal = before.iter().sum::<u64>().div_ceil(before.len() as u64);
        loop {
            let (before, earmarked) = (topology.clone(), earmark(&topology, &LeaderReports::default()).unwrap());
            if earmarked.moves.is_empty() {
                break;
            }
            for Move { partition, from, to, .. } in &earmarked.moves {
                prop_assert_eq!(before.partition(*partition).unwrap().leader, Some(*from));
                prop_assert!(owned(&before, *from).0 > optimal, "{} of {:?}", from, loads(&before));
                prop_assert!(owned(&before, *to).0 <= optimal, "to {} of {:?}", to, loads(&before));
                lead(&mut topology, *partition, *to);
            }
            // Loads cannot fall for ever.
            prop_assert!(loads(&topology) < loads(&before), "{:?} after {:?}", loads(&topology), loads(&before));
        }
    }
}

#[test]
fn a_failed_move_is_requested_but_not_accepted() {
    let before = example();
    let earmarked = earmark(&before, &LeaderReports::default()).unwrap();
    let refused = earmarked.moves.iter().find(|moving| moving.from == NodeId(1)).unwrap().partition;
    let mut after = before;
    for moving in earmarked.moves.iter().filter(|moving| moving.partition != refused) {
        lead(&mut after, moving.partition, NodeId(2));
    }
    let accounts = account(&earmarked, &after, &BTreeMap::new());
    assert_eq!(numbers(&accounts), [(300, 100, 100, 200), (300, 100, 50, 250), (0, 0, 0, 150)]);
    assert!(!is_complete(&accounts["esc2-uuid"]));
    // The next call moves the rest, and only that.
    let rest: Vec<_> = earmark(&after, &LeaderReports::default())
        .unwrap()
        .moves
        .iter()
        .map(|h| (h.from, h.records))
        .collect();
    assert_eq!(rest, [(NodeId(1), 50)]);
}

#[test]
fn a_move_blocked_by_lag_is_earmarked() {
    let mut before = example();
    for replica in &mut before.brokers[2].replicas {
        (replica.lag_entries, replica.lag_bytes) = (None, None);
    }
    let earmarked = earmark(&before, &LeaderReports::default()).unwrap();
    assert!(earmarked.is_blocked && earmarked.moves.iter().all(|moving| moving.to == NodeId(2)));
    let accounts = account(&earmarked, &before, &BTreeMap::new());
    assert_eq!(numbers(&accounts), [(300, 100, 0, 300), (300, 100, 0, 300), (0, 0, 0, 0)]);
    // A broker that is down is another matter: it owns nothing until it is back.
    before.brokers[2].reachable = false;
    assert!(earmark(&before, &LeaderReports::default()).unwrap().moves.is_empty());
}

#[test]
fn a_move_to_an_unresponsive_follower_is_earmarked() {
    let before = example();
    let reported = |unreachable: bool, unresponsive: bool| {
        let lag =
            FollowerLag { node_id: 2, entries: Some(0), bytes: Some(0), unreachable, silent: unresponsive };
        let replica = |partition: &PartitionView| ReplicaStatus {
            partition_id: partition.id.0,
            role: Role::Leader.into(),
            term: 4,
            records: partition.records,
            followers: vec![lag],
            ..ReplicaStatus::default()
        };
        let mut now = LeaderReports::default();
        for node_id in [0, 1] {
            let led = before.partitions.iter().filter(|partition| partition.leader == Some(NodeId(node_id)));
            let replicas = led.map(replica).collect();
            now.add(&BrokerStatus { node_id, replicas, ..BrokerStatus::default() });
        }
        now
    };
    for now in [reported(true, false), reported(false, true)] {
        let moves = earmark(&before, &now).unwrap().moves;
        let to: Vec<NodeId> = moves.iter().map(|moving| moving.to).collect();
        assert_eq!(to, [NodeId(2); 4], "{now:?}");
    }
}

/// Reports in which these brokers are unresponsive.
fn unresponsive(nodes: &[u64]) -> LeaderReports {
    let mut now = LeaderReports::default();
    for node in nodes {
        now.polled(NodeId(*node));
    }
    now
}

#[test]
fn an_unresponsive_broker_is_unhealthy_and_leads_nothing() {
    let mut shown = example();
    shown.system = Some(PartitionView { id: SYSTEM_GROUP, ..shown.partitions[0].clone() });
    let table = [
        (&[2][..], None),
        (&[1], Some(Refused::FailoverInProgress { leaderless: PartitionId(2) })),
        (&[1, 2], Some(Refused::TooFewHealthy { healthy: 1, brokers: 3 })),
    ];
    for (nodes, refused) in table {
        assert_eq!(refused_by_topology(&unresponsive(nodes).applied_to(&shown)), refused, "{nodes:?}");
    }
    let by_system_group = |nodes| refused_by_system_group(&unresponsive(nodes).applied_to(&shown));
    assert_eq!(by_system_group(&[1, 2]), None);
    assert_eq!(by_system_group(&[0]), Some(Refused::FailoverInProgress { leaderless: SYSTEM_GROUP }));
}

#[test]
fn an_unresponsive_broker_is_left_out() {
    let partitions: Vec<_> = (0..12).map(|i| (Some(u64::from(i >= 8)), 50)).collect();
    let now = unresponsive(&[2]);
    let before = now.applied_to(&topology(3, &partitions));
    let earmarked = earmark(&before, &now).unwrap();
    let to: Vec<NodeId> = earmarked.moves.iter().map(|moving| moving.to).collect();
    assert_eq!((to, earmarked.is_blocked), (vec![NodeId(1); 2], false));
    let accounts = account(&earmarked, &before, &BTreeMap::new());
    assert_eq!(numbers(&accounts), [(400, 100, 0, 400), (200, 0, 0, 200)]);
}

#[test]
fn a_partition_counts_for_its_last_known_owner() {
    let before = topology(2, &[(Some(0), 10), (Some(0), 10), (Some(0), 10), (Some(0), 10)]);
    let earmarked = earmark(&before, &LeaderReports::default()).unwrap();
    let moved: Vec<PartitionId> = earmarked.moves.iter().map(|moving| moving.partition).collect();
    assert_eq!(moved.len(), 2);
    let reported: BTreeMap<_, _> = moved.iter().map(|partition| (*partition, NodeId(1))).collect();
    let at = |partition: PartitionId| partition.0 as usize - 1;

    let mut leaderless = before.clone();
    leaderless.partitions[at(moved[0])].leader = None;
    let nobody = BTreeMap::new();
    let table = [
        ("the topology lags behind the reports", &before, &reported, [(40, 20, 20, 20), (0, 0, 0, 20)]),
        ("nothing moved", &before, &nobody, [(40, 20, 0, 40), (0, 0, 0, 0)]),
        ("one has no leader, as far as known", &leaderless, &reported, [(40, 20, 20, 20), (0, 0, 0, 20)]),
        ("one has no leader and did not move", &leaderless, &nobody, [(40, 20, 0, 40), (0, 0, 0, 0)]),
    ];
    for (name, after, transferred, expected) in table {
        assert_eq!(numbers(&account(&earmarked, after, transferred)), expected, "{name}");
    }
}

#[test]
fn a_stopping_or_down_broker_receives_nothing() {
    for (stopping, reachable) in [(true, true), (false, false)] {
        let mut topology = example();
        (topology.brokers[2].stopping, topology.brokers[2].reachable) = (stopping, reachable);
        assert!(earmark(&topology, &LeaderReports::default()).unwrap().moves.is_empty());
    }
}

#[test]
fn duplicate_uuids_are_an_internal_error() {
    for uuid in ["", "esc1-uuid"] {
        let mut topology = example();
        topology.brokers[1].uuid = uuid.into();
        let error = earmark(&topology, &LeaderReports::default()).unwrap_err();
        assert_eq!((error.code(), error.to_string().as_str()), (500, "Internal Error"));
    }
}

#[test]
fn refusals_have_an_order_of_precedence() {
    let led = &[(Some(0), 1)][..];
    let leaderless = &[(Some(0), 1), (None, 1)][..];
    let down = |mut topology: Topology, nodes: &[usize]| {
        for node in nodes {
            topology.brokers[*node].reachable = false;
        }
        topology
    };
    let no_system = {
        let mut topology = topology(3, led);
        topology.system = Some(PartitionView { leader: None, ..topology.partitions[0].clone() });
        topology
    };
    let grown = Some(evenkeel_cluster::Owners::new(1, 2, [PartitionId(2)]));
    let no_status = Topology { cluster_size: 0, ..down(topology(3, &[]), &[0, 1, 2]) };
    let code = |refused: Option<Refused>| refused.map(|refused| (refused.code(), refused.name()));
    let table = [
        ("healthy", topology(3, led), None, None),
        ("one broker", topology(1, led), Some((501, "refused_standalone")), None),
        ("one broker, down", down(topology(1, led), &[0]), Some((501, "refused_standalone")), None),
        ("one of three left", down(topology(3, led), &[1, 2]), Some((503, "refused_too_few_healthy")), None),
        ("two of three left", down(topology(3, led), &[2]), None, None),
        ("nobody heard yet", no_status, Some((503, "refused_too_few_healthy")), None),
        ("no leader", topology(3, leaderless), None, Some((409, "refused_failover"))),
        ("no leader of a waiting child", Topology { grown, ..topology(3, leaderless) }, None, None),
        ("no leader of the system group", no_system, None, Some((409, "refused_failover"))),
    ];
    for (name, topology, brokers, failover) in table {
        assert_eq!(code(refused_by_brokers(&topology)), brokers, "{name}");
        assert_eq!(code(refused_by_failover(&topology)), failover, "{name}");
    }
}

#[test]
fn a_new_leader_needs_a_newer_epoch() {
    let mut topology = topology(2, &[(Some(0), 1)]);
    let (partition, before) = (PartitionId(1), epoch(4, 0));
    assert!(!has_new_leader(&topology, partition, before));
    lead(&mut topology, partition, NodeId(1));
    assert!(has_new_leader(&topology, partition, before));
    topology.partitions[0].leader = None;
    assert!(!has_new_leader(&topology, partition, before));
}

#[test]
fn ownership_lists_every_broker() {
    let mut topology = topology(2, &[(Some(0), 7), (Some(0), 5), (Some(1), 3)]);
    topology.brokers[1].reachable = false;
    topology.brokers[1].uuid = String::new();
    let shown = serde_json::to_value(ownership(&topology, Some(true))).unwrap();
    let expected = serde_json::json!({"paused": true, "brokers": [
        {"uuid": "esc1-uuid", "node_id": 0, "records": 12, "partitions_led": 2, "healthy": true},
        {"uuid": null, "node_id": 1, "records": 3, "partitions_led": 1, "healthy": false},
    ]});
    assert_eq!(shown, expected);
    assert!(serde_json::to_value(ownership(&topology, None)).unwrap()["paused"].is_null());
}
