//! `evenkeel broker rebuild`: empties damaged replicas of a stopped broker, which then recovers them from peers.

use std::collections::BTreeSet;
use std::sync::Arc;

use evenkeel_cluster::advice::{Brokers, Goal, Rebuild as Rebuilding, advise, ranges};
use evenkeel_cluster::map::ClusterMap;
use evenkeel_cluster::{GroupHealth, LagVerdict, ReplicaHealth, ReplicaSet};
use evenkeel_protocol::{NodeId, PartitionId};
use evenkeel_raft_storage::{Affected, DataDirectory, Offload, Rebuild, Wiped};

use super::peer_survey::{IntactReplicas, PeerSurvey};
use crate::config::{Options, Validated};
use crate::disk::inventory::Inventory;
use crate::disk::layout::nodes;
use crate::disk::location;
use crate::disk::map_cache::known_map;
use crate::disk::open::{Hosted, hosted, only_replica, storage_options};
use crate::error::BrokerError;
use crate::replica::participation::can_recover;

/// What is known about the other replicas of the partitions to rebuild.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Others {
    /// Their brokers are asked.
    Asked,
    /// They are intact, although their brokers may be down.
    Whole,
    /// They are lost, except those on these brokers.
    LostBut(BTreeSet<NodeId>),
}

/// Wipes this broker's replicas in `named` or, if none are named, the damaged ones. The broker must be
/// stopped. At its next start, it recovers them from their peers.
///
/// # Errors
/// When the broker is running, more is damaged than was named, too few other replicas are intact, or the disk
/// fails.
pub async fn rebuild(options: Options, named: Affected, others: Others) -> Result<Wiped, BrokerError> {
    let (validated, data, map) = open_stopped(&options)?;
    let hosted = hosted(&map, validated.node);
    check_not_only_replica(&named, &hosted)?;
    let (log, store) = storage_options(&options, &data);
    // The directory may also hold replicas that the map omits. No other broker depends on those.
    let mut inventory = Inventory::read(&data, &map)?;
    // An empty broker deletes the replicas of its configuration, and opens the map's. It may have stopped in between.
    let placed =
        hosted.iter().map(|(partition, _)| partition).filter(|_| matches!(others, Others::LostBut(_)));
    let groups = inventory.held.keys().chain(&inventory.deleting).chain(placed).map(|partition| partition.0);
    let rebuild = Rebuild { data: &data, hosted: groups.collect(), log, store };
    let plan = rebuild.plan(&named)?;
    check_not_only_replica(&plan, &hosted)?;
    let mut relies_on = Vec::new();
    if others != Others::Whole && hosted.iter().any(|(partition, _)| plan.contains(partition.0)) {
        let survey = PeerSurvey::take(map, &validated, &data).await?;
        let hosted_now = survey.hosted(validated.node);
        check_not_only_replica(&plan, &hosted_now)?;
        let forgetting: Vec<_> =
            hosted_now.iter().filter(|(partition, _)| plan.contains(partition.0)).collect();
        relies_on = check_others(&forgetting, validated.node, &others, &survey.intact_replicas())?;
    }
    let wiped = rebuild.wipe(&plan, &relies_on).await?;
    // The wipe has finished these deletions. If the broker repeated them, it would forget whom to rely on.
    let finish_deletions = |inventory: &mut Inventory| {
        inventory.deleting.retain(|partition| relies_on.iter().all(|(group, _)| *group != partition.0));
    };
    inventory
        .change(&Arc::new(data), Offload::InPlace, finish_deletions)
        .await
        .map_err(BrokerError::WriteMap)?;
    Ok(wiped)
}

fn check_not_only_replica(affected: &Affected, hosted: &Hosted) -> Result<(), BrokerError> {
    only_replica(affected, hosted).map_or(Ok(()), |only| Err(BrokerError::OnlyReplica { partition: only.0 }))
}

/// Opens the data directory of a stopped broker, with its cached map.
pub(super) fn open_stopped(options: &Options) -> Result<(Validated, DataDirectory, ClusterMap), BrokerError> {
    let validated = options.validate()?;
    let (cluster, directory) = (&options.cluster, &options.data.directory);
    location::check(directory)?;
    let not_joined = || {
        BrokerError::JoinMismatch(format!(
            "data.directory = {directory}: has no cluster map, so there is nothing to rebuild; start the broker, which fetches it"
        ))
    };
    let (name, partitions) = if validated.join.is_empty() {
        (cluster.id.clone(), cluster.partitions)
    } else {
        DataDirectory::stored_cluster(directory)?.ok_or_else(not_joined)?
    };
    let data = DataDirectory::open_for_rebuild(directory, &name, cluster.node_id, partitions)?;
    let map = known_map(options, &validated, &data)?.ok_or_else(not_joined)?;
    Ok((validated, data, map))
}

