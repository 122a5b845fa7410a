use evenkeel_api::changes::{ChangeRequest, PriorityChange, ReplicaMove};
use evenkeel_protocol::{NodeId, PartitionId, Priority};
use proptest::prelude::*;

use super::fixtures::*;
use super::{Distribution, Facts, Plan, hand_ranked, plan, plan_doubling};
use crate::Member;
use crate::map::{ClusterMap, GroupEntry};

/// Three brokers and two waiting ones, with these rankings, best first, in a map that lacks the record.
fn ranked(rankings: &[[u64; 3]]) -> ClusterMap {
    let mut map = unrecorded(seeded(Distribution::round_robin, 3, 2, rankings.len() as u32, 3));
    for (entry, nodes) in map.groups[1..].iter_mut().zip(rankings) {
        let member =
            |(node, priority): (&u64, u32)| Member { node: NodeId(*node), priority: Priority(priority) };
        *entry = GroupEntry::seeded(nodes.iter().zip([3, 2, 1]).map(member));
    }
    map
}

/// As a release before 0.7.0 writes it.
fn unrecorded(mut map: ClusterMap) -> ClusterMap {
    map.head.hand_ranked = None;
    map
}

/// As the first write of a change leaves it.
fn recorded(mut map: ClusterMap, has_fixed_layout: bool) -> ClusterMap {
    map.head.hand_ranked = Some(hand_ranked(&map, has_fixed_layout));
    map
}

fn record(map: &ClusterMap) -> Vec<u32> {
    map.head.hand_ranked.as_ref().unwrap().iter().map(|id| id.0).collect()
}

/// Gives the first three brokers of each partition the priorities 3, 2 and 1.
fn rank(rankings: &[(u32, [u64; 3])]) -> ChangeRequest {
    let changes = |&(partition_id, nodes): &(u32, [u64; 3])| {
        let change = move |(node_id, priority)| PriorityChange { partition_id, node_id, priority };
        nodes.into_iter().zip([3, 2, 1]).map(change)
    };
    ChangeRequest { priorities: rankings.iter().flat_map(changes).collect(), ..ChangeRequest::default() }
}

fn with_broker_0_last() -> ClusterMap {
    ranked(&[[1, 2, 0], [2, 1, 0]].repeat(3))
}

fn fixed(map: &ClusterMap) -> Facts {
    Facts { has_fixed_layout: true, ..all_up(map) }
}

/// The plan, and the map after it.
fn double(map: &ClusterMap, facts: &Facts) -> (Plan, ClusterMap) {
    let request = ChangeRequest { partitions: Some(2 * map.partitions_count()), ..ChangeRequest::default() };
    let forecast = plan_doubling(map, &request, facts).unwrap().unwrap().forecast;
    let mut doubled = recorded(map.clone(), facts.has_fixed_layout);
    doubled.double(map.groups[1..].to_vec());
    doubled.head.growth.as_mut().unwrap().unfinished.clear();
    let after = forecast.applied_to(&doubled);
    (forecast, after)
}

/// Also for the children of a doubling.
#[track_caller]
fn assert_order_is_kept(before: &ClusterMap, after: &ClusterMap) {
    for group in 1..after.groups.len() {
        let parent = (group - 1) % before.partitions_count() as usize + 1;
        let (old, new) = (holders(before, parent), holders(after, group));
        let common = |these: &[u64], others: &[u64]| -> Vec<u64> {
            these.iter().copied().filter(|node| others.contains(node)).collect()
        };
        assert_eq!(common(&old, &new), common(&new, &old), "partition {group}: {old:?} became {new:?}");
        let leaves = after.members().all(|(node, _)| node.0 != old[0]);
        assert!(leaves || new[0] == old[0], "partition {group}: {old:?} became {new:?}");
    }
}

