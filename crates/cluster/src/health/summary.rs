//! A one-line summary of a cluster, with remedies. It recommends only what can work now: no rebalance while
//! the preferred leaders are down or lag, or while ownership is paused.

use std::collections::{BTreeMap, BTreeSet};

use evenkeel_api::health::Finding;
use evenkeel_protocol::v1::{Broker, Partition, Replica, TopologyResponse};
use evenkeel_protocol::{NodeId, PartitionId, SYSTEM_GROUP};

use super::queries::{
    Lead, damaged, drained, full, hanging, lead, leaders_per_broker, replicas, takes_no_writes,
};
use crate::advice::{Goal, JointQuorums, Situation};
use crate::health::findings;
use crate::words::listed;
use crate::{LagVerdict, REPLICATION_LAG_BYTES_MAX, judge_lag};

/// Remedy for a broker with corrupt state. On restart it reads everything first, and may refuse to run.
pub const DAMAGED_REMEDY: &str =
    "see its log and docs/runbooks/EvenkeelStateDamaged.md before you start or restart it";
/// The consequence of a system group without a quorum.
pub const SYSTEM_GROUP_LOST: &str =
    "the system group has no majority, so rebalances, drains and pauses are refused";
/// Remedy for a disk that hangs.
pub const HANGING_REMEDY: &str = "see docs/runbooks/EvenkeelDiskHangs.md";

/// What operators have requested that the topology does not show, as reported by the gateway.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Intent {
    /// Whether every rebalance is refused.
    pub paused: bool,
    /// The running rebalance. Only set while there is something to rebalance.
    pub running: Option<u64>,
    /// Why the pause state is unknown.
    pub unknown: Option<String>,
    /// The moves that are in joint consensus. Only set while a replica is inactive.
    pub joint: JointQuorums,
    /// For each group, the broker with the newest old copy. Only a gateway knows them.
    pub old_copies: BTreeMap<PartitionId, NodeId>,
    /// The brokers whose empty replicas may be new. Only a gateway knows them.
    pub undetermined: BTreeSet<NodeId>,
    /// Waiting children, whose keys their parents still serve. Only a gateway knows them.
    pub keyless: BTreeSet<PartitionId>,
}

impl Intent {
    pub(super) fn situation(&self, topology: &TopologyResponse) -> Situation {
        let mut situation = Situation::of(topology, &self.joint);
        situation.brokers.old_copies.clone_from(&self.old_copies);
        situation.brokers.undetermined.clone_from(&self.undetermined);
        situation.brokers.keyless.clone_from(&self.keyless);
        situation
    }

    /// Whether the remedy for a group without a leader would discard data, or give it up.
    pub fn advises_loss(&self, topology: &TopologyResponse) -> bool {
        let advice = self.situation(topology).advice(Goal::Leader);
        advice.rebuild.is_some() || !advice.lost.is_empty()
    }
}

