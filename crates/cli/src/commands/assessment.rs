//! Judges from a cluster's topology whether it is healthy. Pure. `health`, `check`, `top` and `doctor` all
//! use this.

use std::collections::{BTreeMap, BTreeSet};

use evenkeel_cluster::{LagVerdict, judge_lag};
use evenkeel_gateway::planner::REPLICATION_LAG_BYTES_MAX;
use evenkeel_protocol::v1::{Broker, Partition, Replica, Role, TopologyResponse};
use serde_json::{Value, json};

use crate::commands::status::{leaders_per_broker, misplaced};
use crate::output::findings::{self, Finding};
use crate::output::verdict::{
    DAMAGED_REMEDY, HANGING_REMEDY, Wishes, damaged, drained, full, hanging, listed, margin, most_lacked,
    replicas, revival, takes_no_writes, verdict,
};

/// Most partitions that a sentence names. Further ones are only counted.
const PARTITIONS_NAMED_MAX: usize = 10;

/// The cluster's state, best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum State {
    /// Everything works, on every broker.
    Healthy,
    /// Everything can be read and written, but with less margin than there should be.
    Degraded,
    /// Something cannot be read or written, or may be read wrongly.
    Unhealthy,
}

impl State {
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// Something that is not as it should be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    pub state: State,
    pub what: String,
    pub fix: String,
}

/// The judgement, and the numbers behind it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Assessment {
    pub state: State,
    pub problems: Vec<Problem>,
    pub brokers: usize,
    pub brokers_reachable: usize,
    pub partitions: usize,
    pub leaderless: usize,
    pub misplaced: usize,
    /// How many replicas the worst partition can lose and still have a majority; below 0 it has none.
    pub quorum_margin_min: i64,
    /// The lag of the follower that is furthest behind; `None` while any follower's lag is unknown.
    pub lag_bytes_max: Option<u64>,
    pub lag_entries_max: Option<u64>,
    /// By node id.
    pub leaders: Vec<(u64, usize)>,
    /// `None` if no gateway reports it.
    pub paused: Option<bool>,
    pub drained: usize,
    pub verdict: String,
}

impl Assessment {
    pub fn is_balanced(&self) -> bool {
        self.misplaced == 0 && self.leaderless == 0 && self.partitions > 0
    }

    pub fn to_json(&self) -> Value {
        let problem = |problem: &Problem| json!({"state": problem.state.name(), "what": problem.what, "fix": problem.fix});
        let leaders: BTreeMap<String, usize> =
            self.leaders.iter().map(|(node, led)| (node.to_string(), *led)).collect();
        json!({
            "state": self.state.name(),
            "healthy": self.state == State::Healthy,
            "balanced": self.is_balanced(),
            "verdict": self.verdict,
            "problems": self.problems.iter().map(problem).collect::<Vec<_>>(),
            "brokers": self.brokers,
            "brokersReachable": self.brokers_reachable,
            "brokersDrained": self.drained,
            "partitions": self.partitions,
            "partitionsLeaderless": self.leaderless,
            "partitionsMisplaced": self.misplaced,
            "quorumMarginMin": self.quorum_margin_min,
            "lagBytesMax": self.lag_bytes_max,
            "lagEntriesMax": self.lag_entries_max,
            "leaders": leaders,
            "paused": self.paused,
        })
    }
}

