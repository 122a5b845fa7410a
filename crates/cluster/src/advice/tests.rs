//! Follows the advice in a model of a cluster, from every small state.
//!
//! The model has the brokers' own rules for elections, recovery and `broker rebuild`, written independently of
//! the advice. It panics at a step that a real cluster would refuse or ignore.

use super::*;
use crate::placement::Distribution;
use crate::restart_risk::restart_risk;

/// One round starts brokers, and each further one repairs at least one of six groups' five replicas.
const ROUNDS_MAX: usize = 1 + 6 * 5;

#[derive(Clone, Debug, PartialEq, Eq)]
enum Data {
    Intact,
    /// With the survivors that an operator named.
    Empty(Vec<NodeId>),
    Diverged,
}

#[derive(Clone, Debug)]
struct Group {
    id: PartitionId,
    leader: Option<NodeId>,
    replicas: BTreeMap<NodeId, Data>,
}

#[derive(Clone, Debug)]
struct Model {
    groups: Vec<Group>,
    brokers: Brokers,
}

impl Group {
    fn majority(&self) -> usize {
        self.replicas.len() / 2 + 1
    }

    fn intact(&self, down: &BTreeSet<NodeId>) -> Vec<NodeId> {
        let running = self.replicas.iter().filter(|(node, _)| !down.contains(node));
        running.filter(|(_, data)| **data == Data::Intact).map(|(node, _)| *node).collect()
    }

    fn has_data(&self) -> bool {
        !self.intact(&BTreeSet::new()).is_empty()
    }

    /// Elects a leader if it can, and lets empty replicas recover from it.
    fn settle(&mut self, brokers: &Brokers) {
        loop {
            let (intact, majority, size) = (self.intact(&brokers.down), self.majority(), self.replicas.len());
            let accepts_leader = |(node, data): &(&NodeId, &Data)| match data {
                _ if brokers.down.contains(node) => false,
                Data::Empty(survivors) if survivors.is_empty() => {
                    intact.len() >= majority.min(size - 1).max(1)
                }
                Data::Empty(survivors) => survivors.iter().all(|survivor| intact.contains(survivor)),
                Data::Intact | Data::Diverged => false,
            };
            let recovering: Vec<NodeId> =
                self.replicas.iter().filter(accepts_leader).map(|(node, _)| *node).collect();
            let is_led = intact.len() + recovering.len() >= majority;
            let undrained = intact.iter().find(|node| !brokers.drained.contains(node));
            self.leader = undrained.or(intact.first()).copied().filter(|_| is_led);
            if !is_led || recovering.is_empty() {
                return;
            }
            self.replicas.extend(recovering.into_iter().map(|node| (node, Data::Intact)));
        }
    }

    /// `broker rebuild` on `node`, with the checks of that command.
    fn rebuild(&mut self, node: NodeId, rely_on: &[NodeId], down: &BTreeSet<NodeId>) {
        let intact = self.intact(down);
        assert_ne!(self.replicas[&node], Data::Intact, "an intact replica is discarded");
        if rely_on.is_empty() {
            assert!(
                intact.len() >= self.majority().min(self.replicas.len() - 1),
                "too few others are intact"
            );
        } else {
            assert_eq!(rely_on, self.intact(&BTreeSet::new()), "a survivor is left out");
            let lost = self.replicas.keys().filter(|node| !rely_on.contains(node));
            let voters: Vec<&NodeId> = lost.take(self.majority() - rely_on.len()).collect();
            assert!(
                !voters.is_empty() && (rely_on.len() == 1 || voters.contains(&&node)),
                "the wrong broker"
            );
        }
        self.replicas.insert(node, Data::Empty(rely_on.to_vec()));
    }
}

impl Model {
    fn settle(&mut self) {
        self.groups.iter_mut().for_each(|group| group.settle(&self.brokers));
    }

    fn health(&self) -> Vec<GroupHealth> {
        let of_group = |group: &Group| {
            let lag =
                if group.leader.is_some() { LagVerdict::WithinLimit } else { LagVerdict::NotReplicating };
            let health = |(node, data): (&NodeId, &Data)| match data {
                _ if self.brokers.down.contains(node) => (*node, ReplicaHealth::Unreachable),
                Data::Intact => (*node, ReplicaHealth::Active(lag)),
                Data::Empty(_) => (*node, ReplicaHealth::Inactive),
                Data::Diverged => (*node, ReplicaHealth::Quarantined),
            };
            let replicas = group.replicas.iter().map(health).collect();
            GroupHealth {
                id: group.id,
                leader: group.leader,
                replicas,
                joint: None,
                damaged: BTreeSet::new(),
            }
        };
        self.groups.iter().map(of_group).collect()
    }

