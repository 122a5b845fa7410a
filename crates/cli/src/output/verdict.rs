//! One line about a cluster: its state, and what would help. It only recommends what can work now: no
//! rebalance while the brokers that should lead are away or lag, or while ownership is paused.

use std::collections::BTreeSet;

use evenkeel_cluster::{LagVerdict, judge_lag};
use evenkeel_gateway::planner::REPLICATION_LAG_BYTES_MAX;
use evenkeel_protocol::v1::{Broker, Health, Partition, Replica, Role, TopologyResponse};

use crate::commands::status::{Lead, lead, leaders_per_broker};
use crate::output::findings;

/// What to do about a broker whose disk has damaged something. When restarted, it reads everything first, and
/// may refuse to run.
pub const DAMAGED_REMEDY: &str =
    "see its log and docs/runbooks/EvenkeelStateDamaged.md before you start or restart it";
/// What to do about a disk that does not answer.
pub const HANGING_REMEDY: &str = "see docs/runbooks/EvenkeelDiskHangs.md";
/// What to do about partitions that have no majority although their brokers run. That also happens while
/// these start.
const LOST_REMEDY: &str =
    "most replicas take no part, see docs/runbooks/EvenkeelPartitionLeaderless.md if that lasts";
/// What to do about partitions that have no leader although most of their replicas run. The gateway cannot
/// tell whether these can reach each other.
const ELECTION_REMEDY: &str = "wait for their election, it takes half a second, and see \
     docs/runbooks/EvenkeelPartitionLeaderless.md if that lasts";

/// What operators have asked for and the topology does not show, as far as the gateway reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Wishes {
    /// Whether every rebalance is refused.
    pub paused: bool,
    /// The rebalance under way. Only set while there is something to rebalance.
    pub running: Option<u64>,
    /// Why it is not known whether ownership is paused.
    pub unknown: Option<String>,
}

/// One line: the cluster's state, and what to do about it.
pub fn verdict(topology: &TopologyResponse, wishes: &Wishes) -> String {
    let total = topology.partitions_count as usize;
    let led = topology.partitions.iter().filter(|partition| partition.leader.is_some()).count();
    let misplaced: Vec<&Partition> = topology
        .partitions
        .iter()
        .filter(|partition| lead(topology, partition) == Lead::NotPrimary)
        .collect();
    let found = findings::disputed(topology).into_iter().chain(findings::quarantined(topology));
    let found = found.chain(findings::refused(topology)).chain(findings::disagreements(topology));
    let mut parts: Vec<String> = found.map(|finding| format!("{}: {}", finding.what, finding.fix)).collect();
    let unwritable = topology.partitions.iter().filter(|partition| takes_no_writes(topology, partition));
    let unwritable = unwritable.count();
    if unwritable > 0 {
        parts.push(format!("{unwritable} of {total} partitions take no writes"));
    }
    let full = full(topology);
    if !full.is_empty() {
        parts.push(format!("the disk of broker {} is full, make room on it", listed(&full)));
    }
    let hanging = hanging(topology);
    if !hanging.is_empty() {
        parts.push(format!("the disk of broker {} does not answer, {HANGING_REMEDY}", listed(&hanging)));
    }
    let damaged = damaged(topology);
    if !damaged.is_empty() {
        parts.push(format!("damage in the state database of broker {}: {DAMAGED_REMEDY}", listed(&damaged)));
    }
    if total == 0 {
        parts.push("the gateway knows no partition yet: are the brokers running?".to_owned());
    } else if led < total {
        let what = match led {
            0 => "no partition has a leader, reads and writes wait".to_owned(),
            _ => format!("{} of {total} partitions have no leader", total - led),
        };
        parts.push(format!("{what}: {}", elections(topology)));
    }
    if !misplaced.is_empty() {
        let count = misplaced.len();
        let advice = advice(topology, &misplaced, wishes);
        parts.push(format!("{count} of {led} leaders are not on their primary: {advice}"));
    } else if total > 0 && led == total {
        let spread = leaders_per_broker(topology).iter().map(|(_, led)| led.to_string()).collect::<Vec<_>>();
        parts.push(format!("balanced: {} leaders per broker", spread.join("/")));
    }
    let away = topology.brokers.iter().filter(|broker| !broker.reachable).map(|broker| broker.node_id);
    let away: BTreeSet<u64> = away.collect();
    if !away.is_empty() {
        parts.push(format!("not reachable: broker {}", listed(&away)));
    }
    let drained = drained(topology);
    if let Some(first) = drained.first() {
        let all = listed(&drained);
        parts.push(format!("drained: broker {all}; `evenkeel undrain {first}` lets it lead again"));
    }
    if wishes.paused && misplaced.is_empty() {
        parts.push("ownership is paused; `evenkeel resume` allows rebalances again".to_owned());
    }
    // While nobody leads anything, there is nothing to rebalance.
    if let Some(reason) = wishes.unknown.as_ref().filter(|_| led > 0) {
        parts.push(format!("whether ownership is paused is not known: {reason}"));
    }
    parts.join("; ")
}

