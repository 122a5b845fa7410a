//! What the topology says about a request: reasons to refuse it, and the facts for its plan. Pure.

use evenkeel_api::changes::ChangeRequest;
use evenkeel_cluster::placement::{BrokerFacts, Facts};
use evenkeel_cluster::topology::{BrokerView, PartitionView, Topology};
use evenkeel_cluster::words;
use evenkeel_protocol::NodeId;

/// Why no change can be stored now. The system group could not respond to say so.
pub(super) fn refused_by_topology(topology: &Topology) -> Option<String> {
    if !topology.is_reachable() {
        return Some("no broker can be reached; check cluster.brokers and that the brokers run".to_owned());
    }
    lacks_uuid(topology).or_else(|| lost_majority(topology, topology.system.as_ref()?))
}

/// The first partition that has lost its majority. No plan is sound until its survivors are known.
pub(super) fn refused_by_partitions(topology: &Topology) -> Option<String> {
    topology.partitions.iter().find_map(|partition| lost_majority(topology, partition))
}

/// Whether the request removes brokers that have failed, which must not wait for a doubling.
pub(super) fn removes_failed(request: &ChangeRequest, topology: &Topology) -> bool {
    let has_failed = |node: &u64| {
        topology
            .broker(NodeId(*node))
            .is_some_and(|broker| request.force || !broker.reachable || broker.facts.disk_hangs)
    };
    request.partitions.is_none() && !request.remove.is_empty() && request.remove.iter().all(has_failed)
}

/// A map names the cluster's UUID. Directories that have data but no UUID get one only while all brokers run.
pub(super) fn lacks_uuid(topology: &Topology) -> Option<String> {
    if topology.cluster_uuid.is_some() {
        return None;
    }
    let down: Vec<NodeId> = topology.brokers.iter().filter(|b| !b.reachable).map(|b| b.node).collect();
    let remedy = if down.is_empty() { "retry".to_owned() } else { format!("start {}", words::brokers(down)) };
    Some(format!("the cluster has no UUID yet; {remedy}"))
}

fn lost_majority(topology: &Topology, group: &PartitionView) -> Option<String> {
    let is_up = |node| topology.any_broker(node).is_some_and(|broker| broker.reachable);
    // With a leader, it may be only this gateway that does not reach the others.
    if group.leader.is_some() || group.replicas.is_empty() || group.quorum().is_met(is_up) {
        return None;
    }
    Some(format!(
        "{} has lost its majority, so its members cannot change; start {}, or if their data is gone, follow \
         `evenkeel health`, which prints the `evenkeel broker rebuild --rely-on` commands",
        words::group(group.id),
        words::brokers(group.replicas.iter().copied().filter(|node| !is_up(*node)))
    ))
}

pub(super) fn facts(topology: &Topology) -> Facts {
    let broker = |broker: &BrokerView| {
        let facts = BrokerFacts {
            reachable: broker.reachable,
            free_bytes: broker.facts.disk_free_bytes,
            free_bytes_min: broker.vitals.free_bytes_min,
            disk_full: broker.facts.disk_full,
        };
        (broker.node, facts)
    };
    let uses = || topology.brokers.iter().filter_map(|broker| broker.vitals.disk_use);
    let changes: u64 = uses().map(|used| used.changes).sum();
    let all = changes + uses().map(|used| used.records).sum::<u64>();
    let mut facts = Facts {
        changes_percent: 100 * changes / all.max(1),
        brokers: topology.brokers.iter().chain(&topology.standby).map(broker).collect(),
        group_bytes: topology
            .system
            .iter()
            .chain(&topology.partitions)
            .map(|group| (group.id, group.size_bytes))
            .collect(),
        has_fixed_layout: topology.brokers.iter().any(|broker| broker.vitals.has_fixed_layout),
        ..Facts::default()
    };
    for broker in topology.brokers.iter().filter(|broker| broker.reachable) {
        let system = topology.system_replicas.iter().filter(|(node, _)| *node == broker.node);
        let replicas = system.map(|(_, replica)| replica).chain(&broker.replicas);
        let inactive =
            replicas.filter(|r| r.recovering || broker.integrity.quarantined.contains(&r.partition.0));
        facts.inactive.extend(inactive.map(|replica| (replica.partition, broker.node)));
    }
    facts
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(change: impl FnOnce(&mut Topology)) -> Option<String> {
        let system = PartitionView { replicas: (0..3).map(NodeId).collect(), ..PartitionView::unknown(0) };
        let mut topology = Topology {
            cluster_uuid: Some(evenkeel_protocol::ClusterUuid::random()),
            brokers: (0..3).map(BrokerView::reachable).collect(),
            system: Some(system),
            ..Topology::default()
        };
        change(&mut topology);
        refused_by_topology(&topology)
    }

    #[test]
    fn refusals_name_the_brokers_at_fault() {
        assert_eq!(cluster(|topology| topology.brokers[1].reachable = false), None);
        let lost =
            cluster(|topology| topology.brokers[1..].iter_mut().for_each(|b| b.reachable = false)).unwrap();
        assert!(
            lost.starts_with("the system group has lost its majority")
                && lost.contains("start brokers 1, 2,"),
            "{lost}"
        );
        let new = cluster(|topology| {
            topology.cluster_uuid = None;
            topology.brokers[2].reachable = false;
        });
        assert_eq!(new.unwrap(), "the cluster has no UUID yet; start broker 2");
    }
}
