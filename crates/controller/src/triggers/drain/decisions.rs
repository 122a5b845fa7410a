//! Drained brokers: what operators want, and what has to be done about it. Pure; `drain_keeper` does it.
//!
//! The wish is stored in the system group, and plans follow it. Brokers remember what they were told, and
//! report it in their status; a broker whose report differs from the wish has not heard of it yet. If a
//! drained broker leads something all the same, say because it was the only one left for a while, that is
//! moved away as soon as another broker can take it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use evenkeel_cluster::topology::Topology;
use evenkeel_protocol::{NodeId, PartitionId};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// How long to wait before trying again to move away leaderships that stayed. Doubled each time.
const RETRY_MIN: Duration = Duration::from_secs(2);

/// The brokers that should lead nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct DrainedBrokers(pub BTreeMap<NodeId, DrainedSince>);

/// Since when a broker is drained.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainedSince {
    /// RFC 3339.
    pub since: String,
}

impl DrainedBrokers {
    pub fn contains(&self, node: NodeId) -> bool {
        self.0.contains_key(&node)
    }
}

/// Why a broker cannot be drained.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Undrainable {
    #[error("broker {0} is not in cluster.brokers; GET /cluster/v2/brokers lists those that are")]
    Unknown(NodeId),
    #[error(
        "broker {0} is the last one that answers and is not drained: nobody would be left to lead; undrain another \
         one first"
    )]
    LastOne(NodeId),
}

/// Whether draining `node` leaves somebody to lead.
pub fn may_drain(topology: &Topology, drained: &DrainedBrokers, node: NodeId) -> Result<(), Undrainable> {
    if topology.broker(node).is_none() {
        return Err(Undrainable::Unknown(node));
    }
    let others = topology.brokers.iter().filter(|broker| broker.node != node);
    let willing =
        others.filter(|broker| broker.reachable && !broker.stopping && !drained.contains(broker.node));
    if willing.count() == 0 { Err(Undrainable::LastOne(node)) } else { Ok(()) }
}

/// What does not match the wish yet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Upkeep {
    /// Brokers to tell, and what to tell them.
    pub tell: Vec<(NodeId, bool)>,
    /// Partitions that drained brokers lead.
    pub led: BTreeSet<PartitionId>,
    /// The drained broker that leads the system group.
    pub leads_system: Option<NodeId>,
}

/// Compares the wish with what brokers say.
pub fn upkeep(topology: &Topology, drained: &DrainedBrokers) -> Upkeep {
    let reachable = topology.brokers.iter().filter(|broker| broker.reachable);
    let unheard = reachable.filter(|broker| broker.reports_drained != drained.contains(broker.node));
    let by_drained = |leader: Option<NodeId>| leader.filter(|node| drained.contains(*node));
    let led = topology.partitions.iter().filter(|partition| by_drained(partition.leader).is_some());
    Upkeep {
        tell: unheard.map(|broker| (broker.node, drained.contains(broker.node))).collect(),
        led: led.map(|partition| partition.id).collect(),
        leads_system: by_drained(topology.system.as_ref().and_then(|group| group.leader)),
    }
}

/// When to move away what drained brokers lead: at once, and at growing intervals for what stays all the
/// same.
#[derive(Debug, Default)]
pub struct Attempts {
    tried: BTreeSet<PartitionId>,
    pause: Duration,
    again_at: Option<Instant>,
}

impl Attempts {
    /// Whether it is time, given that drained brokers lead these partitions.
    pub fn is_due(&mut self, led: &BTreeSet<PartitionId>, now: Instant) -> bool {
        let has_more = !led.is_subset(&self.tried);
        self.tried.retain(|partition| led.contains(partition));
        if has_more {
            self.pause = Duration::ZERO;
        }
        has_more || !led.is_empty() && self.again_at.is_some_and(|at| now >= at)
    }

