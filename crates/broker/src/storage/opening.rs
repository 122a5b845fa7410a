//! Opens what a broker keeps on its disk, and makes damaged replicas forget it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use evenkeel_protocol::v1::Role;
use evenkeel_protocol::{Dialer, NodeId, PartitionId, SYSTEM_GROUP};
use evenkeel_raft_storage::disk::RealDisk;
use evenkeel_raft_storage::log::affected_groups;
use evenkeel_raft_storage::{
    Affected, Damage, DataDirectory, Forgotten, GroupLog, LogOptions, OpenLogError, OpenStoreError,
    PartitionReader, Rebuild, SharedLog, StateStore, StoreOptions,
};
use evenkeel_transport::{ClusterRole, Security};

use super::layout::{ConfiguredLayout, LayoutSeal, nodes};
use super::rebuilding::others_needed;
use crate::broker_error::BrokerError;
use crate::identity::agent_prefix;
use crate::leadership::elector::Yields;
use crate::leadership::handover::{Handover, Purpose};
use crate::options::{Options, OptionsError, Validated};
use crate::replicas::Replicas;
use crate::replication::network::APPEND_BYTES_MAX;
use crate::restart_risk;
use crate::starting::connect_peers;
use crate::status::StatusHub;
use evenkeel_cluster::Member;
use evenkeel_cluster::placement::Distribution;

/// How long the other brokers may take to say what they have.
const ANSWER_MS_MAX: u64 = 10_000;
/// How often a broker whose state database is damaged tries to hand over what it still leads.
const HAND_OVER_INTERVAL: Duration = Duration::from_secs(1);
const HAND_OVER_INTERVAL_MAX: Duration = Duration::from_secs(600);
/// What the system reports for a sector that the disk cannot read, EIO, and for a damaged file system,
/// EBADMSG and EUCLEAN. A folder that the broker may not use or write is not among them: fetching replicas
/// again would not mend that.
const UNREADABLE: [i32; 3] = [5, 74, 117];

pub async fn open_storage(
    options: &Options,
    validated: &Validated,
    data: &Arc<DataDirectory>,
) -> Result<(SharedLog, StateStore), BrokerError> {
    let (log_options, store_options) = storage_options(options, data);
    let (log_directory, state_directory) = (data.log_directory(), data.state_directory());
    let hosted = hosted(validated);
    let data = data.clone();
    let open = move || -> Result<_, BrokerError> {
        // Whatever is applied again may need that space. The broker takes it back once it runs.
        if let Err(error) = data.keep_reserve(0) {
            tracing::debug!(%error, "the reserve on the disk stays");
        }
        let log = SharedLog::open_on_disk(log_options).map_err(|error| match &error {
            _ if error.is_damage() => {
                // If even that cannot be read, the damage may concern anything.
                let affected = affected_groups(&RealDisk, &log_directory).unwrap_or(Affected::All);
                damaged(&error, &affected, &hosted)
            }
            OpenLogError::Io { source, .. } if is_unreadable(source) => unreadable(&error, &hosted),
            _ => error.into(),
        })?;
        let store = StateStore::open(state_directory, store_options).map_err(|error| match &error {
            // Its tables hold rows of all partitions.
            _ if error.is_damage() => damaged(&error, &Affected::All, &hosted),
            OpenStoreError::Io { source, .. } if is_unreadable(source) => unreadable(&error, &hosted),
            _ => error.into(),
        })?;
        Ok((log, store))
    };
    tokio::task::spawn_blocking(open).await.map_err(|e| BrokerError::Serve(e.to_string()))?
}

fn storage_options(options: &Options, data: &DataDirectory) -> (LogOptions, StoreOptions) {
    let mut log_options = LogOptions::new(data.log_directory());
    log_options.node = Some(options.cluster.node_id);
    log_options.segment_bytes_max = options.data.segment_bytes_max;
    log_options.cache_bytes_max = options.data.log_cache_bytes_max;
    log_options.read_bytes_max = APPEND_BYTES_MAX;
    let defaults = StoreOptions::default();
    let store_options = StoreOptions {
        changes_retained_max: options.data.changes_retained_max,
        free_bytes_min: options.data.free_bytes_min,
        memtable_bytes: unlike_its_neighbours(defaults.memtable_bytes, options.cluster.node_id),
        ..defaults
    };
    (log_options, store_options)
}