#[test]
fn a_swap_that_leaves_the_leaders_even_is_kept() {
    let seed = seeded(Distribution::round_robin, 3, 2, 6, 3);
    // Whichever partitions the planner would like to give to the new brokers.
    for first in 1..=5 {
        let order = |group: u32| <[u64; 3]>::try_from(holders(&seed, group as usize)).unwrap();
        let (_, map) = change(&seed, &rank(&[(first, order(first + 1)), (first + 1, order(first))]));
        assert_eq!((record(&map), leaders(&map, None)), (vec![first, first + 1], vec![2; 3]));
        let (plan, five) = change(&map, &scale([3, 4], []));
        let (_, twelve) = double(&map, &all_up(&map));
        for group in [first, first + 1].map(|group| group as usize) {
            assert_eq!(holders(&five, group)[0], holders(&map, group)[0]);
            assert_eq!(
                [holders(&twelve, group), holders(&twelve, group + 6)],
                [(); 2].map(|()| holders(&map, group))
            );
        }
        assert!(plan.warnings.is_empty() && difference(&leaders(&five, None)) <= 1, "{:?}", plan.warnings);
        assert_eq!(record(&twelve), [first, first + 1, first + 6, first + 7]);
    }
}

#[test]
fn only_a_priority_that_is_named_is_recorded() {
    let map = seeded(Distribution::round_robin, 4, 0, 4, 3);
    let moved = |priority| ChangeRequest {
        moves: vec![ReplicaMove { partition_id: 1, from: Some(0), to: Some(3), priority }],
        ..ChangeRequest::default()
    };
    let system = vec![PriorityChange { partition_id: 0, node_id: 1, priority: 9 }];
    let table = [
        (moved(Some(3)), vec![1]),
        (moved(Some(0)), vec![]),
        (moved(None), vec![]),
        (ChangeRequest { priorities: system, ..ChangeRequest::default() }, vec![]),
        // The priorities that it has already.
        (rank(&[(2, [1, 2, 3])]), vec![2]),
    ];
    for (request, expected) in table {
        let (plan, after) = change(&map, &request);
        assert_eq!((plan.is_empty(), record(&after)), (false, expected), "{request:?}");
    }
}

#[test]
fn even_out_and_new_leader_zones_clear_the_record() {
    let map = zoned(seeded(Distribution::spread, 3, 0, 3, 3), "abc");
    let (_, map) = change(&map, &rank(&[(1, holders(&map, 1).try_into().unwrap())]));
    let zones = ChangeRequest { leader_zones: Some(vec!["b".into()]), ..ChangeRequest::default() };
    for request in [even_out(), zones] {
        let (plan, after) = change(&map, &request);
        assert!(!plan.is_empty() && record(&after).is_empty(), "{request:?}");
    }
}

#[test]
fn a_record_overrules_every_sign() {
    let mut map = with_broker_0_last();
    map.groups[1].replicas[0].priority = Priority(9);
    map.head.hand_ranked = Some([].into());
    let plan = plan(&map, &scale([3], []), &fixed(&map)).unwrap();
    assert!(plan.warnings.is_empty() && difference(&leaders(&plan.applied_to(&map), None)) <= 1);
}

#[test]
fn without_a_record_the_signs_decide() {
    let even = || unrecorded(seeded(Distribution::round_robin, 3, 0, 6, 3));
    let all = || (1..=6).map(PartitionId).collect();
    assert_eq!(hand_ranked(&even(), false), [].into());
    assert_eq!(hand_ranked(&even(), true), all());
    assert_eq!(hand_ranked(&with_broker_0_last(), false), all());
    assert_eq!(hand_ranked(&unrecorded(pinned(&even(), 2, [4])), false), [PartitionId(4)].into());
    let single = unrecorded(seeded(Distribution::round_robin, 3, 0, 6, 1));
    assert_eq!(hand_ranked(&single, true), [].into(), "one replica has no ranking");
}

#[test]
fn a_broker_that_is_ranked_last_everywhere_stays_last() {
    let map = recorded(with_broker_0_last(), false);
    let (added, four) = change(&map, &scale([3], []));
    let (doubled, twelve) = double(&map, &all_up(&map));
    for (plan, after) in [(&added, &four), (&doubled, &twelve)] {
        assert_order_is_kept(&map, after);
        assert!(plan.warnings[0].contains("count as hand-made"), "{:?}", plan.warnings);
        assert!((1..after.groups.len()).all(|group| !holders(after, group)[..2].contains(&0)));
    }
    assert!(difference(&loads(&four)) <= 1, "{:?}", loads(&four));
    assert!(change(&four, &scale([3], [])).0.is_empty(), "repeating the command changes nothing");
    assert_eq!(leaders(&change(&four, &scale([], [1])).1, None)[0], 0);
}

