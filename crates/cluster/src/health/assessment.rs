//! Assesses a cluster's health from its topology. Pure.

use std::collections::BTreeSet;

use evenkeel_api::health::{Assessment, Finding, FindingKind, State};
use evenkeel_protocol::v1::{Broker, Partition, Replica, Role, TopologyResponse};
use evenkeel_protocol::{NodeId, PartitionId};

use super::queries::{
    balance_by_priority, damaged, drained, full, hanging, leaders_per_broker, max_lag, quorum_margin,
    replicas, takes_no_writes,
};
use crate::advice::{Action, Goal, JointQuorums, SAVE_A_SURVIVOR, SAVE_A_VOLUME, Situation};
use crate::health::summary::{DAMAGED_REMEDY, HANGING_REMEDY, Intent, SYSTEM_GROUP_LOST, summarize_with};
use crate::health::{findings, imbalance};
use crate::words::{self, PARTITIONS_NAMED_MAX, listed, shortened};
use crate::{Balance, LagVerdict, REPLICATION_LAG_BYTES_MAX, ReplicaHealth, judge_lag};

/// Assesses the cluster from its topology alone, for a gateway that gives no verdict itself.
pub fn assess(topology: &TopologyResponse, intent: &Intent) -> Assessment {
    assess_with(topology, intent, balance_by_priority(topology).as_ref(), Vec::new())
}

/// The same, with findings that the topology does not show. `balance` is `None` if it is unknown.
pub(super) fn assess_with(
    topology: &TopologyResponse,
    intent: &Intent,
    balance: Option<&Balance>,
    others: Vec<Finding>,
) -> Assessment {
    let partitions = &topology.partitions;
    let leaderless = named(partitions, |partition| partition.leader.is_none());
    let situation = intent.situation(topology);
    let mut problems = divergence_problems(topology, &situation);
    // These are often the cause of the others, so they stay first.
    let causes = problems.len();
    problems.extend(availability_problems(topology, &situation, &intent.joint));
    problems.extend(broker_problems(topology, &situation));
    let lag_bytes_max = balance.map_or(REPLICATION_LAG_BYTES_MAX, Balance::healthy_lag_bytes_max);
    problems.extend(replica_problems(topology, &situation, lag_bytes_max));
    problems.extend(
        others
            .into_iter()
            .chain(findings::disagreements(topology))
            .chain(leader_warnings(topology, balance, intent)),
    );
    problems[causes..].sort_by_key(|finding| std::cmp::Reverse(finding.state));
    let warnings = problems.split_off(problems.partition_point(|finding| finding.state > State::Healthy));
    let all_replicas = || topology.brokers.iter().flat_map(|broker| &broker.replicas);
    Assessment {
        cluster_name: None,
        state: problems.iter().map(|problem| problem.state).max().unwrap_or(State::Healthy),
        healthy: problems.is_empty(),
        balanced: balance.is_some_and(Balance::is_balanced),
        policy: balance.map(|balance| balance.rules.policy.into()),
        verdict: summarize_with(topology, intent, balance, &problems),
        problems,
        warnings,
        brokers: topology.brokers.len(),
        brokers_reachable: topology.brokers.iter().filter(|broker| broker.reachable).count(),
        partitions: topology.partitions_count as usize,
        leaderless: (topology.partitions_count as usize).saturating_sub(partitions.len()) + leaderless.len(),
        misplaced: balance.map_or(0, |balance| balance.moves.len()),
        quorum_margin_min: partitions
            .iter()
            .map(|p| quorum_margin(topology, p, &intent.joint))
            .min()
            .unwrap_or(0),
        lag_bytes_max: max_lag(all_replicas().map(|replica| replica.lag_bytes)),
        lag_entries_max: max_lag(all_replicas().map(|replica| replica.lag_entries)),
        leaders: leaders_per_broker(topology).into_iter().collect(),
        paused: intent.unknown.is_none().then_some(intent.paused),
        drained: drained(topology).len(),
    }
}

fn divergence_problems(topology: &TopologyResponse, situation: &Situation) -> Vec<Finding> {
    let isolated = findings::quarantined(topology, situation).chain(findings::refused(topology, situation));
    findings::disputed(topology, situation).into_iter().chain(isolated).collect()
}

