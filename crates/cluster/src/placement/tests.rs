use evenkeel_api::changes::{ChangeRequest, PriorityChange, ReplicaMove};
use evenkeel_protocol::{NodeId, PartitionId, SYSTEM_GROUP};

use super::fixtures::*;
use super::{Distribution, Facts, RefusalKind, plan, warnings};
use crate::map::{ClusterMap, MemberState};

fn spread(brokers: u64, waiting: u64, partitions: u32, factor: u32) -> ClusterMap {
    seeded(Distribution::spread, brokers, waiting, partitions, factor)
}

fn ring(brokers: u64, waiting: u64, partitions: u32, factor: u32) -> ClusterMap {
    seeded(Distribution::round_robin, brokers, waiting, partitions, factor)
}

fn moving(partition_id: u32, from: Option<u64>, to: Option<u64>) -> ChangeRequest {
    let moves = vec![ReplicaMove { partition_id, from, to, priority: None }];
    ChangeRequest { moves, ..ChangeRequest::default() }
}

fn priorities(changes: &[(u64, u32)]) -> ChangeRequest {
    let change = |&(node_id, priority): &(u64, u32)| PriorityChange { partition_id: 1, node_id, priority };
    ChangeRequest { priorities: changes.iter().map(change).collect(), ..ChangeRequest::default() }
}

fn leading(zones: &[&str]) -> ChangeRequest {
    ChangeRequest {
        leader_zones: Some(zones.iter().map(|zone| (*zone).into()).collect()),
        ..Default::default()
    }
}

fn forced(remove: &[u64]) -> ChangeRequest {
    ChangeRequest { force: true, ..scale([], remove.iter().copied()) }
}

fn ranked(map: &ClusterMap, group: usize) -> Vec<(u64, u32)> {
    map.groups[group].replicas.iter().map(|placed| (placed.node.0, placed.priority.0)).collect()
}

fn zones_of(map: &ClusterMap, group: usize) -> String {
    let mut zones: Vec<&str> =
        holders(map, group).iter().map(|node| map.brokers[&NodeId(*node)].zone.as_str()).collect();
    zones.sort_unstable();
    zones.concat()
}

/// Every partition has 100 MiB, and each of these brokers has so many MiB free.
fn with_disks(map: &ClusterMap, free: &[(u64, u64)]) -> Facts {
    let mut facts = all_up(map);
    facts.group_bytes = map.groups().skip(1).map(|(id, _)| (id, 100 << 20)).collect();
    for (node, mebibytes) in free {
        // The space below `data.free_bytes_min` must make no difference to any plan.
        let broker = facts.brokers.get_mut(&NodeId(*node)).unwrap();
        (broker.free_bytes, broker.free_bytes_min) = (Some((512 + mebibytes) << 20), 512 << 20);
    }
    facts
}

#[track_caller]
fn assert_refused(map: &ClusterMap, request: &ChangeRequest, facts: &Facts, kind: RefusalKind, text: &str) {
    let refusal = plan(map, request, facts).unwrap_err();
    assert!(refusal.kind == kind && refusal.message.contains(text), "{refusal:?}");
    assert!(refusal.message.contains("; ") && !refusal.message.contains("  "), "{refusal:?}");
}

#[test]
fn a_tenth_broker_costs_300_copies_of_1000_partitions() {
    for map in [ring(9, 1, 1_000, 3), spread(9, 1, 1_000, 3)] {
        let (plan, after) = change(&map, &scale([9], []));
        assert_eq!(plan.copies, 300);
        assert_eq!(loads(&after), [300; 10]);
        assert_eq!(leaders(&after, None), [100; 10]);
    }
}

#[test]
fn three_to_six_brokers_and_back_copies_the_minimum() {
    for partitions in [6, 12, 30, 100] {
        let (up, six) = change(&ring(3, 3, partitions, 3), &scale(3..6, []));
        let (down, three) = change(&six, &scale([], 3..6));
        let half = partitions as usize * 3 / 2;
        assert_eq!((partition_copies(&up), partition_copies(&down)), (half, half));
        assert_eq!((holders(&six, 0).len(), holders(&three, 0).len()), (5, 3));
        assert!(worst_inheritance(&six) <= 1 && worst_inheritance(&three) <= 1, "{partitions} partitions");
        assert_eq!(up.groups[0].id, SYSTEM_GROUP);
        assert_eq!(three.brokers[&NodeId(5)].state, MemberState::Left);
    }
}

