//! Finds the risks in a layout.

use std::collections::{BTreeMap, BTreeSet};

use evenkeel_protocol::{NodeId, PartitionId, SYSTEM_GROUP};

use crate::map::{ClusterMap, MemberState};
use crate::{Quorum, words};

/// The zone without which the replicas on `nodes` have no majority.
pub(super) fn critical_zone(map: &ClusterMap, nodes: impl Iterator<Item = NodeId> + Clone) -> Option<&str> {
    let zone_of = |node: NodeId| map.brokers.get(&node).map_or("", |broker| broker.zone.as_str());
    let mut zones = nodes.clone().map(zone_of).filter(|zone| !zone.is_empty()).peekable();
    zones.peek()?;
    let quorum = Quorum::of(nodes);
    zones.find(|zone| quorum.is_blocked(|node| zone_of(node) == *zone))
}

/// What an operator should know about the layout, each with a remedy. Empty for a sound one.
#[must_use]
pub fn warnings(map: &ClusterMap) -> Vec<String> {
    let mut warnings = zone_warnings(map);
    let (factor, members) = (map.head.replication_factor as usize, map.members().count());
    let short = map.groups().filter(|(id, group)| *id != SYSTEM_GROUP && group.replicas.len() < factor);
    let short: Vec<PartitionId> = short.map(|(id, _)| id).collect();
    if !short.is_empty() {
        let remedy = if members < factor {
            "add a broker with `evenkeel cluster add`".to_owned()
        } else {
            format!("run `evenkeel cluster set-replication-factor {factor}`")
        };
        warnings
            .push(format!("there are fewer than {factor} replicas of {}; {remedy}", words::groups(&short)));
    }
    let voters = map.group(SYSTEM_GROUP).map_or(1, |group| group.replicas.len());
    if voters.is_multiple_of(2) {
        warnings.push(format!(
            "the system group has {voters} voters, which survive no more failures than {}; add a broker, or add or \
             remove a replica of partition 0",
            voters.saturating_sub(1)
        ));
    }
    warnings
}

fn zones_of(map: &ClusterMap) -> BTreeSet<&str> {
    let active = map.members().filter(|(_, broker)| broker.state == MemberState::Active);
    active.map(|(_, broker)| broker.zone.as_str()).filter(|zone| !zone.is_empty()).collect()
}

/// The zones whose loss would cost groups their majority, each in words and with the remedy.
#[must_use]
pub fn zone_risks(map: &ClusterMap) -> Vec<(String, &'static str)> {
    let zones = zones_of(map);
    let mut exposed: BTreeMap<&str, Vec<PartitionId>> = BTreeMap::new();
    // Fewer than three replicas survive no failure at all, and a single zone offers no choice.
    for (id, group) in map.groups().filter(|(_, group)| group.replicas.len() >= 3 && zones.len() > 1) {
        if let Some(zone) = critical_zone(map, group.replicas.iter().map(|placed| placed.node)) {
            exposed.entry(zone).or_default().push(id);
        }
    }
    let remedy = if zones.len() < 3 {
        "add brokers in a third zone"
    } else {
        "run `evenkeel cluster even-out`, which needs an odd replication factor and enough brokers in each zone"
    };
    exposed
        .iter()
        .map(|(zone, ids)| {
            (format!("losing zone {zone:?} would cost {} the majority", words::groups(ids)), remedy)
        })
        .collect()
}

fn zone_warnings(map: &ClusterMap) -> Vec<String> {
    let active = || map.members().filter(|(_, broker)| broker.state == MemberState::Active);
    let zones = zones_of(map);
    let mut warnings = Vec::new();
    let unzoned: Vec<NodeId> =
        active().filter(|(_, broker)| broker.zone.is_empty()).map(|(node, _)| node).collect();
    if !zones.is_empty() && !unzoned.is_empty() {
        warnings.push(format!(
            "cluster.zone is not set on {}, unlike on the others; each counts as a zone of its own until it is",
            words::brokers(unzoned)
        ));
    }
    warnings.extend(zone_risks(map).into_iter().map(|(what, remedy)| format!("{what}; {remedy}")));
    for zone in map.head.leader_zones.iter().filter(|zone| !zones.contains(zone.as_str())) {
        warnings
            .push(format!("leader zone {zone:?} has no broker; add one there, or set other leader zones"));
    }
    warnings
}
