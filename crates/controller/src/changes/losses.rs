//! Lets groups that have lost all their replicas begin again, empty, on an operator's word.
//!
//! The map records the decision, and the brokers that it names found the group anew.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use evenkeel_api::changes::{AcceptedLoss, SplitStage};
use evenkeel_cluster::map::{ClusterMap, FirstKeys, GroupEntry, Placed, Refounding};
use evenkeel_cluster::topology::Topology;
use evenkeel_cluster::words;
use evenkeel_protocol::v1::Role;
use evenkeel_protocol::{PartitionId, SYSTEM_GROUP};
use tokio::time::timeout;

use super::refusals::lacks_uuid;
use super::splits::{Pair, unfinished};
use super::{ChangeError, Changes};
use crate::maps::Seeds;
use crate::moves::replica_on;
use crate::system_store::{Batch, CHANGE_ATTEMPTS_MAX};

/// How long a request waits for the first leaders.
const ELECTION_WAIT_MAX: Duration = Duration::from_secs(10);

impl Changes {
    /// Gives up the data of these groups. A dry run only checks that they are lost.
    ///
    /// # Errors
    /// If a replica of one of them may have its data, or the system group is unavailable and not among them.
    pub async fn accept_loss(
        &self,
        groups: &BTreeSet<PartitionId>,
        is_dry: bool,
    ) -> Result<AcceptedLoss, ChangeError> {
        let topology = self.cluster.view();
        if groups.is_empty() {
            return Err(ChangeError::Invalid(
                "name the lost partitions; `evenkeel health` lists them".to_owned(),
            ));
        }
        if !topology.is_reachable() {
            return Err(ChangeError::Refused("no broker is reachable; start them first".to_owned()));
        }
        groups.iter().try_for_each(|id| check_lost(&topology, *id))?;
        lacks_uuid(&topology).map_or(Ok(()), |why| Err(ChangeError::Refused(why)))?;
        if !is_dry {
            if groups.contains(&SYSTEM_GROUP) {
                // Nothing can store this map. Brokers cache it, and the new system group is restored from that.
                let cached = self.maps.successor_of_cached(&topology).await?;
                self.cluster.publish_map(Arc::new(refounded(cached, &self.cluster.view(), groups)?)).await;
            } else {
                self.store_refounding(groups).await?;
            }
            for id in groups {
                tracing::warn!("an operator has accepted the loss of {}", words::group(*id));
            }
            let mut updates = self.cluster.topology().clone();
            drop(
                timeout(ELECTION_WAIT_MAX, updates.wait_for(|view| leaderless(view, groups).is_empty()))
                    .await,
            );
        }
        let partitions = groups.iter().map(|id| id.0).collect();
        Ok(AcceptedLoss {
            partitions,
            leaderless: leaderless(&self.cluster.view(), groups),
            also_restore: partners(&topology, groups),
        })
    }

    async fn store_refounding(&self, groups: &BTreeSet<PartitionId>) -> Result<(), ChangeError> {
        let mut attempt = 1;
        loop {
            let stored = self.maps.current(Seeds::AfterLoss).await?;
            let next = refounded(stored.successor(), &self.cluster.view(), groups)?;
            match self.maps.write(Some(&stored), next, Batch::default()).await {
                Err(error) if error.is_conflict() && attempt < CHANGE_ATTEMPTS_MAX => attempt += 1,
                written => return Ok(written.map(drop)?),
            }
        }
    }
}

fn leaderless(topology: &Topology, groups: &BTreeSet<PartitionId>) -> Vec<u32> {
    let is_leaderless =
        |id: &&PartitionId| topology.partition(**id).is_none_or(|group| group.leader.is_none());
    groups.iter().filter(is_leaderless).map(|id| id.0).collect()
}