#[test]
fn a_failed_brokers_leaderships_go_to_all_survivors() {
    assert_eq!(leaders(&ring(5, 0, 20, 3), Some(4)), [6, 6, 4, 4]);
    let layouts = [
        spread(5, 0, 20, 3),
        change(&spread(3, 2, 20, 3), &scale([3, 4], [])).1,
        change(&spread(4, 1, 20, 3), &scale([4], [])).1,
        change(&spread(6, 0, 20, 3), &scale([], [5])).1,
        change(&spread(5, 0, 20, 1), &factor(3)).1,
        change(&spread(5, 0, 20, 5), &factor(3)).1,
        change(&ring(5, 0, 20, 3), &even_out()).1,
    ];
    for (case, map) in layouts.iter().enumerate() {
        for failed in 0..5 {
            assert_eq!(leaders(map, Some(failed)), [5; 4], "case {case}, broker {failed}");
        }
    }
}

#[test]
fn heirs_stay_even_through_a_series_of_changes() {
    let mut map = spread(9, 3, 1_000, 3);
    for request in [scale([9], []), scale([], [2]), scale([10, 11], [4]), scale([], [0, 9])] {
        map = change(&map, &request).1;
        let differences =
            [difference(&loads(&map)), difference(&leaders(&map, None)), worst_inheritance(&map)];
        assert!(differences.iter().all(|difference| *difference <= 1), "{request:?}: {differences:?}");
    }
}

#[test]
fn a_replacement_takes_over_replicas_and_priorities() {
    let map = ring(5, 1, 20, 3);
    let plan = plan(&map, &scale([5], [2]), &down(&map, &[2])).unwrap();
    let after = plan.applied_to(&map);
    for group in 0..=20 {
        let replaced = |(node, priority)| (if node == 2 { 5 } else { node }, priority);
        assert_eq!(ranked(&after, group), ranked(&map, group).into_iter().map(replaced).collect::<Vec<_>>());
    }
    assert_eq!((plan.copies, plan.admit, plan.retire), (13, vec![NodeId(5)], vec![NodeId(2)]));
}

#[test]
fn replicas_and_the_system_group_spread_over_zones() {
    let map = zoned(ring(6, 0, 12, 3), "aabbcc");
    assert!(
        warnings(&map)[0].starts_with("losing zone \"a\" would cost partitions 1, 6, 7, 12 the majority")
    );
    let (plan, after) = change(&map, &scale([0], []));
    assert_eq!((plan.copies, plan.warnings), (12, Vec::new()));
    assert!((1..=12).all(|group| zones_of(&after, group) == "abc"));
    assert_eq!(loads(&after), [6; 6]);

    let (_, lopsided) = change(&zoned(ring(3, 2, 6, 3), "abcaa"), &scale([3, 4], []));
    assert_eq!(zones_of(&lopsided, 0), "abc", "of five voters, zone a would have three");
    assert_eq!(loads(&lopsided), [2, 6, 6, 2, 2]);
}

#[test]
fn leader_zones_change_only_priorities() {
    let (_, map) = change(&zoned(ring(6, 0, 12, 3), "abcabc"), &even_out());
    let (plan, after) = change(&map, &leading(&["c", "a"]));
    assert!(plan.groups.iter().all(|group| group.swaps.is_empty()));
    assert_eq!(leaders(&after, None), [0, 0, 6, 0, 0, 6]);
    let inherited = leaders(&after, Some(2));
    assert_eq!(inherited[0] + inherited[2], 6, "zone a is next: {inherited:?}");
    assert_eq!(holders(&after, 0)[0], 2);
    assert!(change(&after, &leading(&["c", "a"])).0.is_empty());
    assert_eq!(leaders(&change(&after, &leading(&[])).1, None), [2; 6]);
}

#[test]
fn giving_up_a_zone_is_refused_unless_it_is_already_lost() {
    let map = zoned(ring(3, 2, 6, 3), "abcab");
    let (_, map) = change(&map, &scale([3, 4], []));
    assert_refused(&map, &scale([], [2]), &all_up(&map), RefusalKind::TooFewZones, "too few zones for 3");
    assert_refused(&map, &factor(4), &all_up(&map), RefusalKind::TooFewZones, "too few zones for 4");
    let healed = plan(&map, &scale([], [2]), &down(&map, &[2])).unwrap();
    assert!(healed.warnings[0].ends_with("add brokers in a third zone"), "{:?}", healed.warnings);

    let (_, map) = change(&zoned(ring(6, 0, 6, 3), "abcabc"), &even_out());
    assert_refused(
        &map,
        &scale([], [2]),
        &with_disks(&map, &[(5, 10)]),
        RefusalKind::TooLittleDisk,
        "broker 5",
    );
}

