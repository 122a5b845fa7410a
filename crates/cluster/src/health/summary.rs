//! A one-line summary of a cluster, with remedies. Causes come first, and the balance after them.

use std::collections::BTreeSet;

use evenkeel_api::Open;
use evenkeel_api::health::{Finding, State};
use evenkeel_api::rebalance::Policy;
use evenkeel_protocol::SYSTEM_GROUP;
use evenkeel_protocol::v1::TopologyResponse;

pub use super::intent::Intent;
use super::queries::{
    all_led, balance_by_priority, damaged, drained, full, hanging, spread, takes_no_writes,
};
use super::{findings, imbalance};
use crate::Balance;
use crate::advice::{Goal, Situation};
use crate::words::{full_disks, hanging_disks, listed};

/// Remedy for a broker with corrupt state. On restart it reads everything first, and may refuse to run.
pub const DAMAGED_REMEDY: &str =
    "see its log and docs/runbooks/EvenkeelStateDamaged.md before you start or restart it";
/// The consequence of a system group without a quorum.
pub const SYSTEM_GROUP_LOST: &str =
    "the system group has no majority, so rebalances, drains and pauses are refused";
/// Remedy for a disk that hangs.
pub const HANGING_REMEDY: &str = "see docs/runbooks/EvenkeelDiskHangs.md";

/// Summarizes what the topology alone shows.
pub fn summarize(topology: &TopologyResponse, intent: &Intent) -> String {
    summarize_with(topology, intent, balance_by_priority(topology).as_ref(), &[])
}

/// Also names those of `problems` that the topology does not show. `balance` is `None` if it is unknown.
pub(super) fn summarize_with(
    topology: &TopologyResponse,
    intent: &Intent,
    balance: Option<&Balance>,
    problems: &[Finding],
) -> String {
    let others = |state: State| {
        let others = problems.iter().filter(move |problem| problem.state == state && !is_summarized(problem));
        others.map(|problem| problem.what.clone())
    };
    let situation = intent.situation(topology);
    let mut parts = faults(topology, &situation);
    parts.extend(outage(topology, &situation));
    parts.extend(others(State::Unhealthy));
    let down = topology.brokers.iter().filter(|broker| !broker.reachable).map(|broker| broker.node_id);
    let down: BTreeSet<u64> = down.collect();
    if !down.is_empty() {
        parts.push(format!("unreachable: broker {}", listed(&down)));
    }
    parts.extend(others(State::Degraded));
    parts.extend(findings::disagreements(topology).map(with_remedy));
    match balance.and_then(|balance| imbalance::finding(topology, balance, intent)) {
        Some(unbalanced) => parts.push(with_remedy(unbalanced)),
        None => parts.extend(all_led(topology).then(|| leaders(topology, balance))),
    }
    let drained = drained(topology);
    if let Some(first) = drained.first() {
        let all = listed(&drained);
        parts.push(format!("drained: broker {all}; `evenkeel undrain {first}` lets it lead again"));
    }
    if intent.paused && !parts.iter().any(|part| part.contains("`evenkeel resume`")) {
        parts.push("ownership is paused; `evenkeel resume` allows rebalances again".to_owned());
    }
    // Without any leader there is nothing to rebalance.
    let has_leader = topology.partitions.iter().any(|partition| partition.leader.is_some());
    if let Some(reason) = intent.unknown.as_ref().filter(|_| has_leader && !situation.lacks_system_quorum()) {
        parts.push(format!("whether ownership is paused is unknown: {reason}"));
    }
    parts.join("; ")
}

fn with_remedy(finding: Finding) -> String {
    format!("{}: {}", finding.what, finding.fix)
}