/// Leaders that are not where they belong, and maintenance that may have been forgotten.
fn leader_warnings(topology: &TopologyResponse, balance: Option<&Balance>, intent: &Intent) -> Vec<Finding> {
    let unbalanced = balance.and_then(|balance| imbalance::finding(topology, balance, intent));
    let paused = intent.paused.then(|| {
        Finding::warning(
            FindingKind::Maintenance,
            "ownership is paused",
            "`evenkeel resume` allows rebalances again",
        )
    });
    let drained = drained(topology).into_iter().map(|node| {
        Finding::warning(
            FindingKind::Maintenance,
            format!("broker {node} is drained"),
            format!("`evenkeel undrain {node}` lets it lead again"),
        )
    });
    paused.into_iter().chain(unbalanced).chain(drained).collect()
}

/// Partitions that cannot be read or written, and a system group that cannot decide.
fn availability_problems(
    topology: &TopologyResponse,
    situation: &Situation,
    joint: &JointQuorums,
) -> Vec<Finding> {
    let partitions = &topology.partitions;
    let mut problems = Vec::new();
    let mut add =
        |kind, what: String, fix: &str| problems.push(Finding::new(kind, State::Unhealthy, what, fix));
    if topology.partitions_count == 0 {
        add(
            FindingKind::Down,
            "the gateway knows no partition yet".to_owned(),
            "start the brokers; if they run, correct `cluster.brokers` of the gateway",
        );
    }
    let lost = named(partitions, |partition| quorum_margin(topology, partition, joint) < 0);
    let leaderless = named(partitions, |partition| partition.leader.is_none());
    // One remedy for all groups, so that one command repairs the system group too.
    let advice = situation.advice(Goal::Leader);
    let remedy = advice.to_string();
    if !lost.is_empty() {
        let awaits_machines = advice.actions.contains_key(&Action::Start);
        let save = if situation.brokers.in_kubernetes { SAVE_A_VOLUME } else { SAVE_A_SURVIVOR };
        let remedy = if awaits_machines { format!("{remedy}; {save}") } else { remedy.clone() };
        add(FindingKind::Leaderless, format!("{} without a quorum", counted(&lost, topology)), &remedy);
    } else if !leaderless.is_empty() {
        add(FindingKind::Leaderless, format!("{} without leader", counted(&leaderless, topology)), &remedy);
    }
    let unwritable = named(partitions, |partition| takes_no_writes(topology, partition));
    if !unwritable.is_empty() {
        add(
            FindingKind::Unwritable,
            format!("{} without writes", counted(&unwritable, topology)),
            "fix the disks and brokers named below; writes then resume automatically",
        );
    }
    // No request needs a waiting child.
    let is_keyless = |id: &u32| situation.brokers.keyless.contains(&PartitionId(*id));
    if topology.partitions_count > 0 && lost.iter().chain(&leaderless).chain(&unwritable).all(is_keyless) {
        problems.iter_mut().for_each(|problem| problem.state = State::Degraded);
    }
    if situation.lacks_system_quorum() {
        problems.push(Finding::new(
            FindingKind::SystemGroup,
            State::Degraded,
            SYSTEM_GROUP_LOST.to_owned(),
            remedy,
        ));
    }
    problems
}

fn broker_problems(topology: &TopologyResponse, situation: &Situation) -> Vec<Finding> {
    let down: BTreeSet<u64> = situation.brokers.down.iter().map(|node| node.0).collect();
    let start =
        format!("{}; if it runs, see its log and the network", situation.advice_for(|_| false, Goal::Health));
    let full_remedy = "free space on it or enlarge it; until then the broker leads only if no other can";
    let found = |nodes: BTreeSet<u64>, kind, what: fn(&BTreeSet<u64>) -> String, fix: &str| {
        (!nodes.is_empty()).then(|| Finding::new(kind, State::Degraded, what(&nodes), fix))
    };
    let findings = [
        found(full(topology), FindingKind::DiskFull, words::full_disks, full_remedy),
        found(hanging(topology), FindingKind::DiskHangs, words::hanging_disks, HANGING_REMEDY),
        found(damaged(topology), FindingKind::StateDamaged, have_damage, DAMAGED_REMEDY),
        found(down, FindingKind::Unreachable, are_unreachable, &start),
    ];
    findings.into_iter().flatten().collect()
}

fn have_damage(nodes: &BTreeSet<u64>) -> String {
    let (one, many) =
        ("has found damage in its state database", "have found damage in their state databases");
    words::brokers_with(nodes.iter().copied().map(NodeId), one, many)
}

fn are_unreachable(nodes: &BTreeSet<u64>) -> String {
    words::brokers_with(nodes.iter().copied().map(NodeId), "is unreachable", "are unreachable")
}