#[test]
fn copies_go_only_where_they_fit() {
    let map = ring(3, 1, 12, 3);
    let limited = plan(&map, &scale([3], []), &with_disks(&map, &[(3, 500)])).unwrap();
    assert_eq!((limited.copies, limited.bytes), (4, 400 << 20));
    assert!(limited.warnings[0].starts_with("broker 3 gets only 4 replicas"), "{:?}", limited.warnings);
    let facts = with_disks(&map, &[(3, 500)]);
    assert_refused(
        &map,
        &scale([3], [0]),
        &facts,
        RefusalKind::TooLittleDisk,
        "100.0 MiB, which does not fit",
    );

    let map = spread(6, 0, 12, 3);
    let around = plan(&map, &scale([], [5]), &with_disks(&map, &[(0, 50)])).unwrap();
    assert_eq!(loads(&around.applied_to(&map))[0], 6);
}

#[test]
fn a_lower_replication_factor_drops_dead_replicas_first() {
    let map = ring(5, 0, 10, 5);
    let plan = plan(&map, &factor(3), &down(&map, &[1])).unwrap();
    assert_eq!((plan.copies, plan.replication_factor), (0, Some(3)));
    assert!(plan.groups.iter().all(|group| group.swaps[0].remove == Some(NodeId(1))));
    assert_eq!(difference(&loads(&plan.applied_to(&map))[2..]), 1);
}

#[test]
fn force_copies_nothing_and_a_later_change_restores_the_replicas() {
    let map = ring(3, 1, 3, 3);
    let plan = plan(&map, &forced(&[1]), &down(&map, &[1])).unwrap();
    let after = plan.applied_to(&map);
    assert_eq!((plan.copies, ranked(&after, 1)), (0, vec![(0, 3), (2, 1)]));
    assert!(
        plan.warnings[0].starts_with("there are fewer than 3 replicas of partitions 1, 2, 3; add a broker")
    );
    assert!(plan.warnings[1].starts_with("the system group has 2 voters"));
    let (restoring, _) = change(&after, &scale([3], []));
    assert_eq!((restoring.copies, restoring.warnings), (4, Vec::new()));
}

#[test]
fn an_even_system_group_does_not_shrink_while_a_broker_is_down() {
    let map = ring(3, 1, 3, 3);
    let (_, map) = change(&map, &ChangeRequest { keep_replicas: true, ..scale([3], []) });
    let map = plan(&map, &forced(&[1]), &down(&map, &[1])).unwrap().applied_to(&map);
    let request = ChangeRequest { replication_factor: Some(1), ..scale([], []) };
    for (are_down, voters) in [(&[3][..], 2), (&[], 3)] {
        let after = plan(&map, &request, &down(&map, are_down)).unwrap().applied_to(&map);
        assert_eq!(ranked(&after, 0).len(), voters, "{are_down:?} down");
    }
}

#[test]
fn single_moves_and_priorities_change_nothing_else() {
    let keeping = ChangeRequest { keep_replicas: true, ..scale([3], []) };
    let (admission, map) = change(&ring(3, 1, 3, 3), &keeping);
    assert_eq!((admission.admit, admission.groups), (vec![NodeId(3)], Vec::new()));
    let mut preferred = moving(1, None, Some(3));
    preferred.moves[0].priority = Some(3);
    let cases = [
        (moving(1, Some(1), Some(3)), vec![(0, 3), (3, 2), (2, 1)]),
        (moving(1, None, Some(3)), vec![(0, 4), (1, 3), (2, 2), (3, 1)]),
        (preferred, vec![(0, 4), (3, 3), (1, 2), (2, 1)]),
        (moving(1, Some(0), None), vec![(1, 2), (2, 1)]),
        (priorities(&[(2, 9)]), vec![(2, 9), (0, 3), (1, 2)]),
        (priorities(&[(0, 2), (1, 3)]), vec![(1, 3), (0, 2), (2, 1)]),
    ];
    for (request, expected) in cases {
        let (plan, after) = change(&map, &request);
        assert_eq!((plan.groups.len(), ranked(&after, 1)), (1, expected));
    }
    let (plan, recorded) = change(&map, &priorities(&[(0, 3)]));
    assert!(plan.groups.is_empty() && change(&recorded, &priorities(&[(0, 3)])).0.is_empty());
}

