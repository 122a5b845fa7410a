//! What the health check remembers of earlier topologies, to tell transient states from persistent ones.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use evenkeel_protocol::{Epoch, PartitionId};

use super::links::{self, Link};
use super::splits::{self, Ownership};
use crate::topology::Topology;

/// How long a partition may take from one leader to the next, and that one to report its followers' lag.
const SETTLING_MAX: Duration = Duration::from_secs(2);
/// A broker that has just started is connected to, and reported, within this time.
const LINK_MISSING_MAX: Duration = Duration::from_secs(3);
/// Brokers open hundreds of children, and elect their leaders, within this time.
const BOOTSTRAP_MAX: Duration = Duration::from_secs(30);
/// A seal lasts for three commits, or for a failover.
const SEAL_MAX: Duration = Duration::from_secs(5);

/// The conclusions from a [`History`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Trends {
    /// Partitions whose leader is changing, or has just changed.
    pub settling: BTreeSet<PartitionId>,
    /// Links that have been missing for too long.
    pub cut_links: BTreeSet<Link>,
    /// Children that a doubling has just added, and that do not run on all their brokers yet.
    pub founding: BTreeSet<PartitionId>,
    /// Children whose keys have had no partition, or two, for too long.
    pub stuck_splits: BTreeSet<(PartitionId, Ownership)>,
}

#[derive(Debug)]
struct Leadership {
    /// The epoch, and whether its leader still leads.
    seen: (Option<Epoch>, bool),
    changed_at: Option<Instant>,
}

/// Times count from the first observation that shows a state.
#[derive(Debug, Default)]
pub struct History {
    leaderships: BTreeMap<PartitionId, Leadership>,
    missing_since: BTreeMap<Link, Instant>,
    bootstrapping_since: BTreeMap<PartitionId, Instant>,
    unsettled_since: BTreeMap<(PartitionId, Ownership), Instant>,
}

impl History {
    /// Records the topology at `now`.
    pub fn observe(&mut self, topology: &Topology, now: Instant) -> Trends {
        let mut trends = self.observe_splits(topology, now);
        for partition in &topology.partitions {
            let seen = (partition.epoch, partition.leader.is_some());
            let known = self.leaderships.entry(partition.id).or_insert(Leadership { seen, changed_at: None });
            if known.seen != seen {
                // A first election is no change of leader.
                *known = Leadership { seen, changed_at: known.seen.0.map(|_| now) };
            }
            if known.changed_at.is_some_and(|at| now - at < SETTLING_MAX) {
                trends.settling.insert(partition.id);
            }
        }
        let since = |link| (link, self.missing_since.get(&link).copied().unwrap_or(now));
        self.missing_since = links::missing(topology).into_iter().map(since).collect();
        let lasting = self.missing_since.iter().filter(|(_, since)| now - **since >= LINK_MISSING_MAX);
        trends.cut_links.extend(lasting.map(|(link, _)| *link));
        trends
    }

    /// Call this before updating `leaderships`, whose length shows which partitions are new.
    fn observe_splits(&mut self, topology: &Topology, now: Instant) -> Trends {
        let (owners, known) = (topology.owners(), self.leaderships.len());
        let added = topology.partitions.iter().skip(known).map(|partition| partition.id);
        let added = added.filter(|id| owners.is_waiting(*id) || owners.has_grown() && known > 0);
        self.bootstrapping_since.extend(added.map(|id| (id, now)));
        self.bootstrapping_since.retain(|id, since| {
            now - *since < BOOTSTRAP_MAX
                && topology.partition(*id).is_some_and(|child| splits::is_bootstrapping(topology, child))
        });
        let since = |found| (found, self.unsettled_since.get(&found).copied().unwrap_or(now));
        self.unsettled_since = splits::unsettled(topology).map(since).collect();
        let lasting = self.unsettled_since.iter().filter(|(_, since)| now - **since >= SEAL_MAX);
        Trends {
            founding: self.bootstrapping_since.keys().copied().collect(),
            stuck_splits: lasting.map(|(found, _)| *found).collect(),
            ..Trends::default()
        }
    }
}

impl Trends {
    /// The topology with the transient effects of a leader change masked: a missing leader, and unknown follower
    /// lag.
    pub(super) fn settled(&self, topology: &Topology) -> Topology {
        let mut settled = topology.clone();
        for partition in settled.partitions.iter_mut().filter(|of| self.settling.contains(&of.id)) {
            partition.leader = partition.epoch.map(|epoch| epoch.node);
        }
        for replica in settled.brokers.iter_mut().flat_map(|broker| &mut broker.replicas) {
            if self.settling.contains(&replica.partition) && replica.lag_entries.is_none() {
                (replica.lag_entries, replica.lag_bytes) = (Some(0), Some(0));
            }
        }
        settled
    }
}
