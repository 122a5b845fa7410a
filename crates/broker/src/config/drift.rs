//! Where the configuration differs from the cluster map. It only seeded the map, so these are warnings. Pure.

use std::collections::BTreeSet;

use evenkeel_cluster::Member;
use evenkeel_cluster::map::{ClusterMap, MemberState};

use super::{ClusterOptions, Options, Scheme, Validated};

/// One sentence for each setting that the map overrules, or that overrules the map. A founder keeps the settings with
/// which the cluster began, so what ordinary growth has outdated causes no warning.
pub fn warnings(options: &Options, validated: &Validated, map: &ClusterMap) -> Vec<String> {
    let mut warnings = Vec::new();
    for (node, address) in validated.brokers.iter().filter(|(node, _)| **node != validated.node) {
        if map.brokers.get(node).is_some_and(|entry| entry.state == MemberState::Left) {
            continue;
        }
        match map.brokers.get(node).filter(|entry| entry.state.is_member()) {
            None => warnings.push(format!(
                "cluster.brokers names broker {node}, which is not a member of the cluster; start a new broker with \
                 cluster.join, and add it with `evenkeel cluster add`"
            )),
            Some(entry) if entry.address != address.to_string() => warnings.push(format!(
                "cluster.brokers has broker {node} at {address}, the cluster map at {}; this broker connects to the first",
                entry.address
            )),
            Some(_) => {}
        }
    }
    let (given, stored) = (options.cluster.replication_factor, map.head.replication_factor);
    let is_set = validated.join.is_empty()
        || given != ClusterOptions::default().replication_factor
        || options.cluster.given.contains("cluster.replication_factor");
    // The setting cannot exceed the number of founders.
    let is_outgrown = given < stored && given as usize == validated.brokers.len();
    if is_set && given != stored && !is_outgrown {
        warnings.push(format!(
            "cluster.replication_factor = {given} has no effect: the cluster map has {stored}; change that with \
             `evenkeel cluster set-replication-factor`"
        ));
    }
    let (given, stored) = (options.cluster.partitions, map.partitions_count());
    let is_set = validated.join.is_empty()
        || given != ClusterOptions::default().partitions
        || options.cluster.given.contains("cluster.partitions");
    let is_earlier_count = given < stored && map.can_have(given);
    if is_set && given != stored && !is_earlier_count {
        warnings.push(format!(
            "cluster.partitions = {given} has no effect: the cluster map has {stored}; double that with \
             `evenkeel cluster set-partitions`"
        ));
    }
    let Some(distribution) = &validated.distribution else { return warnings };
    // A doubling places its children itself, and evens out all priorities.
    let is_fixed = options.partitioning.scheme == Scheme::Fixed;
    if !is_fixed && (given != stored || map.head.growth.is_some()) {
        return warnings;
    }
    let (mut first_moved, mut first_reranked) = (None, None);
    for (id, group) in map.groups().skip(1).take(given as usize) {
        let given = distribution.replicas(id);
        let nodes: BTreeSet<_> = group.replicas.iter().map(|placed| placed.node).collect();
        if nodes != given.iter().map(|member| member.node).collect() {
            first_moved.get_or_insert(id);
        } else if group.replicas.iter().any(|placed| !given.contains(&Member::from(*placed))) {
            first_reranked.get_or_insert(id);
        }
    }
    // A computed layout says nothing once replicas have moved.
    if let Some(id) = first_moved.filter(|_| is_fixed) {
        warnings.push(format!(
            "[partitioning] has no effect: the cluster map puts partition {id} on other brokers; move replicas with \
             `evenkeel cluster move`"
        ));
    }
    if let Some(id) = first_reranked.filter(|_| is_fixed || first_moved.is_none()) {
        warnings.push(format!(
            "[partitioning] has no effect: the cluster map gives partition {id} other priorities; change them with \
             `evenkeel cluster set-priority`"
        ));
    }
    warnings
}
