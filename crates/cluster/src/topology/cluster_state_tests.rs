use std::time::Duration;

use evenkeel_protocol::PartitionId;
use evenkeel_protocol::internal::v1::{BrokerStatus, FollowerLag, ReplicaPriority, ReplicaStatus};
use evenkeel_protocol::v1::Health;
use proptest::prelude::*;

use super::*;
use crate::topology::STATUS_TIMEOUT;

fn contacts() -> Vec<Contact> {
    (0..3).map(|node| Contact { node: NodeId(node), host: "b".into(), port: 26510 + node as u16 }).collect()
}

/// A status of `node` with one replica of partition 1 in three, primary broker 0.
fn status(node: u64, role: Role, term: u64) -> Event {
    Event::Status(Box::new(raw_status(node, role, term).into()))
}

fn raw_status(node: u64, role: Role, term: u64) -> BrokerStatus {
    BrokerStatus {
        node_id: node,
        cluster_id: "c".into(),
        host: format!("host-{node}"),
        port: 26501,
        version: "1".into(),
        partitions_count: 1,
        replication_factor: 3,
        cluster_size: 3,
        priority_election: true,
        replicas: vec![ReplicaStatus {
            partition_id: 1,
            role: role.into(),
            health: Health::Healthy.into(),
            priority: 3u32.saturating_sub(node as u32),
            term,
            replicas: (0..3).map(|id| ReplicaPriority { node_id: id, priority: 3 - id as u32 }).collect(),
            ..ReplicaStatus::default()
        }],
        ..BrokerStatus::default()
    }
}

#[test]
fn the_system_group_is_routed_to_and_not_shown() {
    let now = Instant::now();
    let mut state = ClusterState::new(&contacts());
    let mut status = raw_status(1, Role::Leader, 3);
    let mut system = status.replicas[0].clone();
    system.partition_id = 0;
    status.replicas.push(system);
    state.apply(Event::Status(Box::new(status.into())), now).unwrap();
    let view = state.view(now);
    assert_eq!(view.partition(SYSTEM_GROUP).and_then(|group| group.leader), Some(NodeId(1)));
    let shown: Vec<PartitionId> = view.partitions.iter().map(|p| p.id).collect();
    assert_eq!(shown, [PartitionId(1)]);
    assert!(view.brokers.iter().flat_map(|b| &b.replicas).all(|r| r.partition == PartitionId(1)));
}

fn leader_after(events: &[Event]) -> Option<NodeId> {
    let now = Instant::now();
    let mut state = ClusterState::new(&contacts());
    for event in events {
        state.apply(event.clone(), now).unwrap();
    }
    state.view(now).partitions.first().and_then(|partition| partition.leader)
}

#[test]
fn the_leader_is_the_reachable_claimant_of_the_highest_epoch() {
    use Role::{Follower, Leader};
    let lost = |node| Event::Lost(NodeId(node));
    let table: [(&str, Vec<Event>, Option<u64>); 9] = [
        ("nobody claims", vec![status(0, Follower, 5)], None),
        ("one claims", vec![status(0, Leader, 5), status(1, Follower, 5)], Some(0)),
        ("the higher term wins", vec![status(0, Leader, 5), status(1, Leader, 6)], Some(1)),
        ("in whatever order it is reported", vec![status(1, Leader, 6), status(0, Leader, 5)], Some(1)),
        ("in one term the higher node id wins", vec![status(1, Leader, 5), status(0, Leader, 5)], Some(1)),
        (
            "never back to an older term, even when the newer leader is gone",
            vec![status(0, Leader, 5), status(1, Leader, 6), status(1, Follower, 7)],
            None,
        ),
        ("a leader that cannot be reached is none", vec![status(0, Leader, 5), lost(0)], None),
        ("until it is back", vec![status(0, Leader, 5), lost(0), status(0, Leader, 5)], Some(0)),
        (
            "a newer election takes over",
            vec![status(0, Leader, 5), lost(0), status(2, Leader, 6), status(0, Leader, 5)],
            Some(2),
        ),
    ];
    for (name, events, expected) in table {
        assert_eq!(leader_after(&events), expected.map(NodeId), "{name}");
    }
}