    /// Carries out each round of advice, until there is none or only a dead end is left. Returns the last.
    fn follow(&mut self, goal: Goal<'_>) -> Advice {
        for _ in 0..=ROUNDS_MAX {
            let advice = advise(&self.health(), &self.brokers, goal);
            if advice.actions.is_empty() && advice.rebuild.is_none() && !advice.awaits_election {
                return advice;
            }
            for (action, node) in
                advice.actions.iter().flat_map(|(a, nodes)| nodes.iter().map(move |n| (a, n)))
            {
                match action {
                    Action::Start => assert!(self.brokers.down.remove(node), "broker {node} runs: {advice}"),
                    Action::Undrain => assert!(self.brokers.drained.remove(node), "not drained: {advice}"),
                    Action::AwaitCatchUp => {}
                    other => panic!("nothing here calls for {other:?}"),
                }
            }
            if let Some(Rebuild { brokers, partitions, rely_on }) = &advice.rebuild {
                for group in self.groups.iter_mut().filter(|group| partitions.contains(&group.id)) {
                    brokers.iter().for_each(|node| group.rebuild(*node, rely_on, &self.brokers.down));
                }
            }
            self.settle();
        }
        panic!("{goal:?} is not reached: {}\n{self:?}", advise(&self.health(), &self.brokers, goal));
    }
}

/// What may be wrong with one broker.
#[derive(Clone, Copy)]
enum Fault {
    Down,
    Drained,
    Emptied,
    Diverged,
}

/// Calls `check` for 1 to 5 brokers, every replication factor, and every assignment of `states` to the brokers.
/// Returns how many clusters those were.
fn for_every_cluster(states: &[&[Fault]], check: impl Fn(&Model, &[NodeId])) -> usize {
    let mut count = 0;
    for size in 1..=5u32 {
        let nodes: Vec<NodeId> = (0..size.into()).map(NodeId).collect();
        for factor in 1..=size {
            let healthy = healthy(&nodes, factor);
            for number in 0..states.len().pow(size) {
                let mut model = healthy.clone();
                for (digit, node) in (0..).zip(&nodes) {
                    let faults = states[number / states.len().pow(digit) % states.len()];
                    faults.iter().for_each(|fault| inflict(&mut model, *node, *fault));
                }
                check(&model, &nodes);
                count += 1;
            }
        }
    }
    count
}

fn healthy(nodes: &[NodeId], factor: u32) -> Model {
    let layout = Distribution::round_robin(nodes, nodes.len() as u32, factor).unwrap();
    let sets = layout.partitions().map(|id| (id, layout.replicas(id).to_vec()));
    let group = |(id, members): (PartitionId, Vec<crate::Member>)| Group {
        id,
        leader: None,
        replicas: members.iter().map(|member| (member.node, Data::Intact)).collect(),
    };
    let groups =
        [(SYSTEM_GROUP, Distribution::system_group(nodes))].into_iter().chain(sets).map(group).collect();
    Model { groups, brokers: Brokers::default() }
}

fn inflict(model: &mut Model, node: NodeId, fault: Fault) {
    let data = match fault {
        Fault::Down => return model.brokers.down.extend([node]),
        Fault::Drained => return model.brokers.drained.extend([node]),
        Fault::Emptied => Data::Empty(Vec::new()),
        Fault::Diverged => Data::Diverged,
    };
    for replica in model.groups.iter_mut().filter_map(|group| group.replicas.get_mut(&node)) {
        *replica = data.clone();
    }
}

fn settled(model: &Model) -> Model {
    let mut model = model.clone();
    model.settle();
    model
}

const EVERY_STATE: &[&[Fault]] = {
    use Fault::{Diverged, Down, Drained, Emptied};
    &[&[], &[Down], &[Drained], &[Emptied], &[Diverged], &[Down, Emptied], &[Down, Drained]]
};
const WITHOUT_DIVERGENCE: &[&[Fault]] = &[&[], &[Fault::Down], &[Fault::Drained], &[Fault::Emptied]];