/// Summarizes the cluster's state and the remedies in one line.
pub fn summarize(topology: &TopologyResponse, intent: &Intent) -> String {
    let total = topology.partitions_count as usize;
    let led = topology.partitions.iter().filter(|partition| partition.leader.is_some()).count();
    let misplaced: Vec<&Partition> = topology
        .partitions
        .iter()
        .filter(|partition| lead(topology, partition) == Lead::NotPrimary)
        .collect();
    let situation = intent.situation(topology);
    let mut parts = faults(topology, &situation);
    if total == 0 {
        parts.push("the gateway knows no partition yet: are the brokers running?".to_owned());
    } else if led < total {
        let what = match led {
            0 => "no partition has a leader, reads and writes wait".to_owned(),
            _ => format!("{} of {total} partitions have no leader", total - led),
        };
        parts.push(format!("{what}: {}", situation.advice_for(|group| group.leader.is_none(), Goal::Leader)));
    } else if situation.lacks_system_quorum() {
        let advice = situation.advice_for(|group| group.id == SYSTEM_GROUP, Goal::Leader);
        parts.push(format!("{SYSTEM_GROUP_LOST}: {advice}"));
    }
    if !misplaced.is_empty() {
        let count = misplaced.len();
        let advice = advice(topology, &misplaced, intent);
        parts.push(format!("{count} of {led} leaders are not the preferred ones: {advice}"));
    } else if total > 0 && led == total {
        let spread = leaders_per_broker(topology).iter().map(|(_, led)| led.to_string()).collect::<Vec<_>>();
        parts.push(format!("balanced: {} leaders per broker", spread.join("/")));
    }
    let down = topology.brokers.iter().filter(|broker| !broker.reachable).map(|broker| broker.node_id);
    let down: BTreeSet<u64> = down.collect();
    if !down.is_empty() {
        parts.push(format!("unreachable: broker {}", listed(&down)));
    }
    let drained = drained(topology);
    if let Some(first) = drained.first() {
        let all = listed(&drained);
        parts.push(format!("drained: broker {all}; `evenkeel undrain {first}` lets it lead again"));
    }
    if intent.paused && misplaced.is_empty() {
        parts.push("ownership is paused; `evenkeel resume` allows rebalances again".to_owned());
    }
    // Without any leader there is nothing to rebalance.
    if let Some(reason) = intent.unknown.as_ref().filter(|_| led > 0 && !situation.lacks_system_quorum()) {
        parts.push(format!("whether ownership is paused is unknown: {reason}"));
    }
    parts.join("; ")
}

/// Whether [`summarize`] mentions findings of this kind.
pub fn is_summarized(finding: &Finding) -> bool {
    use evenkeel_api::health::FindingKind as K;
    let kinds = [
        K::Down,
        K::Unwritable,
        K::Leaderless,
        K::SystemGroup,
        K::Diverged,
        K::Refused,
        K::Unreachable,
        K::DiskFull,
        K::DiskHangs,
        K::StateDamaged,
        K::Settings,
        K::Unbalanced,
        K::Maintenance,
    ];
    kinds.iter().any(|kind| finding.kind == *kind)
}

/// Diverged replicas, conflicting settings and disk faults, each with its remedy.
fn faults(topology: &TopologyResponse, situation: &Situation) -> Vec<String> {
    let found =
        findings::disputed(topology, situation).into_iter().chain(findings::quarantined(topology, situation));
    let found = found.chain(findings::refused(topology, situation)).chain(findings::disagreements(topology));
    let mut faults: Vec<String> = found.map(|finding| format!("{}: {}", finding.what, finding.fix)).collect();
    let unwritable =
        topology.partitions.iter().filter(|partition| takes_no_writes(topology, partition)).count();
    if unwritable > 0 {
        faults.push(format!("{unwritable} of {} partitions take no writes", topology.partitions_count));
    }
    let (full, hanging, damaged) = (full(topology), hanging(topology), damaged(topology));
    if !full.is_empty() {
        faults.push(format!("the disk of broker {} is full, free space on it", listed(&full)));
    }
    if !hanging.is_empty() {
        faults.push(format!("the disk of broker {} hangs, {HANGING_REMEDY}", listed(&hanging)));
    }
    if !damaged.is_empty() {
        faults.push(format!("damage in the state database of broker {}: {DAMAGED_REMEDY}", listed(&damaged)));
    }
    faults
}

