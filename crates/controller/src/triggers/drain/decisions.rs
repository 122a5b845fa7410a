//! Compares the list of drained brokers with the cluster's state. Pure.
//!
//! A drained broker can still become a leader, for instance while it is the only one that can. Its partitions
//! are moved as soon as another broker can take them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use evenkeel_cluster::advice::{Brokers, Goal, advise};
use evenkeel_cluster::map::MemberState;
use evenkeel_cluster::topology::{BrokerView, Integrity, Topology};
use evenkeel_cluster::{GroupHealth, LagVerdict, ReplicaHealth};
use evenkeel_protocol::{NodeId, PartitionId};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// The first backoff for leaders that stayed on a drained broker. It doubles each time.
const RETRY_MIN: Duration = Duration::from_secs(2);

/// The brokers that should lead nothing. Stored.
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
    pub(super) fn contains(&self, node: NodeId) -> bool {
        self.0.contains_key(&node)
    }
}

/// Why a broker cannot be drained.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Undrainable {
    #[error("broker {0} is not a member of the cluster; GET /cluster/v2/brokers lists those that are")]
    Unknown(NodeId),
    #[error(
        "no other broker can lead in place of broker {node}, so nobody would be left to lead; first {remedy}"
    )]
    LastOne { node: NodeId, remedy: String },
    #[error("broker {0} is the only one, so nobody would be left to lead; it can be stopped without a drain")]
    OnlyOne(NodeId),
}

/// Whether draining `node` leaves somebody to lead.
pub(super) fn may_drain(
    topology: &Topology,
    drained: &DrainedBrokers,
    node: NodeId,
) -> Result<(), Undrainable> {
    if topology.broker(node).is_none() {
        return Err(Undrainable::Unknown(node));
    }
    // A repeated request changes nothing.
    if drained.contains(node) {
        return Ok(());
    }
    // Any broker could succeed it, as if they all held one partition.
    let health = |broker: &BrokerView| match broker {
        BrokerView { reachable: false, integrity: Integrity { refused: Some(_), .. }, .. } => {
            ReplicaHealth::Refused
        }
        BrokerView { reachable: false, .. } => ReplicaHealth::Unreachable,
        BrokerView { stopping: true, .. } => ReplicaHealth::Stopping,
        _ if broker.facts.disk_hangs => ReplicaHealth::DiskHangs,
        _ if broker.facts.disk_full => ReplicaHealth::DiskLow(LagVerdict::WithinLimit),
        _ => ReplicaHealth::Active(LagVerdict::WithinLimit),
    };
    let damaged = topology.brokers.iter().filter(|broker| broker.facts.state_damaged);
    let all = GroupHealth {
        id: PartitionId(1),
        leader: Some(node),
        replicas: topology.brokers.iter().map(|broker| (broker.node, health(broker))).collect(),
        joint: None,
        damaged: damaged.map(|broker| broker.node).collect(),
    };
    let drained = drained.0.keys().copied().collect();
    let brokers = Brokers { drained, slow: topology.slow_brokers(), ..Brokers::default() };
    match advise([&all], &brokers, Goal::Drain(node)) {
        advice if advice.is_empty() => Ok(()),
        advice if advice.only_replica.is_some() => Err(Undrainable::OnlyOne(node)),
        advice => Err(Undrainable::LastOne { node, remedy: advice.to_string() }),
    }
}

/// Where the cluster differs from the list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Drift {
    /// Brokers with an outdated flag, and the value to set.
    pub(super) flags: Vec<(NodeId, bool)>,
    /// Partitions that drained brokers lead.
    pub(super) led: BTreeSet<PartitionId>,
    /// The drained broker that leads the system group.
    pub(super) system_leader: Option<NodeId>,
}

/// The list without the brokers that have left, if it names any. One that is added again may lead.
pub(super) fn without_removed(topology: &Topology, drained: &DrainedBrokers) -> Option<DrainedBrokers> {
    let brokers = &topology.map.as_ref()?.brokers;
    let mut kept = drained.clone();
    kept.0.retain(|node, _| brokers.get(node).is_none_or(|entry| entry.state != MemberState::Left));
    (kept != *drained).then_some(kept)
}

/// Compares the list with what brokers report.
pub(super) fn drift(topology: &Topology, drained: &DrainedBrokers) -> Drift {
    let reachable = topology.brokers.iter().filter(|broker| broker.reachable);
    let outdated = reachable.filter(|broker| {
        broker.vitals.drain_unconfirmed || broker.reports_drained != drained.contains(broker.node)
    });
    let by_drained = |leader: Option<NodeId>| leader.filter(|node| drained.contains(*node));
    let led = topology.partitions.iter().filter(|partition| by_drained(partition.leader).is_some());
    Drift {
        flags: outdated.map(|broker| (broker.node, drained.contains(broker.node))).collect(),
        led: led.map(|partition| partition.id).collect(),
        system_leader: by_drained(topology.system.as_ref().and_then(|group| group.leader)),
    }
}

/// When to move leaders off drained brokers: at once for a new partition, with backoff for those that stayed.
#[derive(Debug, Default)]
pub(super) struct Backoff {
    tried: BTreeSet<PartitionId>,
    delay: Duration,
    again_at: Option<Instant>,
}

