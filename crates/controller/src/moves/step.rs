//! Decides a group's next step from what the map wants and what its leader reports. Pure.
//!
//! Nothing is remembered between steps, so any gateway can continue a move by looking again.

use std::cmp::Reverse;

use evenkeel_cluster::map::{GroupEntry, Placed};
use evenkeel_cluster::topology::{ReplicaView, Topology};
use evenkeel_protocol::internal::v1::GroupMembers;
use evenkeel_protocol::{NodeId, PartitionId, Priority, SYSTEM_GROUP};

/// Where a move should end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    /// At its target.
    Forward,
    /// Where it began, unless it has entered joint consensus.
    Back,
}

/// How far the replica is that a move adds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Newcomer {
    Unreachable,
    DiskFull,
    /// Its broker reports no replica, or an earlier copy.
    Unopened,
    Recovering,
    /// It durably holds its leader's log.
    CaughtUp,
}

/// What to do for a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Nothing: its members are what the map says.
    Settled,
    Wait(Wait),
    AddLearner(NodeId),
    RemoveLearner(NodeId),
    Swap {
        promote: Option<NodeId>,
        remove: Option<NodeId>,
    },
    /// Make the target the replicas.
    Finish,
    /// Clear the target.
    Revert,
    /// The voters are neither the replicas nor the target, as after a restore. The map has to follow the log.
    Adopt,
}

/// What a group waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wait {
    Leader,
    /// The leader's report is older than the group's entry in the map.
    LeadersMap,
    /// The leader leaves joint consensus by itself.
    Joint,
    Commit,
    Newcomer(NodeId, Newcomer),
}

/// `newcomer` matters only if the move adds a replica.
pub(super) fn next_step(
    entry: &GroupEntry,
    members: &GroupMembers,
    newcomer: Newcomer,
    direction: Direction,
) -> Step {
    if !members.next_voters.is_empty() {
        return Step::Wait(Wait::Joint);
    }
    if !members.committed {
        return Step::Wait(Wait::Commit);
    }
    if entry.target.as_ref().is_some_and(|target| are_voters(target, members)) {
        return Step::Finish;
    }
    if !are_voters(&entry.replicas, members) {
        return Step::Adopt;
    }
    let incoming = entry.incoming().map(|placed| placed.node).filter(|_| direction == Direction::Forward);
    if let Some(stray) =
        members.learners.iter().map(|node| NodeId(*node)).find(|node| Some(*node) != incoming)
    {
        return Step::RemoveLearner(stray);
    }
    let remove = entry.outgoing().map(|placed| placed.node);
    match (incoming, newcomer) {
        _ if entry.target.is_none() => Step::Settled,
        _ if direction == Direction::Back => Step::Revert,
        (None, _) => Step::Swap { promote: None, remove },
        (Some(node), Newcomer::Recovering | Newcomer::CaughtUp) if members.learners.is_empty() => {
            Step::AddLearner(node)
        }
        (Some(node), Newcomer::CaughtUp) => Step::Swap { promote: Some(node), remove },
        (Some(node), _) => Step::Wait(Wait::Newcomer(node, newcomer)),
    }
}

/// Whether the group needs no step, as far as its leader's report shows.
pub(super) fn is_settled(entry: &GroupEntry, members: Option<&GroupMembers>) -> bool {
    let is_as_mapped =
        |members: &GroupMembers| members.learners.is_empty() && are_voters(&entry.replicas, members);
    // A log that names nobody has nothing to compare.
    entry.target.is_none() && members.is_none_or(|members| members.voters.is_empty() || is_as_mapped(members))
}

fn are_voters(replicas: &[Placed], members: &GroupMembers) -> bool {
    replicas.len() == members.voters.len()
        && replicas.iter().all(|placed| members.voters.contains(&placed.node.0))
}

/// The entry that shows these voters. One that the map did not know gets the lowest priority, and `since_of`
/// says which copy it holds.
pub(super) fn adopted(
    entry: &GroupEntry,
    members: &GroupMembers,
    since_of: impl Fn(NodeId) -> u64,
) -> GroupEntry {
    let placed = |node| {
        entry.on(node).unwrap_or_else(|| Placed { node, priority: Priority(1), since: since_of(node) })
    };
    let mut replicas: Vec<Placed> = members.voters.iter().map(|node| placed(NodeId(*node))).collect();
    replicas.sort_by_key(|placed| Reverse(placed.priority));
    entry.settled_on(replicas)
}

/// The replica of a partition or of the system group on `node`.
pub(crate) fn replica_on(topology: &Topology, id: PartitionId, node: NodeId) -> Option<&ReplicaView> {
    if id == SYSTEM_GROUP {
        return topology
            .system_replicas
            .iter()
            .find(|(holder, _)| *holder == node)
            .map(|(_, replica)| replica);
    }
    topology.broker(node)?.replica(id)
}

