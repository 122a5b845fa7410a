//! The layout that a cluster begins with.
//!
//! Every broker computes the same table from the same configuration, so nobody has to be asked.
//!
//! **Round-robin.** `n` brokers in a ring, sorted by id. The replicas of partition `p` are the brokers
//! `(p−1+j) mod n` for `j = 0..RF`. `j = 0` is the preferred leader, priority RF. The partitions led by one
//! broker are thus `p, p+n, p+2n, …`; `b = ⌊(p−1)/n⌋` numbers them. The order of the other replicas decides
//! who inherits from a dead broker. It changes with `b`, to spread the inheritance:
//!
//! | `b mod (RF−1)` | order of the followers' ring offsets, highest priority first (RF = 4) |
//! | --- | --- |
//! | 0 | 1, 2, 3: upwards from 1 |
//! | 1 | 3, 2, 1: downwards from RF−1 |
//! | 2 | 2, 3, 1: upwards from 2, wrapping |
//! | 3 … | downwards from RF−2, upwards from 3, and so on |
//!
//! Up to RF = 3 this simply alternates between upwards and downwards. From RF = 4 on, plain alternation would
//! let only the two ring neighbours inherit; since the start moves too, each of the RF−1 followers inherits
//! equally many of the dead broker's partitions, give or take one. That is as even as it can be: nobody else
//! holds a replica.
//!
//! **Spread.** The same preferred leaders, but the followers' offsets rotate through the whole ring, so that
//! every survivor inherits equally many, give or take one. If the last block has fewer partitions than there
//! are brokers, its leaders are spaced evenly around the ring, which keeps the numbers of replicas even.

use std::collections::{BTreeMap, BTreeSet};

use evenkeel_protocol::{NodeId, PartitionId, Priority};

use crate::Member;

/// Most voters of the system group: more would slow its writes and add little safety.
pub const SYSTEM_REPLICAS_MAX: usize = 5;

/// One partition of a fixed distribution, as configured.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FixedPartition {
    /// Which partition.
    pub partition: PartitionId,
    /// Its brokers. Either all carry a priority, or none does: then the partition has no preferred leader,
    /// and the first in the list ranks highest in elections.
    pub nodes: Vec<(NodeId, Option<Priority>)>,
}

/// Why replicas cannot be laid out as asked.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct DistributionError(String);

/// The replicas of every partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Distribution {
    /// Index 0 is partition 1. Each partition's replicas from highest to lowest priority.
    replicas: Vec<Vec<Member>>,
}

impl Distribution {
    /// Lays `partitions` out over `nodes` as the module describes. `nodes` may come in any order.
    ///
    /// # Errors
    /// When there are no partitions or fewer brokers than replicas.
    pub fn round_robin(
        nodes: &[NodeId],
        partitions: u32,
        replication_factor: u32,
    ) -> Result<Self, DistributionError> {
        let ring: Vec<NodeId> = nodes.iter().copied().collect::<BTreeSet<_>>().into_iter().collect();
        check_sizes(ring.len(), partitions, replication_factor)?;
        let n = ring.len();
        let replicas = (0..partitions as usize).map(|index| {
            let followers = follower_offsets(index / n, replication_factor as usize);
            on_ring(&ring, index, followers, replication_factor)
        });
        Ok(Self { replicas: replicas.collect() })
    }

    /// As [`Self::round_robin`], but a failed broker's leaderships go evenly to all survivors.
    ///
    /// # Errors
    /// When there are no partitions or fewer brokers than replicas.
    pub fn spread(
        nodes: &[NodeId],
        partitions: u32,
        replication_factor: u32,
    ) -> Result<Self, DistributionError> {
        let ring: Vec<NodeId> = nodes.iter().copied().collect::<BTreeSet<_>>().into_iter().collect();
        check_sizes(ring.len(), partitions, replication_factor)?;
        let (n, partitions) = (ring.len(), partitions as usize);
        let last_block = (partitions - 1) / n;
        let replicas = (0..partitions).map(|index| {
            let block = index / n;
            let leader = index % n * n / (partitions - block * n).min(n);
            // Counted from the end, so that the replicas of the last block are neighbours.
            let followers = (0..n - 1).map(|rank| 1 + (last_block - block + rank) % (n - 1));
            on_ring(&ring, leader, followers, replication_factor)
        });
        Ok(Self { replicas: replicas.collect() })
    }

    /// Takes the replicas as configured. `priorities_differ` demands that no priority is given twice in a
    /// partition: needed whenever priorities decide elections.
    ///
    /// # Errors
    /// When a partition is missing, named twice or outside, or its replicas are not
    /// `replication_factor` distinct brokers of `nodes` with proper priorities.
    pub fn fixed(
        nodes: &[NodeId],
        partitions: u32,
        replication_factor: u32,
        fixed: &[FixedPartition],
        priorities_differ: bool,
    ) -> Result<Self, DistributionError> {
        let nodes: BTreeSet<NodeId> = nodes.iter().copied().collect();
        check_sizes(nodes.len(), partitions, replication_factor)?;
        let mut by_partition = BTreeMap::new();
        for entry in fixed {
            let partition = entry.partition;
            if !(1..=partitions).contains(&partition.0) {
                return Err(DistributionError(format!(
                    "partitioning.fixed: partition_id = {partition} is outside 1..={partitions}; correct it, or raise \
                     cluster.partitions"
                )));
            }
            let replicas = fixed_replicas(entry, &nodes, replication_factor, priorities_differ)?;
            if by_partition.insert(partition, replicas).is_some() {
                return Err(DistributionError(format!(
                    "partitioning.fixed: partition_id = {partition} appears twice; remove one of the entries"
                )));
            }
        }
        let missing = |partition: u32| {
            DistributionError(format!(
                "partitioning.fixed: partition {partition} has no entry; add [[partitioning.fixed]] with partition_id = \
                 {partition}"
            ))
        };
        let replicas = (1..=partitions)
            .map(|p| by_partition.remove(&PartitionId(p)).ok_or_else(|| missing(p)))
            .collect::<Result<_, _>>()?;
        Ok(Self { replicas })
    }

