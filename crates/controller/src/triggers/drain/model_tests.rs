//! Goes through every combination of down, drained and slow on three brokers, with the real controller and verdict.

use std::time::UNIX_EPOCH;

use evenkeel_api::Open;
use evenkeel_api::health::Assessment;
use evenkeel_cluster::health::{self, Observations, Operations};
use tokio::time::sleep;

use super::*;
use crate::balance::judge;
use crate::fake_cluster::{FakeCluster, Gateway, TICK, seed};
use crate::planner::Policy;

const NODES: [u64; 3] = [0, 1, 2];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Condition {
    Healthy,
    Slow,
    /// Nobody knows whether its disk is slow.
    Down,
}

/// The brokers' conditions, and whether each is drained.
#[derive(Clone, Copy, Debug)]
struct State {
    conditions: [Condition; 3],
    drained: [bool; 3],
}

impl State {
    /// Not those in which all brokers are drained. The test shows that no command leads there.
    fn all() -> impl Iterator<Item = Self> {
        use Condition::{Down, Healthy, Slow};
        let conditions =
            (0..27).map(|n: usize| [n % 3, n / 3 % 3, n / 9].map(|at| [Healthy, Slow, Down][at]));
        conditions.flat_map(|conditions| {
            (0..7)
                .map(move |bits: u64| Self { conditions, drained: NODES.map(|node| (bits >> node) & 1 == 1) })
        })
    }

    fn is_up(self, node: u64) -> bool {
        self.conditions[node as usize] != Condition::Down
    }

    fn is_drained(self, node: u64) -> bool {
        self.drained[node as usize]
    }

    fn may_lead(self, node: u64) -> bool {
        self.conditions[node as usize] == Condition::Healthy && !self.is_drained(node)
    }

    fn has_quorum(self) -> bool {
        NODES.into_iter().filter(|node| self.is_up(*node)).count() >= 2
    }
}

/// The replicas of a partition in the seed, highest priority first.
fn by_priority(partition: usize) -> [u64; 3] {
    NODES.map(|at| (partition as u64 - 1 + at) % 3)
}

struct Model {
    cluster: FakeCluster,
    gateway: Gateway,
    policy: Policy,
}

impl Model {
    async fn start(policy: Policy) -> Self {
        let cluster = FakeCluster::start(seed(3, 3, 3));
        cluster.world().rules.policy = policy;
        let gateway = cluster.gateway();
        cluster.until("a map", |world| world.map.is_some()).await;
        Self { cluster, gateway, policy }
    }

    fn drains(&self) -> &Drains {
        &self.gateway.controller.drains
    }

    /// Also puts the leaders where the brokers would by themselves.
    async fn enter(&self, state: State) {
        let drained = || NODES.into_iter().filter(|node| state.is_drained(*node)).map(NodeId);
        let list =
            DrainedBrokers(drained().map(|node| (node, DrainedSince { since: String::new() })).collect());
        self.drains()
            .store
            .change(DRAINED_KEY, |_: Option<&DrainedBrokers>| Some(list.clone()))
            .await
            .unwrap();
        {
            let mut world = self.cluster.world();
            world.drained = drained().collect();
            for (node, condition) in NODES.into_iter().zip(state.conditions) {
                let broker = world.broker(node);
                (broker.is_up, broker.has_slow_disk) = (state.is_up(node), condition == Condition::Slow);
            }
            for (partition, group) in world.groups.iter_mut().enumerate().skip(1) {
                let rank = |node: &u64| (!state.is_up(*node), !state.may_lead(*node));
                let leader = by_priority(partition).into_iter().min_by_key(rank).unwrap();
                group.elect(NodeId(leader));
            }
        }
        sleep(3 * TICK).await;
    }

    fn leaders(&self) -> Vec<Option<u64>> {
        let topology = self.cluster.world().topology();
        topology.partitions.iter().map(|partition| partition.leader.map(|node| node.0)).collect()
    }

    /// What a command could have changed.
    async fn traces(&self) -> (DrainedBrokers, Vec<Option<u64>>, u64) {
        let drained = self.drains().drained_brokers().await.unwrap();
        let writes = self.cluster.world().writes;
        (drained, self.leaders(), writes)
    }

    /// The verdict, after comparing it with a count in which only the drains matter.
    fn verdict(&self, state: State) -> Assessment {
        let topology = self.cluster.world().topology();
        let (operations, observations) = (Operations::default(), Observations::default());
        let found = health::judge(&topology, &judge(&topology), &operations, &observations, UNIX_EPOCH);

        let leaders = self.leaders();
        let is_balanced = if self.policy == Policy::Primary {
            let preferred =
                |partition| by_priority(partition).into_iter().find(|node| !state.is_drained(*node));
            (1..=3).map(preferred).eq(leaders.iter().copied())
        } else {
            let sharing = NODES.into_iter().filter(|node| !state.is_drained(*node));
            let counts: Vec<usize> =
                sharing.map(|node| leaders.iter().filter(|leader| **leader == Some(node)).count()).collect();
            counts.iter().sum::<usize>() == 3
                && counts.iter().max().unwrap() - counts.iter().min().unwrap() <= 1
        };
        assert_eq!(found.balanced, is_balanced, "{state:?} {leaders:?}: {}", found.verdict);
        assert_eq!(found.verdict.contains("balanced"), is_balanced, "{state:?}: {}", found.verdict);
        assert_eq!(found.policy, Some(self.policy.into()), "{state:?}");
        self.assert_names_no_other_policy(&format!("{} {:?}", found.verdict, found.warnings));
        found
    }