impl Newcomer {
    /// What keeps the broker from taking any copy.
    pub(crate) fn obstacle(topology: &Topology, node: NodeId) -> Option<Self> {
        match topology.any_broker(node).filter(|broker| broker.reachable) {
            None => Some(Self::Unreachable),
            Some(broker) => broker.facts.disk_full.then_some(Self::DiskFull),
        }
    }

    pub(crate) fn of(topology: &Topology, id: PartitionId, placed: Placed) -> Self {
        let replica = replica_on(topology, id, placed.node).filter(|replica| replica.since == placed.since);
        Self::obstacle(topology, placed.node).unwrap_or(match replica {
            None => Self::Unopened,
            Some(replica) if replica.recovering => Self::Recovering,
            Some(_) => Self::CaughtUp,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::Direction::{Back, Forward};
    use super::Newcomer::{CaughtUp, DiskFull, Recovering, Unopened, Unreachable};
    use super::*;

    fn entry(replicas: &[u64], target: &[u64]) -> GroupEntry {
        let placed = |nodes: &[u64]| -> Vec<Placed> {
            nodes.iter().map(|node| Placed { node: NodeId(*node), priority: Priority(2), since: 0 }).collect()
        };
        GroupEntry {
            replicas: placed(replicas),
            target: (!target.is_empty()).then(|| placed(target)),
            refounding: None,
        }
    }

    fn members(voters: &[u64], learners: &[u64]) -> GroupMembers {
        GroupMembers {
            voters: voters.into(),
            learners: learners.into(),
            committed: true,
            ..GroupMembers::default()
        }
    }

    #[test]
    fn a_move_goes_learner_catch_up_joint_finish() {
        let (old, new) = (NodeId(2), NodeId(3));
        let start = members(&[0, 1, 2], &[]);
        let learning = members(&[0, 1, 2], &[3]);
        let joint = GroupMembers { next_voters: vec![0, 1, 3], ..start.clone() };
        let done = members(&[0, 1, 3], &[]);
        let uncommitted = GroupMembers { committed: false, ..done.clone() };
        let wait_for = |newcomer| Step::Wait(Wait::Newcomer(new, newcomer));
        let table = [
            (&start, Unopened, wait_for(Unopened), Step::Revert),
            (&start, Unreachable, wait_for(Unreachable), Step::Revert),
            (&start, Recovering, Step::AddLearner(new), Step::Revert),
            (&start, CaughtUp, Step::AddLearner(new), Step::Revert),
            (&learning, Recovering, wait_for(Recovering), Step::RemoveLearner(new)),
            (&learning, Unopened, wait_for(Unopened), Step::RemoveLearner(new)),
            (&learning, DiskFull, wait_for(DiskFull), Step::RemoveLearner(new)),
            (
                &learning,
                CaughtUp,
                Step::Swap { promote: Some(new), remove: Some(old) },
                Step::RemoveLearner(new),
            ),
            (&joint, Unreachable, Step::Wait(Wait::Joint), Step::Wait(Wait::Joint)),
            (&uncommitted, CaughtUp, Step::Wait(Wait::Commit), Step::Wait(Wait::Commit)),
            (&done, Unreachable, Step::Finish, Step::Finish),
        ];
        let moving = entry(&[0, 1, 2], &[0, 1, 3]);
        for (members, newcomer, forward, back) in table {
            let steps = [Forward, Back].map(|direction| next_step(&moving, members, newcomer, direction));
            assert_eq!(steps, [forward, back], "{members:?} {newcomer:?}");
        }
    }

    #[test]
    fn other_entries_are_settled_repaired_or_resized() {
        let node = |id| Some(NodeId(id));
        let table = [
            (entry(&[0, 1], &[]), members(&[0, 1], &[]), Step::Settled),
            (entry(&[0, 1], &[]), members(&[0, 1], &[4]), Step::RemoveLearner(NodeId(4))),
            (entry(&[0, 1], &[]), members(&[0, 2], &[]), Step::Adopt),
            (entry(&[0, 1], &[0, 3]), members(&[0, 2], &[]), Step::Adopt),
            (entry(&[0, 1], &[0, 3]), members(&[0, 1], &[3, 4]), Step::RemoveLearner(NodeId(4))),
            (entry(&[0, 1], &[0]), members(&[0, 1], &[]), Step::Swap { promote: None, remove: node(1) }),
            (entry(&[0], &[0, 1]), members(&[0], &[1]), Step::Swap { promote: node(1), remove: None }),
        ];
        for (entry, members, step) in table {
            assert_eq!(next_step(&entry, &members, CaughtUp, Forward), step, "{entry:?} {members:?}");
            assert_eq!(is_settled(&entry, Some(&members)), step == Step::Settled);
        }
    }

    #[test]
    fn an_adopted_voter_keeps_its_copy() {
        let adopted = adopted(&entry(&[1, 2], &[]), &members(&[0, 2], &[]), |_| 7);
        let shown: Vec<_> = adopted.replicas.iter().map(|p| (p.node.0, p.priority.0, p.since)).collect();
        assert_eq!(shown, [(2, 2, 0), (0, 1, 7)]);
    }
}
