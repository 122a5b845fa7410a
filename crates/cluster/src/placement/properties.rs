use std::collections::BTreeSet;

use evenkeel_api::changes::ChangeRequest;
use evenkeel_protocol::NodeId;
use proptest::prelude::*;

use super::fixtures::*;
use super::{Distribution, Facts, Plan, plan};
use crate::map::{ClusterMap, MemberState};
use crate::{Member, Quorum};

/// Clusters of up to seven brokers, with three more waiting.
fn clusters() -> impl Strategy<Value = ClusterMap> {
    (1u64..=7, 1u32..=24, 1u32..=5, any::<bool>()).prop_map(|(brokers, partitions, factor, is_ring)| {
        let scheme: Scheme = if is_ring { Distribution::round_robin } else { Distribution::spread };
        seeded(scheme, brokers, 3, partitions, factor.min(brokers as u32))
    })
}

/// The fewest copies that make the loads even: what the brokers lack of their share.
fn fewest_copies(before: &[usize]) -> usize {
    let (total, mut loads) = (before.iter().sum::<usize>(), before.to_vec());
    loads.sort_unstable_by(|a, b| b.cmp(a));
    let share = |rank: usize| total / loads.len() + usize::from(rank < total % loads.len());
    loads.iter().enumerate().map(|(rank, load)| share(rank).saturating_sub(*load)).sum()
}

/// Follows each group's swaps, and checks every state on the way.
fn assert_sound(map: &ClusterMap, plan: &Plan, facts: &Facts) {
    let after = plan.applied_to(map);
    after.check().unwrap();
    assert!(plan.groups.is_sorted_by(|a, b| a.id < b.id));
    let nodes = |members: &[Member]| members.iter().map(|member| member.node).collect::<BTreeSet<_>>();
    for group in &plan.groups {
        let mut voters: BTreeSet<NodeId> =
            holders(map, group.id.0 as usize).into_iter().map(NodeId).collect();
        let least = voters.len().min(group.replicas.len());
        for swap in &group.swaps {
            assert!(swap.add.is_none_or(|node| facts.is_up(node) && voters.insert(node)));
            assert!(swap.remove.is_none_or(|node| voters.remove(&node)));
            assert_eq!(voters, nodes(&swap.replicas));
            assert!(voters.len() >= least && Quorum::of(voters.clone()).is_met(|node| facts.is_up(node)));
            assert!(swap.replicas.is_sorted_by(|a, b| a.priority > b.priority));
        }
        assert_eq!(voters, nodes(&group.replicas));
    }
    for (id, group) in after.groups() {
        let sizes = if id.0 == 0 { vec![1, 3, 5] } else { vec![after.head.replication_factor as usize] };
        assert!(sizes.contains(&group.replicas.len()));
        assert!(group.replicas.iter().all(|on| after.brokers[&on.node].state == MemberState::Active));
    }
    for node in map.brokers.keys() {
        let receives = |group: &&super::GroupPlan| group.swaps.iter().any(|swap| swap.add == Some(*node));
        let bytes: u64 = plan.groups.iter().filter(receives).map(|group| group.bytes).sum();
        assert!(bytes <= facts.capacity(*node).unwrap_or(0));
    }
}

/// What a cancelled change has done, if each group had time for so many swaps. A group without a finished swap
/// keeps its priorities, because only the last write of a completed change sets those.
fn cancelled(plan: &Plan, swaps_done: &[usize]) -> Plan {
    let mut done = plan.clone();
    done.groups.retain_mut(|group| {
        group.swaps.truncate(swaps_done[group.id.0 as usize]);
        let Some(last) = group.swaps.last() else { return false };
        group.replicas.clone_from(&last.replicas);
        true
    });
    done
}

