//! Findings about a cluster's identity, version, settings and diverged replicas. Pure.

use evenkeel_protocol::v1::{Broker, Disagreement, TopologyResponse};

/// Most partitions that a message lists.
const PARTITIONS_NAMED_MAX: usize = 10;

/// A problem and its remedy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    pub what: String,
    pub fix: String,
}

/// `cluster UUID, version 0.2`. `None` if the gateway has reached no broker, or runs 0.1.0.
pub fn identity(topology: &TopologyResponse) -> Option<String> {
    let TopologyResponse { cluster_uuid, cluster_version, partitions_count, .. } = topology;
    let uuid = if cluster_uuid.is_empty() { "without a UUID yet" } else { cluster_uuid };
    (!cluster_version.is_empty() && *partitions_count > 0)
        .then(|| format!("cluster {uuid}, version {cluster_version}"))
}

/// Brokers that hold the cluster version below what their release supports.
pub fn held_back(topology: &TopologyResponse) -> Option<Finding> {
    let holds = |broker: &&Broker| {
        broker.cluster_version_max == topology.cluster_version
            && !broker.cluster_version_max.is_empty()
            && !broker.version.starts_with(&format!("{}.", broker.cluster_version_max))
    };
    let nodes: Vec<u64> = topology.brokers.iter().filter(holds).map(|broker| broker.node_id).collect();
    (!nodes.is_empty()).then(|| Finding {
        what: format!(
            "the cluster version is held at {} by broker {}",
            topology.cluster_version,
            joined(&nodes)
        ),
        fix: "once no rollback is needed, remove cluster.version_max there and restart one broker at a time"
            .to_owned(),
    })
}

pub fn disagreements(topology: &TopologyResponse) -> impl Iterator<Item = Finding> {
    topology.disagreements.iter().map(|Disagreement { setting, values }| {
        let value = |found: &evenkeel_protocol::v1::disagreement::Value| {
            format!("{} on broker {}", found.value.escape_debug(), joined(&found.node_ids))
        };
        let values: Vec<String> = values.iter().map(value).collect();
        Finding {
            what: format!("{} differs between brokers ({})", setting.escape_debug(), values.join("; ")),
            fix: "give all brokers the same value, and restart one at a time".to_owned(),
        }
    })
}

/// Processes at a broker's address that the gateway ignores.
pub fn refused(topology: &TopologyResponse) -> impl Iterator<Item = Finding> {
    topology.brokers.iter().filter(|broker| !broker.refused.is_empty()).map(|broker| {
        let reason = broker.refused.escape_debug().to_string();
        let (what, fix) = reason.split_once("; ").unwrap_or((&reason, "see its log"));
        Finding { what: what.to_owned(), fix: fix.to_owned() }
    })
}

pub fn quarantined(topology: &TopologyResponse) -> impl Iterator<Item = Finding> {
    topology.brokers.iter().filter(|broker| !broker.quarantined_partitions.is_empty()).map(|broker| {
        let (node, partitions) = (broker.node_id, &broker.quarantined_partitions);
        let flags = match partitions.len() {
            ..=PARTITIONS_NAMED_MAX => {
                partitions.iter().map(|id| format!("--partition {id}")).collect::<Vec<_>>().join(" ")
            }
            _ => "--all".to_owned(),
        };
        Finding {
            what: format!(
                "broker {node} has diverged from the majority in partition {}",
                shortened(partitions)
            ),
            fix: format!(
                "stop broker {node}, run `evenkeel broker rebuild --config FILE {flags}`, and start it again"
            ),
        }
    })
}

/// Replicas that differ with no majority on either side: what clients read depends on the leader.
pub fn disputed(topology: &TopologyResponse) -> Option<Finding> {
    let brokers = || topology.brokers.iter().filter(|broker| !broker.disputed_partitions.is_empty());
    let nodes: Vec<u64> = brokers().map(|broker| broker.node_id).collect();
    let mut partitions: Vec<u32> =
        brokers().flat_map(|broker| &broker.disputed_partitions).copied().collect();
    partitions.sort_unstable();
    partitions.dedup();
    (!nodes.is_empty()).then(|| Finding {
        what: format!(
            "replicas of partition {} have diverged on broker {}, and no majority decides",
            shortened(&partitions),
            joined(&nodes)
        ),
        fix: "start any broker that is down; if all run, see docs/runbooks/EvenkeelReplicaDiverged.md"
            .to_owned(),
    })
}

fn joined<T: ToString>(numbers: &[T]) -> String {
    numbers.iter().map(T::to_string).collect::<Vec<_>>().join(", ")
}

fn shortened(partitions: &[u32]) -> String {
    match partitions.split_at_checked(PARTITIONS_NAMED_MAX) {
        Some((named, more @ [_, ..])) => format!("{} and {} more", joined(named), more.len()),
        _ => joined(partitions),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topology(brokers: Vec<Broker>) -> TopologyResponse {
        TopologyResponse { brokers, cluster_version: "0.1".into(), partitions_count: 1, ..Default::default() }
    }

    #[test]
    fn rebuild_hint_uses_all_for_many_partitions() {
        let fix = |quarantined_partitions| {
            let broker = Broker { node_id: 2, quarantined_partitions, ..Default::default() };
            quarantined(&topology(vec![broker])).next().unwrap().fix
        };
        assert!(fix(vec![0, 4]).contains("rebuild --config FILE --partition 0 --partition 4`"));
        assert!(fix((1..=11).collect()).contains("rebuild --config FILE --all`"));
    }

    #[test]
    fn old_release_does_not_count_as_holding_back() {
        let broker = |node_id, version: &str, max: &str| Broker {
            node_id,
            version: version.into(),
            cluster_version_max: max.into(),
            ..Default::default()
        };
        let brokers = vec![broker(0, "0.1.0", "0.1"), broker(1, "0.2.0", "0.1"), broker(2, "0.2.0", "0.2")];
        assert_eq!(
            held_back(&topology(brokers)).unwrap().what,
            "the cluster version is held at 0.1 by broker 1"
        );
    }
}
