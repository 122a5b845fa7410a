//! Findings about a cluster's identity, version, settings and diverged replicas. Pure.

use std::collections::BTreeSet;

use evenkeel_api::health::{Finding, FindingKind, State};
use evenkeel_protocol::v1::{Broker, Disagreement, TopologyResponse};
use evenkeel_protocol::{ClusterVersion, NodeId};

use crate::advice::{Goal, Situation};
use crate::words::{PARTITIONS_NAMED_MAX, listed, shortened};

/// `cluster UUID, version 0.5`. `None` if the gateway has reached no broker.
pub fn identity(topology: &TopologyResponse) -> Option<String> {
    let TopologyResponse { cluster_uuid, cluster_version, partitions_count, .. } = topology;
    let uuid = if cluster_uuid.is_empty() { "without a UUID yet" } else { cluster_uuid };
    (*partitions_count > 0).then(|| format!("cluster {uuid}, version {cluster_version}"))
}

/// Brokers that hold the cluster version below what their release supports.
pub fn held_back(topology: &TopologyResponse) -> Option<Finding> {
    let holds = |broker: &&Broker| {
        // A release without new formats brings no cluster version.
        let supported = broker.version.parse().map(|release| ClusterVersion::NEWEST.min(release));
        broker.cluster_version_max == topology.cluster_version
            && broker
                .cluster_version_max
                .parse()
                .is_ok_and(|max: ClusterVersion| supported.is_ok_and(|own| max < own))
    };
    let nodes: Vec<u64> = topology.brokers.iter().filter(holds).map(|broker| broker.node_id).collect();
    (!nodes.is_empty()).then(|| Finding {
        kind: FindingKind::Settings.into(),
        state: State::Healthy,
        what: format!(
            "the cluster version is held at {} by broker {}",
            topology.cluster_version,
            listed(&nodes)
        ),
        fix: "once no rollback is needed, remove cluster.version_max there and restart one broker at a time"
            .to_owned(),
    })
}

pub fn disagreements(topology: &TopologyResponse) -> impl Iterator<Item = Finding> {
    topology.disagreements.iter().map(|Disagreement { setting, values }| {
        let value = |found: &evenkeel_protocol::v1::disagreement::Value| {
            format!("{} on broker {}", found.value.escape_debug(), listed(&found.node_ids))
        };
        let values: Vec<String> = values.iter().map(value).collect();
        Finding {
            kind: FindingKind::Settings.into(),
            state: State::Healthy,
            what: format!("{} differs between brokers ({})", setting.escape_debug(), values.join("; ")),
            fix: "give all brokers the same value, and restart one at a time".to_owned(),
        }
    })
}

/// Processes at a broker's address that the gateway ignores.
pub fn refused(topology: &TopologyResponse, situation: &Situation) -> impl Iterator<Item = Finding> {
    topology.brokers.iter().filter(|broker| !broker.refused.is_empty()).map(move |broker| {
        let reason = broker.refused.escape_debug().to_string();
        let (what, fix) = reason.split_once("; ").unwrap_or((&reason, "see its log"));
        // An empty broker gets the cluster's UUID only once those that are down could not outvote the others.
        let fix = match situation.advice_for(|_| false, Goal::Health) {
            start if !start.is_empty() && what.contains("belongs to a cluster without a UUID") => {
                format!("{start}, which an empty broker waits for; if it is not empty, {fix}")
            }
            // While most brokers are empty, the gateway takes those for the cluster.
            start if !start.is_empty() && what.ends_with("the others to a cluster without a UUID") => {
                format!("{start}, and {fix}")
            }
            _ => fix.to_owned(),
        };
        Finding { kind: FindingKind::Refused.into(), state: State::Degraded, what: what.to_owned(), fix }
    })
}

pub fn quarantined(topology: &TopologyResponse, situation: &Situation) -> impl Iterator<Item = Finding> {
    topology.brokers.iter().filter(|broker| !broker.quarantined_partitions.is_empty()).map(move |broker| {
        let (node, partitions) = (broker.node_id, &broker.quarantined_partitions);
        let diverged: BTreeSet<u32> = partitions.iter().copied().collect();
        let advice =
            situation.advice_for(|group| diverged.contains(&group.id.0), Goal::Recovery(&[NodeId(node)]));
        Finding {
            kind: FindingKind::Diverged.into(),
            state: State::Degraded,
            what: format!(
                "broker {node} has diverged from the majority in partition {}",
                shortened(partitions, PARTITIONS_NAMED_MAX)
            ),
            fix: match advice.rebuild {
                Some(_) if advice.uses_chart => {
                    format!(
                        "{advice}; keep the old volume, since it may have writes that the majority has lost"
                    )
                }
                Some(_) => format!(
                    "{advice}; copy its data.directory before the rebuild, since it may have writes that the \
                     majority has lost"
                ),
                None => advice.to_string(),
            },
        }
    })
}

/// Replicas that differ with no majority on either side: what clients read depends on the leader.
pub fn disputed(topology: &TopologyResponse, situation: &Situation) -> Option<Finding> {
    let brokers = || topology.brokers.iter().filter(|broker| !broker.disputed_partitions.is_empty());
    let nodes: Vec<u64> = brokers().map(|broker| broker.node_id).collect();
    let partitions: BTreeSet<&u32> = brokers().flat_map(|broker| &broker.disputed_partitions).collect();
    (!nodes.is_empty()).then(|| Finding {
        kind: FindingKind::Diverged.into(),
        state: State::Unhealthy,
        what: format!(
            "replicas of partition {} have diverged on broker {}, and no majority decides",
            shortened(&partitions, PARTITIONS_NAMED_MAX),
            listed(&nodes)
        ),
        // A broker that is down may have the deciding replica.
        fix: match situation.advice_for(|_| false, Goal::Health) {
            start if start.is_empty() => "see docs/runbooks/EvenkeelReplicaDiverged.md".to_owned(),
            start => {
                format!("{start}; if that decides nothing, see docs/runbooks/EvenkeelReplicaDiverged.md")
            }
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topology(brokers: Vec<Broker>) -> TopologyResponse {
        TopologyResponse { brokers, cluster_version: "0.1".into(), partitions_count: 1, ..Default::default() }
    }

    #[test]
    fn a_diverged_replica_is_rebuilt_only_while_the_others_run() {
        let mut view = crate::health::example::topology(&[Some(0), Some(1), Some(0)]);
        view.brokers[2].quarantined_partitions = vec![1, 3];
        let fix = |view: &TopologyResponse| {
            quarantined(view, &Situation::of(view, &Default::default())).next().unwrap().fix
        };
        assert!(fix(&view).contains("rebuild --config FILE --partition 1 --partition 3`"), "{}", fix(&view));
        assert!(fix(&view).contains("copy its data.directory before the rebuild"), "{}", fix(&view));
        view.brokers[1].reachable = false;
        assert_eq!(fix(&view), "start broker 1");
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
        let newest = ClusterVersion::NEWEST.to_string();
        let current = topology(vec![broker(0, env!("CARGO_PKG_VERSION"), &newest)]);
        assert_eq!(held_back(&TopologyResponse { cluster_version: newest, ..current }), None);
    }
}