fn replica_problems(topology: &TopologyResponse, situation: &Situation, lag_bytes_max: u64) -> Vec<Finding> {
    let is_inactive = |(_, health): &(_, ReplicaHealth)| *health == ReplicaHealth::Inactive;
    let recovery = match situation.advice_for(|group| group.replicas.iter().any(is_inactive), Goal::Health) {
        advice if advice.is_empty() => "see the brokers' logs".to_owned(),
        advice => advice.to_string(),
    };
    let checks = [
        (inactive_replicas(topology), "inactive replicas", recovery.as_str()),
        (
            followers_with(topology, LagVerdict::TooHigh, lag_bytes_max),
            "replicas that lag too far to lead",
            "wait until they have caught up; `evenkeel status --watch` shows their lag",
        ),
        (
            followers_with(topology, LagVerdict::NotReplicating, lag_bytes_max),
            "replicas that have not responded to their leader",
            "wait a second; then see the brokers' logs, and check the network between them",
        ),
    ];
    let found = checks.into_iter().filter(|(replicas, ..)| !replicas.is_empty());
    found
        .map(|(replicas, what, fix)| {
            Finding::new(
                FindingKind::ReplicaLag,
                State::Degraded,
                format!("{what}: {}", shortened(replicas, PARTITIONS_NAMED_MAX)),
                fix,
            )
        })
        .collect()
}

/// For each partition that has any, the reachable brokers whose replicas are `wanted`.
fn holders(
    topology: &TopologyResponse,
    wanted: impl Fn(&Partition, &Broker, &Replica) -> bool,
) -> Vec<String> {
    let of_partition = |partition: &Partition| {
        let found = replicas(topology, partition)
            .filter(|(broker, replica)| broker.reachable && wanted(partition, broker, replica));
        let nodes = listed(found.map(|(broker, _)| broker.node_id));
        (!nodes.is_empty()).then(|| format!("partition {} on broker {nodes}", partition.partition_id))
    };
    topology.partitions.iter().filter_map(of_partition).collect()
}

fn inactive_replicas(topology: &TopologyResponse) -> Vec<String> {
    holders(topology, |_, broker, replica| {
        replica.role() == Role::Inactive && !broker.quarantined_partitions.contains(&replica.partition_id)
    })
}

/// The active followers whose lag is judged as `verdict`.
fn followers_with(topology: &TopologyResponse, verdict: LagVerdict, lag_bytes_max: u64) -> Vec<String> {
    holders(topology, |partition, broker, replica| {
        // Only a leader knows the lag.
        partition.leader.is_some_and(|leader| leader != broker.node_id)
            && !matches!(replica.role(), Role::Inactive | Role::Leader)
            && judge_lag(replica.lag_entries, replica.lag_bytes, lag_bytes_max) == verdict
    })
}

fn named(partitions: &[Partition], wanted: impl Fn(&Partition) -> bool) -> Vec<u32> {
    partitions.iter().filter(|p| wanted(p)).map(|partition| partition.partition_id).collect()
}

