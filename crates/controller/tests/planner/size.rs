//! Ten thousand partitions.

use std::time::Instant;

use evenkeel_cluster::{Load, REPLICATION_LAG_BYTES_MAX};
use evenkeel_gateway_controller::planner::{ClusterView, PlanRequest, Policy, plan};
use evenkeel_protocol::NodeId;
use rand::rngs::StdRng;
use rand::seq::{IteratorRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

use crate::world::{carry_out, check, partition, replica, round_robin};

/// Replicas all over the place, with leaders mostly on half of the brokers.
fn scattered(brokers: u64, partitions: u32) -> ClusterView {
    let mut random = StdRng::seed_from_u64(7);
    let mut cluster = round_robin(brokers, partitions, 3, 0);
    for state in &mut cluster.partitions {
        let mut nodes: Vec<u64> = (0..brokers).sample(&mut random, 3);
        nodes.sort_unstable();
        let leader = nodes[0];
        nodes.shuffle(&mut random);
        let replicas = nodes.into_iter().zip(1..).map(|(node, priority)| replica(node, priority)).collect();
        *state = partition(state.id.0, leader, random.random_range(0..2000), replicas);
        state.load = Load::per_second(state.records, 0, 0);
    }
    cluster
}

#[test]
fn ten_thousand_partitions_on_fifty_brokers_plan_under_every_policy() {
    let returned = {
        let mut cluster = round_robin(50, 10_000, 3, 1000);
        for partition in cluster.partitions.iter_mut().filter(|p| p.leader == Some(NodeId(7))) {
            partition.leader = partition.replicas.iter().find(|r| r.priority.0 == 2).map(|r| r.node);
            partition.load = Load::per_second(10, 0, 0);
        }
        cluster
    };
    for (name, cluster) in [("one returned", returned), ("scattered", scattered(50, 10_000))] {
        for policy in [Policy::Primary, Policy::EvenCount, Policy::Records, Policy::Load] {
            let request = PlanRequest { policy, ..PlanRequest::default() };
            let started = Instant::now();
            let plan = plan(&cluster, &request);
            println!("{name}, {policy:?}: {} moves in {:?}", plan.transfers.len(), started.elapsed());
            assert!(!plan.is_empty());
            let leaders: Vec<u32> = plan.brokers.iter().map(|broker| broker.leaders_after).collect();
            if policy == Policy::EvenCount {
                assert_eq!((leaders.iter().min(), leaders.iter().max()), (Some(&200), Some(&200)));
            }
        }
    }
}

#[test]
fn a_large_plan_keeps_the_guarantees() {
    let cluster = scattered(20, 600);
    for policy in [Policy::Primary, Policy::EvenCount, Policy::Records, Policy::Load] {
        let request = PlanRequest { policy, leaders_per_broker_max: Some(40), ..PlanRequest::default() };
        let first = plan(&cluster, &request);
        check(&cluster, &first, REPLICATION_LAG_BYTES_MAX);
        assert!(first.brokers.iter().all(|broker| broker.leaders_after <= 40));
        let mut after = cluster.clone();
        carry_out(&mut after, &first.transfers);
        assert!(plan(&after, &request).is_empty());
    }
}