#[test]
fn even_out_discards_a_ranking() {
    let map = with_broker_0_last();
    let after = plan(&map, &even_out(), &fixed(&map)).unwrap().applied_to(&map);
    assert_eq!(leaders(&after, None), [2, 2, 2]);
}

#[test]
fn a_priority_above_the_replication_factor_pins_only_its_partition() {
    let priorities = vec![PriorityChange { partition_id: 1, node_id: 2, priority: 9 }];
    let map = seeded(Distribution::round_robin, 3, 1, 12, 3);
    let (_, map) = change(&map, &ChangeRequest { priorities, ..ChangeRequest::default() });
    let (plan, four) = change(&map, &scale([3], []));
    assert_eq!((holders(&four, 1)[0], leaders(&four, None), plan.warnings), (2, vec![3; 4], Vec::new()));
    let (_, doubled) = double(&map, &all_up(&map));
    assert_eq!(
        (holders(&doubled, 1)[0], holders(&doubled, 13)[0], leaders(&doubled, None)),
        (2, 2, vec![8; 3])
    );
}

fn pinned(map: &ClusterMap, node_id: u64, partitions: impl IntoIterator<Item = u32>) -> ClusterMap {
    let pin = |partition_id| PriorityChange { partition_id, node_id, priority: 4 };
    let priorities = partitions.into_iter().map(pin).collect();
    change(map, &ChangeRequest { priorities, ..ChangeRequest::default() }).1
}

#[test]
fn a_pin_outlasts_other_replication_factors_and_a_forced_removal() {
    let mut map = pinned(&seeded(Distribution::round_robin, 3, 2, 6, 3), 1, 1..=4);
    let forced = ChangeRequest { force: true, ..scale([], [0]) };
    for request in
        [factor(1), factor(3), scale([3], []), factor(4), factor(3), forced, factor(3), scale([4], [])]
    {
        map = change(&map, &request).1;
        assert_eq!([1, 2, 3, 4].map(|group| holders(&map, group)[0]), [1; 4], "{request:?}");
    }
}

#[test]
fn even_out_discards_pins_for_good() {
    let map = pinned(&seeded(Distribution::round_robin, 3, 1, 12, 3), 0, 1..=12);
    // Also after a rollback, which loses the record.
    let (plan, four) = change(&unrecorded(change(&map, &even_out()).1), &scale([3], []));
    assert_eq!((leaders(&four, None), plan.warnings), (vec![3; 4], Vec::new()));
}

#[test]
fn a_pin_does_not_hide_the_ranking_of_another_partition() {
    let map = ranked(&[[1, 0, 2], [1, 2, 0], [2, 0, 1], [0, 2, 1], [1, 0, 2], [2, 1, 0]]);
    let map = unrecorded(pinned(&map, 2, [3]));
    assert_order_is_kept(&map, &change(&map, &scale([3], [])).1);
}

#[test]
fn the_guess_knows_the_planners_own_layouts() {
    for (brokers, partitions) in [(3, 1), (3, 2), (3, 4), (4, 6), (5, 12)] {
        let map = unrecorded(seeded(Distribution::round_robin, brokers, 0, partitions, 3));
        let (plan, after) = double(&map, &all_up(&map));
        assert!(
            plan.warnings.is_empty() && difference(&leaders(&after, None)) <= 1,
            "{brokers}, {partitions}"
        );
    }
    let map = unrecorded(seeded(Distribution::round_robin, 5, 1, 20, 3));
    let forced = ChangeRequest { force: true, ..scale([], [4]) };
    let map = plan(&map, &forced, &down(&map, &[4])).unwrap().applied_to(&map);
    assert_eq!(leaders(&change(&map, &scale([5], [])).1, None), [4; 5]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn no_change_reorders_a_fixed_layout(
        rankings in prop::collection::vec(Just([0u64, 1, 2]).prop_shuffle(), 1..12),
        changes in prop::collection::vec(0..6, 1..4),
    ) {
        let mut map = recorded(ranked(&rankings), true);
        for change in changes {
            let request = [scale([3], []), scale([3, 4], []), scale([], [1]), factor(2), factor(3)];
            let after = match request.get(change as usize).map(|request| plan(&map, request, &fixed(&map))) {
                None => double(&map, &fixed(&map)).1,
                Some(Ok(plan)) => plan.applied_to(&map),
                Some(Err(_)) => continue,
            };
            assert_order_is_kept(&map, &after);
            map = after;
        }
    }
}