/// How to return misplaced partitions to their primaries.
pub fn advice(topology: &TopologyResponse, misplaced: &[&Partition], intent: &Intent) -> String {
    if let Some(id) = intent.running {
        return format!("rebalance {id} is running, see `evenkeel rebalance status --watch`");
    }
    let awaited: BTreeMap<u32, u64> = misplaced
        .iter()
        .filter_map(|partition| Some((partition.partition_id, awaited_broker(topology, partition)?)))
        .collect();
    let nodes: Vec<NodeId> =
        awaited.values().copied().collect::<BTreeSet<_>>().into_iter().map(NodeId).collect();
    let first = intent
        .situation(topology)
        .advice_for(|group| awaited.contains_key(&group.id.0), Goal::Recovery(&nodes));
    let movable = misplaced.len() - awaited.len();
    let rebalance = match intent.paused {
        true => "`evenkeel resume`, since ownership is paused, and then run `evenkeel rebalance`",
        false => "run `evenkeel rebalance`",
    };
    match (movable, first.is_empty()) {
        (_, true) => rebalance.to_owned(),
        (0, false) => format!("{first}, then {rebalance}"),
        (_, false) => format!("{rebalance}, which moves {movable}; for the others {first}"),
    }
}

/// The broker that a misplaced partition waits for. `None` if a rebalance would move it now: it transfers
/// leadership to a reachable, caught-up replica with a higher priority than the leader.
fn awaited_broker(topology: &TopologyResponse, partition: &Partition) -> Option<u64> {
    let leader = partition.leader;
    let is_ineligible = |broker: &Broker| broker.state_damaged || broker.drained;
    let own = replicas(topology, partition).find(|(broker, _)| Some(broker.node_id) == leader);
    let must_leave = own.is_some_and(|(broker, _)| is_ineligible(broker));
    let own = own.map_or(0, |(_, replica)| replica.priority);
    let mut better: Vec<(&Broker, &Replica)> = replicas(topology, partition)
        .filter(|(broker, _)| Some(broker.node_id) != leader && !is_ineligible(broker))
        .filter(|(_, replica)| must_leave || replica.priority > own)
        .collect();
    better.sort_by_key(|(_, replica)| std::cmp::Reverse(replica.priority));
    let able = |(broker, replica): &(&Broker, &Replica)| {
        let lag = judge_lag(replica.lag_entries, replica.lag_bytes, REPLICATION_LAG_BYTES_MAX);
        broker.reachable && lag == LagVerdict::WithinLimit
    };
    match better.first() {
        _ if better.iter().any(able) => None,
        Some((broker, _)) => Some(broker.node_id),
        // The gateway has not heard from the primary's broker yet, so it lists no replica for it.
        None => partition.primary,
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::v1::{Health, Role};

    use super::*;
    use crate::health::example::topology;

    fn summary(topology: &TopologyResponse) -> String {
        summarize(topology, &Intent::default())
    }

    /// Gives broker `node` this lag on all its partitions.
    fn lags(topology: &mut TopologyResponse, node: usize, bytes: u64) {
        for replica in &mut topology.brokers[node].replicas {
            (replica.lag_entries, replica.lag_bytes) = (Some(9), Some(bytes));
        }
    }

    #[test]
    fn advises_rebalance_only_if_it_would_move_something() {
        const NOT_PRIMARY: &str = "1 of 3 leaders are not the preferred ones: ";
        let skewed = topology(&[Some(0), Some(0), Some(2)]);
        assert_eq!(summary(&skewed), format!("{NOT_PRIMARY}run `evenkeel rebalance`"));

        let mut down = skewed.clone();
        down.brokers[1].reachable = false;
        let expected =
            format!("{NOT_PRIMARY}start broker 1, then run `evenkeel rebalance`; unreachable: broker 1");
        assert_eq!(summary(&down), expected);

        let mut lagging = skewed.clone();
        lags(&mut lagging, 1, REPLICATION_LAG_BYTES_MAX + 1);
        let expected =
            format!("{NOT_PRIMARY}wait until broker 1 has caught up, then run `evenkeel rebalance`");
        assert_eq!(summary(&lagging), expected);
        lags(&mut lagging, 1, REPLICATION_LAG_BYTES_MAX);
        assert_eq!(summary(&lagging), format!("{NOT_PRIMARY}run `evenkeel rebalance`"));

        let mut mixed = topology(&[Some(2), Some(0), Some(2)]);
        mixed.brokers[1].reachable = false;
        let expected = "2 of 3 leaders are not the preferred ones: run `evenkeel rebalance`, which moves 1; for the others \
                        start broker 1; unreachable: broker 1";
        assert_eq!(summary(&mixed), expected);

        let paused = Intent { paused: true, ..Intent::default() };
        assert_eq!(
            summarize(&skewed, &paused),
            format!(
                "{NOT_PRIMARY}`evenkeel resume`, since ownership is paused, and then run `evenkeel rebalance`"
            )
        );
        let even = summarize(&topology(&[Some(0), Some(1), Some(2)]), &paused);
        assert!(even.starts_with("balanced: 1/1/1 leaders per broker; ownership is paused"), "{even}");
        let running = summarize(&skewed, &Intent { running: Some(4), ..Intent::default() });
        assert!(running.starts_with(&format!("{NOT_PRIMARY}rebalance 4 is running")), "{running}");
    }

    #[test]
    fn any_leader_is_balanced_without_priority_election() {
        let skewed = TopologyResponse { priority_election: false, ..topology(&[Some(0), Some(0), Some(2)]) };
        assert_eq!(summary(&skewed), "balanced: 2/0/1 leaders per broker");
        let leaderless = TopologyResponse { priority_election: false, ..topology(&[Some(0), None, Some(2)]) };
        assert!(summary(&leaderless).starts_with("1 of 3 partitions have no leader"));
    }

    #[test]
    fn next_best_replica_is_worth_a_rebalance() {
        // Broker 0 should lead partition 1 and is down; broker 1 has the next priority.
        let mut view = topology(&[Some(2), Some(1), Some(2)]);
        view.brokers[0].reachable = false;
        view.brokers[1].replicas[0].priority = 2;
        assert!(
            summary(&view)
                .starts_with("1 of 3 leaders are not the preferred ones: run `evenkeel rebalance`;")
        );
    }

    #[test]
    fn healthy_cluster_is_balanced() {
        assert_eq!(summary(&topology(&[Some(0), Some(1), Some(2)])), "balanced: 1/1/1 leaders per broker");
        assert!(summary(&TopologyResponse::default()).contains("no partition yet"));
    }

    #[test]
    fn full_disks_come_first() {
        let mut full = topology(&[Some(0), Some(1), Some(1)]);
        full.partitions[2].primary = Some(1);
        full.brokers[2].disk_full = true;
        assert_eq!(
            summary(&full),
            "the disk of broker 2 is full, free space on it; balanced: 1/2/0 leaders per broker"
        );
        full.brokers[1].disk_full = true;
        full.brokers[1].replicas.iter_mut().for_each(|replica| replica.health = Health::Unhealthy.into());
        assert!(
            summary(&full)
                .starts_with("2 of 3 partitions take no writes; the disk of broker 1, 2 is full, free space")
        );
    }

    #[test]
    fn hanging_disks_are_named() {
        let mut hanging = topology(&[Some(0), Some(1), Some(2)]);
        hanging.brokers[0].disk_hangs = true;
        hanging.brokers[1].disk_hangs = true;
        let expected = "the disk of broker 0, 1 hangs, see docs/runbooks/EvenkeelDiskHangs.md; \
                        balanced: 1/1/1 leaders per broker";
        assert_eq!(summary(&hanging), expected);
    }

    #[test]
    fn damaged_broker_is_not_simply_restarted() {
        // The gateway names the next best as primary.
        let mut damaged = topology(&[Some(0), Some(2), Some(2)]);
        damaged.partitions[1].primary = Some(2);
        damaged.brokers[1].state_damaged = true;
        let damage = format!("damage in the state database of broker 1: {DAMAGED_REMEDY}; ");
        assert_eq!(summary(&damaged), format!("{damage}balanced: 1/0/2 leaders per broker"));
        damaged.brokers[1].reachable = false;
        assert_eq!(
            summary(&damaged),
            format!("{damage}balanced: 1/0/2 leaders per broker; unreachable: broker 1")
        );
        (damaged.partitions[1].leader, damaged.brokers[1].reachable) = (Some(1), true);
        let expected = "1 of 3 leaders are not the preferred ones: run `evenkeel rebalance`";
        assert_eq!(summary(&damaged), format!("{damage}{expected}"), "what it still leads can leave");
    }

    #[test]
    fn leaderless_partitions_need_brokers_or_an_election() {
        let mut leaderless = topology(&[Some(0), None, Some(2)]);
        let wait = "1 of 3 partitions have no leader: wait for the election, it takes half a second, and see \
                    docs/runbooks/EvenkeelPartitionLeaderless.md if that lasts";
        assert_eq!(summary(&leaderless), wait);
        leaderless.brokers[1].reachable = false;
        assert!(summary(&leaderless).starts_with(wait), "two of three can elect");
        leaderless.brokers[2].reachable = false;
        assert!(summary(&leaderless).starts_with("1 of 3 partitions have no leader: start broker 1, 2;"));
        // It exited because of the damage, which is reported separately.
        leaderless.brokers[1].state_damaged = true;
        assert!(summary(&leaderless).contains("have no leader: start broker 2;"));

        let mut unheard = topology(&[Some(0), None, Some(2)]);
        unheard.brokers[1].reachable = false;
        unheard.brokers.iter_mut().for_each(|broker| broker.replicas.retain(|of| of.partition_id != 2));
        let start = "1 of 3 partitions have no leader: start broker 1;";
        assert!(summary(&unheard).starts_with(start), "{}", summary(&unheard));

        let mut rebuilding = topology(&[Some(0), None, Some(2)]);
        rebuilding.brokers[0].replicas[1].role = Role::Inactive.into();
        assert_eq!(summary(&rebuilding), wait, "the other two can elect");
        rebuilding.brokers[1].reachable = false;
        assert!(summary(&rebuilding).starts_with(start), "{}", summary(&rebuilding));
        rebuilding.brokers[1].reachable = true;
        rebuilding.brokers[1].replicas[1].role = Role::Inactive.into();
        let lost = summary(&rebuilding);
        assert!(lost.contains("`evenkeel broker rebuild --config FILE --partition 2 --rely-on 2`"), "{lost}");
    }

    #[test]
    fn total_outage_shows_only_the_remedy() {
        let mut out = topology(&[None, None, None]);
        (out.brokers[1].reachable, out.brokers[2].reachable) = (false, false);
        let intent = Intent { unknown: Some("no response".into()), ..Intent::default() };
        let expected = "no partition has a leader, reads and writes wait: start broker 1, 2; \
                        unreachable: broker 1, 2";
        assert_eq!(summarize(&out, &intent), expected);
    }

    #[test]
    fn drained_broker_is_misplaced_only_as_leader() {
        let remedy = "drained: broker 1; `evenkeel undrain 1` lets it lead again";
        // The gateway names the next best as primary meanwhile.
        let drained = |leader| {
            let mut view = topology(&[Some(0), Some(leader), Some(2)]);
            view.partitions[1].primary = Some(2);
            view.brokers[1].drained = true;
            view
        };
        let left = drained(2);
        assert_eq!(summary(&left), format!("balanced: 1/0/2 leaders per broker; {remedy}"));
        let still_there = drained(1);
        let expected =
            format!("1 of 3 leaders are not the preferred ones: run `evenkeel rebalance`; {remedy}");
        assert_eq!(summary(&still_there), expected);

        // Only the drained broker is up and has a higher priority than the leader.
        let mut failed = drained(2);
        failed.partitions[0].leader = Some(2);
        failed.brokers[0].reachable = false;
        failed.brokers[1].replicas[0].priority = 2;
        let advice =
            "1 of 3 leaders are not the preferred ones: start broker 0, then run `evenkeel rebalance`";
        assert_eq!(summary(&failed), format!("{advice}; unreachable: broker 0; {remedy}"));
    }
}
