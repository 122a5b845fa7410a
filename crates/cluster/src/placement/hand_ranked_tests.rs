use evenkeel_api::changes::{ChangeRequest, PriorityChange};
use evenkeel_protocol::{NodeId, Priority};
use proptest::prelude::*;

use super::fixtures::*;
use super::{Distribution, Facts, Plan, plan, plan_doubling};
use crate::Member;
use crate::map::{ClusterMap, GroupEntry};

/// Three brokers and two waiting ones, with these rankings, best first.
fn ranked(rankings: &[[u64; 3]]) -> ClusterMap {
    let mut map = seeded(Distribution::round_robin, 3, 2, rankings.len() as u32, 3);
    for (entry, nodes) in map.groups[1..].iter_mut().zip(rankings) {
        let member =
            |(node, priority): (&u64, u32)| Member { node: NodeId(*node), priority: Priority(priority) };
        *entry = GroupEntry::seeded(nodes.iter().zip([3, 2, 1]).map(member));
    }
    map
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
    let mut doubled = map.clone();
    doubled.groups.extend_from_within(1..);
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
fn a_broker_that_is_ranked_last_everywhere_stays_last() {
    let map = with_broker_0_last();
    let (added, four) = change(&map, &scale([3], []));
    let (doubled, twelve) = double(&map, &all_up(&map));
    for (plan, after) in [(&added, &four), (&doubled, &twelve)] {
        assert_order_is_kept(&map, after);
        assert!(plan.warnings[0].contains("look hand-made"), "{:?}", plan.warnings);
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
    let (plan, four) = change(&change(&map, &even_out()).1, &scale([3], []));
    assert_eq!((leaders(&four, None), plan.warnings), (vec![3; 4], Vec::new()));
}

#[test]
fn a_pin_does_not_hide_the_ranking_of_another_partition() {
    let map = ranked(&[[1, 0, 2], [1, 2, 0], [2, 0, 1], [0, 2, 1], [1, 0, 2], [2, 1, 0]]);
    let map = pinned(&map, 2, [3]);
    assert_order_is_kept(&map, &change(&map, &scale([3], [])).1);
}

#[test]
fn the_planners_own_layouts_are_evened_out() {
    for (brokers, partitions) in [(3, 1), (3, 2), (3, 4), (4, 6), (5, 12)] {
        let map = seeded(Distribution::round_robin, brokers, 0, partitions, 3);
        let (plan, after) = double(&map, &all_up(&map));
        assert!(
            plan.warnings.is_empty() && difference(&leaders(&after, None)) <= 1,
            "{brokers}, {partitions}"
        );
    }
    let map = seeded(Distribution::round_robin, 5, 1, 20, 3);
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
        let mut map = ranked(&rankings);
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