/// Groups without a leader or a quorum, with the remedy.
fn outage(topology: &TopologyResponse, situation: &Situation) -> Option<String> {
    let total = topology.partitions_count as usize;
    let led = topology.partitions.iter().filter(|partition| partition.leader.is_some()).count();
    if total == 0 {
        return Some("the gateway knows no partition yet: are the brokers running?".to_owned());
    }
    if led < total {
        let what = match led {
            0 => "no partition has a leader, reads and writes wait".to_owned(),
            _ => format!("{} of {total} partitions have no leader", total - led),
        };
        return Some(format!(
            "{what}: {}",
            situation.advice_for(|group| group.leader.is_none(), Goal::Leader)
        ));
    }
    situation.lacks_system_quorum().then(|| {
        let advice = situation.advice_for(|group| group.id == SYSTEM_GROUP, Goal::Leader);
        format!("{SYSTEM_GROUP_LOST}: {advice}")
    })
}

/// The leaders of a cluster in which no move is known to be due.
fn leaders(topology: &TopologyResponse, balance: Option<&Balance>) -> String {
    let spread = spread(topology);
    match balance.map(|balance| (balance.is_balanced(), balance.rules.policy)) {
        None => format!("{spread}; without the gateway's verdict, it is unknown whether any should move"),
        // The verdict overlooks a brief change of leader.
        Some((false, _)) => format!("leaders are changing: {spread}"),
        Some((true, Policy::Primary)) => format!("balanced: {spread}"),
        Some((true, policy)) => format!("balanced: {spread}, by the policy {}", Open::from(policy)),
    }
}

/// Whether [`summarize`] gives findings of this kind with their remedies.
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