#[test]
fn invalid_requests_are_refused_with_cause_and_remedy() {
    let map = ring(3, 1, 3, 3);
    let cases = [
        (scale([7], []), "broker 7 has not joined the cluster, which knows brokers 0, 1, 2, 3"),
        (scale([], [7]), "broker 7 has not joined"),
        (scale([3], [3]), "both added and removed"),
        (factor(0), "replicationFactor is 0"),
        (ChangeRequest { even_out: true, ..priorities(&[(0, 9)]) }, "cannot be combined"),
        (forced(&[]), "name them in remove"),
        (forced(&[0, 1]), "force needs a majority of each group without brokers 0, 1"),
        (ChangeRequest { force: true, ..scale([3], [0]) }, "force only takes"),
        (ChangeRequest { keep_replicas: true, ..even_out() }, "keepReplicas only admits"),
        (ChangeRequest { keep_replicas: true, ..scale([], [0]) }, "the system group and partitions 1, 2, 3"),
        (leading(&["a\n"]), "leader zone \"a\\n\": no broker has a zone"),
        (moving(4, Some(0), None), "there is no partition 4"),
        (moving(1, None, None), "names no broker"),
        (moving(1, Some(3), None), "broker 3 has no replica of partition 1"),
        (moving(1, Some(0), Some(1)), "broker 1 already has"),
        (moving(1, Some(0), Some(3)), "`evenkeel cluster add 3`"),
        (priorities(&[(0, 0)]), "priority 0 is out of range"),
        (priorities(&[(2, 3)]), "such as 4 to make broker 2 the preferred leader"),
        (priorities(&[(2, 7), (2, 8)]), "two priorities"),
    ];
    for (request, text) in cases {
        assert_refused(&map, &request, &all_up(&map), RefusalKind::Invalid, text);
    }
    let single = ring(1, 0, 1, 1);
    assert_refused(
        &single,
        &moving(1, Some(0), None),
        &all_up(&single),
        RefusalKind::Invalid,
        "only replica",
    );
    let same_count = ChangeRequest { partitions: Some(3), ..ChangeRequest::default() };
    assert!(change(&map, &same_count).0.is_empty());
}

#[test]
fn changes_that_the_brokers_cannot_carry_are_refused() {
    use RefusalKind::{LostMajority, TooFewBrokers, TooLittleDisk, Unreachable};
    let (map, four) = (ring(3, 1, 3, 3), ring(4, 0, 1, 3));
    let mut full = all_up(&map);
    full.brokers.get_mut(&NodeId(3)).unwrap().disk_full = true;
    let mut recovering = down(&map, &[0]);
    recovering.inactive.insert((PartitionId(2), NodeId(1)));
    let cases = [
        (&map, scale([], [2]), all_up(&map), TooFewBrokers, "needs 3 brokers, but the cluster would have 2"),
        (&map, factor(4), all_up(&map), TooFewBrokers, "add 1 more"),
        (&map, scale([], 0..3), all_up(&map), TooFewBrokers, "no broker would remain"),
        (
            &map,
            scale([3], []),
            down(&map, &[3]),
            Unreachable,
            "broker 3 does not respond at \"broker-3:26501\"",
        ),
        (&map, scale([3], []), full, TooLittleDisk, "the disk of broker 3 is full"),
        (&map, scale([3], [0]), down(&map, &[0, 1]), LostMajority, "start brokers 0, 1"),
        (&map, forced(&[0, 1]), down(&map, &[0, 1]), LostMajority, "--rely-on"),
        (&map, scale([3], [0]), recovering, LostMajority, "a majority is lost in partition 2,"),
        (&map, moving(1, Some(0), None), down(&map, &[1]), LostMajority, "no vote from broker 1"),
        (&four, scale([], [2]), down(&four, &[3]), Unreachable, "start broker 3"),
    ];
    for (map, request, facts, kind, text) in cases {
        assert_refused(map, &request, &facts, kind, text);
    }
}

#[test]
fn a_broker_that_has_left_can_be_added_again() {
    let (_, three) = change(&spread(4, 0, 8, 3), &scale([], [3]));
    assert!(change(&three, &scale([], [3])).0.is_empty());
    let (plan, four) = change(&three, &scale([3], []));
    assert_eq!((plan.admit, loads(&four)), (vec![NodeId(3)], vec![6; 4]));
    assert!(four.placed_on(NodeId(3)).all(|(_, placed)| placed.since == four.head.version));
}
