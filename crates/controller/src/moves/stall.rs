//! Says why a move makes no progress, and what would help. Pure.

use std::time::Duration;

use evenkeel_cluster::topology::Topology;
use evenkeel_cluster::words;
use evenkeel_protocol::{NodeId, PartitionId};

use super::step::{Newcomer, Step, Wait};

/// An obstacle that the topology shows is named after this long. An election takes less.
pub(crate) const OBSTACLE_STALLS_AFTER: Duration = Duration::from_secs(3);
/// Without one, a step may just be slow, as when a large snapshot is installed.
const SILENCE_STALLS_AFTER: Duration = Duration::from_secs(30);

const CANCEL: &str = "run `evenkeel cluster cancel`";

/// Why a group that has been at `step` for `waited` is stalled, if it is. `refusal` is its leader's last
/// response.
pub(super) fn explain(
    topology: &Topology,
    id: PartitionId,
    step: Step,
    refusal: Option<&str>,
    waited: Duration,
) -> Option<String> {
    if waited < OBSTACLE_STALLS_AFTER {
        return None;
    }
    if let Step::Wait(Wait::Newcomer(node, _)) = step
        && let Some(why) = cannot_receive(topology, node)
    {
        return Some(why);
    }
    let Some(leader) = topology.partition(id).and_then(|view| view.leader) else {
        return Some(leaderless(topology, id));
    };
    let group = words::group(id);
    let is_slow = waited >= SILENCE_STALLS_AFTER;
    let start = |down: String| format!("start {down}");
    let down = unreachable_voters(topology, id);
    match step {
        Step::Settled | Step::Finish | Step::Revert | Step::Wait(Wait::Leader) => None,
        Step::Adopt => down.map(|down| format!("{group} has other voters than the map shows; start {down}, which corrects it")),
        Step::Wait(Wait::LeadersMap) => is_slow.then(|| {
            format!("broker {leader} leads {group} but does not store the cluster map; its log says why")
        }),
        Step::Wait(Wait::Newcomer(node, Newcomer::Unopened)) => is_slow.then(|| {
            format!("broker {node} does not open its replica of {group}; its log says why, or {CANCEL}")
        }),
        Step::Wait(Wait::Newcomer(node, _)) => is_slow.then(|| {
            let remedy = down.map_or_else(|| "check the connection between them".to_owned(), start);
            format!("the copy of {group} from broker {leader} to broker {node} does not advance; {remedy}, or {CANCEL}")
        }),
        Step::Wait(Wait::Joint | Wait::Commit) => (is_slow || down.is_some()).then(|| {
            let remedy = down.map_or_else(|| format!("the log of broker {leader} says why"), start);
            format!("{group} cannot commit its new members; {remedy}")
        }),
        Step::AddLearner(_) | Step::RemoveLearner(_) | Step::Swap { .. } => (is_slow || down.is_some()).then(|| {
            let remedy = down.map_or_else(|| "wait".to_owned(), start);
            let refusal = refusal.unwrap_or("no response").trim_end_matches('.');
            format!("broker {leader} does not change the members of {group} ({refusal}); {remedy}, or {CANCEL}")
        }),
    }
}

/// Why no copy can go to the broker, if none can.
pub(crate) fn cannot_receive(topology: &Topology, node: NodeId) -> Option<String> {
    let (cause, remedy) = match Newcomer::obstacle(topology, node)? {
        Newcomer::DiskFull => ("has a full disk", "free space on it"),
        _ => ("is unreachable", "start it"),
    };
    Some(format!(
        "broker {node} {cause}, and has replicas to receive; {remedy}, or {CANCEL} and ask for a change without it"
    ))
}

/// Why a group without a leader cannot move.
pub(crate) fn leaderless(topology: &Topology, id: PartitionId) -> String {
    let start =
        unreachable_voters(topology, id).map(|down| format!("start {down}, or else ")).unwrap_or_default();
    format!("{} has no leader; {start}`evenkeel health` names the remedy", words::group(id))
}

fn unreachable_voters(topology: &Topology, id: PartitionId) -> Option<String> {
    let is_down = |node: &NodeId| !topology.any_broker(*node).is_some_and(|broker| broker.reachable);
    let down: Vec<NodeId> = topology.partition(id)?.replicas.iter().copied().filter(is_down).collect();
    (!down.is_empty()).then(|| words::brokers(down))
}