/// Replicas apply the same writes. With tables of the same size a majority would write theirs at the same
/// moment, and every disk that could acknowledge a write would be busy: three brokers' logs waited 74 ms for
/// one sync, all at once. So brokers that are neighbours in the ring write tables of different sizes.
fn unlike_its_neighbours(memtable_bytes: u64, node: u64) -> u64 {
    memtable_bytes - memtable_bytes / 6 * (node % 3)
}

fn damaged(what: &impl std::fmt::Display, affected: &Affected, hosted: &Hosted) -> BrokerError {
    BrokerError::Damaged { what: what.to_string(), remedy: remedy(affected, hosted) }
}

/// Returns once damage has been found in a running broker's state database, and the others can do without
/// this broker until that is mended. Before that, it may have what they lack, and leads only what none of
/// them can. If they can never do without it, it goes on until it cannot apply something.
pub async fn state_damaged(
    store: &StateStore,
    status: &StatusHub,
    replicas: &Replicas,
    handover: &Handover,
    validated: &Validated,
) -> BrokerError {
    let damage = store.damage().await;
    let (Damage::Found(what) | Damage::Unread(what)) = &damage;
    tracing::error!(
        what,
        "damage was found; do not restart this broker: it ends by itself once the others can do without it. Where a partition has \
         fewer than three replicas, they never can"
    );
    replicas.elector.yields(Yields::Damaged, true);
    status.set_state_damaged();
    tokio::select! {
        () = restart_risk::until_safe(status, handover.policy.lag_bytes_max) => {}
        () = keep_handing_over(replicas, handover) => {}
    }
    match damage {
        Damage::Found(what) => damaged(&what, &Affected::All, &hosted(validated)),
        Damage::Unread(what) => BrokerError::StoreUnread(what),
    }
}

/// Hands over what others can lead that need not yield as well. Never ends.
async fn keep_handing_over(replicas: &Replicas, handover: &Handover) {
    let may_lead = |member: &Member| {
        let peer = handover.peers.get(member.node);
        peer.is_some_and(|peer| *peer.connected().borrow() && !peer.yields())
    };
    let mut pause = HAND_OVER_INTERVAL;
    loop {
        let mut has_tried = false;
        for replica in replicas.iter().filter(|replica| replica.members.iter().any(may_lead)) {
            if replica.leads().is_some() {
                has_tried |= handover.step_down(replica, 0, Purpose::Shutdown).await.to.is_some();
            }
        }
        tokio::time::sleep(pause).await;
        if has_tried {
            // Another damaged broker may be the only one that can lead, and gives it back. Snapshots have to
            // get through in between.
            pause = (pause * 2).min(HAND_OVER_INTERVAL_MAX);
        }
    }
}

/// The disk may recover, so another start may help.
fn unreadable(what: &impl std::fmt::Display, hosted: &Hosted) -> BrokerError {
    BrokerError::Unreadable { what: what.to_string(), remedy: remedy(&Affected::All, hosted) }
}

fn is_unreadable(error: &io::Error) -> bool {
    error.raw_os_error().is_some_and(|code| UNREADABLE.contains(&code))
}

fn remedy(affected: &Affected, hosted: &Hosted) -> String {
    match only_replica(affected, hosted) {
        Some(partition) => format!(
            "Put the files back as they were: partition {partition} has no other replica to rebuild \
             this one from"
        ),
        None if *affected == Affected::none() => "Nothing of any partition is lost; write the log anew: \
             `evenkeel broker rebuild --config FILE`, then start the broker again"
            .to_owned(),
        None => format!(
            "Have what is damaged fetched from the other brokers, which must be running; repair one broker at a time: \
             `evenkeel broker rebuild --config FILE {affected}`, then start the broker again"
        ),
    }
}

