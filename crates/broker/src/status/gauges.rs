//! Exports the state of each replica as gauges.

use std::collections::HashMap;
use std::str::FromStr;
use std::sync::Arc;

use evenkeel_protocol::NodeId;
use evenkeel_protocol::v1::{Health, Role};

use super::StatusHub;
use crate::metric_definitions::{self as metric, ReplicaGauges};
use crate::replica::Replica;

const LAG_GAUGES: [&str; 2] = [metric::NON_REPLICATED_ENTRIES, metric::NON_REPLICATED_BYTES];

impl StatusHub {
    /// Updates the gauges. Called for each scrape.
    pub fn refresh_gauges(&self) {
        metric::disk_hangs(self.0.registry.disk_hangs());
        self.0.peers.iter().for_each(|peer| metric::round_trip(peer.node, peer.round_trip()));
        for replica in self.0.registry.list().iter() {
            let metrics = replica.raft_metrics();
            let append_index = metrics.last_log_index.unwrap_or(0);
            // A follower that has not responded to this leader yet counts as lagging by the whole log.
            let lag = |node: NodeId| {
                let (entries, bytes) = replica.lag_of(&metrics, node).unwrap_or((append_index, None));
                (node.0, entries, bytes.map_or(f64::INFINITY, |bytes| bytes as f64))
            };
            let leads = replica.leads().is_some();
            let committed = metrics.local_committed.map_or(0, |id| id.index());
            replica.count_commits(committed);
            let (role, health) = self.role_and_health(replica, &metrics);
            let gauges = ReplicaGauges {
                role: match role {
                    Role::Leader => 3.0,
                    Role::Candidate => 2.0,
                    Role::Follower => 1.0,
                    Role::Inactive | Role::Unspecified => 0.0,
                },
                health: match health {
                    Health::Healthy => 1.0,
                    Health::Dead => -1.0,
                    Health::Unhealthy | Health::Unspecified => 0.0,
                },
                commit_index: committed,
                quiesced: leads && replica.quiescence().is_quiesced(),
                append_index,
                non_committed: if leads { append_index.saturating_sub(committed) } else { 0 },
                records: replica.reader().records_count(),
                priority: replica.priority().0,
                followers: replica.others().filter(|_| leads).map(lag).collect(),
            };
            metric::diverged(replica.partition().0, replica.is_disputed(), replica.is_quarantined());
            metric::set_replica_gauges(replica.partition().0, &gauges, replica.others().map(|node| node.0));
        }
    }

    /// Removes the series of replicas that this broker no longer has, and the lag of followers that have left
    /// their groups. The recorder itself keeps every series for good.
    pub fn without_removed(&self, metrics: String) -> String {
        // Nothing moves before the second version.
        if self.map().head.version < 2 {
            return metrics;
        }
        let followers = |replica: Arc<Replica>| (replica.partition().0, replica.others().collect());
        let is_peer =
            |line: &&str| label(line, "peer=\"").is_none_or(|node| self.0.peers.get(NodeId(node)).is_some());
        let metrics: String = metrics.split_inclusive('\n').filter(is_peer).collect();
        retain_series(&metrics, &self.0.registry.iter().map(followers).collect())
    }
}

/// `followers` has the other brokers of each replica that exists.
fn retain_series(metrics: &str, followers: &HashMap<u32, Vec<NodeId>>) -> String {
    let is_lag = |line: &str| LAG_GAUGES.iter().any(|name| line.starts_with(name));
    let exists = |line: &&str| {
        let Some(partition) = label(line, "partition=\"") else { return true };
        followers.get(&partition).is_some_and(|followers| {
            !is_lag(line) || label(line, "follower=\"").is_some_and(|node| followers.contains(&NodeId(node)))
        })
    };
    metrics.split_inclusive('\n').filter(exists).collect()
}

fn label<T: FromStr>(line: &str, opening: &str) -> Option<T> {
    line.split_once(opening)?.1.split_once('"')?.0.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn series_of_removed_replicas_and_followers_are_dropped() {
        let kept = "# TYPE atomix_role gauge\nevenkeel_cluster_version 3\natomix_role{partition=\"1\"} 3\n\
                    atomix_non_replicated_entries{partition=\"1\",follower=\"4\"} 0\n";
        let gone = "atomix_role{partition=\"12\"} 3\natomix_non_replicated_entries{partition=\"1\",follower=\"2\"} 9\n";
        assert_eq!(retain_series(&format!("{kept}{gone}"), &[(1, vec![NodeId(4)])].into()), kept);
    }
}