#[test]
fn following_advice_reaches_health_unless_all_data_is_lost() {
    let clusters = for_every_cluster(EVERY_STATE, |start, _| {
        let mut model = settled(start);
        let last = model.follow(Goal::Health);
        assert_eq!(model.brokers.down, BTreeSet::new());
        for (group, at_start) in model.groups.iter().zip(&start.groups) {
            let is_healthy =
                group.leader.is_some() && group.replicas.values().all(|data| *data == Data::Intact);
            assert_eq!(is_healthy, at_start.has_data(), "{start:?}");
            assert_eq!(last.lost.contains(&group.id), !at_start.has_data(), "{start:?}");
        }
    });
    assert_eq!(clusters, (1..=5).map(|size| size * 7usize.pow(size as u32)).sum::<usize>());
}

#[test]
fn following_advice_gives_every_group_a_leader() {
    for_every_cluster(WITHOUT_DIVERGENCE, |start, nodes| {
        for goal in nodes.iter().map(|node| Goal::Rebuild(*node)).chain([Goal::Leader]) {
            let mut model = settled(start);
            model.follow(goal);
            assert!(model.groups.iter().all(|group| group.leader.is_some() == group.has_data()), "{start:?}");
        }
    });
}

#[test]
fn following_advice_recovers_a_broker_and_makes_its_restart_safe() {
    for_every_cluster(WITHOUT_DIVERGENCE, |start, nodes| {
        if !start.groups.iter().all(Group::has_data) {
            return;
        }
        for node in nodes {
            let mut model = settled(start);
            model.follow(Goal::Recovery(&[*node]));
            assert!(restart_risk(*node, &model.health()).recovered, "broker {node} of {start:?}");

            let mut model = settled(start);
            model.follow(Goal::Restart(*node));
            for risk in restart_risk(*node, &model.health()).partitions {
                let replicas = model.groups[risk.partition_id as usize].replicas.len();
                assert_eq!(risk.reason.is_none(), replicas > 2, "broker {node} of {start:?}");
            }
        }
    });
}

#[test]
fn following_advice_drains_a_broker_unless_it_has_the_only_replica() {
    for_every_cluster(WITHOUT_DIVERGENCE, |start, nodes| {
        for node in nodes {
            let mut model = start.clone();
            model.brokers.drained.insert(*node);
            // It leads every partition that it can, whatever the priorities.
            model.settle();
            for group in model.groups.iter_mut().filter(|group| group.leader.is_some()) {
                let eligible = group.intact(&model.brokers.down);
                if eligible.contains(node)
                    && eligible.iter().all(|other| model.brokers.drained.contains(other))
                {
                    group.leader = Some(*node);
                }
            }
            let last = model.follow(Goal::Drain(*node));
            let mut left = model.groups.iter().skip(1).filter(|group| group.leader == Some(*node)).peekable();
            assert_eq!(last.only_replica.is_some(), left.peek().is_some(), "broker {node} of {start:?}");
            assert!(left.all(|group| group.replicas.len() == 1), "broker {node} of {start:?}");
            assert_eq!(last.may_pass(), last.only_replica.is_none());
        }
    });
}

const READY: ReplicaHealth = ReplicaHealth::Active(LagVerdict::WithinLimit);

fn group(id: u32, leader: Option<u64>, healths: &[ReplicaHealth]) -> GroupHealth {
    let replicas = (0..).map(NodeId).zip(healths.iter().copied()).collect();
    GroupHealth {
        id: PartitionId(id),
        leader: leader.map(NodeId),
        replicas,
        joint: None,
        damaged: BTreeSet::new(),
    }
}

#[test]
fn each_fault_has_its_own_words() {
    use ReplicaHealth::{Active, DiskHangs, DiskLow, Inactive, Quarantined, Refused, Stopping, Unreachable};
    let table: [(Option<u64>, &[ReplicaHealth], &str); 10] = [
        (Some(0), &[READY, READY, READY], ""),
        (
            Some(0),
            &[READY, Unreachable, Active(LagVerdict::TooHigh)],
            "start broker 1 and wait until broker 2 has caught up",
        ),
        (Some(0), &[READY, Stopping, READY], "start broker 1 again once it has stopped"),
        (Some(0), &[READY, Refused, READY], "correct the address, network, settings or volume of broker 1"),
        (Some(0), &[READY, DiskLow(LagVerdict::WithinLimit), READY], "free space on broker 1"),
        (
            None,
            &[READY, DiskHangs, Inactive],
            "repair the disk of broker 1 as docs/runbooks/EvenkeelDiskHangs.md describes",
        ),
        (None, &[Inactive, READY], "wait until broker 0 has caught up"),
        (
            Some(0),
            &[READY, Quarantined, READY],
            "stop broker 1, run `evenkeel broker rebuild --config FILE --partition 7`, and start it again",
        ),
        // A rebuild would be refused, and --rely-on would give up what broker 2 has.
        (None, &[READY, Quarantined, Unreachable], "start broker 2"),
        (
            None,
            &[Inactive, Inactive, READY],
            "only broker 2 has the data of partition 7; unless the others are just starting, stop broker 0, run `evenkeel broker \
             rebuild --config FILE --partition 7 --rely-on 2`, and start it again; writes that only the lost replicas had are gone, \
             see docs/operations/special-recoveries.md",
        ),
    ];
    for (leader, healths, expected) in table {
        let groups = [group(7, leader, healths)];
        assert_eq!(advise(&groups, &Brokers::of(&groups), Goal::Health).to_string(), expected);
    }
}