/// What would help a misplaced partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Helps {
    Rebalance,
    /// This broker has to catch up first.
    Wait(u64),
    /// This broker has to be started first.
    Start(u64),
}

/// What would bring misplaced partitions back to their primaries.
pub fn advice(topology: &TopologyResponse, misplaced: &[&Partition], wishes: &Wishes) -> String {
    if let Some(id) = wishes.running {
        return format!("rebalance {id} is under way, see `evenkeel rebalance status --watch`");
    }
    let helps: Vec<Helps> = misplaced.iter().map(|partition| helps(topology, partition)).collect();
    let movable = helps.iter().filter(|helps| **helps == Helps::Rebalance).count();
    let wait: BTreeSet<u64> = helps
        .iter()
        .filter_map(|helps| if let Helps::Wait(node) = helps { Some(*node) } else { None })
        .collect();
    let start: BTreeSet<u64> = helps
        .iter()
        .filter_map(|helps| if let Helps::Start(node) = helps { Some(*node) } else { None })
        .collect();
    let mut first = Vec::new();
    if !start.is_empty() {
        first.push(format!("start broker {}", listed(&start)));
    }
    if !wait.is_empty() {
        first.push(format!("wait until broker {} has caught up", listed(&wait)));
    }
    let rebalance = match wishes.paused {
        true => "`evenkeel resume`, since ownership is paused, and then run `evenkeel rebalance`",
        false => "run `evenkeel rebalance`",
    };
    match (movable, first.is_empty()) {
        (_, true) => rebalance.to_owned(),
        (0, false) => format!("{}, then {rebalance}", first.join(" and ")),
        (_, false) => format!("{rebalance}, which moves {movable}; for the others {}", first.join(" and ")),
    }
}

/// A rebalance hands over to a broker that has a higher priority than the leader, can be reached and lags
/// little.
fn helps(topology: &TopologyResponse, partition: &Partition) -> Helps {
    let leader = partition.leader;
    let yields = |broker: &Broker| broker.state_damaged || broker.drained;
    let own = replicas(topology, partition).find(|(broker, _)| Some(broker.node_id) == leader);
    let must_leave = own.is_some_and(|(broker, _)| yields(broker));
    let own = own.map_or(0, |(_, replica)| replica.priority);
    let mut better: Vec<(&Broker, &Replica)> = replicas(topology, partition)
        .filter(|(broker, _)| Some(broker.node_id) != leader && !yields(broker))
        .filter(|(_, replica)| must_leave || replica.priority > own)
        .collect();
    better.sort_by_key(|(_, replica)| std::cmp::Reverse(replica.priority));
    let able = |(broker, replica): &(&Broker, &Replica)| {
        let lag = judge_lag(replica.lag_entries, replica.lag_bytes, REPLICATION_LAG_BYTES_MAX);
        broker.reachable && lag == LagVerdict::WithinLimit
    };
    match better.first() {
        _ if better.iter().any(able) => Helps::Rebalance,
        Some((broker, _)) if broker.reachable => Helps::Wait(broker.node_id),
        Some((broker, _)) => Helps::Start(broker.node_id),
        // The gateway names a primary whose replica it does not list, since it has not heard from that broker
        // yet.
        None => Helps::Start(partition.primary.unwrap_or_default()),
    }
}

/// Brokers whose disks have damaged something, including those that have ended since.
pub fn damaged(topology: &TopologyResponse) -> BTreeSet<u64> {
    topology.brokers.iter().filter(|broker| broker.state_damaged).map(|broker| broker.node_id).collect()
}

/// Brokers that operators want to lead nothing. The gateway names no primary among them.
pub fn drained(topology: &TopologyResponse) -> BTreeSet<u64> {
    topology.brokers.iter().filter(|broker| broker.drained).map(|broker| broker.node_id).collect()
}

