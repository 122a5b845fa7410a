//! Checks a request against the map, and derives the cluster that it asks for.

use std::collections::{BTreeMap, BTreeSet};

use evenkeel_api::changes::ChangeRequest;
use evenkeel_protocol::NodeId;

use super::facts::Facts;
use super::outcome::{Refusal, RefusalKind};
use crate::map::{BrokerEntry, ClusterMap, MemberState};
use crate::words;

/// The cluster after a change, apart from its replicas.
pub(super) struct Goal {
    pub members: BTreeSet<NodeId>,
    pub admit: Vec<NodeId>,
    pub retire: Vec<NodeId>,
    pub replication_factor: u32,
    pub leader_zones: Vec<String>,
    /// If the change only replaces brokers: which takes the place of which.
    pub successors: BTreeMap<NodeId, NodeId>,
    /// Whether replicas may be copied just to make the layout even.
    pub evens_out: bool,
    /// Whether rankings that an operator has made are kept.
    pub keeps_rankings: bool,
}

/// Whether the request leaves it to the planner where replicas go.
pub(super) fn places_replicas(request: &ChangeRequest) -> bool {
    !request.add.is_empty()
        || !request.remove.is_empty()
        || request.replication_factor.is_some()
        || request.even_out
}

impl Goal {
    pub(super) fn of(map: &ClusterMap, request: &ChangeRequest, facts: &Facts) -> Result<Self, Refusal> {
        check_combination(request)?;
        let added: BTreeSet<NodeId> = request.add.iter().copied().map(NodeId).collect();
        let removed: BTreeSet<NodeId> = request.remove.iter().copied().map(NodeId).collect();
        if let Some(node) = added.intersection(&removed).next() {
            return RefusalKind::Invalid.because(format!(
                "broker {node} is both added and removed; to replace its disk, start it with the same id on an \
                 empty data directory, and it rebuilds by itself"
            ));
        }
        let (mut admit, mut retire) = (Vec::new(), Vec::new());
        for &node in &added {
            if known(map, node)?.state != MemberState::Active {
                check_receiver(map, node, 0, facts)?;
                admit.push(node);
            }
        }
        for &node in &removed {
            if known(map, node)?.state != MemberState::Left {
                retire.push(node);
            }
        }
        let present: BTreeSet<NodeId> = map.members().map(|(node, _)| node).collect();
        let members = &(&present | &added) - &removed;
        if members.is_empty() {
            return RefusalKind::TooFewBrokers
                .because("no broker would remain; keep one, or add another in the same change");
        }
        let replication_factor = request.replication_factor.unwrap_or(map.head.replication_factor);
        let leader_zones = request.leader_zones.as_ref().unwrap_or(&map.head.leader_zones).clone();
        if request.leader_zones.is_some() {
            check_leader_zones(map, &members, &leader_zones)?;
        }
        let only_replaces = !request.even_out && replication_factor == map.head.replication_factor;
        let successors = successors(map, &(&removed & &present), &added).filter(|_| only_replaces);
        let evens_out = request.even_out || (!added.is_empty() && successors.is_none());
        let successors = successors.unwrap_or_default();
        let keeps_rankings = !request.even_out && leader_zones == map.head.leader_zones;
        Ok(Self {
            members,
            admit,
            retire,
            replication_factor,
            leader_zones,
            successors,
            evens_out,
            keeps_rankings,
        })
    }

    pub(super) fn check_size(&self) -> Result<(), Refusal> {
        let (brokers, factor) = (self.members.len(), self.replication_factor as usize);
        if brokers >= factor {
            return Ok(());
        }
        RefusalKind::TooFewBrokers.because(format!(
            "a replication factor of {factor} needs {factor} brokers, but the cluster would have {brokers}; add \
             {} more, or choose a replication factor of at most {brokers} (`evenkeel cluster \
             set-replication-factor {brokers}`)",
            factor - brokers
        ))
    }
}