#[test]
fn an_earlier_epoch_needs_every_replica() {
    // A leader is one that a majority has elected. A replica that has only voted knows none.
    let report = |node: u64, leader: Option<u64>, term| {
        let role = if leader == Some(node) { Role::Leader } else { Role::Follower };
        let mut status = raw_status(node, role, term);
        status.replicas[0].leader = leader;
        Event::Status(Box::new(status.into()))
    };
    let follows = |node, leader, term| report(node, Some(leader), term);
    let (voted, empty) = (|node, term| report(node, None, term), |node| report(node, None, 0));
    let lost = |node| Event::Lost(NodeId(node));
    let anew = [follows(0, 2, 41), follows(1, 2, 41), follows(2, 2, 41)];
    let and_then = |more: &[Event]| [&anew[..], more].concat();
    let table: [(&str, Vec<Event>, Option<u64>); 12] = [
        ("all disks were put back", anew.to_vec(), Some(2)),
        ("in whatever order they report", anew.iter().rev().cloned().collect(), Some(2)),
        ("and then a follower goes", and_then(&[lost(1)]), Some(2)),
        ("or deposes it", and_then(&[follows(1, 1, 42), follows(2, 2, 41), follows(0, 2, 41)]), Some(1)),
        ("one has yet to report", vec![follows(0, 2, 41), follows(2, 2, 41)], None),
        ("one is down", vec![follows(1, 2, 41), lost(1), follows(0, 2, 41), follows(2, 2, 41)], None),
        ("one has forgotten and follows nobody", vec![empty(0), follows(1, 2, 49), follows(2, 2, 49)], None),
        (
            "one elected the last leader, whose disk is lost",
            vec![empty(0), voted(1, 50), follows(2, 2, 49)],
            None,
        ),
        (
            "one follows the last leader still",
            vec![follows(0, 2, 49), follows(2, 2, 49), follows(1, 0, 50)],
            None,
        ),
        ("the last leader was restarted", vec![voted(0, 50), follows(1, 2, 49), follows(2, 2, 49)], None),
        (
            "so was one that deposed it in the same term",
            vec![follows(2, 2, 50), voted(2, 50), follows(1, 0, 50), follows(0, 0, 50)],
            None,
        ),
        ("nobody leads", vec![empty(0), empty(1), empty(2)], None),
    ];
    for (name, events, expected) in table {
        let before = [follows(1, 0, 50), follows(2, 0, 50), follows(0, 0, 50)];
        assert_eq!(leader_after(&[&before[..], &events[..]].concat()), expected.map(NodeId), "{name}");
    }
}

#[test]
fn a_sole_replica_restarts_its_terms_on_an_empty_disk() {
    let alone = |uuid: &str, term| {
        let mut status = raw_status(0, Role::Leader, term);
        status.broker_uuid = uuid.into();
        status.replicas[0].leader = Some(0);
        status.replicas[0].replicas.truncate(1);
        Event::Status(Box::new(status.into()))
    };
    let other = BrokerStatus { replicas: Vec::new(), ..raw_status(1, Role::Follower, 0) };
    let other = Event::Status(Box::new(other.into()));
    let events = [alone("a", 3), other, Event::Lost(NodeId(0)), alone("b", 1)];
    assert_eq!(leader_after(&events), Some(NodeId(0)));
}

#[test]
fn a_broker_is_unreachable_after_three_seconds() {
    let start = Instant::now();
    let mut state = ClusterState::new(&contacts());
    state.apply(status(0, Role::Leader, 5), start).unwrap();
    let replica = |view: &Topology| view.brokers[0].replicas[0].clone();

    let view = state.view(start + STATUS_TIMEOUT);
    assert!(view.brokers[0].reachable);
    assert_eq!((replica(&view).role, replica(&view).health), (Role::Leader, Health::Healthy));

    let view = state.view(start + STATUS_TIMEOUT + Duration::from_millis(1));
    assert!(!view.brokers[0].reachable);
    assert_eq!((replica(&view).role, replica(&view).health), (Role::Inactive, Health::Dead));
    assert_eq!(view.partitions[0].leader, None);
    assert_eq!(view.partitions[0].preferred_leader, Some(NodeId(0)), "the distribution stays known");
}