/// A partition that cannot be rebuilt, since nobody else has it.
fn only_replica(affected: &Affected, hosted: &Hosted) -> Option<PartitionId> {
    let few = |(partition, members): &&(PartitionId, Vec<Member>)| {
        affected.contains(partition.0) && members.len() == 1
    };
    hosted.iter().find(few).map(|(partition, _)| *partition)
}

/// What is known about the other replicas of what is to be rebuilt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Others {
    /// Their brokers are asked.
    Asked,
    /// They have everything, though their brokers may not run.
    Whole,
    /// They are lost, except those on these brokers.
    LostBut(BTreeSet<NodeId>),
}

/// Makes this broker's replicas in `named` forget everything or, if none are named, those that are damaged.
/// The broker must not be running. When it starts again, it fetches them from their peers.
///
/// # Errors
/// When the broker runs, more is damaged than was named, too few other replicas have everything, or the disk
/// fails.
pub async fn rebuild(options: Options, named: Affected, others: Others) -> Result<Forgotten, BrokerError> {
    let validated = options.validate()?;
    let cluster = &options.cluster;
    let data = DataDirectory::open_for_rebuild(
        &options.data.directory,
        &cluster.id,
        cluster.node_id,
        cluster.partitions,
    )?;
    ConfiguredLayout::new(&options, &validated).check(&data)?;
    let hosted = hosted(&validated);
    if let Some(partition) = only_replica(&named, &hosted) {
        return Err(BrokerError::OnlyReplica { partition: partition.0 });
    }
    let (log, store) = storage_options(&options, &data);
    let groups = hosted.iter().map(|(partition, _)| partition.0);
    let rebuild = Rebuild { data: &data, hosted: groups.collect(), log, store };
    let plan = rebuild.plan(&named)?;
    if let Some(partition) = only_replica(&plan, &hosted) {
        return Err(BrokerError::OnlyReplica { partition: partition.0 });
    }
    let forgetting: Vec<_> = hosted.iter().filter(|(partition, _)| plan.contains(partition.0)).collect();
    if others != Others::Whole && !forgetting.is_empty() {
        check_others(&forgetting, validated.node, &others, &remembered(&options, &validated, &data).await?)?;
    }
    let relies_on: Vec<u64> = match others {
        Others::LostBut(left) => left.into_iter().map(|node| node.0).collect(),
        Others::Asked | Others::Whole => Vec::new(),
    };
    Ok(rebuild.forget(&plan, &relies_on).await?)
}

/// For each broker that answers, the groups of which its replica remembers everything.
type Remembered = BTreeMap<NodeId, BTreeSet<u32>>;

async fn remembered(
    options: &Options,
    validated: &Validated,
    data: &DataDirectory,
) -> Result<Remembered, BrokerError> {
    let security =
        Security::load(validated.security.clone(), ClusterRole::Broker).map_err(OptionsError::from)?;
    let secured = security.dialer();
    let dialer = Dialer::new(move |endpoint| secured.channel(&endpoint));
    let peers = connect_peers(validated, &LayoutSeal::new(options, validated), &agent_prefix(data), &dialer)?;
    let asked = peers.iter().map(|peer| async {
        let told = restart_risk::ask(peer, Duration::from_millis(ANSWER_MS_MAX)).await.ok()??;
        let is_meant = told.cluster_id == options.cluster.id && told.node_id == peer.node.0;
        let counting = told.replicas.iter().filter(|replica| is_meant && replica.role() != Role::Inactive);
        let groups: BTreeSet<u32> = counting.map(|replica| replica.partition_id).collect();
        Some((peer.node, groups))
    });
    Ok(futures::future::join_all(asked).await.into_iter().flatten().collect())
}

