use proptest::prelude::*;

use super::*;

fn nodes(n: u64) -> Vec<NodeId> {
    (0..n).map(NodeId).collect()
}

fn table(distribution: &Distribution) -> String {
    let line = |p: PartitionId| {
        let replicas = distribution.replicas(p).iter();
        let replicas: Vec<String> = replicas.map(|r| format!("{}:{}", r.node, r.priority)).collect();
        format!("p{p} {}", replicas.join(" "))
    };
    distribution.partitions().map(line).collect::<Vec<_>>().join("\n")
}

fn round_robin(n: u64, partitions: u32, replication_factor: u32) -> Distribution {
    Distribution::round_robin(&nodes(n), partitions, replication_factor).unwrap()
}

#[test]
fn the_system_group_has_an_odd_number_of_voters_up_to_five() {
    let counts: Vec<usize> = (1..=7).map(|n| Distribution::system_group(&nodes(n)).len()).collect();
    assert_eq!(counts, [1, 1, 3, 3, 5, 5, 5]);
    let first = Distribution::system_group(&nodes(3))[0];
    assert_eq!((first.node, first.priority), (NodeId(0), Priority(3)));
}

#[test]
fn three_brokers_three_replicas_match_the_agreed_table() {
    let golden = "p1 0:3 1:2 2:1\np2 1:3 2:2 0:1\np3 2:3 0:2 1:1\np4 0:3 2:2 1:1\np5 1:3 0:2 2:1\n\
                  p6 2:3 1:2 0:1\np7 0:3 1:2 2:1";
    assert_eq!(table(&round_robin(3, 7, 3)), golden);
}

#[test]
fn five_brokers_three_replicas_match_the_agreed_table() {
    let golden = "p1 0:3 1:2 2:1\np2 1:3 2:2 3:1\np3 2:3 3:2 4:1\np4 3:3 4:2 0:1\np5 4:3 0:2 1:1\n\
                  p6 0:3 2:2 1:1\np7 1:3 3:2 2:1\np8 2:3 4:2 3:1\np9 3:3 0:2 4:1\np10 4:3 1:2 0:1\n\
                  p11 0:3 1:2 2:1";
    assert_eq!(table(&round_robin(5, 11, 3)), golden);
}

#[test]
fn with_four_replicas_each_follower_comes_first_in_turn() {
    let golden = "p1 0:4 1:3 2:2 3:1\np2 1:4 2:3 3:2 0:1\np3 2:4 3:3 0:2 1:1\np4 3:4 0:3 1:2 2:1\n\
                  p5 0:4 3:3 2:2 1:1\np6 1:4 0:3 3:2 2:1\np7 2:4 1:3 0:2 3:1\np8 3:4 2:3 1:2 0:1\n\
                  p9 0:4 2:3 3:2 1:1\np10 1:4 3:3 0:2 2:1\np11 2:4 0:3 1:2 3:1\np12 3:4 1:3 2:2 0:1\n\
                  p13 0:4 1:3 2:2 3:1";
    assert_eq!(table(&round_robin(4, 13, 4)), golden);
}

#[test]
fn one_or_two_replicas_need_no_rotation() {
    assert_eq!(table(&round_robin(3, 4, 2)), "p1 0:2 1:1\np2 1:2 2:1\np3 2:2 0:1\np4 0:2 1:1");
    assert_eq!(table(&round_robin(2, 3, 1)), "p1 0:1\np2 1:1\np3 0:1");
}

#[test]
fn the_order_in_which_brokers_are_listed_does_not_matter() {
    let mixed = Distribution::round_robin(&[NodeId(2), NodeId(0), NodeId(1)], 7, 3).unwrap();
    assert_eq!(mixed, round_robin(3, 7, 3));
}

#[test]
fn a_partition_that_is_not_there_has_no_replicas() {
    let d = round_robin(5, 5, 3);
    for outside in [0, 6] {
        assert!(d.replicas(PartitionId(outside)).is_empty());
    }
}

