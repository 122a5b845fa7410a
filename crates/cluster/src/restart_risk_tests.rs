use super::*;
use crate::lag::LagVerdict;

const UP_TO_DATE: ReplicaHealth = ReplicaHealth::Active(LagVerdict::WithinLimit);
const LATE: ReplicaHealth = ReplicaHealth::Active(LagVerdict::TooHigh);
const FULL: ReplicaHealth = ReplicaHealth::DiskFull(LagVerdict::WithinLimit);
const DISK_LOW: ReplicaHealth = ReplicaHealth::DiskLow(LagVerdict::WithinLimit);
const SILENT: ReplicaHealth = ReplicaHealth::Active(LagVerdict::NotReplicating);

/// A partition whose replicas are on brokers 0, 1, 2 and so on.
fn group(id: u32, leader: Option<u64>, healths: &[ReplicaHealth]) -> GroupHealth {
    GroupHealth {
        id: PartitionId(id),
        leader: leader.map(NodeId),
        replicas: (0..).map(NodeId).zip(healths.iter().copied()).collect(),
        joint: None,
        damaged: BTreeSet::new(),
    }
}

/// The reason, and whether the group would lose availability and durability.
type Risk = (Option<RiskReason>, bool, bool);

/// What one partition would suffer from a restart of broker 0.
fn risk_of(leader: Option<u64>, healths: &[ReplicaHealth]) -> Risk {
    let risk = restart_risk(NodeId(0), &[group(1, leader, healths)]);
    let group = &risk.partitions[0];
    assert_eq!(risk.safe, group.reason.is_none());
    assert_eq!(group.detail.is_some(), group.reason.is_some());
    (
        group.reason.as_ref().and_then(|reason| reason.known()),
        group.loses_availability,
        group.loses_durability,
    )
}

#[test]
fn a_restart_needs_a_caught_up_quorum_of_others() {
    use ReplicaHealth::{Inactive, Stopping, Unreachable};
    use RiskReason::{NoLeader, NoMajority, OnlyReplica, OthersFull, OthersLag, TwoReplicas};
    let ok = UP_TO_DATE;
    let table: [(Option<u64>, &[ReplicaHealth], Risk); 25] = [
        (Some(0), &[ok, ok, ok], (None, false, false)),
        (Some(1), &[ok, ok, ok], (None, false, false)),
        // Broker 0's own lag is no reason against restarting it.
        (Some(1), &[LATE, ok, ok], (None, false, false)),
        (Some(1), &[Unreachable, ok, ok], (None, false, false)),
        (Some(0), &[ok], (Some(OnlyReplica), true, true)),
        (Some(0), &[ok, ok], (Some(TwoReplicas), true, true)),
        (Some(0), &[ok, Unreachable, ok], (Some(NoMajority), true, true)),
        (Some(0), &[ok, Stopping, ok], (Some(NoMajority), true, true)),
        (Some(0), &[ok, Inactive, ok], (Some(NoMajority), true, true)),
        (None, &[ok, SILENT, SILENT], (Some(NoLeader), true, true)),
        (Some(0), &[ok, LATE, ok], (Some(OthersLag), false, true)),
        (Some(0), &[ok, SILENT, ok], (Some(OthersLag), false, true)),
        (Some(0), &[ok, FULL, ok], (Some(OthersFull), true, false)),
        (Some(0), &[ok, ReplicaHealth::DiskFull(LagVerdict::TooHigh), ok], (Some(OthersFull), true, true)),
        // Where the disks of most are full, they are enlarged one after another.
        (Some(2), &[FULL, FULL, ok], (None, false, false)),
        (Some(2), &[FULL, Unreachable, ok], (Some(NoMajority), true, true)),
        (Some(0), &[ok, FULL, FULL], (None, false, false)),
        // A broker that is low on disk space still stores what others lead.
        (Some(0), &[ok, DISK_LOW, ok], (None, false, false)),
        (Some(2), &[DISK_LOW, DISK_LOW, ok], (None, false, false)),
        (Some(0), &[ok, DISK_LOW, DISK_LOW], (Some(OthersFull), true, false)),
        (Some(2), &[DISK_LOW, FULL, ok], (Some(OthersFull), true, false)),
        (Some(0), &[ok, FULL, ok, ok, ok], (None, false, false)),
        (Some(0), &[ok, Unreachable, ok, ok, ok], (None, false, false)),
        (Some(0), &[ok, Unreachable, LATE, ok, ok], (Some(OthersLag), false, true)),
        (Some(0), &[ok, Unreachable, Inactive, ok, ok], (Some(NoMajority), true, true)),
    ];
    for (leader, healths, expected) in table {
        assert_eq!(risk_of(leader, healths), expected, "led by {leader:?}: {healths:?}");
    }
}

