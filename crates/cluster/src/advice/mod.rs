//! Derives what an operator should do next from the cluster's state.
//!
//! [`advise`] names only steps that work in that state: it never asks to start a broker that runs, or to wait
//! for something that cannot happen. Some states take several rounds, because a step that discards data is
//! offered only after all harmless ones, and for one set of survivors at a time. Following the advice and
//! asking again reaches the goal, unless no replica has a partition's data.

mod situation;
mod text;

use std::collections::{BTreeMap, BTreeSet};

use evenkeel_protocol::{NodeId, PartitionId, SYSTEM_GROUP};

pub use self::situation::{JointQuorums, Situation};
pub use self::text::{SAVE_A_SURVIVOR, SAVE_A_VOLUME, ranges};
use crate::group_health::{GroupHealth, ReplicaHealth};
use crate::lag::LagVerdict;

/// What the operator wants of the groups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Goal<'a> {
    /// Each has a leader.
    Leader,
    /// Each has a leader, every broker runs, and every replica has caught up.
    Health,
    /// Each has a leader, and the replicas on these brokers have caught up.
    Recovery(&'a [NodeId]),
    /// Each can do without this broker for a while.
    Restart(NodeId),
    /// Another replica can take over each partition that this broker leads.
    Drain(NodeId),
    /// As `Leader`, for an operator who is about to rebuild this broker anyway.
    Rebuild(NodeId),
}

/// What is known about brokers apart from their replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Brokers {
    /// Those that are unreachable and may simply be started, whether or not they have a replica of the groups.
    pub down: BTreeSet<NodeId>,
    /// Those that an operator has drained.
    pub drained: BTreeSet<NodeId>,
    /// Those that give their leaders away because their disks are slow. They still replicate and vote.
    pub slow: BTreeSet<NodeId>,
    /// For each group, the broker with the newest old copy, if that is ahead of all intact replicas. Such a replica
    /// is inactive, but not empty.
    pub old_copies: BTreeMap<PartitionId, NodeId>,
    /// The brokers whose inactive replicas are not known to be lost: they may be new, or are restarting.
    pub undetermined: BTreeSet<NodeId>,
    /// The waiting children among their groups, whose keys the parents still serve.
    pub keyless: BTreeSet<PartitionId>,
    /// Whether they run in Kubernetes, where a stopped broker has no pod in which to run a command.
    pub in_kubernetes: bool,
}

impl Brokers {
    /// As far as their replicas of these groups show it.
    pub fn of(groups: &[GroupHealth]) -> Self {
        let down = groups.iter().flat_map(|group| {
            let replicas = group.replicas.iter().map(|(node, _)| *node);
            replicas.filter(|node| action_for(group, *node) == Some(Action::Start))
        });
        Self { down: down.collect(), ..Self::default() }
    }
}

/// Something to do with a broker, in the order in which to do it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Action {
    /// Start it.
    Start,
    /// Start it once it has stopped.
    StartAgain,
    /// Put the right process or volume at its address.
    Reconfigure,
    /// Follow the runbook for a damaged state database.
    RepairDamage,
    /// Follow the runbook for a disk that hangs.
    RepairDisk,
    /// Follow the runbook for a slow disk.
    RepairSlowDisk,
    /// Free space on its disk.
    FreeSpace,
    /// Let it lead again.
    Undrain,
    /// Wait until it knows whether the cluster is new.
    AwaitBootstrap,
    /// Wait until its replicas have caught up.
    AwaitCatchUp,
}

/// A run of `evenkeel broker rebuild` on each of some brokers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rebuild {
    /// Where to run it.
    pub brokers: Vec<NodeId>,
    /// Whose replicas to discard there.
    pub partitions: BTreeSet<PartitionId>,
    /// The only brokers that still have the data, if they are no majority. Otherwise empty.
    pub rely_on: Vec<NodeId>,
}

/// A run of `evenkeel broker rebuild --keep-copy`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeepCopy {
    /// Where to run it.
    pub broker: NodeId,
    /// Whose old copies to accept there.
    pub partitions: BTreeSet<PartitionId>,
}

/// The next steps. `Display` words them as one clause; the default means that nothing has to be done.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Advice {
    /// The brokers to which each action applies.
    pub actions: BTreeMap<Action, BTreeSet<NodeId>>,
    /// Replicas to discard, so that they are fetched again.
    pub rebuild: Option<Rebuild>,
    /// Whether a group that has a quorum has yet to elect a leader.
    pub awaits_election: bool,
    /// Whether the brokers to start are needed because an empty replica cannot know yet whether the cluster is new.
    pub awaits_founders: bool,
    /// An old copy to accept, because no replica has anything newer.
    pub keep_copy: Option<KeepCopy>,
    /// Whether the chart's procedures take the place of `rebuild` and `keep_copy`.
    pub uses_chart: bool,
    /// Groups of which no replica has the data.
    pub lost: BTreeSet<PartitionId>,
    /// Of the groups without a quorum, the waiting children. No remedy for them loses a record.
    pub keyless: BTreeSet<PartitionId>,
    /// The broker that cannot be drained completely, because it has a partition's only replica.
    pub only_replica: Option<NodeId>,
}