#[test]
fn a_damaged_broker_is_repaired_and_not_just_started() {
    let down = group(1, None, &[READY, ReplicaHealth::Unreachable]);
    let groups = [GroupHealth { damaged: [NodeId(1)].into(), ..down }];
    let advice = advise(&groups, &Brokers::of(&groups), Goal::Health);
    assert_eq!(advice.actions, [(Action::RepairDamage, [NodeId(1)].into())].into());
    assert!(!advice.may_pass());
}

#[test]
fn a_long_rebuild_has_ranges_and_spares_other_partitions() {
    let diverged = |id| group(id, Some(0), &[READY, ReplicaHealth::Quarantined, READY]);
    let groups: Vec<_> = (0..=40).chain([42]).map(diverged).collect();
    let text = advise(&groups, &Brokers::default(), Goal::Health).to_string();
    assert!(text.contains("FILE --partition 0-40,42`"), "{text}");
}

#[test]
fn advice_counts_both_halves_of_joint_consensus() {
    use ReplicaHealth::Inactive;
    let moving = |healths: &[ReplicaHealth]| {
        let joint = Some(crate::Quorum::joint([0, 1, 2].map(NodeId), [1, 2, 3].map(NodeId)));
        advise(&[GroupHealth { joint, ..group(7, None, healths) }], &Brokers::default(), Goal::Leader)
    };
    let has_quorum = moving(&[Inactive, READY, READY, Inactive]);
    assert!(has_quorum.awaits_election && has_quorum.rebuild.is_none(), "{has_quorum}");
    assert_eq!(moving(&[Inactive, Inactive, READY, READY]).rebuild.unwrap().brokers, [NodeId(0)]);
    assert_eq!(moving(&[READY, READY, Inactive, Inactive]).rebuild.unwrap().brokers, [NodeId(2)]);
}

#[test]
fn an_old_copy_is_kept_rather_than_given_up() {
    let nodes = [0, 1, 2].map(NodeId);
    let mut model = healthy(&nodes, 3);
    nodes.iter().for_each(|node| inflict(&mut model, *node, Fault::Emptied));
    model.brokers.old_copies =
        [(1, 2), (2, 2), (3, 0)].map(|(id, node)| (PartitionId(id), NodeId(node))).into();
    let advice = advise(&model.health(), &model.brokers, Goal::Health);
    assert_eq!(advice.lost, [SYSTEM_GROUP].into());
    let command = "stop broker 2, put a newer copy in its place if you have one, or else run `evenkeel broker \
                   rebuild --config FILE --partition 1-2 --keep-copy`";
    assert!(advice.to_string().contains(command), "{advice}");
}

#[test]
fn no_data_is_given_up_while_a_replica_may_be_new() {
    use ReplicaHealth::Inactive;
    let groups =
        [group(1, None, &[Inactive, Inactive, Inactive]), group(2, None, &[READY, Inactive, Inactive])];
    let brokers = Brokers { undetermined: [NodeId(2)].into(), ..Brokers::default() };
    let advice = advise(&groups, &brokers, Goal::Health);
    let actions = [(Action::AwaitBootstrap, brokers.undetermined)].into();
    assert_eq!(advice, Advice { actions, ..Advice::default() });
    assert!(advice.may_pass());
}

#[test]
fn a_new_cluster_names_the_founder_that_it_waits_for() {
    use ReplicaHealth::{Inactive, Unreachable};
    let groups = [group(1, None, &[Inactive, Inactive, Unreachable])];
    let brokers = Brokers { undetermined: [NodeId(0), NodeId(1)].into(), ..Brokers::of(&groups) };
    let advice = advise(&groups, &brokers, Goal::Leader);
    assert_eq!(advice.to_string(), "start broker 2; a cluster bootstraps only with all its founders");
}