/// Diverged replicas, refused brokers and disk faults, each with its remedy.
fn faults(topology: &TopologyResponse, situation: &Situation) -> Vec<String> {
    let found =
        findings::disputed(topology, situation).into_iter().chain(findings::quarantined(topology, situation));
    let mut faults: Vec<String> =
        found.chain(findings::refused(topology, situation)).map(with_remedy).collect();
    let unwritable =
        topology.partitions.iter().filter(|partition| takes_no_writes(topology, partition)).count();
    if unwritable > 0 {
        faults.push(format!("{unwritable} of {} partitions take no writes", topology.partitions_count));
    }
    let (full, hanging, damaged) = (full(topology), hanging(topology), damaged(topology));
    if !full.is_empty() {
        faults.push(format!(
            "{}, free space on {}",
            full_disks(&full),
            if full.len() == 1 { "it" } else { "them" }
        ));
    }
    if !hanging.is_empty() {
        faults.push(format!("{}, {HANGING_REMEDY}", hanging_disks(&hanging)));
    }
    if !damaged.is_empty() {
        faults.push(format!("damage in the state database of broker {}: {DAMAGED_REMEDY}", listed(&damaged)));
    }
    faults
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::v1::{Health, Role};

    use super::*;
    use crate::REPLICATION_LAG_BYTES_MAX;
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
    fn whatever_would_fail_a_rebalance_comes_before_it() {
        const NOT_PRIMARY: &str = "1 of 3 leaders are not the preferred ones: ";
        let skewed = topology(&[Some(0), Some(0), Some(2)]);
        assert_eq!(summary(&skewed), format!("{NOT_PRIMARY}run `evenkeel rebalance`"));

        let mut down = skewed.clone();
        down.brokers[1].reachable = false;
        let expected =
            format!("unreachable: broker 1; {NOT_PRIMARY}start broker 1, then run `evenkeel rebalance`");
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
        let expected = "unreachable: broker 1; 2 of 3 leaders are not the preferred ones: start broker 1, then run \
                        `evenkeel rebalance`";
        assert_eq!(summary(&mixed), expected, "a run would move one, and fail for the other");

        let mut full = skewed.clone();
        full.brokers[1].disk_full = true;
        assert!(summary(&full).ends_with("free space on broker 1, then run `evenkeel rebalance`"));

        let leaderless = summary(&topology(&[Some(0), Some(0), None]));
        assert!(leaderless.ends_with("they cannot all move until the outage has ended"), "{leaderless}");
        let changing = summarize(&skewed, &Intent { change: Some(2), ..Intent::default() });
        assert!(changing.starts_with(&format!("{NOT_PRIMARY}change 2 is running")), "{changing}");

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
    fn balance_is_not_claimed_if_only_a_gateway_can_judge_it() {
        let skewed = TopologyResponse { priority_election: false, ..topology(&[Some(0), Some(0), Some(2)]) };
        assert!(summary(&skewed).starts_with("2/0/1 leaders per broker; without the gateway's verdict"));
        let leaderless = TopologyResponse { priority_election: false, ..topology(&[Some(0), None, Some(2)]) };
        assert!(summary(&leaderless).starts_with("1 of 3 partitions have no leader"));
    }

    #[test]
    fn the_next_best_replica_does_not_balance_the_cluster() {
        // Broker 0 should lead partition 1 and is down; broker 1 has the next priority.
        let mut view = topology(&[Some(2), Some(1), Some(2)]);
        view.brokers[0].reachable = false;
        view.brokers[1].replicas[0].priority = 2;
        assert!(summary(&view).ends_with("preferred ones: start broker 0, then run `evenkeel rebalance`"));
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
            summary(&full).starts_with(
                "2 of 3 partitions take no writes; the disks of brokers 1, 2 are full, free space"
            )
        );
    }

    #[test]
    fn hanging_disks_are_named() {
        let mut hanging = topology(&[Some(0), Some(1), Some(2)]);
        hanging.brokers[0].disk_hangs = true;
        hanging.brokers[1].disk_hangs = true;
        let expected = "the disks of brokers 0, 1 hang, see docs/runbooks/EvenkeelDiskHangs.md; \
                        balanced: 1/1/1 leaders per broker";
        assert_eq!(summary(&hanging), expected);
    }

    #[test]
    fn damaged_broker_is_not_simply_restarted() {
        let mut damaged = topology(&[Some(0), Some(2), Some(2)]);
        damaged.brokers[1].state_damaged = true;
        let damage = format!("damage in the state database of broker 1: {DAMAGED_REMEDY}; ");
        let advice = "1 of 3 leaders are not the preferred ones: repair broker 1 as \
                      docs/runbooks/EvenkeelStateDamaged.md describes, then run `evenkeel rebalance`";
        assert_eq!(summary(&damaged), format!("{damage}{advice}"));
        damaged.brokers[1].reachable = false;
        assert_eq!(summary(&damaged), format!("{damage}unreachable: broker 1; {advice}"));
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
    fn kubernetes_gets_no_command_for_a_stopped_broker() {
        let intent = Intent { in_kubernetes: true, ..Intent::default() };
        let said = |topology: &TopologyResponse, intent: &Intent| {
            let said = format!("{:?}", crate::health::assessment::assess(topology, intent));
            assert!(!said.contains("broker rebuild") && !said.contains("sudo"), "{said}");
            said
        };
        let mut lost = topology(&[Some(0), None, Some(2)]);
        (0..2).for_each(|node| lost.brokers[node].replicas[1].role = Role::Inactive.into());
        assert!(
            said(&lost, &intent)
                .contains("the volume of broker 2, save it with the chart's Job NAME-save-2,")
        );
        lost.brokers[2].replicas[1].role = Role::Inactive.into();
        let old_copies = [(evenkeel_protocol::PartitionId(2), evenkeel_protocol::NodeId(1))].into();
        assert!(said(&lost, &Intent { old_copies, ..intent.clone() }).contains("NAME-save-1,"));

        let mut down = topology(&[None, None, None]);
        (1..3).for_each(|node| down.brokers[node].reachable = false);
        assert!(said(&down, &intent).contains("NAME-save-N"));

        let mut diverged = topology(&[Some(0), Some(1), Some(2)]);
        diverged.brokers[0].quarantined_partitions = vec![2];
        assert!(said(&diverged, &intent).contains("replace the volume of broker 0"));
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
        assert_eq!(summary(&failed), format!("unreachable: broker 0; {advice}; {remedy}"));
    }
}
