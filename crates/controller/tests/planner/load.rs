//! The policy `load` against brute force.

use evenkeel_cluster::{Load, REPLICATION_LAG_BYTES_MAX};
use evenkeel_gateway_controller::planner::{ClusterView, Plan, PlanRequest, Policy, plan};
use evenkeel_protocol::NodeId;
use proptest::prelude::*;

use crate::world::{carry_out, check, round_robin};

fn by_load(cluster: &ClusterView) -> Plan {
    plan(cluster, &PlanRequest { policy: Policy::Load, ..PlanRequest::default() })
}

fn peak(plan: &Plan) -> u64 {
    plan.brokers.iter().map(|broker| broker.load_after.work()).max().unwrap()
}

/// Partitions with these rates on a ring, each led by broker 0 if that has a replica.
fn piled_up(brokers: u64, reads: &[u64]) -> ClusterView {
    let mut cluster = round_robin(brokers, reads.len() as u32, 3, 0);
    for (partition, reads) in cluster.partitions.iter_mut().zip(reads) {
        partition.load = Load::per_second(*reads, 0, 0);
        partition.leader = partition.replicas.iter().map(|replica| replica.node).min();
    }
    cluster
}

/// At index n: the lowest peak of all assignments with n moves.
fn brute_force(cluster: &ClusterView) -> Vec<u64> {
    fn place(cluster: &ClusterView, next: usize, moves: usize, work: &mut [u64], lowest: &mut [u64]) {
        let Some(partition) = cluster.partitions.get(next) else {
            lowest[moves] = lowest[moves].min(*work.iter().max().unwrap());
            return;
        };
        let weight = partition.load.work();
        for replica in &partition.replicas {
            work[replica.node.0 as usize] += weight;
            place(
                cluster,
                next + 1,
                moves + usize::from(partition.leader != Some(replica.node)),
                work,
                lowest,
            );
            work[replica.node.0 as usize] -= weight;
        }
    }
    let mut lowest = vec![u64::MAX; cluster.partitions.len() + 1];
    place(cluster, 0, 0, &mut vec![0; cluster.brokers.len()], &mut lowest);
    lowest
}

fn zipf(partitions: usize, exponent: f64) -> Vec<u64> {
    (1..=partitions).map(|rank| (100_000.0 / (rank as f64).powf(exponent)) as u64).collect()
}

fn rates() -> impl Strategy<Value = Vec<u64>> {
    let zipf = (2_usize..9, 0.0..2.0).prop_map(|(partitions, exponent)| zipf(partitions, exponent));
    prop_oneof![zipf.prop_shuffle(), proptest::collection::vec(200_u64..5000, 2..9)]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn one_run_comes_within_a_tenth_of_the_best_and_a_second_moves_nothing(brokers in 3_u64..6, reads in rates()) {
        let mut cluster = piled_up(brokers, &reads);
        let (first, lowest) = (by_load(&cluster), brute_force(&cluster));
        check(&cluster, &first, REPLICATION_LAG_BYTES_MAX);
        let best = *lowest.iter().min().unwrap();
        prop_assert!(peak(&first) * 100 <= best * 110, "{} where {best} is possible", peak(&first));
        // With a note, the busiest broker was set aside, and further moves may have served the others.
        let could_do_with_fewer = lowest[..first.transfers.len()].iter().any(|lowest| *lowest <= peak(&first));
        prop_assert!(first.note.is_some() || !could_do_with_fewer, "{:?}", first.transfers);
        carry_out(&mut cluster, &first.transfers);
        prop_assert_eq!(by_load(&cluster).transfers, Vec::new());
    }
}

#[test]
fn a_plan_of_several_steps_has_the_fewest_moves() {
    // The planner's two steps make four moves, where three reach the same peak.
    let first = by_load(&piled_up(3, &[4448, 3628, 632, 3948, 1618, 420]));
    assert_eq!((first.transfers.len(), peak(&first)), (3, 5_246_000));
}

#[test]
fn many_partitions_on_one_broker_come_within_a_tenth_of_the_lower_bound() {
    for (partitions, exponent) in [(12, 0.5), (12, 1.0), (24, 0.0), (100, 1.0), (100, 2.0), (1000, 0.8)] {
        let reads = zipf(partitions, exponent);
        let mut cluster = piled_up(3, &reads);
        assert!(cluster.partitions.iter().all(|partition| partition.leader == Some(NodeId(0))));
        let first = by_load(&cluster);
        let bound = 1000 * reads[0].max(reads.iter().sum::<u64>() / 3);
        println!("{partitions} partitions, exponent {exponent}: {} transfers", first.transfers.len());
        assert!(peak(&first) * 100 <= bound * 110, "{partitions}, {exponent}: {} for {bound}", peak(&first));
        carry_out(&mut cluster, &first.transfers);
        assert!(by_load(&cluster).is_empty(), "{partitions}, {exponent}");
    }
}