/// A wiped replica becomes a voter again only with the help of intact ones. With too few of those, the
/// partition could never elect a leader again. Returns the pairs of a partition and a survivor to rely on.
fn check_others(
    forgetting: &[&(PartitionId, ReplicaSet)],
    me: NodeId,
    others: &Others,
    intact_replicas: &IntactReplicas,
) -> Result<Vec<(u32, u64)>, BrokerError> {
    let (mut relies_on, mut problem, mut needless) = (Vec::new(), None, None);
    for (partition, members) in forgetting {
        let remembers =
            |node: &NodeId| intact_replicas.get(node).is_some_and(|groups| groups.contains(&partition.0));
        let of_others = members.nodes().filter(|node| *node != me);
        let (whole, missing): (Vec<_>, Vec<_>) = of_others.partition(remembers);
        if let Others::LostBut(left) = others {
            match check_survivors(*partition, members, me, left, &whole) {
                Ok(()) => relies_on.extend(left.iter().map(|node| (partition.0, node.0))),
                // It recovers in the usual way, while other partitions may need the survivors.
                Err(found) if can_recover(members, me, |node| remembers(&node)) => {
                    needless = needless.or(Some(found))
                }
                Err(found) => problem = problem.or(Some(found)),
            }
        } else if !can_recover(members, me, |node| remembers(&node)) {
            let (down, emptied): (Vec<_>, Vec<_>) =
                missing.iter().partition(|node| !intact_replicas.contains_key(node));
            let remedy = remedy(forgetting, me, &down, &emptied, intact_replicas);
            let missing = nodes(missing.into_iter());
            return Err(BrokerError::NotElsewhere { partition: partition.0, missing, remedy });
        }
    }
    match (problem, needless) {
        (Some(problem), _) | (None, Some(problem)) if relies_on.is_empty() => {
            Err(BrokerError::RelyOn(problem))
        }
        (Some(problem), _) => {
            let fitting = ranges(&relies_on.iter().map(|(partition, _)| PartitionId(*partition)).collect());
            Err(BrokerError::RelyOn(format!(
                "these survivors fit only some partitions: run the command with --partition {fitting}, and then follow \
                 `evenkeel health` for the others ({problem})"
            )))
        }
        (None, _) => Ok(relies_on),
    }
}

/// Whether this broker's replica must rely on exactly the brokers in `left`. Those in `whole` report intact ones.
fn check_survivors(
    partition: PartitionId,
    members: &ReplicaSet,
    me: NodeId,
    left: &BTreeSet<NodeId>,
    whole: &[NodeId],
) -> Result<(), String> {
    if let Some(node) = left.iter().find(|node| **node == me || !members.contains(**node)) {
        return Err(format!(
            "broker {node} has no other replica of partition {partition}; name one that has"
        ));
    }
    if let Some(node) = whole.iter().find(|node| !left.contains(node)) {
        let suffice = members.quorum().is_met(|other| other == *node || left.contains(&other));
        let remedy = if suffice { "leave --rely-on out" } else { "name it as well" };
        return Err(format!("broker {node} has partition {partition}, too; {remedy}"));
    }
    // Only as many lost replicas may return and vote as a majority needs. Otherwise a survivor that lags
    // could be elected without the one that is ahead.
    let voters = members.quorum().missing(&Vec::from_iter(left.iter().copied()), |node| *node);
    if voters.is_empty() {
        return Err(format!(
            "those are most replicas of partition {partition}; leave --rely-on out, and start them first"
        ));
    }
    if left.len() > 1 && !voters.contains(&me) {
        return Err(format!(
            "for partition {partition}, run this command on broker {}, on another machine if its own is gone; this broker \
             then fetches the partition from there automatically",
            nodes(voters.into_iter())
        ));
    }
    Ok(())
}

/// What to do if a partition has too few intact replicas, because those on `down` do not respond and those on
/// `emptied` have no data. It covers the case that the others need a rebuild too, since each would otherwise
/// send the operator to the next.
fn remedy(
    forgetting: &[&(PartitionId, ReplicaSet)],
    me: NodeId,
    down: &[NodeId],
    emptied: &[NodeId],
    intact_replicas: &IntactReplicas,
) -> String {
    let if_lost = |(id, members): &&(PartitionId, ReplicaSet)| {
        let health = |node: NodeId| match intact_replicas.get(&node) {
            Some(groups) if groups.contains(&id.0) => ReplicaHealth::Active(LagVerdict::NotReplicating),
            None if node != me && !down.contains(&node) => ReplicaHealth::Unreachable,
            _ => ReplicaHealth::Inactive,
        };
        let mut replicas: Vec<_> = members.nodes().map(|node| (node, health(node))).collect();
        replicas.sort_unstable_by_key(|(node, _)| *node);
        let joint = Some(members.quorum().clone()).filter(|quorum| !quorum.next_voters().is_empty());
        GroupHealth { id: *id, leader: None, replicas, joint, damaged: BTreeSet::new() }
    };
    let recovers = |group: &GroupHealth| {
        let is_intact =
            |node| group.replicas.contains(&(node, ReplicaHealth::Active(LagVerdict::NotReplicating)));
        group.quorum().can_recover(me, is_intact)
    };
    let groups: Vec<GroupHealth> = forgetting.iter().map(if_lost).filter(|group| !recovers(group)).collect();
    let advice = advise(&groups, &Brokers::default(), Goal::Rebuild(me));
    // This command discards all damaged replicas at once, and takes one set of survivors for them.
    let is_partial =
        |rebuild: &Rebuilding| rebuild.brokers.contains(&me) && rebuild.partitions.len() < forgetting.len();
    let last_resort = if advice.rebuild.as_ref().is_some_and(is_partial) {
        format!(
            "{advice}. If that is refused because more is damaged, move the damaged data directories away, start all brokers, \
             those with data first, and follow `evenkeel health`"
        )
    } else {
        advice.to_string()
    };
    if down.is_empty() {
        return format!(
            "If this broker still starts, start it, follow `evenkeel health` until broker {} has caught up, and rebuild \
             it then. Otherwise, {last_resort}",
            nodes(emptied.iter().copied())
        );
    }
    let start =
        advise([], &Brokers { down: down.iter().copied().collect(), ..Brokers::default() }, Goal::Health);
    format!(
        "First {start}, then run this command again. If it cannot run now but its replicas are intact, add \
         --others-are-whole. If they are lost too, {last_resort}"
    )
}