impl Backoff {
    /// Whether it is time, given that drained brokers lead these partitions.
    pub(super) fn is_due(&mut self, led: &BTreeSet<PartitionId>, now: Instant) -> bool {
        let has_more = !led.is_subset(&self.tried);
        self.tried.retain(|partition| led.contains(partition));
        if has_more {
            self.delay = Duration::ZERO;
        }
        has_more || !led.is_empty() && self.again_at.is_some_and(|at| now >= at)
    }

    /// Records an attempt. The next is due within `delay_max`.
    pub(super) fn tried(&mut self, led: BTreeSet<PartitionId>, delay_max: Duration, now: Instant) {
        self.tried = led;
        self.delay = (self.delay * 2).clamp(RETRY_MIN, delay_max);
        self.again_at = Some(now + self.delay);
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_cluster::topology::PartitionView;

    use super::*;

    /// Brokers as (reachable, drained flag), and the partitions' leaders.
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
            ..PartitionView::unknown(0)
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
    fn a_broker_that_has_started_is_told_its_flag_even_if_that_is_right() {
        let mut topology = topology(&[(true, false), (true, false)], &[0]);
        topology.brokers[1].vitals.drain_unconfirmed = true;
        assert_eq!(drift(&topology, &drained(&[])).flags, [(NodeId(1), false)]);
    }

    #[test]
    fn drift_lists_outdated_flags_and_led_partitions() {
        let table = [
            (vec![(true, false), (true, false)], vec![0, 1], vec![], Drift::default()),
            (
                vec![(true, false), (true, false)],
                vec![0, 1, 1],
                vec![1],
                Drift {
                    flags: vec![(NodeId(1), true)],
                    led: [PartitionId(2), PartitionId(3)].into(),
                    system_leader: None,
                },
            ),
            (vec![(true, false), (true, true)], vec![0], vec![1], Drift::default()),
            // Its flag is set once it is back.
            (vec![(true, false), (false, false)], vec![0], vec![1], Drift::default()),
            (
                vec![(true, false), (true, true)],
                vec![0],
                vec![],
                Drift { flags: vec![(NodeId(1), false)], ..Drift::default() },
            ),
        ];
        for (brokers, leaders, desired, expected) in table {
            assert_eq!(
                drift(&topology(&brokers, &leaders), &drained(&desired)),
                expected,
                "{brokers:?} {desired:?}"
            );
        }
    }

    #[test]
    fn retries_back_off_until_a_new_partition_appears() {
        let (mut backoff, mut now) = (Backoff::default(), Instant::now());
        let (one, two) = (BTreeSet::from([PartitionId(1)]), BTreeSet::from([PartitionId(1), PartitionId(2)]));
        let most = Duration::from_secs(10);
        assert!(!backoff.is_due(&BTreeSet::new(), now));
        for delay_s in [2, 4, 8, 10, 10] {
            assert!(backoff.is_due(&one, now));
            backoff.tried(one.clone(), most, now);
            assert!(!backoff.is_due(&one, now + Duration::from_secs(delay_s - 1)), "{delay_s}");
            now += Duration::from_secs(delay_s);
        }
        for _ in 0..2 {
            assert!(backoff.is_due(&two, now));
            backoff.tried(two.clone(), most, now);
            // It has left, and comes back.
            assert!(!backoff.is_due(&one, now));
        }
        assert!(backoff.is_due(&one, now + RETRY_MIN), "the new partition reset the backoff");
    }

    #[test]
    fn somebody_must_be_left_to_lead() {
        let three = [(true, false), (true, false), (false, false)];
        let view = topology(&three, &[]);
        assert_eq!(may_drain(&view, &drained(&[]), NodeId(1)), Ok(()));
        assert_eq!(may_drain(&view, &drained(&[1]), NodeId(1)), Ok(()), "asked for twice");
        let last = |remedy: &str| Err(Undrainable::LastOne { node: NodeId(1), remedy: remedy.into() });
        assert_eq!(may_drain(&view, &drained(&[0]), NodeId(1)), last("start broker 2"));
        assert_eq!(may_drain(&view, &drained(&[0, 2]), NodeId(1)), last("run `evenkeel undrain 0`"));
        type Fault = fn(&mut BrokerView);
        let faults: [(Fault, &str); 4] = [
            (|broker| broker.vitals.storage_lags = true, "repair the slow disk of broker 0"),
            (|broker| broker.facts.disk_hangs = true, "repair the disk of broker 0"),
            (|broker| broker.facts.disk_full = true, "free space on broker 0"),
            (|broker| broker.facts.state_damaged = true, "repair broker 0"),
        ];
        for (fault, remedy) in faults {
            let mut two = topology(&three[..2], &[]);
            fault(&mut two.brokers[0]);
            let refusal = may_drain(&two, &drained(&[]), NodeId(1)).unwrap_err().to_string();
            assert!(refusal.contains(remedy), "{refusal}");
            assert_eq!(may_drain(&two, &drained(&[1]), NodeId(1)), Ok(()), "it is drained already");
        }
        let alone = topology(&three[..1], &[]);
        assert_eq!(may_drain(&alone, &drained(&[]), NodeId(0)), Err(Undrainable::OnlyOne(NodeId(0))));
        assert_eq!(may_drain(&view, &drained(&[]), NodeId(7)), Err(Undrainable::Unknown(NodeId(7))));
    }
}