/// A replica that has forgotten counts again only with the help of those that remember. If too few do, nobody
/// could ever lead the partition again.
fn check_others(
    forgetting: &[&(PartitionId, Vec<Member>)],
    me: NodeId,
    others: &Others,
    remembered: &Remembered,
) -> Result<(), BrokerError> {
    for (partition, members) in forgetting {
        let remembers =
            |node: &NodeId| remembered.get(node).is_some_and(|groups| groups.contains(&partition.0));
        let of_others = members.iter().map(|member| member.node).filter(|node| *node != me);
        let (whole, missing): (Vec<_>, Vec<_>) = of_others.partition(remembers);
        let Others::LostBut(left) = others else {
            if whole.len() < others_needed(members.len()) {
                let missing = nodes(missing.into_iter());
                return Err(BrokerError::NotElsewhere { partition: partition.0, me, missing });
            }
            continue;
        };
        if let Some(node) = left.iter().find(|node| !whole.contains(node) && !missing.contains(node)) {
            let problem =
                format!("broker {node} has no other replica of partition {partition}; name one that has");
            return Err(BrokerError::RelyOn(problem));
        }
        // No more of the lost replicas may come back and vote for those that are left than a majority takes:
        // otherwise one that lacks what another has could be elected without it.
        let votes_needed = |left: usize| (members.len() / 2 + 1).saturating_sub(left);
        if let Some(node) = whole.iter().find(|node| !left.contains(node)) {
            let remedy =
                if votes_needed(left.len() + 1) == 0 { "leave --rely-on out" } else { "name it as well" };
            let problem = format!("broker {node} has partition {partition}, too; {remedy}");
            return Err(BrokerError::RelyOn(problem));
        }
        let mut lost: Vec<_> = members.iter().map(|m| m.node).filter(|node| !left.contains(node)).collect();
        lost.sort_unstable();
        lost.truncate(votes_needed(left.len()));
        if lost.is_empty() {
            let problem = format!(
                "those are most replicas of partition {partition}; leave --rely-on out, and start them first"
            );
            return Err(BrokerError::RelyOn(problem));
        }
        if left.len() > 1 && !lost.contains(&me) {
            let problem = format!(
                "for partition {partition}, run this command on broker {}, on another machine if its own is gone; this broker \
                 then fetches the partition from there by itself",
                nodes(lost.into_iter())
            );
            return Err(BrokerError::RelyOn(problem));
        }
    }
    Ok(())
}

/// The state database may have lost its newest writes, which are still in the log, but nothing that the log
/// no longer has. A log that is empty was lost, and with it the replica's votes. Refuses for all replicas at
/// once, so that one command mends them.
pub fn check_states_reach_log<'a>(
    replicas: impl IntoIterator<Item = (&'a GroupLog, &'a PartitionReader)>,
    hosted: &Hosted,
) -> Result<(), BrokerError> {
    let mut damage = Vec::new();
    let mut groups = BTreeSet::new();
    for (log, reader) in replicas {
        let (group, state) = (log.group_id(), log.state());
        let purged = state.last_purged_log_id.map_or(0, |purged| purged.index);
        let applied = *reader.applied().borrow();
        if applied > 0 && state.last_log_id.is_none() && log.vote().is_none() {
            let what = format!(
                "log: it knows nothing of partition {group}, which is at position {applied} in the state database; has a \
                 volume not been mounted?"
            );
            return Err(damaged(&what, &Affected::All, hosted));
        }
        if applied < purged {
            damage.push(format!(
                "partition {group} is at position {applied}, and the log begins after {purged}"
            ));
            groups.insert(group);
        }
    }
    if groups.is_empty() {
        return Ok(());
    }
    let what = format!("state database: {}: what lies between is lost", damage.join("; "));
    Err(damaged(&what, &Affected::Groups(groups), hosted))
}

/// Replicas of a broker: each group with its whole replica set, highest priority first.
pub type Hosted = Vec<(PartitionId, Vec<Member>)>;