/// The other partitions of unfinished pairs. One that is known to serve all its keys is left out, since a restore
/// would bring back what it has deleted. Pure.
fn partners(topology: &Topology, lost: &BTreeSet<PartitionId>) -> Vec<u32> {
    let Some(map) = &topology.map else { return Vec::new() };
    let partner =
        |pair: Pair<'_>| match (lost.contains(&pair.parent), lost.contains(&pair.child), pair.stage()) {
            (true, false, SplitStage::Pending | SplitStage::Copying | SplitStage::Switching) => {
                Some(pair.child.0)
            }
            (false, true, SplitStage::Switching | SplitStage::Sweeping | SplitStage::Done) => {
                Some(pair.parent.0)
            }
            _ => None,
        };
    unfinished(map).filter_map(|child| partner(Pair::of(child, map, topology))).collect()
}

/// Refuses unless every voter itself reports that it cannot serve the group. Pure.
fn check_lost(topology: &Topology, id: PartitionId) -> Result<(), ChangeError> {
    let name = words::group(id);
    let Some(group) = topology.partition(id) else {
        let count = topology.partitions_count;
        return Err(ChangeError::Invalid(format!("{name} does not exist: the cluster has 1 to {count}")));
    };
    let placed = topology.map.iter().filter_map(|map| map.group(id)).flat_map(|entry| &entry.replicas);
    for node in group.replicas.iter().copied().chain(placed.map(|placed| placed.node)) {
        let broker = topology.broker(node).filter(|broker| broker.reachable);
        let problem = match (broker, replica_on(topology, id, node)) {
            (None, _) => format!(
                "broker {node} is unreachable, and may have {name}; start it. If its machine is gone, start a broker with \
                 its id and an empty data.directory on another"
            ),
            (_, Some(replica)) if replica.role != Role::Inactive => {
                format!("{name} is not lost: broker {node} has it; follow `evenkeel health`")
            }
            (Some(broker), _) if broker.integrity.old_copies.contains_key(&id) => format!(
                "broker {node} has an old copy of {name}; follow `evenkeel health` to keep it, or move that broker's \
                 data.directory aside to give it up"
            ),
            (_, Some(replica)) if replica.recovering || replica.learner => continue,
            (Some(broker), _) if broker.integrity.quarantined.contains(&id.0) => continue,
            _ => format!("broker {node} has not reported on {name} yet; retry"),
        };
        return Err(ChangeError::Refused(problem));
    }
    Ok(())
}

/// `next` with new replicas of these groups, on the brokers that had them. Pure.
fn refounded(
    mut next: ClusterMap,
    topology: &Topology,
    groups: &BTreeSet<PartitionId>,
) -> Result<ClusterMap, ChangeError> {
    let (version, doublings) = (next.head.version, next.doublings());
    for (id, entry) in (0..).map(PartitionId).zip(&mut next.groups).filter(|(id, _)| groups.contains(id)) {
        check_lost(topology, id)?;
        let (losses, last_version) =
            entry.refounding.as_ref().map_or((0, 0), |last| (last.losses, last.version));
        let mut founders = BTreeMap::new();
        for &Placed { node, since, .. } in &entry.replicas {
            // An older report may be about the loss before, and the group may have taken writes since.
            let is_current =
                replica_on(topology, id, node).is_some_and(|seen| seen.since >= since.min(last_version));
            let Some(broker) = topology.broker(node).filter(|broker| broker.reachable && is_current) else {
                let name = words::group(id);
                return Err(ChangeError::Refused(format!(
                    "{name} may be beginning again already; see `evenkeel health`"
                )));
            };
            founders.insert(node, broker.uuid.clone());
        }
        // A lost parent restarts as released. An unfinished child restarts as waiting, because its parent may still
        // serve the keys.
        let keys = next.head.growth.as_ref().filter(|_| id != SYSTEM_GROUP).map(|growth| FirstKeys {
            first_count: growth.first_count,
            doublings,
            waiting: growth.unfinished.contains(&id),
            is_new: false,
        });
        *entry = GroupEntry {
            replicas: entry.replicas.iter().map(|placed| Placed { since: version, ..*placed }).collect(),
            target: None,
            refounding: Some(Refounding {
                losses: losses.saturating_add(1),
                version,
                founders,
                needs_routing: id != SYSTEM_GROUP,
                keys,
            }),
        };
    }
    Ok(next)
}