/// Judges the cluster.
pub fn assess(topology: &TopologyResponse, wishes: &Wishes) -> Assessment {
    let partitions = &topology.partitions;
    let damaged = damaged(topology);
    // A damaged broker ends by itself, and merely starting it does not help.
    let away = topology
        .brokers
        .iter()
        .filter(|broker| !broker.reachable && !broker.state_damaged && broker.refused.is_empty());
    let away: BTreeSet<u64> = away.map(|broker| broker.node_id).collect();
    let (full, hanging) = (full(topology), hanging(topology));
    let unwritable = named(partitions, |partition| takes_no_writes(topology, partition));
    let leaderless = named(partitions, |partition| partition.leader.is_none());
    let lost: Vec<&Partition> = partitions.iter().filter(|p| margin(topology, p) < 0).collect();
    let idle = idle_replicas(topology);
    let lagging = of_followers(topology, LagVerdict::TooHigh);
    let silent = of_followers(topology, LagVerdict::NotReplicating);
    let mut problems = Vec::new();
    let mut add =
        |state, what: String, fix: &str| problems.push(Problem { state, what, fix: fix.to_owned() });
    if let Some(Finding { what, fix }) = findings::disputed(topology) {
        add(State::Unhealthy, what, &fix);
    }
    for Finding { what, fix } in findings::quarantined(topology).chain(findings::refused(topology)) {
        add(State::Degraded, what, &fix);
    }
    if topology.partitions_count == 0 {
        add(
            State::Unhealthy,
            "the gateway knows no partition yet".to_owned(),
            "start the brokers, and see `cluster.brokers` in `evenkeel config print gateway`",
        );
    }
    if !lost.is_empty() {
        let ids: Vec<u32> = lost.iter().map(|partition| partition.partition_id).collect();
        add(
            State::Unhealthy,
            format!("{} without a majority of working replicas", counted(&ids, topology)),
            &revival(topology, &lost),
        );
    } else if !leaderless.is_empty() {
        add(
            State::Unhealthy,
            format!("{} without leader", counted(&leaderless, topology)),
            "wait for the election, half a second; then see the brokers' logs",
        );
    }
    if !unwritable.is_empty() {
        add(
            State::Unhealthy,
            format!("{} without writes", counted(&unwritable, topology)),
            "see to the disks and brokers named next; writes are then taken again by themselves",
        );
    }
    if !full.is_empty() {
        add(
            State::Degraded,
            format!("the disk of broker {} is full", listed(&full)),
            "make room on it, or give it a larger one; until then it leads nothing that others can",
        );
    }
    if !hanging.is_empty() {
        let what = format!("the disk of broker {} does not answer", listed(&hanging));
        add(State::Degraded, what, HANGING_REMEDY);
    }
    if !damaged.is_empty() {
        let what = format!("broker {} has found damage in its state database", listed(&damaged));
        add(State::Degraded, what, DAMAGED_REMEDY);
    }
    if !away.is_empty() {
        add(State::Degraded, format!("broker {} does not answer", listed(&away)), "start it, or see its log");
    }
    if !idle.is_empty() {
        add(
            State::Degraded,
            format!("replicas that take no part: {}", idle.join(", ")),
            "wait while they are rebuilt from the others, which must run; else see the brokers' logs",
        );
    }
    if !lagging.is_empty() {
        add(
            State::Degraded,
            format!("replicas that lack too much to lead: {}", lagging.join(", ")),
            "wait until they have caught up; `evenkeel status --watch` shows how far they are",
        );
    }
    if !silent.is_empty() {
        add(
            State::Degraded,
            format!("replicas that have not answered their leader: {}", silent.join(", ")),
            "wait a second; then see the brokers' logs",
        );
    }
    let followers = || partitions.iter().flat_map(|partition| followers(topology, partition));
    Assessment {
        state: problems.iter().map(|problem| problem.state).max().unwrap_or(State::Healthy),
        problems,
        brokers: topology.brokers.len(),
        brokers_reachable: topology.brokers.iter().filter(|broker| broker.reachable).count(),
        partitions: topology.partitions_count as usize,
        leaderless: (topology.partitions_count as usize).saturating_sub(partitions.len()) + leaderless.len(),
        misplaced: misplaced(topology).len(),
        quorum_margin_min: partitions.iter().map(|p| margin(topology, p)).min().unwrap_or(0),
        lag_bytes_max: most_lacked(followers().map(|(_, replica)| replica.lag_bytes)),
        lag_entries_max: most_lacked(followers().map(|(_, replica)| replica.lag_entries)),
        leaders: leaders_per_broker(topology),
        paused: wishes.unknown.is_none().then_some(wishes.paused),
        drained: drained(topology).len(),
        verdict: verdict(topology, wishes),
    }
}

/// Followers that take part.
fn followers<'a>(
    topology: &'a TopologyResponse,
    partition: &'a Partition,
) -> impl Iterator<Item = (&'a Broker, &'a Replica)> {
    replicas(topology, partition).filter(move |(broker, replica)| {
        broker.reachable
            && Some(broker.node_id) != partition.leader
            && !matches!(replica.role(), Role::Inactive | Role::Leader)
    })
}

fn idle_replicas(topology: &TopologyResponse) -> Vec<String> {
    let of_partition = |partition| {
        let mut idle = replicas(topology, partition)
            .filter(|(broker, replica)| broker.reachable && replica.role() == Role::Inactive)
            .filter(|(broker, replica)| !broker.quarantined_partitions.contains(&replica.partition_id));
        let idle: Vec<String> = idle.by_ref().map(|(broker, _)| broker.node_id.to_string()).collect();
        (!idle.is_empty())
            .then(|| format!("partition {} on broker {}", partition.partition_id, idle.join(", ")))
    };
    shortened(topology.partitions.iter().filter_map(of_partition).collect())
}

/// The followers whose lag gets this verdict.
fn of_followers(topology: &TopologyResponse, verdict: LagVerdict) -> Vec<String> {
    let of_partition = |partition: &Partition| {
        // Without a leader nobody knows the lag.
        partition.leader?;
        let is_so = |replica: &Replica| {
            judge_lag(replica.lag_entries, replica.lag_bytes, REPLICATION_LAG_BYTES_MAX) == verdict
        };
        let found: Vec<String> = followers(topology, partition)
            .filter(|(_, replica)| is_so(replica))
            .map(|(broker, _)| broker.node_id.to_string())
            .collect();
        (!found.is_empty())
            .then(|| format!("partition {} on broker {}", partition.partition_id, found.join(", ")))
    };
    shortened(topology.partitions.iter().filter_map(of_partition).collect())
}

fn shortened(mut list: Vec<String>) -> Vec<String> {
    if list.len() > PARTITIONS_NAMED_MAX {
        let more = list.len() - PARTITIONS_NAMED_MAX;
        list.truncate(PARTITIONS_NAMED_MAX);
        list.push(format!("{more} more"));
    }
    list
}