#[test]
fn a_stopped_broker_is_down_and_not_stopping() {
    let now = Instant::now();
    let view_without = |draining| {
        let mut state = ClusterState::new(&contacts());
        state.apply(status(1, Role::Leader, 5), now).unwrap();
        let last_words = BrokerStatus { draining, ..raw_status(0, Role::Follower, 5) };
        state.apply(Event::Status(Box::new(last_words.into())), now).unwrap();
        assert_eq!(state.view(now).brokers[0].stopping, draining);
        state.apply(Event::Lost(NodeId(0)), now).unwrap();
        state.view(now)
    };
    assert_eq!(view_without(true), view_without(false));
}

#[test]
fn the_stored_drains_override_reported_flags() {
    let now = Instant::now();
    let mut state = ClusterState::new(&contacts());
    let says = |node, drained| {
        let status = BrokerStatus { drained, ..raw_status(node, Role::Follower, 5) };
        Event::Status(Box::new(status.into()))
    };
    let shown = |state: &ClusterState| {
        let view = state.view(now);
        (
            view.brokers.iter().map(|broker| broker.drained).collect::<Vec<_>>(),
            view.partitions[0].preferred_leader,
        )
    };
    for (node, drained) in [(0, true), (1, false)] {
        state.apply(says(node, drained), now).unwrap();
    }
    assert_eq!(shown(&state), (vec![true, false, false], Some(NodeId(1))));
    let drained = Event::Drained([NodeId(1)].into());
    // Both were down during the change, and now return.
    for event in [drained, Event::Lost(NodeId(0)), Event::Lost(NodeId(1)), says(0, true), says(1, false)] {
        state.apply(event, now).unwrap();
        assert_eq!(shown(&state), (vec![false, true, false], Some(NodeId(0))));
    }
    let said: Vec<bool> = state.view(now).brokers.iter().map(|broker| broker.reports_drained).collect();
    assert_eq!(said, [true, false, false], "their flags are outdated");
}

#[test]
fn a_damaged_broker_stays_deprioritized_and_preferred_while_down() {
    let now = Instant::now();
    let mut state = ClusterState::new(&contacts());
    state.apply(status(1, Role::Leader, 5), now).unwrap();
    let of_primary = |state_damaged| BrokerStatus { state_damaged, ..raw_status(0, Role::Follower, 5) };
    let shown = |state: &ClusterState| {
        let view = state.view(now);
        (
            view.brokers[0].facts.state_damaged,
            view.brokers[0].is_deprioritized(),
            view.partitions[0].preferred_leader,
        )
    };
    state.apply(Event::Status(Box::new(of_primary(true).into())), now).unwrap();
    assert_eq!(shown(&state), (true, true, Some(NodeId(0))));
    state.apply(Event::Lost(NodeId(0)), now).unwrap();
    assert_eq!(shown(&state), (true, true, Some(NodeId(0))));
    state.apply(Event::Status(Box::new(of_primary(false).into())), now).unwrap();
    assert_eq!(shown(&state), (false, false, Some(NodeId(0))), "it was repaired");
}

#[test]
fn a_broker_without_status_has_the_replicas_that_others_report() {
    let now = Instant::now();
    let mut state = ClusterState::new(&contacts());
    state.apply(status(1, Role::Leader, 5), now).unwrap();
    let view = state.view(now);
    let unheard = view.broker(NodeId(2)).unwrap();
    assert_eq!((unheard.host.as_str(), unheard.port, unheard.reachable), ("b", 26512, false));
    assert_eq!((unheard.replicas[0].priority, unheard.replicas[0].role), (1, Role::Inactive));
}