    /// Notes that these have just been tried. It is time again after `pause_max` at the latest.
    pub fn tried(&mut self, led: BTreeSet<PartitionId>, pause_max: Duration, now: Instant) {
        self.tried = led;
        self.pause = (self.pause * 2).clamp(RETRY_MIN, pause_max);
        self.again_at = Some(now + self.pause);
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_cluster::topology::{BrokerView, PartitionView};

    use super::*;

    /// Brokers as (reachable, says that it is drained), and the leaders of the partitions.
    fn topology(brokers: &[(bool, bool)], leaders: &[u64]) -> Topology {
        let broker = |(node, &(reachable, reports_drained)): (u64, &(bool, bool))| BrokerView {
            reachable,
            reports_drained,
            ..BrokerView::reachable(node)
        };
        let partition = |(id, leader): (u32, &u64)| PartitionView {
            id: PartitionId(id),
            leader: Some(NodeId(*leader)),
            epoch: None,
            preferred_leader: None,
            replicas: Vec::new(),
            records: 0,
            leader_caught_up: true,
        };
        Topology {
            brokers: (0..).zip(brokers).map(broker).collect(),
            partitions: (1..).zip(leaders).map(partition).collect(),
            ..Topology::default()
        }
    }

    fn drained(nodes: &[u64]) -> DrainedBrokers {
        DrainedBrokers(nodes.iter().map(|n| (NodeId(*n), DrainedSince { since: String::new() })).collect())
    }

    #[test]
    fn brokers_that_say_otherwise_than_wished_are_told_and_what_they_lead_is_named() {
        let table = [
            (vec![(true, false), (true, false)], vec![0, 1], vec![], Upkeep::default()),
            (
                vec![(true, false), (true, false)],
                vec![0, 1, 1],
                vec![1],
                Upkeep {
                    tell: vec![(NodeId(1), true)],
                    led: [PartitionId(2), PartitionId(3)].into(),
                    leads_system: None,
                },
            ),
            (vec![(true, false), (true, true)], vec![0], vec![1], Upkeep::default()),
            // It is told once it is back.
            (vec![(true, false), (false, false)], vec![0], vec![1], Upkeep::default()),
            (
                vec![(true, false), (true, true)],
                vec![0],
                vec![],
                Upkeep { tell: vec![(NodeId(1), false)], ..Upkeep::default() },
            ),
        ];
        for (brokers, leaders, wished, expected) in table {
            assert_eq!(
                upkeep(&topology(&brokers, &leaders), &drained(&wished)),
                expected,
                "{brokers:?} {wished:?}"
            );
        }
    }

    #[test]
    fn what_cannot_be_moved_away_is_tried_less_and_less_often_and_what_comes_anew_at_once() {
        let (mut attempts, mut now) = (Attempts::default(), Instant::now());
        let (one, two) = (BTreeSet::from([PartitionId(1)]), BTreeSet::from([PartitionId(1), PartitionId(2)]));
        let most = Duration::from_secs(10);
        assert!(!attempts.is_due(&BTreeSet::new(), now));
        for pause_s in [2, 4, 8, 10, 10] {
            assert!(attempts.is_due(&one, now));
            attempts.tried(one.clone(), most, now);
            assert!(!attempts.is_due(&one, now + Duration::from_secs(pause_s - 1)), "{pause_s}");
            now += Duration::from_secs(pause_s);
        }
        for _ in 0..2 {
            assert!(attempts.is_due(&two, now));
            attempts.tried(two.clone(), most, now);
            // It has left, and comes back.
            assert!(!attempts.is_due(&one, now));
        }
        assert!(attempts.is_due(&one, now + RETRY_MIN), "with what came anew");
    }

    #[test]
    fn somebody_must_be_left_to_lead() {
        let three = [(true, false), (true, false), (false, false)];
        let view = topology(&three, &[]);
        assert_eq!(may_drain(&view, &drained(&[]), NodeId(1)), Ok(()));
        assert_eq!(may_drain(&view, &drained(&[1]), NodeId(1)), Ok(()), "asked for twice");
        assert_eq!(may_drain(&view, &drained(&[0]), NodeId(1)), Err(Undrainable::LastOne(NodeId(1))));
        assert_eq!(may_drain(&view, &drained(&[]), NodeId(7)), Err(Undrainable::Unknown(NodeId(7))));
    }
}
