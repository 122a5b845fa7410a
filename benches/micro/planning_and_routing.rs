//! What it costs to plan for ten thousand partitions, and to find a key's leader among them.

// The planner's test world uses the crate's own name, which the workspace renames for dependents.
extern crate evenkeel_controller as evenkeel_gateway_controller;

use std::hint::black_box;

use criterion::{BatchSize, Criterion, criterion_group, criterion_main};
use evenkeel_api::changes::ChangeRequest;
use evenkeel_cluster::map::{BrokerEntry, ClusterMap, GroupEntry, Head, MemberState};
use evenkeel_cluster::placement::{self, Distribution, Facts};
use evenkeel_cluster::topology::{PartitionView, Topology};
use evenkeel_gateway_controller::planner::{PlanRequest, Policy, plan};
use evenkeel_protocol::{Epoch, NodeId, PartitionId, partition_of};

#[path = "../../crates/controller/tests/planner/world.rs"]
#[allow(dead_code, clippy::unwrap_used, reason = "shared with the planner's tests, which use all of it")]
mod world;

const BROKERS: u64 = 50;
const PARTITIONS: u32 = 10_000;

/// One broker has returned and leads nothing.
fn planning(criterion: &mut Criterion) {
    let mut cluster = world::round_robin(BROKERS, PARTITIONS, 3, 1_000);
    for partition in cluster.partitions.iter_mut().filter(|p| p.leader == Some(NodeId(7))) {
        partition.leader = partition.replicas.iter().find(|r| r.priority.0 == 2).map(|r| r.node);
    }
    let mut benchmarks = criterion.benchmark_group("plan_10000_partitions");
    benchmarks.sample_size(20);
    for policy in [Policy::Primary, Policy::EvenCount, Policy::Records] {
        let request = PlanRequest { policy, ..PlanRequest::default() };
        benchmarks.bench_function(format!("{policy:?}"), |bencher| {
            bencher.iter(|| plan(black_box(&cluster), black_box(&request)));
        });
    }
    benchmarks.finish();
}

/// The first `active` of 100 brokers hold the partitions. Their zones repeat `zones`.
fn map_of(active: u64, zones: &[&str]) -> ClusterMap {
    let nodes: Vec<NodeId> = (0..active).map(NodeId).collect();
    let layout = Distribution::round_robin(&nodes, PARTITIONS, 3).expect("there are enough brokers");
    let partitions = layout.partitions().map(|id| GroupEntry::seeded(layout.replicas(id).iter().copied()));
    let system = GroupEntry::seeded(Distribution::system_group(&nodes));
    let broker = |(node, zone): (u64, &&str)| {
        let state = if node < active { MemberState::Active } else { MemberState::Waiting };
        (
            NodeId(node),
            BrokerEntry { uuid: String::new(), address: String::new(), zone: (*zone).into(), state },
        )
    };
    let head = Head {
        version: 1,
        cluster_uuid: None,
        cluster_id: String::new(),
        layout: String::new(),
        replication_factor: 3,
        leader_zones: Vec::new(),
        exporting: None,
        growth: None,
        hand_ranked: None,
    };
    let brokers = (0..100).zip(zones.iter().cycle()).map(broker).collect();
    ClusterMap { head, brokers, groups: std::iter::once(system).chain(partitions).collect() }
}

fn placing(criterion: &mut Criterion) {
    let scale = |add: std::ops::Range<u64>, remove: std::ops::Range<u64>| ChangeRequest {
        add: add.collect(),
        remove: remove.collect(),
        ..ChangeRequest::default()
    };
    let cases = [
        ("add_one", map_of(99, &[""]), scale(99..100, 0..0)),
        ("double", map_of(50, &[""]), scale(50..100, 0..0)),
        ("halve", map_of(100, &[""]), scale(0..0, 50..100)),
        ("spread_over_zones", map_of(99, &["a", "a", "b", "b", "c"]), scale(99..100, 0..0)),
    ];
    let facts = Facts::reachable((0..100).map(NodeId));
    let mut benchmarks = criterion.benchmark_group("place_10000_partitions_on_100_brokers");
    benchmarks.sample_size(10);
    for (name, map, request) in &cases {
        benchmarks.bench_function(*name, |bencher| {
            bencher.iter(|| placement::plan(black_box(map), request, &facts).expect("the request is valid"));
        });
    }
    benchmarks.finish();
}

fn routing(criterion: &mut Criterion) {
    let view = |id: u32| {
        let leader = NodeId(u64::from(id) % BROKERS);
        PartitionView {
            id: PartitionId(id),
            leader: Some(leader),
            epoch: Some(Epoch { term: 1, node: leader }),
            preferred_leader: Some(leader),
            replicas: vec![leader],
            records: 0,
            leader_caught_up: true,
            ..PartitionView::unknown(0)
        }
    };
    let topology = Topology {
        partitions_count: PARTITIONS,
        partitions: (1..=PARTITIONS).map(view).collect(),
        ..Topology::default()
    };
    criterion.bench_function("route_a_key", |bencher| {
        let mut number = 0u64;
        bencher.iter_batched(
            || {
                number += 1;
                format!("customer-{number}").into_bytes()
            },
            |key| {
                let partition = partition_of(black_box(&key), topology.partitions_count);
                topology.partition(partition).and_then(|view| view.leader)
            },
            BatchSize::SmallInput,
        );
    });
}

criterion_group!(benches, planning, placing, routing);
criterion_main!(benches);