    /// How many partitions there are.
    #[must_use]
    pub fn partitions_count(&self) -> u32 {
        self.replicas.len() as u32
    }

    /// All partitions, in order.
    pub fn partitions(&self) -> impl Iterator<Item = PartitionId> + '_ {
        (1..=self.partitions_count()).map(PartitionId)
    }

    /// A partition's replicas, highest priority first; empty when there is no such partition.
    #[must_use]
    pub fn replicas(&self, partition: PartitionId) -> &[Member] {
        let index = (partition.0 as usize).checked_sub(1);
        index.and_then(|i| self.replicas.get(i)).map_or(&[], Vec::as_slice)
    }

    /// Who holds the system group, group 0: an odd number of the first brokers by id, at most
    /// [`SYSTEM_REPLICAS_MAX`]; the lower the id, the higher the priority.
    #[must_use]
    pub fn system_group(nodes: &[NodeId]) -> Vec<Member> {
        let nodes: BTreeSet<NodeId> = nodes.iter().copied().collect();
        let most = nodes.len().min(SYSTEM_REPLICAS_MAX);
        // An even number would make every majority larger without surviving one more failure.
        let count = if most.is_multiple_of(2) { most.saturating_sub(1) } else { most };
        let priorities = (1..=count as u32).rev();
        nodes.into_iter().zip(priorities).map(|(node, p)| Member { node, priority: Priority(p) }).collect()
    }
}

fn check_sizes(brokers: usize, partitions: u32, replication_factor: u32) -> Result<(), DistributionError> {
    let problem = if partitions == 0 {
        "cluster.partitions = 0: there must be at least one partition; set 1 or more".to_owned()
    } else if replication_factor == 0 {
        "cluster.replication_factor = 0: each partition needs at least one replica; set 1 or more".to_owned()
    } else if replication_factor as usize > brokers {
        format!(
            "cluster.replication_factor = {replication_factor}: the cluster has only {brokers} broker(s); set at most \
             {brokers}, or add brokers to cluster.brokers"
        )
    } else {
        return Ok(());
    };
    Err(DistributionError(problem))
}

/// The `leader`, and as many of the brokers at these `offsets` from it as are needed, with falling priorities.
fn on_ring(ring: &[NodeId], leader: usize, offsets: impl Iterator<Item = usize>, count: u32) -> Vec<Member> {
    let nodes = std::iter::once(0).chain(offsets).map(|offset| ring[(leader + offset) % ring.len()]);
    nodes.zip((1..=count).rev().map(Priority)).map(|(node, priority)| Member { node, priority }).collect()
}

/// Ring offsets 1..RF of the followers, highest priority first, of a broker's `block`-th led partition.
fn follower_offsets(block: usize, replication_factor: usize) -> impl Iterator<Item = usize> {
    let followers = replication_factor - 1;
    let rotation = if followers == 0 { 0 } else { block % followers };
    let upwards = rotation.is_multiple_of(2);
    let start = if upwards { rotation / 2 } else { followers - rotation.div_ceil(2) };
    (0..followers).map(move |i| {
        let step = if upwards { start + i } else { start + followers - i };
        1 + step % followers
    })
}

fn fixed_replicas(
    entry: &FixedPartition,
    nodes: &BTreeSet<NodeId>,
    replication_factor: u32,
    priorities_differ: bool,
) -> Result<Vec<Member>, DistributionError> {
    let refused =
        |problem: String| Err(DistributionError(format!("partition {}: {problem}", entry.partition)));
    let any_priority = entry.nodes.iter().any(|(_, priority)| priority.is_some());
    let mut replicas: Vec<Member> = Vec::with_capacity(entry.nodes.len());
    for &(node, priority) in &entry.nodes {
        if !nodes.contains(&node) {
            return refused(format!(
                "node {node} is not in the cluster of {} broker(s); use an id from cluster.brokers in [[partitioning.fixed]]",
                nodes.len()
            ));
        }
        if replicas.iter().any(|r| r.node == node) {
            return refused(format!(
                "node {node} is listed twice; list each broker once in [[partitioning.fixed]]"
            ));
        }
        let priority = match priority {
            Some(Priority(0)) => {
                return refused(format!(
                    "node {node} has priority 0; give it 1 or more in [[partitioning.fixed]]"
                ));
            }
            Some(priority) => priority,
            None if any_priority => {
                return refused(format!(
                    "node {node} has no priority while others have one; write \"{node}=PRIORITY\" in \
                     [[partitioning.fixed]], or leave all priorities out"
                ));
            }
            None => Priority(1),
        };
        let same = replicas.iter().find(|r| r.priority == priority);
        if let (Some(first), true, true) = (same, any_priority, priorities_differ) {
            return refused(format!(
                "priority {priority} given to both broker {} and broker {node}; make them different in \
                 [[partitioning.fixed]]",
                first.node
            ));
        }
        replicas.push(Member { node, priority });
    }
    if replicas.len() != replication_factor as usize {
        return refused(format!(
            "{} broker(s) given, but cluster.replication_factor = {replication_factor}; list exactly \
             {replication_factor} in [[partitioning.fixed]]",
            replicas.len()
        ));
    }
    // Stable, so that equals keep the order of the configuration.
    replicas.sort_by_key(|r| std::cmp::Reverse(r.priority));
    Ok(replicas)
}

#[cfg(test)]
#[path = "distribution_tests.rs"]
mod tests;