/// Partition and its nodes with their priorities.
type Entries<'a> = &'a [(u32, &'a [(u64, Option<u32>)])];

fn fixed(entries: Entries<'_>) -> Vec<FixedPartition> {
    let entry = |(p, nodes): &(u32, &[(u64, Option<u32>)])| FixedPartition {
        partition: PartitionId(*p),
        nodes: nodes.iter().map(|(n, priority)| (NodeId(*n), priority.map(Priority))).collect(),
    };
    entries.iter().map(entry).collect()
}

#[test]
fn a_fixed_distribution_keeps_sparse_priorities_and_ranks_by_them() {
    let entries = fixed(&[(1, &[(0, Some(1)), (1, Some(100)), (2, Some(7))])]);
    let d = Distribution::fixed(&nodes(3), 1, 3, &entries, true).unwrap();
    assert_eq!(table(&d), "p1 1:100 2:7 0:1");
}

#[test]
fn without_priorities_all_have_the_same_and_the_list_order_ranks() {
    let entries = fixed(&[(1, &[(2, None), (0, None), (1, None)])]);
    let d = Distribution::fixed(&nodes(3), 1, 3, &entries, true).unwrap();
    assert_eq!(table(&d), "p1 2:1 0:1 1:1");
}

#[test]
fn equal_priorities_are_allowed_only_when_priorities_do_not_decide() {
    let entries = fixed(&[(1, &[(0, Some(3)), (2, Some(3)), (1, Some(1))])]);
    let refused = Distribution::fixed(&nodes(3), 1, 3, &entries, true).unwrap_err();
    assert_eq!(
        refused.to_string(),
        "partition 1: priority 3 given to both broker 0 and broker 2; make them different in \
         [[partitioning.fixed]]"
    );
    let allowed = Distribution::fixed(&nodes(3), 1, 3, &entries, false).unwrap();
    assert_eq!(table(&allowed), "p1 0:3 2:3 1:1");
}

#[test]
fn faulty_fixed_distributions_are_refused_with_place_value_and_remedy() {
    let good: &[(u64, Option<u32>)] = &[(0, Some(2)), (1, Some(1))];
    let cases: [(Entries<'_>, &str); 8] = [
        (&[(1, good)], "partitioning.fixed: partition 2 has no entry; add"),
        (&[(1, good), (1, good)], "partition_id = 1 appears twice; remove"),
        (&[(1, good), (3, good)], "partition_id = 3 is outside 1..=2; correct"),
        (&[(1, &[(0, Some(2)), (0, Some(1))])], "partition 1: node 0 is listed twice; list"),
        (&[(1, &[(0, Some(2)), (7, Some(1))])], "partition 1: node 7 is not in the cluster of 3"),
        (&[(1, &[(0, Some(2))])], "partition 1: 1 broker(s) given, but cluster.replication_factor = 2;"),
        (&[(1, &[(0, Some(2)), (1, None)])], "partition 1: node 1 has no priority while others have"),
        (&[(1, &[(0, Some(0)), (1, Some(1))])], "partition 1: node 0 has priority 0; give it 1 or more"),
    ];
    for (entries, message) in cases {
        let refused = Distribution::fixed(&nodes(3), 2, 2, &fixed(entries), true).unwrap_err().to_string();
        assert!(refused.contains(message), "{refused}");
        assert!(!refused.contains('\n') && !refused.contains("  "), "{refused:?}");
    }
}

#[test]
fn more_replicas_than_brokers_are_refused() {
    let refused = Distribution::round_robin(&nodes(2), 4, 3).unwrap_err().to_string();
    assert!(refused.contains("the cluster has only 2 broker(s); set at most 2"), "{refused}");
}

/// How many partitions each broker leads when each goes to its highest-ranked replica on a live broker.
fn leaderships(d: &Distribution, n: u64, dead: Option<NodeId>) -> Vec<usize> {
    let mut counts = vec![0; n as usize];
    for p in d.partitions() {
        if let Some(leader) = d.replicas(p).iter().find(|r| Some(r.node) != dead) {
            counts[leader.node.0 as usize] += 1;
        }
    }
    counts
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn every_partition_has_distinct_brokers_with_priorities_rf_down_to_1(
        n in 1u64..=16, partitions in 1u32..=200, rf in 1u32..=16,
    ) {
        let rf = rf.min(n as u32);
        let d = round_robin(n, partitions, rf);
        for p in d.partitions() {
            let replicas = d.replicas(p);
            let distinct: BTreeSet<_> = replicas.iter().map(|r| r.node).collect();
            prop_assert_eq!(distinct.len(), rf as usize);
            prop_assert!(replicas.iter().map(|r| r.priority.0).eq((1..=rf).rev()));
        }
    }

    #[test]
    fn leaders_differ_by_at_most_one_between_brokers(
        n in 1u64..=16, partitions in 1u32..=200, rf in 1u32..=16,
    ) {
        let counts = leaderships(&round_robin(n, partitions, rf.min(n as u32)), n, None);
        prop_assert!(counts.iter().max().unwrap() - counts.iter().min().unwrap() <= 1, "{:?}", counts);
    }

    /// What a dead broker led can only go to brokers that share those partitions with it: its RF−1
    /// successors in the ring. As even as replicas allow means: among those, the numbers inherited differ
    /// by at most one, and nobody else's leaderships change.
    #[test]
    fn a_dead_brokers_leaderships_spread_evenly_over_those_that_hold_replicas(
        n in 2u64..=16, partitions in 1u32..=200, rf in 2u32..=16, dead in 0u64..16,
    ) {
        let (rf, dead) = (rf.min(n as u32), dead % n);
        let d = round_robin(n, partitions, rf);
        let before = leaderships(&d, n, None);
        let after = leaderships(&d, n, Some(NodeId(dead)));
        let inherited = |broker: u64| after[broker as usize] - before[broker as usize];
        let inherited_counts: Vec<usize> = (1..u64::from(rf)).map(|j| inherited((dead + j) % n)).collect();
        prop_assert!(inherited_counts.iter().max().unwrap() - inherited_counts.iter().min().unwrap() <= 1, "{:?}", inherited_counts);
        prop_assert_eq!(inherited_counts.iter().sum::<usize>(), before[dead as usize]);
        for other in u64::from(rf)..n {
            prop_assert_eq!(inherited((dead + other) % n), 0);
        }
    }

    #[test]
    fn up_to_three_replicas_the_others_alternate_between_ring_order_and_its_reverse(
        n in 1u64..=16, partitions in 1u32..=200, rf in 1u32..=3,
    ) {
        let rf = rf.min(n as u32);
        let d = round_robin(n, partitions, rf);
        for p in d.partitions() {
            let index = u64::from(p.0 - 1);
            for j in 1..u64::from(rf) {
                let node = NodeId((index + j) % n);
                let expected = if (index / n).is_multiple_of(2) { u64::from(rf) - j } else { j };
                let replica = Member { node, priority: Priority(expected as u32) };
                prop_assert!(d.replicas(p).contains(&replica));
            }
        }
    }
}
