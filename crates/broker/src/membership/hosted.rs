//! Opens and starts this broker's replicas, each in the stage that its storage allows.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use evenkeel_cluster::map::{ClusterMap, GroupEntry};
use evenkeel_protocol::{NodeId, PartitionId, has_bug};
use evenkeel_raft_storage::RecoveringReplicas;

use crate::disk::marks::Marks;
use crate::disk::open::{check_states_reach_log, hosted};
use crate::error::BrokerError;
use crate::registry::Registry;
use crate::replica::Replica;
use crate::replica::participation::{RecoveryBarrier, Stage};
use crate::replica::start::{Host, Stored};

/// Starts replicas and lists them.
pub struct Starter {
    pub host: Host,
    pub registry: Registry,
    pub marks: Arc<Marks>,
    /// An existing cluster lists this broker, whatever its configuration says.
    pub is_claimed: bool,
}

impl Starter {
    /// Checks the storage of the replicas that the data directory holds, and then starts them.
    pub async fn start_held(
        &self,
        map: &ClusterMap,
        held: &BTreeMap<PartitionId, u64>,
    ) -> Result<(), BrokerError> {
        let stored = held
            .iter()
            .map(|(partition, since)| self.open(map, *partition, *since))
            .collect::<Result<Vec<Stored>, _>>()?;
        let storage = stored.iter().map(|stored| (&stored.log, &stored.reader));
        check_states_reach_log(storage, &hosted(map, self.host.node()))?;
        let empty: Vec<_> = stored.iter().filter(|stored| stored.is_empty()).map(Stored::partition).collect();
        self.mark_empty(map, &empty).await?;
        let mut marks = self.marks.recovering().await;
        for mut stored in stored {
            let group = stored.partition().0;
            if marks.kept.contains(&group) {
                stored
                    .skip_lost_positions(self.host.node())
                    .await
                    .map_err(|error| BrokerError::LogFailed(error.to_string()))?;
                self.marks.change(|marks| marks.remove(group)).await?;
                marks.remove(group);
            }
            self.start(map, stored, &marks).await?;
        }
        Ok(())
    }

    /// Records that these replicas are empty before they are given anything, because they may have lost their
    /// hard state. One that a move adds belongs to a group that exists; any other may be new.
    pub async fn mark_empty(&self, map: &ClusterMap, empty: &[PartitionId]) -> Result<(), BrokerError> {
        let me = self.host.node();
        let mark = |marks: &mut RecoveringReplicas| {
            for partition in empty {
                let entry = placement(map, *partition);
                let is_incoming = entry.incoming().is_some_and(|placed| placed.node == me);
                if !founds_unasked(map, &entry, self.is_claimed)
                    && marks.groups.insert(partition.0)
                    && !is_incoming
                {
                    marks.may_be_new.insert(partition.0);
                }
            }
        };
        self.marks.change(mark).await
    }

    /// Opens the storage of the replica that map version `since` placed here.
    pub fn open(&self, map: &ClusterMap, partition: PartitionId, since: u64) -> Result<Stored, BrokerError> {
        self.host.open(partition, placement(map, partition), since)
    }

    /// Starts one replica. Unless `marks` names it, it is a voter, and founds its group if it is empty.
    pub async fn start(
        &self,
        map: &ClusterMap,
        mut stored: Stored,
        marks: &RecoveringReplicas,
    ) -> Result<Arc<Replica>, BrokerError> {
        let stage = initial_stage(&stored, self.host.node(), marks);
        // Only the seed names the members that a group began with. Raft would never repair other members under
        // the same log id.
        let founds = map.head.version == 0 || matches!(stage, Stage::Voter);
        let founds = founds || has_bug!(RewriteFirstEntry) && matches!(stage, Stage::Recovering(_));
        if founds {
            let founders: Vec<NodeId> = stored.placement.placed().map(|placed| placed.node).collect();
            stored.found(founders).await?;
        }
        self.registry.start(&self.host, stored, stage).await
    }
}

fn placement(map: &ClusterMap, partition: PartitionId) -> GroupEntry {
    map.group(partition).cloned().unwrap_or_default()
}

/// A broker that knows of no other has nobody to ask. In any larger cluster even a group's only replica asks
/// first: the group may have moved since the configuration was written.
fn founds_unasked(map: &ClusterMap, entry: &GroupEntry, is_claimed: bool) -> bool {
    if has_bug!(LeadEmptyReplica) && entry.placed().count() == 1 {
        return true;
    }
    if has_bug!(RefoundUnasked) && map.head.version > 0 && entry.target.is_none() {
        return true;
    }
    map.head.version == 0 && map.brokers.len() == 1 && !is_claimed
}

fn initial_stage(stored: &Stored, node: NodeId, marks: &RecoveringReplicas) -> Stage {
    let group = stored.partition().0;
    if marks.quarantined.contains(&group) {
        Stage::Quarantined
    } else if !marks.groups.contains(&group) {
        Stage::Voter
    } else if marks.may_be_new.contains(&group) {
        Stage::Undetermined
    } else {
        let relies_on = marks.relies_on.iter().filter(|(of, _)| *of == group).map(|(_, node)| NodeId(*node));
        let barrier = RecoveryBarrier::new(node, relies_on.collect::<BTreeSet<_>>());
        Stage::Recovering(match stored.log.vote() {
            _ if marks.old_copies.contains(&group) => barrier.with_old_copy(),
            None => barrier.awaiting_skip(),
            Some(_) => barrier,
        })
    }
}