/// Brokers whose disks have too little room for writes.
pub fn full(topology: &TopologyResponse) -> BTreeSet<u64> {
    let full = topology.brokers.iter().filter(|broker| broker.reachable && broker.disk_full);
    full.map(|broker| broker.node_id).collect()
}

/// Brokers whose disks do not answer. They can neither vote nor save writes.
pub fn hanging(topology: &TopologyResponse) -> BTreeSet<u64> {
    let hanging = topology.brokers.iter().filter(|broker| broker.reachable && broker.disk_hangs);
    hanging.map(|broker| broker.node_id).collect()
}

/// Whether the partition has a leader that takes no writes, since too few disks would save them.
pub fn takes_no_writes(topology: &TopologyResponse, partition: &Partition) -> bool {
    let state = |replica: &Replica| (replica.role(), replica.health());
    replicas(topology, partition).any(|(_, replica)| state(replica) == (Role::Leader, Health::Unhealthy))
}

/// What to do about partitions without a leader.
fn elections(topology: &TopologyResponse) -> String {
    let leaderless = topology.partitions.iter().filter(|partition| partition.leader.is_none());
    let lost: Vec<&Partition> = leaderless.filter(|partition| margin(topology, partition) < 0).collect();
    match lost.is_empty() {
        true => ELECTION_REMEDY.to_owned(),
        false => revival(topology, &lost),
    }
}

/// What gives these partitions a majority again. Without one there is no election to wait for.
pub fn revival(topology: &TopologyResponse, lost: &[&Partition]) -> String {
    let mut start = BTreeSet::new();
    for partition in lost {
        let mut holders: Vec<&Broker> = replicas(topology, partition).map(|(broker, _)| broker).collect();
        if holders.is_empty() {
            // No broker that was heard from has a replica, so the brokers that do are away.
            holders.extend(&topology.brokers);
        }
        // Merely starting a damaged broker does not help.
        let away = holders.iter().filter(|broker| !broker.reachable && !broker.state_damaged);
        start.extend(away.map(|broker| broker.node_id));
    }
    match start.is_empty() {
        true => LOST_REMEDY.to_owned(),
        false => format!("start broker {}", listed(&start)),
    }
}

/// How many of the partition's replicas take part, and how many there are. One that is being rebuilt has no
/// vote.
pub fn working(topology: &TopologyResponse, partition: &Partition) -> (usize, usize) {
    let all = || replicas(topology, partition);
    let working = all().filter(|(broker, replica)| broker.reachable && replica.role() != Role::Inactive);
    (working.count(), all().count())
}

/// How many replicas the partition can lose and still have a majority; below 0 it has none.
pub fn margin(topology: &TopologyResponse, partition: &Partition) -> i64 {
    let (working, all) = working(topology, partition);
    working as i64 - (all / 2 + 1) as i64
}

/// The largest of these lags; `None` as soon as one of them is unknown. That replica may lag more than all
/// others: its leader's log no longer holds what it needs, or the two have not been in contact yet.
pub fn most_lacked(lags: impl IntoIterator<Item = Option<u64>>) -> Option<u64> {
    lags.into_iter().try_fold(0u64, |most, lag| Some(most.max(lag?)))
}

pub fn replicas<'a>(
    topology: &'a TopologyResponse,
    partition: &'a Partition,
) -> impl Iterator<Item = (&'a Broker, &'a Replica)> {
    let of_partition = |broker: &'a Broker| {
        let mut replicas = broker.replicas.iter();
        Some((broker, replicas.find(|replica| replica.partition_id == partition.partition_id)?))
    };
    topology.brokers.iter().filter_map(of_partition)
}