fn check_combination(request: &ChangeRequest) -> Result<(), Refusal> {
    let is_manual = !request.moves.is_empty() || !request.priorities.is_empty();
    let reshapes = request.replication_factor.is_some() || request.even_out || request.leader_zones.is_some();
    let problem = if request.replication_factor == Some(0) {
        "replicationFactor is 0, but each partition needs a replica; set 1 or more"
    } else if is_manual && (places_replicas(request) || reshapes || request.force || request.keep_replicas) {
        "moves and priorities cannot be combined with other fields; make two changes, one after the other"
    } else if request.force && request.remove.is_empty() {
        "force needs the brokers that are lost; name them in remove"
    } else if request.force && (reshapes || request.keep_replicas || !request.add.is_empty()) {
        "force only takes brokers out of their groups; make the other changes afterwards"
    } else if request.keep_replicas && reshapes {
        "keepReplicas only admits and retires brokers; make the other changes afterwards"
    } else {
        return Ok(());
    };
    RefusalKind::Invalid.because(problem)
}

pub(super) fn known(map: &ClusterMap, node: NodeId) -> Result<&BrokerEntry, Refusal> {
    match map.brokers.get(&node) {
        Some(entry) => Ok(entry),
        None => RefusalKind::Invalid.because(format!(
            "broker {node} has not joined the cluster, which knows {}; check the id, or start the broker with \
             cluster.node_id = {node} and cluster.join, and wait until `evenkeel cluster status` lists it",
            words::brokers(map.brokers.keys().copied())
        )),
    }
}

/// Checks that `bytes` can be copied to the broker.
pub(super) fn check_receiver(
    map: &ClusterMap,
    node: NodeId,
    bytes: u64,
    facts: &Facts,
) -> Result<(), Refusal> {
    if !facts.is_up(node) {
        return RefusalKind::Unreachable.because(format!(
            "broker {node} does not respond at {:?}, so it cannot take replicas; start it, or correct its \
             network.advertised_address",
            known(map, node)?.address
        ));
    }
    match facts.capacity(node) {
        Some(capacity) if capacity >= bytes => Ok(()),
        Some(capacity) => RefusalKind::TooLittleDisk.because(format!(
            "broker {node} would receive {}, but its disk has room for {}; free space on it, or choose another \
             broker",
            words::mebibytes(bytes),
            words::mebibytes(capacity)
        )),
        None => RefusalKind::TooLittleDisk.because(format!(
            "the disk of broker {node} is full, so it cannot take replicas; free space on it, or choose another \
             broker"
        )),
    }
}

fn check_leader_zones(map: &ClusterMap, members: &BTreeSet<NodeId>, zones: &[String]) -> Result<(), Refusal> {
    let present: BTreeSet<&String> =
        members.iter().map(|node| &map.brokers[node].zone).filter(|zone| !zone.is_empty()).collect();
    for (at, zone) in zones.iter().enumerate() {
        let problem = if present.is_empty() {
            "no broker has a zone; set cluster.zone on the brokers, and restart them".to_owned()
        } else if !present.contains(zone) {
            let names = words::listed(present.iter().map(|zone| format!("{zone:?}")));
            format!("no broker is in it; choose among {names}")
        } else if zones[..at].contains(zone) {
            "it is named twice; name each zone once".to_owned()
        } else {
            continue;
        };
        return RefusalKind::Invalid.because(format!("leader zone {zone:?}: {problem}"));
    }
    Ok(())
}

/// Pairs each leaving broker with an added one of its zone, if that leaves none of either over.
fn successors(
    map: &ClusterMap,
    leaving: &BTreeSet<NodeId>,
    added: &BTreeSet<NodeId>,
) -> Option<BTreeMap<NodeId, NodeId>> {
    let mut free: Vec<NodeId> = added.iter().copied().collect();
    let pair = |node: &NodeId| {
        let at = free.iter().position(|other| map.brokers[other].zone == map.brokers[node].zone)?;
        Some((*node, free.remove(at)))
    };
    let pairs: BTreeMap<NodeId, NodeId> = leaving.iter().map(pair).collect::<Option<_>>()?;
    free.is_empty().then_some(pairs)
}