#[test]
fn led_groups_pause_and_recovery_needs_catch_up() {
    let ok = UP_TO_DATE;
    let groups = [
        group(0, Some(1), &[ok, ok, ok]),
        group(1, Some(0), &[ok, ok, ok]),
        group(2, Some(2), &[ok, ok, ok]),
        // No replica of broker 0.
        GroupHealth { replicas: vec![(NodeId(2), ok)], ..group(3, Some(2), &[]) },
    ];
    let risk = restart_risk(NodeId(0), &groups);
    assert!(risk.safe && risk.recovered);
    let pauses: Vec<_> = risk.partitions.iter().map(|group| (group.partition_id, group.pauses)).collect();
    assert_eq!(pauses, [(0, false), (1, true), (2, false)]);
    assert_eq!(
        risk.verdict,
        "broker 0 is safe to restart: all 3 groups keep a majority that has caught up; 1 that it leads (1) pauses for \
         a failover"
    );
    for own in [LATE, SILENT, ReplicaHealth::Unreachable, ReplicaHealth::Inactive] {
        let risk = restart_risk(NodeId(0), &[group(1, Some(1), &[own, ok, ok])]);
        assert!(risk.safe && !risk.recovered, "{own:?}");
    }
    assert!(restart_risk(NodeId(7), &groups).safe, "it has no replica");
}

#[test]
fn the_verdict_names_partitions_and_remedies() {
    let ok = UP_TO_DATE;
    let groups = [
        group(0, Some(0), &[ok, ReplicaHealth::Unreachable, ok]),
        group(1, Some(0), &[ok, ReplicaHealth::Unreachable, ok]),
        group(2, Some(0), &[ok, LATE, ok]),
        group(3, Some(0), &[ok, ok, ok]),
    ];
    let risk = restart_risk(NodeId(0), &groups);
    assert_eq!(
        risk.verdict,
        "broker 0 is not safe to restart: 3 of 4 groups (the system group, 1, 2) would lose availability (2) or \
         durability (3); no majority of its 3 replicas would be left: start broker 1 first; too few of its other \
         replicas hold what was acknowledged: wait until broker 1 has caught up"
    );
    assert!(
        restart_risk(NodeId(0), &groups[..2]).verdict.contains("would lose availability and durability; no")
    );
    let of_two = restart_risk(NodeId(0), &[group(0, Some(0), &[ok]), group(1, Some(0), &[ok, ok])]).verdict;
    assert_eq!(of_two.matches("set-replication-factor").count(), 1, "{of_two}");
    let many: Vec<_> = (1..=20).map(|id| group(id, Some(0), &[ok])).collect();
    assert!(restart_risk(NodeId(0), &many).verdict.contains("(1, 2, 3, 4, 5, 6, 7, 8 and 12 more)"));
}

#[test]
fn an_unreachable_broker_may_start_at_once() {
    let groups = [group(1, None, &[ReplicaHealth::Unreachable, ReplicaHealth::Unreachable, UP_TO_DATE])];
    for node in [0, 1] {
        let RestartRisk { safe, verdict, .. } = restart_risk(NodeId(node), &groups);
        let start = format!("; broker {node} does not answer: if it is down, just start it");
        assert!(!safe && verdict.ends_with(&start), "{verdict}");
    }
    assert!(restart_risk(NodeId(2), &groups).verdict.ends_with("start broker 0, 1 first"));
}

#[test]
fn a_broker_that_is_down_is_not_called_safe_to_restart() {
    let risk =
        restart_risk(NodeId(0), &[group(1, Some(1), &[ReplicaHealth::Unreachable, UP_TO_DATE, UP_TO_DATE])]);
    assert!(
        risk.safe && risk.verdict.starts_with("broker 0 does not answer: if it is down, just start it; all")
    );
    let expected = "broker 0 has not recovered: 1 of its 1 replicas have not caught up; start broker 0";
    assert_eq!(risk.recovery.as_deref(), Some(expected));
}