/// The next steps towards `goal` for these groups. Pure.
pub fn advise<'a>(
    groups: impl IntoIterator<Item = &'a GroupHealth>,
    brokers: &Brokers,
    goal: Goal<'_>,
) -> Advice {
    let mut advice = Advice::default();
    match goal {
        Goal::Health => advice.start(brokers.down.iter().copied()),
        Goal::Recovery(nodes) => {
            advice.start(nodes.iter().copied().filter(|node| brokers.down.contains(node)))
        }
        _ => {}
    }
    for group in groups {
        match goal {
            Goal::Leader | Goal::Rebuild(_) => advice.restore(group, brokers, goal, |_| false),
            Goal::Health => advice.restore(group, brokers, goal, |_| true),
            Goal::Recovery(nodes) if nodes.iter().any(|node| group.health_of(*node).is_some()) => {
                advice.restore(group, brokers, goal, |node| nodes.contains(&node));
            }
            Goal::Restart(node) if group.health_of(node).is_some() => {
                advice.restore(group, brokers, goal, |other| other != node);
            }
            Goal::Drain(node) if group.leader == Some(node) && group.id != SYSTEM_GROUP => {
                advice.find_successor(group, brokers, node);
            }
            Goal::Recovery(_) | Goal::Restart(_) | Goal::Drain(_) => {}
        }
    }
    advice.uses_chart = brokers.in_kubernetes && (advice.rebuild.is_some() || advice.keep_copy.is_some());
    advice
}

impl Advice {
    /// Whether nothing has to be done.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Whether the state may improve without an operator, as when a supervisor starts a broker.
    pub fn may_pass(&self) -> bool {
        let passes = |action: &Action| {
            matches!(
                action,
                Action::Start | Action::StartAgain | Action::AwaitBootstrap | Action::AwaitCatchUp
            )
        };
        self.is_empty() || self.awaits_election || self.actions.keys().any(passes)
    }

    fn add(&mut self, action: Action, node: NodeId) {
        self.actions.entry(action).or_default().insert(node);
    }

    fn start(&mut self, nodes: impl IntoIterator<Item = NodeId>) {
        nodes.into_iter().for_each(|node| self.add(Action::Start, node));
    }

    /// Keeps one command: a second one would stop a broker that the first one needs.
    fn add_rebuild(&mut self, partition: PartitionId, brokers: Vec<NodeId>, rely_on: Vec<NodeId>) {
        match &mut self.rebuild {
            Some(first) if first.brokers == brokers && first.rely_on == rely_on => {
                first.partitions.insert(partition);
            }
            Some(_) => {}
            None => self.rebuild = Some(Rebuild { brokers, partitions: [partition].into(), rely_on }),
        }
    }

    /// Keeps one command, as [`Self::add_rebuild`] does.
    fn add_keep_copy(&mut self, partition: PartitionId, broker: NodeId) {
        let first = self.keep_copy.get_or_insert(KeepCopy { broker, partitions: BTreeSet::new() });
        if first.broker == broker {
            first.partitions.insert(partition);
        }
    }

    /// Gives the group a leader, and then brings back the `wanted` replicas.
    fn restore(
        &mut self,
        group: &GroupHealth,
        brokers: &Brokers,
        goal: Goal<'_>,
        wanted: impl Fn(NodeId) -> bool,
    ) {
        if !group.has_quorum() {
            return self.restore_quorum(group, brokers, goal);
        }
        if group.leader.is_none() {
            self.awaits_election = true;
        }
        // Lag is unknown without a leader.
        let is_known = |node| group.leader.is_some() || action_for(group, node) != Some(Action::AwaitCatchUp);
        for node in group.nodes().filter(|node| wanted(*node) && is_known(*node)) {
            self.bring_back(group, brokers, node);
        }
    }

    /// Brings back one replica of a group that has the quorum to recover it from.
    fn bring_back(&mut self, group: &GroupHealth, brokers: &Brokers, node: NodeId) {
        match (action_for(group, node), group.health_of(node)) {
            (Some(action), Some(ReplicaHealth::Inactive)) => {
                // An empty broker joins only once those that are down could not outvote the others.
                self.start(brokers.down.iter().copied());
                self.add(action, node);
            }
            (Some(action), _) => self.add(action, node),
            (None, Some(ReplicaHealth::Quarantined)) => self.add_rebuild(group.id, vec![node], Vec::new()),
            (None, _) => {}
        }
    }