#[test]
fn lag_comes_from_the_leader() {
    let now = Instant::now();
    let mut leader = raw_status(0, Role::Leader, 5);
    leader.replicas[0].followers = vec![
        FollowerLag { node_id: 1, entries: Some(7), bytes: Some(700), unreachable: false, silent: false },
        FollowerLag { node_id: 2, entries: None, bytes: None, unreachable: false, silent: false },
    ];
    let mut state = ClusterState::new(&contacts());
    state.apply(status(1, Role::Follower, 5), now).unwrap();
    state.apply(Event::Status(Box::new(leader.into())), now).unwrap();
    let lags: Vec<_> = state.view(now).brokers.iter().map(|broker| broker.replicas[0].lag_entries).collect();
    assert_eq!(lags, [Some(0), Some(7), None]);
}

#[test]
fn tied_priorities_give_no_preferred_leader() {
    let set = |priorities: &[u32]| -> Vec<ReplicaPriority> {
        (0..).zip(priorities).map(|(node_id, &priority)| ReplicaPriority { node_id, priority }).collect()
    };
    let primary = |priorities: &[u32], drained: &[u64]| {
        group::preferred_leader(&set(priorities), |node| drained.contains(&node))
    };
    assert_eq!(primary(&[1, 3, 2], &[]), Some(NodeId(1)));
    assert_eq!(primary(&[1, 3, 2], &[1]), Some(NodeId(2)));
    assert_eq!(primary(&[1, 1, 1], &[]), None);
    assert_eq!(primary(&[], &[]), None);
}

#[test]
fn a_broker_of_another_cluster_or_partition_count_is_refused() {
    let now = Instant::now();
    let mut state = ClusterState::new(&contacts());
    state.apply(status(0, Role::Leader, 5), now).unwrap();

    let mut other = raw_status(1, Role::Leader, 9);
    other.cluster_id = "x".into();
    let refused = state.apply(Event::Status(Box::new(other.into())), now).unwrap_err();
    assert!(matches!(refused, StatusRefused::OtherCluster { node: NodeId(1), .. }));

    let mut wider = raw_status(1, Role::Follower, 5);
    wider.partitions_count = 2;
    let refused = state.apply(Event::Status(Box::new(wider.into())), now).unwrap_err();
    assert_eq!(refused, StatusRefused::PartitionsCount { node: NodeId(1), theirs: 2, ours: 1 });

    let refused = state.apply(status(7, Role::Follower, 5), now).unwrap_err();
    assert_eq!(refused, StatusRefused::UnknownBroker(NodeId(7)));
    assert_eq!(state.view(now).partitions[0].leader, Some(NodeId(0)), "refused statuses change nothing");
}

#[test]
fn a_broker_with_a_longer_list_is_refused_alone() {
    let now = Instant::now();
    let mut state = ClusterState::new(&contacts());
    let report = |node, size, role, term, leader| {
        let mut status = raw_status(node, role, term);
        (status.cluster_size, status.replicas[0].leader) = (size, leader);
        Event::Status(Box::new(status.into()))
    };
    // Nobody lets it take part, so it knows no leader.
    state.apply(report(2, 5, Role::Inactive, 0, None), now).unwrap();
    state.apply(report(0, 3, Role::Leader, 5, Some(0)), now).unwrap();
    state.apply(report(1, 3, Role::Follower, 5, Some(0)), now).unwrap();
    let refused = state.apply(report(2, 5, Role::Leader, 9, Some(2)), now).unwrap_err();
    assert_eq!(refused, StatusRefused::ClusterSize { node: NodeId(2), theirs: 5, ours: 3 });
    assert_eq!(state.view(now).partitions[0].leader, Some(NodeId(0)));
}

