//! Hashes a plan's inputs and decisions, so that a run can be refused if the cluster has changed since the
//! dry run.
//!
//! Included are the request; pause; brokers with health and drain; partitions with leader, term and replicas;
//! for each replica its priority, and whether and why it cannot take over; and every decision with its
//! reason. Left out are how far lag is below or above the threshold, record counts, loads, alternatives and
//! sentences: they change with every write.
//!
//! Noise in the load changes the decisions of the policy `load`, so its plan is confirmed by a request that names
//! each move. Both must have one fingerprint. It therefore covers the moves, but not how they were chosen.

use xxhash_rust::xxh3::Xxh3;

use super::cluster_view::ClusterView;
use super::constraints::{Brokers, Constraints, Obstacle, obstacle};
use super::decisions::{Decision, PartitionDecision};
use super::plan_request::{PlanRequest, Policy};

/// Returns 16 hexadecimal digits. `request` is the caller's, even if an idle cluster was planned by another policy.
pub(super) fn fingerprint(
    cluster: &ClusterView,
    request: &PlanRequest,
    brokers: &Brokers,
    all_constraints: &[Constraints<'_>],
    decisions: &[PartitionDecision],
) -> String {
    let mut hash = Fields(Xxh3::new());
    hash.request(request);
    hash.number(u64::from(cluster.paused));
    hash.count(brokers.len());
    for broker in brokers.iter() {
        hash.number(broker.node.0);
        hash.number(u64::from(broker.healthy) << 1 | u64::from(broker.ineligible.is_some()));
    }
    hash.count(all_constraints.len());
    for (constraints, decision) in all_constraints.iter().zip(decisions) {
        hash.constraints(constraints, brokers, request);
        match (request.policy, &decision.decision) {
            (Policy::Load, Decision::Move { to, .. }) => hash.optional(Some(to.0)),
            (Policy::Load, Decision::Stay | Decision::Skip) => hash.optional(None),
            _ => hash.decision(decision),
        }
    }
    format!("{:016x}", hash.0.digest())
}

/// Every field has a fixed width and every list follows its length, so that no two plans give the same bytes.
struct Fields(Xxh3);

impl Fields {
    fn number(&mut self, number: u64) {
        self.0.update(&number.to_le_bytes());
    }

    fn count(&mut self, count: usize) {
        self.number(count as u64);
    }

    fn optional(&mut self, number: Option<u64>) {
        self.number(u64::from(number.is_some()));
        self.number(number.unwrap_or(0));
    }

    fn request(&mut self, request: &PlanRequest) {
        self.number(match request.policy {
            Policy::Primary => 0,
            Policy::EvenCount => 1,
            Policy::Records => 2,
            Policy::Load => 3,
        });
        self.number(request.replication_lag_bytes_max);
        self.optional(request.leaders_per_broker_max.map(u64::from));
        if request.policy == Policy::Load {
            return;
        }
        self.optional(request.partitions.as_ref().map(|wanted| wanted.len() as u64));
        for partition in request.partitions.iter().flatten() {
            self.number(u64::from(partition.0));
        }
        self.count(request.targets.len());
        for (partition, target) in &request.targets {
            self.number(u64::from(partition.0));
            self.number(target.0);
        }
    }

    fn constraints(&mut self, constraints: &Constraints<'_>, brokers: &Brokers, request: &PlanRequest) {
        let partition = constraints.partition;
        self.number(u64::from(partition.id.0));
        self.optional(partition.leader.map(|node| node.0));
        self.number(partition.term);
        self.number(u64::from(partition.priority_election));
        let mut replicas: Vec<_> = partition.replicas.iter().collect();
        replicas.sort_by_key(|replica| replica.node);
        self.count(replicas.len());
        for replica in replicas {
            self.number(replica.node.0);
            self.number(u64::from(replica.priority.0));
            let leads = partition.leader == Some(replica.node);
            let obstacle = obstacle(replica, brokers, request.replication_lag_bytes_max);
            self.number(match obstacle.filter(|_| !leads) {
                None => 0,
                Some(Obstacle::Unreachable) => 1,
                Some(Obstacle::Ineligible) => 2,
                Some(Obstacle::NotReplicating) => 3,
                Some(Obstacle::Lag) => 4,
            });
        }
    }

    fn decision(&mut self, decision: &PartitionDecision) {
        let (what, leader) = match decision.decision {
            Decision::Stay => (0, decision.desired),
            Decision::Skip => (1, decision.desired),
            // The broker that is asked first may change while the desired one stays the same.
            Decision::Move { to, .. } => (2, Some(to)),
        };
        self.optional(leader.map(|node| node.0));
        self.number(what);
        self.0.update(decision.reason.name().as_bytes());
    }
}