    fn restore_quorum(&mut self, group: &GroupHealth, brokers: &Brokers, goal: Goal<'_>) {
        let intact: Vec<NodeId> = group.nodes().filter(|node| group.is_active(*node)).collect();
        let is_emptied = |node: &NodeId| {
            matches!(group.health_of(*node), Some(ReplicaHealth::Inactive | ReplicaHealth::Quarantined))
        };
        let (emptied, absent): (Vec<NodeId>, Vec<NodeId>) =
            group.nodes().filter(|node| !intact.contains(node)).partition(is_emptied);
        self.awaits_founders |= intact.is_empty()
            && !brokers.down.is_empty()
            && emptied.iter().any(|node| brokers.undetermined.contains(node));
        let is_down = |node| action_for(group, node) == Some(Action::Start);
        if absent.iter().any(|node| is_down(*node)) {
            return self.start(absent.into_iter().filter(|node| is_down(*node)));
        }
        if !absent.is_empty() {
            return absent.into_iter().for_each(|node| self.bring_back(group, brokers, node));
        }
        // Every replica's broker runs. An empty one may still be waiting to hear from the other brokers.
        if !brokers.down.is_empty() {
            return self.start(brokers.down.iter().copied());
        }
        let quorum = group.quorum();
        let recovers = |node: &NodeId| quorum.can_recover(*node, |other| intact.contains(&other));
        if group.leader.is_some() || emptied.iter().any(recovers) {
            return emptied.into_iter().for_each(|node| self.bring_back(group, brokers, node));
        }
        let mut undetermined = emptied.iter().filter(|node| brokers.undetermined.contains(node)).peekable();
        if undetermined.peek().is_some() {
            return undetermined.for_each(|node| self.add(Action::AwaitBootstrap, *node));
        }
        self.keyless.extend(brokers.keyless.get(&group.id));
        if let Some(broker) = brokers.old_copies.get(&group.id) {
            return self.add_keep_copy(group.id, *broker);
        }
        match (&intact[..], goal) {
            ([], _) if emptied.is_empty() => self.awaits_election = true,
            ([], _) => self.lost.extend([group.id]),
            (survivors, goal) => {
                // Several survivors accept only the votes of the lowest node ids, so that they need each other's.
                let is_preferred = |node| survivors.len() == 1 && goal == Goal::Rebuild(node);
                let voters = quorum.missing(survivors, |node| (!is_preferred(*node), *node));
                self.add_rebuild(group.id, voters, intact);
            }
        }
    }

    /// Makes one more replica eligible to lead, unless one is.
    fn find_successor(&mut self, group: &GroupHealth, brokers: &Brokers, leader: NodeId) {
        // Least effort first. A drain is somebody's decision, so undoing one comes after starting a broker.
        let effort = |node: &NodeId| {
            let state = match (action_for(group, *node), group.is_active(*node)) {
                _ if brokers.slow.contains(node) => 3,
                (None, true) => 0,
                (Some(Action::AwaitCatchUp), _) => 1,
                (Some(Action::Start | Action::StartAgain), _) => 2,
                _ => 3,
            };
            (group.damaged.contains(node), brokers.drained.contains(node), state)
        };
        let Some(best) = group.nodes().filter(|node| *node != leader).min_by_key(effort) else {
            self.only_replica = Some(leader);
            return;
        };
        self.bring_back(group, brokers, best);
        if brokers.slow.contains(&best) {
            self.add(Action::RepairSlowDisk, best);
        }
        if brokers.drained.contains(&best) {
            self.add(Action::Undrain, best);
        }
    }
}

/// What keeps the replica on `node` from being fully available. `None` also if it needs a rebuild.
fn action_for(group: &GroupHealth, node: NodeId) -> Option<Action> {
    Some(match group.health_of(node)? {
        // It would stop again, or refuse to start.
        _ if group.damaged.contains(&node) => Action::RepairDamage,
        ReplicaHealth::Unreachable => Action::Start,
        ReplicaHealth::Stopping => Action::StartAgain,
        ReplicaHealth::Refused => Action::Reconfigure,
        ReplicaHealth::DiskHangs => Action::RepairDisk,
        ReplicaHealth::DiskFull(_) | ReplicaHealth::DiskLow(_) => Action::FreeSpace,
        ReplicaHealth::Quarantined | ReplicaHealth::Active(LagVerdict::WithinLimit) => return None,
        ReplicaHealth::Inactive | ReplicaHealth::Active(_) => Action::AwaitCatchUp,
    })
}

#[cfg(test)]
mod tests;