#[cfg(test)]
mod tests {
    use evenkeel_cluster::Member;
    use evenkeel_protocol::Priority;

    use super::*;

    #[test]
    fn a_replica_is_emptied_only_if_it_can_recover() {
        let set = |nodes: &[u64]| {
            ReplicaSet::new(nodes.iter().map(|node| Member { node: NodeId(*node), priority: Priority(1) }))
        };
        let intact_replicas: IntactReplicas = [(NodeId(1), [7].into()), (NodeId(2), [7, 8, 9].into())].into();
        let left = |nodes: &[u64]| Others::LostBut(nodes.iter().copied().map(NodeId).collect());
        let table = [
            ("all others have it", 7, set(&[0, 1, 2]), Others::Asked, None),
            ("the second one was wiped", 8, set(&[0, 1, 2]), Others::Asked, Some("broker 1 does not report")),
            ("of two the other one is enough", 9, set(&[0, 2]), Others::Asked, None),
            ("it does not run", 9, set(&[0, 3]), Others::Asked, Some("broker 3 does not report")),
            ("the second one is lost", 8, set(&[0, 1, 2]), left(&[2]), None),
            ("it is not", 7, set(&[0, 1, 2]), left(&[2]), Some("broker 1 has partition 7, too; leave")),
            ("nor is a majority", 9, set(&[0, 1, 2]), left(&[1, 2]), Some("most replicas of partition 9")),
            ("two of five are left", 9, set(&[0, 1, 2, 3, 4]), left(&[1, 2]), None),
            ("this one", 8, set(&[0, 1, 2]), left(&[0]), Some("broker 0 has no other replica")),
        ];
        for (name, partition, members, others, refusal) in table {
            let checked =
                check_others(&[&(PartitionId(partition), members)], NodeId(0), &others, &intact_replicas);
            match (checked, refusal) {
                (Ok(_), None) => {}
                (Err(error), Some(part)) if error.to_string().contains(part) => {}
                (other, _) => panic!("{name}: {other:?}"),
            }
        }
        // Broker 2 alone has partition 8. Partition 7 needs no --rely-on, and 9 would need another.
        let with_8 = |partition, members: &[u64]| {
            let both = [&(PartitionId(8), set(&[0, 1, 2])), &(PartitionId(partition), set(members))];
            check_others(&both, NodeId(0), &left(&[2]), &intact_replicas)
        };
        assert_eq!(with_8(7, &[0, 1, 2]).unwrap(), [(8, 2)]);
        assert!(with_8(9, &[0, 1, 3]).unwrap_err().to_string().contains("with --partition 8,"));
        // With the other broker lost too, the way out is the command that `--rely-on` accepts above.
        for (members, advised) in
            [(set(&[0, 1, 2]), "Otherwise, "), (set(&[0, 2, 3]), "First start broker 3, then")]
        {
            let group = (PartitionId(8), members);
            let text =
                check_others(&[&group], NodeId(0), &Others::Asked, &intact_replicas).unwrap_err().to_string();
            let command =
                "stop broker 0, run `evenkeel broker rebuild --config FILE --partition 8 --rely-on 2`";
            assert!(text.contains(advised) && text.contains(command), "{text}");
            check_others(&[&group], NodeId(0), &left(&[2]), &intact_replicas).unwrap();
        }
        // One vote besides theirs is enough, so that they need each other's.
        let five = (PartitionId(9), set(&[0, 1, 2, 3, 4]));
        let second = check_others(&[&five], NodeId(3), &left(&[1, 2]), &intact_replicas).unwrap_err();
        assert!(second.to_string().contains("run this command on broker 0"), "{second}");
    }
}