/// The groups of which this broker has a replica.
pub fn hosted(validated: &Validated) -> Hosted {
    let me = validated.node;
    let nodes: Vec<NodeId> = validated.brokers.keys().copied().collect();
    let system = (SYSTEM_GROUP, Distribution::system_group(&nodes));
    let distribution = &validated.distribution;
    let partitions = distribution.partitions().map(|p| (p, distribution.replicas(p).to_vec()));
    let mut hosted: Vec<_> = std::iter::once(system)
        .chain(partitions)
        .filter(|(_, members)| members.iter().any(|m| m.node == me))
        .collect();
    for (_, members) in &mut hosted {
        members.sort_by_key(|m| std::cmp::Reverse(m.priority));
    }
    hosted
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use evenkeel_protocol::Priority;
    use evenkeel_raft_storage::SimulatedState;
    use evenkeel_raft_storage::faulty_disk::FaultyDisk;
    use evenkeel_raft_storage::types::raft::{CommittedLeaderId, LogId};
    use openraft::storage::RaftLogStorage;

    use super::*;

    #[test]
    fn a_replica_is_made_to_forget_only_where_enough_others_remember() {
        let set = |nodes: &[u64]| -> Vec<Member> {
            nodes.iter().map(|node| Member { node: NodeId(*node), priority: Priority(1) }).collect()
        };
        let remembered: Remembered = [(NodeId(1), [7].into()), (NodeId(2), [7, 8, 9].into())].into();
        let left = |nodes: &[u64]| Others::LostBut(nodes.iter().copied().map(NodeId).collect());
        let table = [
            ("all others have it", 7, set(&[0, 1, 2]), Others::Asked, None),
            (
                "the second one has forgotten it",
                8,
                set(&[0, 1, 2]),
                Others::Asked,
                Some("broker 1 does not say"),
            ),
            ("of two the other one is enough", 9, set(&[0, 2]), Others::Asked, None),
            ("it does not run", 9, set(&[0, 3]), Others::Asked, Some("broker 3 does not say")),
            ("the second one is lost", 8, set(&[0, 1, 2]), left(&[2]), None),
            ("it is not", 7, set(&[0, 1, 2]), left(&[2]), Some("broker 1 has partition 7, too; leave")),
            ("nor is a majority", 9, set(&[0, 1, 2]), left(&[1, 2]), Some("most replicas of partition 9")),
            ("two of five are left", 9, set(&[0, 1, 2, 3, 4]), left(&[1, 2]), None),
            ("this one", 8, set(&[0, 1, 2]), left(&[0]), Some("broker 0 has no other replica")),
        ];
        for (name, partition, members, others, refusal) in table {
            let checked =
                check_others(&[&(PartitionId(partition), members)], NodeId(0), &others, &remembered);
            match (checked, refusal) {
                (Ok(()), None) => {}
                (Err(error), Some(part)) if error.to_string().contains(part) => {}
                (other, _) => panic!("{name}: {other:?}"),
            }
        }
        // One vote besides theirs is enough, so that they need each other's.
        let five = (PartitionId(9), set(&[0, 1, 2, 3, 4]));
        let second = check_others(&[&five], NodeId(3), &left(&[1, 2]), &remembered).unwrap_err();
        assert!(second.to_string().contains("run this command on broker 0"), "{second}");
    }

    #[tokio::test]
    async fn all_partitions_that_the_state_database_lost_something_of_are_named_at_once() {
        let log = SharedLog::open(Arc::new(FaultyDisk::new()), LogOptions::new("/log")).unwrap();
        let store = StateStore::open_simulated(&SimulatedState::new(), StoreOptions::default()).unwrap();
        let replicas: Vec<_> =
            (1..=3).map(|group| (log.group(group), store.partition(group).unwrap().1)).collect();
        let members = [0, 1, 2].map(|node| Member { node: NodeId(node), priority: Priority(1) });
        let hosted: Hosted = (1..=3).map(|partition| (PartitionId(partition), members.to_vec())).collect();
        let check = || check_states_reach_log(replicas.iter().map(|(log, reader)| (log, reader)), &hosted);
        check().unwrap();
        for group in [1, 3] {
            let purged = LogId::new(CommittedLeaderId { term: 1, node_id: 0 }, 7);
            log.group(group).purge(purged).await.unwrap();
        }
        let told = check().unwrap_err().to_string();
        for part in
            ["partition 3 is at position 0, and the log begins after 7", "--partition 1 --partition 3`"]
        {
            assert!(told.contains(part), "{part:?} is missing in: {told}");
        }
    }
}