    fn assert_names_no_other_policy(&self, text: &str) {
        let named = format!("policy {}", Open::from(self.policy));
        assert!(!text.replace(&named, "").contains("policy"), "{text}");
    }

    async fn finish(&self, run: Option<u64>) {
        if let Some(id) = run {
            let run = self.gateway.controller.rebalancer.wait_for_end(id).await.unwrap().unwrap();
            assert_eq!(run.head.settings.policy, self.policy);
        }
    }

    /// A drain is accepted if another broker can lead, and then leaves its broker nothing. Otherwise it changes nothing.
    async fn check_drain(&self, state: State, node: u64) {
        self.enter(state).await;
        let has_successor = NODES.into_iter().any(|other| other != node && state.may_lead(other));
        let before = self.traces().await;
        match self.drains().drain(NodeId(node)).await {
            Ok(run) => {
                self.finish(run).await;
                assert!(has_successor, "{state:?}: broker {node} was drained");
                assert!(self.traces().await.0.contains(NodeId(node)));
                assert!(!self.leaders().contains(&Some(node)), "{state:?}: broker {node} still leads");
            }
            Err(refusal) => {
                assert!(!has_successor, "{state:?}: {refusal}");
                assert_eq!(self.traces().await, before, "{state:?}: {refusal}");
                let text = refusal.to_string();
                self.assert_names_no_other_policy(&text);
                let mended = follow(state, &text);
                assert!(
                    NODES.into_iter().any(|other| other != node && mended.may_lead(other)),
                    "{state:?}: {text}"
                );
            }
        }
    }

    /// Following the advice balances the cluster. A rebalance is advised only if it then does.
    async fn check_advice(&self, mut state: State) {
        self.enter(state).await;
        for _ in 0..3 {
            let found = self.verdict(state);
            if found.balanced {
                return;
            }
            // Leaving the drains as they are.
            let advice = found.verdict.split("drained: ").next().unwrap();
            state = follow(state, advice);
            for node in NODES {
                let mut world = self.cluster.world();
                let broker = world.broker(node);
                broker.is_up = state.is_up(node);
                broker.has_slow_disk = state.conditions[node as usize] == Condition::Slow;
            }
            sleep(3 * TICK).await;
            if advice.contains("`evenkeel rebalance") {
                assert!(!advice.contains("slow disk"), "{advice}");
                let rebalancer = &self.gateway.controller.rebalancer;
                let request = RebalanceRequest::from(rebalancer.defaults());
                let mut started = rebalancer.start(&request).await;
                // The controller moves leaders off drained brokers by itself.
                if let Err(NotStarted::Active { id }) = started {
                    self.finish(Some(id)).await;
                    started = rebalancer.start(&request).await;
                }
                self.finish(started.unwrap().run()).await;
                assert!(self.verdict(state).balanced, "{state:?} after: {advice}");
                return;
            }
        }
        panic!("{state:?} stays unbalanced: {}", self.verdict(state).verdict);
    }
}

/// The state after the steps that the text names. Each must be possible.
fn follow(mut state: State, text: &str) -> State {
    let named = |step: &str| -> Vec<usize> {
        let rest = text.split_once(step).map_or("", |(_, rest)| rest);
        let list = rest.chars().take_while(|next| next.is_ascii_digit() || ", ".contains(*next));
        list.filter_map(|digit| Some(digit.to_digit(10)? as usize)).collect()
    };
    for (step, condition) in [("start broker ", Condition::Down), ("slow disk of broker ", Condition::Slow)] {
        for node in named(step) {
            assert_eq!(
                std::mem::replace(&mut state.conditions[node], Condition::Healthy),
                condition,
                "{text}"
            );
        }
    }
    for node in named("`evenkeel undrain ") {
        assert!(std::mem::take(&mut state.drained[node]), "{text}");
    }
    state
}

async fn check_every_state(policy: Policy) {
    let model = Model::start(policy).await;
    for state in State::all() {
        model.check_advice(state).await;
        // Without a quorum, the system group refuses every command.
        for node in NODES.into_iter().filter(|node| state.has_quorum() && !state.is_drained(*node)) {
            model.check_drain(state, node).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn commands_and_advice_hold_in_every_state_by_priority() {
    check_every_state(Policy::Primary).await;
}

#[tokio::test(start_paused = true)]
async fn commands_and_advice_hold_in_every_state_by_count() {
    check_every_state(Policy::EvenCount).await;
}