fn named(partitions: &[Partition], wanted: impl Fn(&Partition) -> bool) -> Vec<u32> {
    partitions.iter().filter(|p| wanted(p)).map(|partition| partition.partition_id).collect()
}

fn counted(ids: &[u32], topology: &TopologyResponse) -> String {
    if ids.len() > 1 && ids.len() == topology.partitions.len() {
        return format!("all {} partitions", ids.len());
    }
    let names = shortened(ids.iter().map(u32::to_string).collect()).join(", ");
    format!("{} partition(s) ({names})", ids.len())
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::v1::Health;

    use super::*;
    use crate::commands::status::tests::topology;

    fn judged(topology: &TopologyResponse) -> (State, Vec<String>) {
        let assessment = assess(topology, &Wishes::default());
        (assessment.state, assessment.problems.into_iter().map(|problem| problem.what).collect())
    }

    #[test]
    fn a_cluster_is_as_well_as_its_worst_part() {
        let well = topology(&[Some(0), Some(1), Some(2)]);
        assert_eq!(judged(&well), (State::Healthy, Vec::new()));

        let mut away = topology(&[Some(0), Some(0), Some(2)]);
        away.brokers[1].reachable = false;
        assert_eq!(judged(&away), (State::Degraded, vec!["broker 1 does not answer".to_owned()]));

        away.brokers[2].reachable = false;
        let (state, problems) = judged(&away);
        assert_eq!(state, State::Unhealthy);
        assert_eq!(problems[0], "all 3 partitions without a majority of working replicas");

        let headless = topology(&[Some(0), None, Some(2)]);
        assert_eq!(
            judged(&headless),
            (State::Unhealthy, vec!["1 partition(s) (2) without leader".to_owned()])
        );

        let mut full = well.clone();
        full.brokers[2].disk_full = true;
        let is_full = "the disk of broker 2 is full".to_owned();
        assert_eq!(judged(&full), (State::Degraded, vec![is_full.clone()]), "others take over what it leads");
        full.brokers[2].replicas[2].health = Health::Unhealthy.into();
        let unwritable = "1 partition(s) (3) without writes".to_owned();
        assert_eq!(judged(&full), (State::Unhealthy, vec![unwritable, is_full]));

        let mut hanging = well.clone();
        hanging.brokers[1].disk_hangs = true;
        let hangs = "the disk of broker 1 does not answer".to_owned();
        assert_eq!(judged(&hanging), (State::Degraded, vec![hangs]));

        let mut damaged = well.clone();
        damaged.brokers[1].state_damaged = true;
        let damage = "broker 1 has found damage in its state database".to_owned();
        assert_eq!(judged(&damaged), (State::Degraded, vec![damage.clone()]));
        damaged.brokers[1].reachable = false;
        damaged.partitions[1].leader = Some(2);
        assert_eq!(judged(&damaged), (State::Degraded, vec![damage]), "nobody is told just to start it");

        let mut late = well.clone();
        late.brokers[1].replicas[0].lag_bytes = Some(REPLICATION_LAG_BYTES_MAX + 1);
        assert_eq!(
            judged(&late),
            (
                State::Degraded,
                vec!["replicas that lack too much to lead: partition 1 on broker 1".to_owned()]
            )
        );

        let mut idle = well;
        idle.brokers[2].replicas[0].role = Role::Inactive.into();
        assert_eq!(
            judged(&idle),
            (State::Degraded, vec!["replicas that take no part: partition 1 on broker 2".to_owned()])
        );
        idle.brokers[1].replicas[0].role = Role::Inactive.into();
        let lost = assess(&idle, &Wishes::default()).problems.swap_remove(0);
        assert_eq!(lost.what, "1 partition(s) (1) without a majority of working replicas");
        assert!(lost.fix.starts_with("most replicas take no part"), "nobody is away: {lost:?}");
        assert_eq!(judged(&TopologyResponse::default()).0, State::Unhealthy);
    }

    #[test]
    fn numbers_are_those_of_the_worst() {
        let mut skewed = topology(&[Some(0), Some(0), Some(2)]);
        let numbers = assess(&skewed, &Wishes::default());
        assert_eq!((numbers.misplaced, numbers.quorum_margin_min, numbers.is_balanced()), (1, 1, false));
        assert_eq!((numbers.lag_entries_max, numbers.lag_bytes_max), (Some(20), Some(2_000)));
        assert_eq!(numbers.leaders, [(0, 2), (1, 0), (2, 1)]);
        // The leader's log no longer holds everything that this replica is missing.
        let behind = &mut skewed.brokers[1].replicas[0];
        (behind.lag_entries, behind.lag_bytes) = (Some(900_000), None);
        let numbers = assess(&skewed, &Wishes::default());
        assert_eq!((numbers.lag_entries_max, numbers.lag_bytes_max), (Some(900_000), None));
        skewed.brokers[1].reachable = false;
        let numbers = assess(&skewed, &Wishes::default());
        assert_eq!((numbers.quorum_margin_min, numbers.brokers_reachable), (0, 2));
    }
}