#[test]
fn a_new_cluster_at_the_old_addresses_begins_with_its_own_terms() {
    let now = Instant::now();
    let mut state = ClusterState::new(&contacts());
    state.apply(status(0, Role::Leader, 50), now).unwrap();
    state.apply(Event::Lost(NodeId(0)), now).unwrap();
    let fresh = |node, role| {
        let fresh = BrokerStatus { cluster_id: "new".into(), ..raw_status(node, role, 1) };
        Event::Status(Box::new(fresh.into()))
    };
    // It may be a wrong address, until another broker leads there as well.
    state.apply(fresh(2, Role::Follower), now).unwrap_err();
    state.apply(fresh(1, Role::Leader), now).unwrap();
    assert_eq!(state.view(now).partitions[0].leader, Some(NodeId(1)));
}

#[test]
fn most_addresses_decide_the_cluster_in_any_order() {
    let (old, new, wrong, lost) = ("old", "new", "wrong", "");
    let all_lost = [(0, lost), (1, lost), (2, lost)];
    let with_wrong_address = [(0, old), (1, old), (2, wrong)];
    let well = [(0, old), (1, old), (2, old)];
    let table = [
        ("the first is accepted", vec![(2, wrong)], wrong),
        ("until more report otherwise", vec![(2, wrong), (0, old), (1, old)], old),
        ("one address is wrong", with_wrong_address.to_vec(), old),
        ("and reports first again", [&with_wrong_address[..], &all_lost, &[(2, wrong)]].concat(), old),
        ("also where a broker never reported", vec![(0, old), (2, wrong), (0, lost), (2, wrong)], old),
        ("one of a new cluster may be wrong", [&well[..], &all_lost, &[(1, new)]].concat(), old),
        ("two of three are not", [&well[..], &all_lost, &[(1, new), (2, new)]].concat(), new),
    ];
    for (name, events, expected) in table {
        let now = Instant::now();
        let mut state = ClusterState::new(&contacts());
        for (node, cluster) in events {
            let status = BrokerStatus { cluster_id: cluster.into(), ..raw_status(node, Role::Follower, 1) };
            let event = match cluster {
                "" => Event::Lost(NodeId(node)),
                _ => Event::Status(Box::new(status.into())),
            };
            // Some of these are refused.
            let _ = state.apply(event, now);
        }
        assert_eq!(state.cluster_id.as_deref(), Some(expected), "{name}");
    }
}

#[test]
fn a_cluster_on_empty_disks_has_its_own_terms() {
    let now = Instant::now();
    let reported = |node, role, term, uuid: &str| {
        let mut status = raw_status(node, role, term);
        status.broker_uuid = uuid.into();
        Event::Status(Box::new(status.into()))
    };
    let mut state = ClusterState::new(&contacts());
    state.apply(reported(0, Role::Leader, 50, "a"), now).unwrap();
    state.apply(reported(1, Role::Follower, 50, "b"), now).unwrap();
    // One disk alone proves nothing: the others know the old terms.
    state.apply(reported(1, Role::Leader, 1, "c"), now).unwrap();
    assert_eq!(state.view(now).partitions[0].leader, Some(NodeId(0)));
    for node in [0, 1] {
        state.apply(Event::Lost(NodeId(node)), now).unwrap();
    }
    state.apply(reported(1, Role::Leader, 1, "d"), now).unwrap();
    assert_eq!(state.view(now).partitions[0].leader, Some(NodeId(1)));
}

#[test]
fn records_are_what_the_leader_has_applied() {
    let now = Instant::now();
    let reported = |node: u64, role, records, catching_up| {
        let mut status = raw_status(node, role, 5);
        status.broker_uuid = format!("uuid-{node}");
        (status.replicas[0].records, status.replicas[0].catching_up) = (records, catching_up);
        Event::Status(Box::new(status.into()))
    };
    let table = [
        (
            "nobody leads",
            vec![reported(0, Role::Follower, 5, false), reported(1, Role::Follower, 6, false)],
            (6, false),
        ),
        (
            "the leader has less",
            vec![reported(0, Role::Follower, 7, false), reported(1, Role::Leader, 6, false)],
            (6, true),
        ),
        (
            "in any order",
            vec![reported(0, Role::Leader, 6, false), reported(1, Role::Follower, 7, false)],
            (6, true),
        ),
        ("the leader still applies", vec![reported(0, Role::Leader, 6, true)], (6, false)),
    ];
    for (name, events, expected) in table {
        let mut state = ClusterState::new(&contacts());
        for event in events {
            state.apply(event, now).unwrap();
        }
        let view = state.view(now);
        assert_eq!((view.partitions[0].records, view.partitions[0].leader_caught_up), expected, "{name}");
        assert_eq!((view.brokers[0].uuid.as_str(), view.brokers[2].uuid.as_str()), ("uuid-0", ""), "{name}");
    }
}