pub fn listed(nodes: &BTreeSet<u64>) -> String {
    nodes.iter().map(u64::to_string).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::status::tests::topology;

    fn told(topology: &TopologyResponse) -> String {
        verdict(topology, &Wishes::default())
    }

    /// Gives broker `node` this lag on all its partitions.
    fn lags(topology: &mut TopologyResponse, node: usize, bytes: u64) {
        for replica in &mut topology.brokers[node].replicas {
            (replica.lag_entries, replica.lag_bytes) = (Some(9), Some(bytes));
        }
    }

    #[test]
    fn it_advises_a_rebalance_only_where_one_would_move_something() {
        const NOT_PRIMARY: &str = "1 of 3 leaders are not on their primary: ";
        let skewed = topology(&[Some(0), Some(0), Some(2)]);
        assert_eq!(told(&skewed), format!("{NOT_PRIMARY}run `evenkeel rebalance`"));

        let mut away = skewed.clone();
        away.brokers[1].reachable = false;
        let expected =
            format!("{NOT_PRIMARY}start broker 1, then run `evenkeel rebalance`; not reachable: broker 1");
        assert_eq!(told(&away), expected);

        let mut lagging = skewed.clone();
        lags(&mut lagging, 1, REPLICATION_LAG_BYTES_MAX + 1);
        let expected =
            format!("{NOT_PRIMARY}wait until broker 1 has caught up, then run `evenkeel rebalance`");
        assert_eq!(told(&lagging), expected);
        lags(&mut lagging, 1, REPLICATION_LAG_BYTES_MAX);
        assert_eq!(told(&lagging), format!("{NOT_PRIMARY}run `evenkeel rebalance`"));

        let mut mixed = topology(&[Some(2), Some(0), Some(2)]);
        mixed.brokers[1].reachable = false;
        let expected = "2 of 3 leaders are not on their primary: run `evenkeel rebalance`, which moves 1; for the others \
                        start broker 1; not reachable: broker 1";
        assert_eq!(told(&mixed), expected);

        let paused = Wishes { paused: true, ..Wishes::default() };
        assert_eq!(
            verdict(&skewed, &paused),
            format!(
                "{NOT_PRIMARY}`evenkeel resume`, since ownership is paused, and then run `evenkeel rebalance`"
            )
        );
        let even = verdict(&topology(&[Some(0), Some(1), Some(2)]), &paused);
        assert!(even.starts_with("balanced: 1/1/1 leaders per broker; ownership is paused"), "{even}");
        let under_way = verdict(&skewed, &Wishes { running: Some(4), ..Wishes::default() });
        assert!(under_way.starts_with(&format!("{NOT_PRIMARY}rebalance 4 is under way")), "{under_way}");
    }

    #[test]
    fn where_priorities_do_not_decide_whoever_leads_is_right() {
        let skewed = TopologyResponse { priority_election: false, ..topology(&[Some(0), Some(0), Some(2)]) };
        assert_eq!(told(&skewed), "balanced: 2/0/1 leaders per broker");
        let headless = TopologyResponse { priority_election: false, ..topology(&[Some(0), None, Some(2)]) };
        assert!(told(&headless).starts_with("1 of 3 partitions have no leader"));
    }

    #[test]
    fn a_next_best_replica_that_can_take_over_is_worth_a_rebalance() {
        // Broker 0 should lead partition 1 and is away; broker 1 has the next priority.
        let mut view = topology(&[Some(2), Some(1), Some(2)]);
        view.brokers[0].reachable = false;
        view.brokers[1].replicas[0].priority = 2;
        assert!(
            told(&view).starts_with("1 of 3 leaders are not on their primary: run `evenkeel rebalance`;")
        );
    }

    #[test]
    fn a_cluster_in_order_is_called_balanced() {
        assert_eq!(told(&topology(&[Some(0), Some(1), Some(2)])), "balanced: 1/1/1 leaders per broker");
        assert!(told(&TopologyResponse::default()).contains("no partition yet"));
    }

    #[test]
    fn full_disks_come_first_for_writes_are_refused() {
        let mut full = topology(&[Some(0), Some(1), Some(1)]);
        full.partitions[2].primary = Some(1);
        full.brokers[2].disk_full = true;
        assert_eq!(
            told(&full),
            "the disk of broker 2 is full, make room on it; balanced: 1/2/0 leaders per broker"
        );
        full.brokers[1].disk_full = true;
        full.brokers[1].replicas.iter_mut().for_each(|replica| replica.health = Health::Unhealthy.into());
        assert!(
            told(&full)
                .starts_with("2 of 3 partitions take no writes; the disk of broker 1, 2 is full, make room")
        );
    }

    #[test]
    fn disks_that_do_not_answer_are_named() {
        let mut hanging = topology(&[Some(0), Some(1), Some(2)]);
        hanging.brokers[0].disk_hangs = true;
        hanging.brokers[1].disk_hangs = true;
        let expected = "the disk of broker 0, 1 does not answer, see docs/runbooks/EvenkeelDiskHangs.md; \
                        balanced: 1/1/1 leaders per broker";
        assert_eq!(told(&hanging), expected);
    }

    #[test]
    fn a_damaged_broker_is_given_nothing_and_not_started_without_a_look_at_its_log() {
        // The gateway names the next best as primary.
        let mut damaged = topology(&[Some(0), Some(2), Some(2)]);
        damaged.partitions[1].primary = Some(2);
        damaged.brokers[1].state_damaged = true;
        let damage = format!("damage in the state database of broker 1: {DAMAGED_REMEDY}; ");
        assert_eq!(told(&damaged), format!("{damage}balanced: 1/0/2 leaders per broker"));
        damaged.brokers[1].reachable = false;
        assert_eq!(
            told(&damaged),
            format!("{damage}balanced: 1/0/2 leaders per broker; not reachable: broker 1")
        );
        (damaged.partitions[1].leader, damaged.brokers[1].reachable) = (Some(1), true);
        let expected = "1 of 3 leaders are not on their primary: run `evenkeel rebalance`";
        assert_eq!(told(&damaged), format!("{damage}{expected}"), "what it still leads can leave");
    }

    #[test]
    fn what_nobody_leads_needs_brokers_or_a_moment() {
        let mut headless = topology(&[Some(0), None, Some(2)]);
        let wait = "1 of 3 partitions have no leader: wait for their election, it takes half a second, and see \
                    docs/runbooks/EvenkeelPartitionLeaderless.md if that lasts";
        assert_eq!(told(&headless), wait);
        headless.brokers[1].reachable = false;
        assert!(told(&headless).starts_with(wait), "two of three can elect");
        headless.brokers[2].reachable = false;
        assert!(told(&headless).starts_with("1 of 3 partitions have no leader: start broker 1, 2;"));
        // It ended because of the damage, which is reported separately.
        headless.brokers[1].state_damaged = true;
        assert!(told(&headless).contains("have no leader: start broker 2;"));

        let mut unheard = topology(&[Some(0), None, Some(2)]);
        unheard.brokers[1].reachable = false;
        unheard.brokers.iter_mut().for_each(|broker| broker.replicas.retain(|of| of.partition_id != 2));
        let start = "1 of 3 partitions have no leader: start broker 1;";
        assert!(told(&unheard).starts_with(start), "{}", told(&unheard));

        let mut rebuilding = topology(&[Some(0), None, Some(2)]);
        rebuilding.brokers[0].replicas[1].role = Role::Inactive.into();
        assert_eq!(told(&rebuilding), wait, "the other two can elect");
        rebuilding.brokers[1].reachable = false;
        assert!(told(&rebuilding).starts_with(start), "{}", told(&rebuilding));
        rebuilding.brokers[1].reachable = true;
        rebuilding.brokers[1].replicas[1].role = Role::Inactive.into();
        assert_eq!(told(&rebuilding), format!("1 of 3 partitions have no leader: {LOST_REMEDY}"));
    }

    #[test]
    fn while_nobody_leads_anything_only_what_helps_is_told() {
        let mut out = topology(&[None, None, None]);
        (out.brokers[1].reachable, out.brokers[2].reachable) = (false, false);
        let wishes = Wishes { unknown: Some("no answer".into()), ..Wishes::default() };
        let expected = "no partition has a leader, reads and writes wait: start broker 1, 2; \
                        not reachable: broker 1, 2";
        assert_eq!(verdict(&out, &wishes), expected);
    }

    #[test]
    fn partitions_of_a_drained_broker_are_not_called_misplaced_unless_it_leads_them() {
        let remedy = "drained: broker 1; `evenkeel undrain 1` lets it lead again";
        // The gateway names the next best as primary meanwhile.
        let drained = |leader| {
            let mut view = topology(&[Some(0), Some(leader), Some(2)]);
            view.partitions[1].primary = Some(2);
            view.brokers[1].drained = true;
            view
        };
        let left = drained(2);
        assert_eq!(told(&left), format!("balanced: 1/0/2 leaders per broker; {remedy}"));
        let still_there = drained(1);
        let expected = format!("1 of 3 leaders are not on their primary: run `evenkeel rebalance`; {remedy}");
        assert_eq!(told(&still_there), expected);

        // Only the drained broker is up and has a higher priority than the leader.
        let mut failed = drained(2);
        failed.partitions[0].leader = Some(2);
        failed.brokers[0].reachable = false;
        failed.brokers[1].replicas[0].priority = 2;
        let advice = "1 of 3 leaders are not on their primary: start broker 0, then run `evenkeel rebalance`";
        assert_eq!(told(&failed), format!("{advice}; not reachable: broker 0; {remedy}"));
    }
}
