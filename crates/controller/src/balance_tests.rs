//! Compares "balanced" with a count that does not use the planner, and follows the advice in a model.

use std::time::UNIX_EPOCH;

use evenkeel_api::health::{Assessment, FindingKind};
use evenkeel_cluster::Load;
use evenkeel_cluster::health::{self, Observations, Operations};
use evenkeel_cluster::topology::{BrokerView, PartitionView, ReplicaView};
use evenkeel_protocol::v1::Role;
use proptest::prelude::*;

use super::*;
use crate::planner::{ClusterView, Decision};

const BROKERS: u64 = 4;
const LAG_BYTES_MAX: u64 = 1_000;

#[derive(Clone, Debug)]
struct Partition {
    /// Highest priority first.
    replicas: Vec<u64>,
    leader: u64,
    /// Its records, and its reads per second.
    weight: u64,
}

#[derive(Clone, Debug)]
struct Model {
    policy: Policy,
    priority_election: bool,
    paused: bool,
    partitions: Vec<Partition>,
    down: Option<u64>,
    drained: Option<u64>,
    /// By more than the gateway's limit, but by less than the default.
    lagging: Option<u64>,
    /// Leaders have no connection to it.
    cut_off: Option<u64>,
    full: Option<u64>,
}

fn models() -> impl Strategy<Value = Model> {
    use Policy::{EvenCount, Load, Primary, Records};
    let partition = (Just(Vec::from_iter(0..BROKERS)).prop_shuffle(), 0..3_usize, 0..300_u64);
    let faults = prop::array::uniform5(prop::option::weighted(0.3, 0..BROKERS));
    let policy = prop::sample::select(vec![Primary, EvenCount, Records, Load]);
    (prop::collection::vec(partition, 1..=6), faults, policy, any::<[bool; 3]>()).prop_map(
        |(
            partitions,
            [down, drained, lagging, cut_off, full],
            policy,
            [priority_election, paused, is_idle],
        )| {
            let partition = |(mut replicas, first, weight): (Vec<u64>, usize, u64)| {
                replicas.truncate(3);
                let leader =
                    if Some(replicas[first]) == down { replicas[(first + 1) % 3] } else { replicas[first] };
                Partition { replicas, leader, weight: if is_idle { 0 } else { weight } }
            };
            let partitions = partitions.into_iter().map(partition).collect();
            Model { policy, priority_election, paused, partitions, down, drained, lagging, cut_off, full }
        },
    )
}

impl Model {
    fn preferred(&self, partition: &Partition) -> Option<u64> {
        partition.replicas.iter().copied().find(|node| Some(*node) != self.drained)
    }

    fn replica(&self, node: u64, id: u32, partition: &Partition) -> Option<ReplicaView> {
        let slot = partition.replicas.iter().position(|holder| *holder == node)?;
        let is = |fault: Option<u64>| fault == Some(node) && partition.leader != node;
        let lag = if is(self.lagging) { LAG_BYTES_MAX + 1 } else { 0 };
        let follows = if is(self.down) { Role::Inactive } else { Role::Follower };
        Some(ReplicaView {
            role: if partition.leader == node { Role::Leader } else { follows },
            priority: 3 - slot as u32,
            lag_entries: Some(lag),
            lag_bytes: Some(lag),
            cut_off: is(self.cut_off) && !is(self.down),
            ..ReplicaView::following(id)
        })
    }

    fn topology(&self) -> Topology {
        let broker = |node| {
            let replicas = (1..).zip(&self.partitions).filter_map(|(id, of)| self.replica(node, id, of));
            let mut broker = BrokerView { replicas: replicas.collect(), ..BrokerView::reachable(node) };
            (broker.reachable, broker.drained) = (self.down != Some(node), self.drained == Some(node));
            broker.facts.disk_full = self.full == Some(node);
            broker
        };
        let partition = |(id, of): (u32, &Partition)| PartitionView {
            leader: Some(NodeId(of.leader)),
            preferred_leader: self.preferred(of).map(NodeId),
            replicas: of.replicas.iter().copied().map(NodeId).collect(),
            records: of.weight,
            load: Some(Load::per_second(of.weight, 0, 0)),
            ..PartitionView::unknown(id)
        };
        Topology {
            rules: BalanceRules {
                policy: self.policy,
                load_tolerance_percent: None,
                lag_bytes_max: LAG_BYTES_MAX,
            },
            priority_election: self.priority_election,
            partitions_count: self.partitions.len() as u32,
            brokers: (0..BROKERS).map(broker).collect(),
            partitions: (1..).zip(&self.partitions).map(partition).collect(),
            ..Topology::default()
        }
    }

    fn verdict(&self) -> Assessment {
        let (topology, mut operations) = (self.topology(), Operations::default());
        operations.intent.paused = self.paused;
        health::judge(&topology, &judge(&topology), &operations, &Observations::default(), UNIX_EPOCH)
    }