/// Something that brokers may report about partitions 1 to 3 and the system group, or stop reporting.
#[derive(Clone, Debug)]
enum Report {
    /// Some partitions, reported again. One that is reported unchanged shares its status.
    Status {
        node: u64,
        partitions: Vec<u32>,
        role: Role,
        term: u64,
        records: u64,
        drained: bool,
        damaged: bool,
        cluster: &'static str,
    },
    Lost(u64),
    /// Not reported by a broker.
    Drained(Vec<u64>),
    Timeout,
}

fn report() -> impl Strategy<Value = Report> {
    let role = prop_oneof![Just(Role::Leader), Just(Role::Follower), Just(Role::Candidate)];
    let partitions = proptest::sample::subsequence(vec![0, 1, 2, 3], 0..=4);
    let cluster = prop_oneof![9 => Just("c"), 1 => Just("other")];
    let rarely = || proptest::bool::weighted(0.1);
    let status = (0..3u64, partitions, role, 1..6u64, 0..3u64, rarely(), rarely(), cluster).prop_map(
        |(node, partitions, role, term, records, drained, damaged, cluster)| Report::Status {
            node,
            partitions,
            role,
            term,
            records,
            drained,
            damaged,
            cluster,
        },
    );
    let drained = proptest::sample::subsequence(vec![0, 1, 2], 0..=3).prop_map(Report::Drained);
    prop_oneof![8 => status, 1 => (0..3u64).prop_map(Report::Lost), 1 => drained, 1 => Just(Report::Timeout)]
}

proptest! {
    #[test]
    fn deltas_add_up_to_the_full_view(report in proptest::collection::vec(report(), 1..40)) {
        let mut now = Instant::now();
        let mut state = ClusterState::new(&contacts());
        let mut known: HashMap<u64, ReportedStatus> = HashMap::new();
        let mut view = Topology::default();
        for report in report {
            match report {
                Report::Status { node, partitions, role, term, records, drained, damaged, cluster } => {
                    let mut delta = raw_status(node, role, term);
                    let mut replica = delta.replicas.remove(0);
                    replica.leader = Some(term % 3);
                    let of = |partition_id| ReplicaStatus { partition_id, records, ..replica.clone() };
                    delta.replicas = partitions.into_iter().map(of).collect();
                    (delta.partitions_count, delta.drained, delta.partial) = (3, drained, records > 0);
                    (delta.cluster_id, delta.state_damaged) = (cluster.into(), damaged);
                    let status = known.entry(node).or_default();
                    status.update(delta);
                    // A broker of another cluster is refused while most are of this one.
                    let _ = state.apply(Event::Status(Box::new(status.clone())), now);
                }
                Report::Lost(node) => state.apply(Event::Lost(NodeId(node)), now).unwrap(),
                Report::Drained(nodes) => {
                    state.apply(Event::Drained(nodes.into_iter().map(NodeId).collect()), now).unwrap();
                }
                Report::Timeout => now += STATUS_TIMEOUT,
            }
            if let Some(delta) = state.delta(&view, now) {
                let before = view.clone();
                view.apply(delta);
                prop_assert_ne!(&before, &view, "no delta is empty");
            }
            prop_assert_eq!(&view, &state.view(now));
            now += Duration::from_millis(1);
        }
    }
}