fn counted(ids: &[u32], topology: &TopologyResponse) -> String {
    if ids.len() > 1 && ids.len() == topology.partitions.len() {
        return format!("all {} partitions", ids.len());
    }
    let names = shortened(ids, PARTITIONS_NAMED_MAX);
    format!("{} ({names})", words::counted(ids.len(), "partition"))
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::v1::{Health, SystemGroup};

    use super::*;
    use crate::health::example::topology;

    fn judged(topology: &TopologyResponse) -> (State, Vec<String>) {
        let assessment = assess(topology, &Intent::default());
        (assessment.state, assessment.problems.into_iter().map(|problem| problem.what).collect())
    }

    #[test]
    fn lag_is_judged_by_the_limit_of_runs() {
        for (second_leader, limit_mib, lag_mib, is_healthy) in
            [(0, 1, 7, false), (0, 64, 16, true), (1, 1, 7, true), (1, 1, 9, false), (1, 64, 16, true)]
        {
            let mut view = topology(&[Some(0), Some(second_leader), Some(2)]);
            view.brokers[1].replicas[0].lag_bytes = Some(lag_mib << 20);
            let mut balance = balance_by_priority(&view).unwrap();
            balance.rules.lag_bytes_max = limit_mib << 20;
            let found = assess_with(&view, &Intent::default(), Some(&balance), Vec::new());
            assert_eq!(found.healthy, is_healthy, "{lag_mib} of {limit_mib} MiB: {}", found.verdict);
        }
    }

    #[test]
    fn worst_problem_decides_the_state() {
        let healthy = topology(&[Some(0), Some(1), Some(2)]);
        assert_eq!(judged(&healthy), (State::Healthy, Vec::new()));

        let mut down = topology(&[Some(0), Some(0), Some(2)]);
        down.brokers[1].reachable = false;
        assert_eq!(judged(&down), (State::Degraded, vec!["broker 1 is unreachable".to_owned()]));

        down.brokers[2].reachable = false;
        let (state, problems) = judged(&down);
        assert_eq!(state, State::Unhealthy);
        assert_eq!(problems[0], "all 3 partitions without a quorum");

        let headless = topology(&[Some(0), None, Some(2)]);
        assert_eq!(judged(&headless), (State::Unhealthy, vec!["1 partition (2) without leader".to_owned()]));

        let mut full = healthy.clone();
        full.brokers[2].disk_full = true;
        let is_full = "the disk of broker 2 is full".to_owned();
        assert_eq!(judged(&full), (State::Degraded, vec![is_full.clone()]), "others take over what it leads");
        full.brokers[2].replicas[2].health = Health::Unhealthy.into();
        let unwritable = "1 partition (3) without writes".to_owned();
        assert_eq!(judged(&full), (State::Unhealthy, vec![unwritable, is_full]));

        let mut hanging = healthy.clone();
        hanging.brokers[1].disk_hangs = true;
        let hangs = "the disk of broker 1 hangs".to_owned();
        assert_eq!(judged(&hanging), (State::Degraded, vec![hangs]));

        let mut damaged = healthy.clone();
        damaged.brokers[1].state_damaged = true;
        let damage = "broker 1 has found damage in its state database".to_owned();
        assert_eq!(judged(&damaged), (State::Degraded, vec![damage.clone()]));
        damaged.brokers[1].reachable = false;
        damaged.partitions[1].leader = Some(2);
        assert_eq!(judged(&damaged), (State::Degraded, vec![damage]), "starting it is not the remedy");

        let mut late = healthy.clone();
        late.brokers[1].replicas[0].lag_bytes = Some(REPLICATION_LAG_BYTES_MAX + 1);
        assert_eq!(
            judged(&late),
            (State::Degraded, vec!["replicas that lag too far to lead: partition 1 on broker 1".to_owned()])
        );

        let mut idle = healthy;
        idle.brokers[2].replicas[0].role = Role::Inactive.into();
        assert_eq!(
            judged(&idle),
            (State::Degraded, vec!["inactive replicas: partition 1 on broker 2".to_owned()])
        );
        idle.brokers[1].replicas[0].role = Role::Inactive.into();
        let lost = assess(&idle, &Intent::default()).problems.swap_remove(0);
        assert_eq!(lost.what, "1 partition (1) without a quorum");
        assert_eq!(lost.fix, "wait until brokers 1, 2 have caught up", "no broker is down, and one leads");
        assert_eq!(judged(&TopologyResponse::default()).0, State::Unhealthy);
    }

    #[test]
    fn a_system_group_without_a_quorum_is_named_with_its_remedy() {
        let mut view = topology(&[Some(0), Some(1), Some(2)]);
        view.system_group =
            Some(SystemGroup { leader: None, replicas: vec![0, 1, 2], active_replicas: vec![2] });
        let found = assess(&view, &Intent::default());
        let [Finding { state: State::Degraded, what, fix, .. }] = &found.problems[..] else {
            panic!("{found:?}")
        };
        assert!(what == SYSTEM_GROUP_LOST && fix.contains("--partition 0 --rely-on 2`"), "{found:?}");
        assert!(found.verdict.starts_with(&format!("{what}: {fix}")), "{found:?}");
    }

    #[test]
    fn numbers_are_those_of_the_worst_partition() {
        let mut skewed = topology(&[Some(0), Some(0), Some(2)]);
        let numbers = assess(&skewed, &Intent::default());
        assert_eq!((numbers.misplaced, numbers.quorum_margin_min, numbers.balanced), (1, 1, false));
        assert_eq!((numbers.lag_entries_max, numbers.lag_bytes_max), (Some(20), Some(2_000)));
        assert_eq!(numbers.leaders, [(0, 2), (1, 0), (2, 1)].into());
        // The leader's log no longer holds everything that this replica is missing.
        let behind = &mut skewed.brokers[1].replicas[0];
        (behind.lag_entries, behind.lag_bytes) = (Some(900_000), None);
        let numbers = assess(&skewed, &Intent::default());
        assert_eq!((numbers.lag_entries_max, numbers.lag_bytes_max), (Some(900_000), None));
        skewed.brokers[1].reachable = false;
        let numbers = assess(&skewed, &Intent::default());
        assert_eq!((numbers.quorum_margin_min, numbers.brokers_reachable), (0, 2));
        assert_eq!(numbers.lag_entries_max, Some(900_000), "a broker that is down lags too");
    }
}