    /// Tries every assignment of leaders.
    fn has_even_counts(&self) -> bool {
        let may_lead = |node: &&u64| self.drained != Some(**node);
        let mut assignments = vec![Vec::new()];
        for partition in &self.partitions {
            let extended = |leaders: Vec<u64>| {
                partition.replicas.iter().filter(may_lead).map(move |node| [&leaders[..], &[*node]].concat())
            };
            assignments = assignments.into_iter().flat_map(extended).collect();
        }
        let squares = |leaders: &Vec<u64>| -> usize {
            (0..BROKERS).map(|node| leaders.iter().filter(|leader| **leader == node).count().pow(2)).sum()
        };
        let now: Vec<u64> = self.partitions.iter().map(|partition| partition.leader).collect();
        assignments.contains(&now) && assignments.iter().all(|other| squares(other) >= squares(&now))
    }

    /// Does what the advice says before its command, and nothing else.
    fn prepare(&mut self, advice: &str) {
        let names = |step: &str, node: &mut u64| {
            let Some((_, rest)) = advice.split_once(step) else { return false };
            let list = rest.strip_prefix('s').unwrap_or(rest);
            list.chars()
                .take_while(|next| !next.is_alphabetic())
                .any(|digit| digit.to_string() == node.to_string())
        };
        // An operator waits for a broker that was started, or has space again.
        let steps = ["start broker", "free space on broker", "wait until broker"];
        self.lagging.take_if(|node| steps.iter().any(|step| names(step, node)));
        self.cut_off.take_if(|node| steps.iter().any(|step| names(step, node)));
        self.full.take_if(|node| steps[..2].iter().any(|step| names(step, node)));
        self.down.take_if(|node| names(steps[0], node));
        self.paused &= !advice.contains("`evenkeel resume`");
    }

    /// Carries out a run, and returns how many leaders it moved.
    fn rebalance(&mut self, policy: Policy) -> Result<usize, String> {
        let topology = self.topology();
        check_policy(&topology, policy).map_err(|refused| refused.to_string())?;
        let mut view =
            ClusterView { paused: self.paused, ..cluster_view(&topology, &LeaderReports::default()) };
        for replica in view.partitions.iter_mut().flat_map(|partition| &mut partition.replicas) {
            replica.reachable &= Some(replica.node.0) != self.cut_off;
        }
        let planned = plan(
            &view,
            &PlanRequest { policy, replication_lag_bytes_max: LAG_BYTES_MAX, ..Default::default() },
        );
        for (decided, partition) in planned.decisions.iter().zip(&mut self.partitions) {
            match decided.decision {
                Decision::Move { to, .. } if Some(to.0) != self.full => partition.leader = to.0,
                _ if decided.needs_no_move() => {}
                _ => return Err(decided.detail.clone()),
            }
        }
        Ok(planned.transfers.len())
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_000))]

    #[test]
    fn balanced_agrees_with_a_count_of_the_leaders(model in models(), by_count: bool) {
        let model = Model { policy: if by_count { Policy::EvenCount } else { Policy::Primary }, ..model };
        let is_balanced = if by_count || !model.priority_election {
            model.has_even_counts()
        } else {
            model.partitions.iter().all(|partition| model.preferred(partition) == Some(partition.leader))
        };
        let found = model.verdict();
        prop_assert_eq!((found.balanced, found.verdict.contains("balanced")), (is_balanced, is_balanced));
        prop_assert_eq!(health::severity(&found) == 2, found.healthy && !is_balanced);
        prop_assert!(found.healthy || !found.verdict.starts_with("balanced"), "{}", found.verdict);
    }

    #[test]
    fn an_advised_rebalance_succeeds_and_balances_the_cluster(mut model in models()) {
        let found = model.verdict();
        match found.warnings.iter().find(|warning| warning.kind == FindingKind::Unbalanced) {
            None => {
                let policy = found.policy.and_then(|policy| policy.known()).unwrap();
                // No run is advised. One that comes anyway may report a replica that is not ready.
                (model.paused, model.lagging, model.cut_off) = (false, None, None);
                prop_assert_eq!((found.balanced, model.rebalance(policy)), (true, Ok(0)));
            }
            Some(warning) => {
                let (_, flags) = warning.fix.split_once("run `evenkeel rebalance").unwrap();
                let name = flags.trim_end_matches('`').strip_prefix(" --policy ").unwrap_or("primary");
                model.prepare(&warning.fix);
                let moved = model.rebalance(serde_json::from_value(name.into()).unwrap());
                prop_assert_eq!((moved, model.verdict().balanced), (Ok(found.misplaced), true), "{}", warning.fix);
            }
        }
    }
}
