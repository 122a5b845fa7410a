//! What the verdict remembers of earlier topologies, to tell passing states from lasting ones.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use evenkeel_protocol::{Epoch, PartitionId};

use super::links::{self, Link};
use crate::topology::Topology;

/// How long a partition may take from one leader to the next, and that one to report its followers' lag.
const SETTLING_MAX: Duration = Duration::from_secs(2);
/// A broker that has just started is connected to, and reported, within this time.
const LINK_MISSING_MAX: Duration = Duration::from_secs(3);

/// The conclusions from a [`History`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Trends {
    /// Partitions whose leader is changing, or has just changed.
    pub settling: BTreeSet<PartitionId>,
    /// Links that have been missing for too long.
    pub cut_links: BTreeSet<Link>,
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
}

impl History {
    /// Records the topology at `now`.
    pub fn observe(&mut self, topology: &Topology, now: Instant) -> Trends {
        let mut trends = Trends::default();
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
}

impl Trends {
    /// The topology without what a change of leader hides for a moment: the leader, and its followers' lag.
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