#[test]
fn a_growth_that_is_cancelled_after_its_last_copy_ends_with_even_leaders() {
    let mut uneven = 0;
    for (brokers, partitions) in (3..=5).flat_map(|brokers| (4..=24).map(move |count| (brokers, count))) {
        let map = seeded(Distribution::round_robin, brokers, 1, partitions, 3);
        let request = scale([brokers], []);
        let halfway = cancelled(&change(&map, &request).0, &[usize::MAX; 25]).applied_to(&map);
        uneven += usize::from(difference(&leaders(&halfway, None)) > 1);
        let (rest, after) = change(&halfway, &request);
        assert!(
            rest.warnings.is_empty() && difference(&leaders(&after, None)) <= 1,
            "{brokers}, {partitions}"
        );
    }
    assert!(uneven > 0, "no cancellation left the leaders uneven");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn spread_is_even_in_replicas_leaders_and_heirs(n in 1u64..=16, partitions in 1u32..=200, rf in 1u32..=16) {
        let map = seeded(Distribution::spread, n, 0, partitions, rf.min(n as u32));
        map.check().unwrap();
        prop_assert!(difference(&loads(&map)) <= 1, "{:?}", loads(&map));
        prop_assert!(difference(&leaders(&map, None)) <= 1);
        prop_assert!(worst_inheritance(&map) <= 1);
        prop_assert!(change(&map, &even_out()).0.is_empty());
    }

    #[test]
    fn growing_evens_out_with_the_fewest_copies(map in clusters(), added in 1u64..=3) {
        let first = map.members().count() as u64;
        let request = scale(first..first + added, []);
        let (plan, after) = change(&map, &request);
        assert_sound(&map, &plan, &all_up(&map));
        let mut before = loads(&map);
        before.resize((first + added) as usize, 0);
        prop_assert_eq!(partition_copies(&plan), fewest_copies(&before));
        prop_assert!(difference(&loads(&after)) <= 1 && difference(&leaders(&after, None)) <= 1);
        prop_assert_eq!(change(&after, &request).0.copies, 0);
        prop_assert_eq!(change(&map, &request).0, plan);
    }

    #[test]
    fn shrinking_copies_only_what_the_leaver_held(map in clusters(), leaver in 0u64..7) {
        let brokers = map.members().count() as u64;
        if brokers > u64::from(map.head.replication_factor) {
            let (plan, _) = change(&map, &scale([], [leaver % brokers]));
            assert_sound(&map, &plan, &all_up(&map));
            prop_assert_eq!(partition_copies(&plan), loads(&map)[(leaver % brokers) as usize]);
        }
    }

    #[test]
    fn a_new_replication_factor_only_adds_or_only_removes(map in clusters(), new in 1u32..=5) {
        let (old, new) = (map.head.replication_factor, new.min(map.members().count() as u32));
        let (plan, after) = change(&map, &factor(new));
        assert_sound(&map, &plan, &all_up(&map));
        prop_assert_eq!(plan.copies as u32, new.saturating_sub(old) * map.partitions_count());
        prop_assert!(difference(&loads(&after)) <= difference(&loads(&map)).max(1), "{:?}", loads(&after));
    }

    #[test]
    fn a_growth_that_was_cancelled_halfway_resumes_without_waste(
        map in clusters(),
        swaps_done in prop::collection::vec(0usize..=3, 25),
    ) {
        let first = map.members().count() as u64;
        let request = scale(first..first + 3, []);
        let (whole, _) = change(&map, &request);
        let half = cancelled(&whole, &swaps_done);
        let halfway = half.applied_to(&map);
        let (rest, after) = change(&halfway, &request);
        assert_sound(&halfway, &rest, &all_up(&map));
        prop_assert!(partition_copies(&half) + partition_copies(&rest) <= partition_copies(&whole));
        prop_assert!(difference(&loads(&after)) <= 1 && difference(&leaders(&after, None)) <= 1);
    }

    #[test]
    fn evening_out_spreads_every_partition_over_the_zones(map in clusters(), zones in "[abc]{10}") {
        let map = zoned(map, &zones);
        let (_, after) = change(&map, &even_out());
        for group in 1..after.groups.len() {
            let nodes = holders(&after, group);
            let zone = |node: u64| zones.as_bytes()[node as usize];
            let crowd = |node: u64| nodes.iter().filter(|other| zone(**other) == zone(node)).count();
            let fullest = nodes.iter().map(|node| crowd(*node)).max().unwrap();
            let mut others = after.members().map(|(node, _)| node.0).filter(|node| !nodes.contains(node));
            prop_assert!(others.all(|node| crowd(node) + 2 > fullest), "{:?}", nodes);
        }
    }

    #[test]
    fn any_request_in_any_state_is_refused_or_sound(
        map in clusters(),
        zones in "([abc]{10})?",
        add in prop::collection::vec(0u64..8, 0..3),
        remove in prop::collection::vec(0u64..6, 0..3),
        replication_factor in prop::option::of(1u32..5),
        dead in prop::collection::vec(0u64..10, 0..2),
        free in prop::collection::vec(0u64..400, 10),
    ) {
        let map = zoned(map, &zones);
        let mut facts = down(&map, &dead);
        facts.group_bytes = map.groups().map(|(id, _)| (id, u64::from(id.0))).collect();
        facts.brokers.values_mut().zip(free).for_each(|(broker, free)| broker.free_bytes = Some(free));
        let even_out = add.is_empty() && remove.is_empty();
        let request = ChangeRequest { add, remove, replication_factor, even_out, ..ChangeRequest::default() };
        match plan(&map, &request, &facts) {
            Ok(plan) => assert_sound(&map, &plan, &facts),
            Err(refusal) => prop_assert!(refusal.message.contains("; "), "{}", refusal),
        }
    }
}
