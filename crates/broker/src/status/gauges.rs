//! Exports the state of each replica as gauges.

use std::collections::HashMap;
use std::str::FromStr;
use std::sync::Arc;

use evenkeel_cluster::map::{MemberState, Refounding};
use evenkeel_protocol::NodeId;
use evenkeel_protocol::v1::{Health, Role};

use super::StatusHub;
use crate::metric_definitions::{self as metric, ReplicaGauges};
use crate::replica::Replica;

const LAG_GAUGES: [&str; 2] = [metric::NON_REPLICATED_ENTRIES, metric::NON_REPLICATED_BYTES];
/// The labels whose value is another broker.
const BROKER_LABELS: [&str; 3] = ["peer", "follower", "to"];

impl StatusHub {
    /// Updates the gauges. Called for each scrape.
    pub fn refresh_gauges(&self) {
        metric::disk_hangs(self.0.registry.disk_hangs());
        self.0.peers.iter().for_each(|peer| metric::round_trip(peer.node, peer.round_trip()));
        for replica in self.0.registry.list().iter() {
            let metrics = replica.raft_metrics();
            let append_index = metrics.last_log_index.unwrap_or(0);
            // A follower that has not responded to this leader yet counts as lagging by the whole log.
            let whole_log = append_index % Refounding::INDEX_STEP;
            let lag = |node: NodeId| {
                let (entries, bytes) = replica.lag_of(&metrics, node).unwrap_or((whole_log, None));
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

    /// Removes the series of replicas that this broker no longer has, the lag of followers that have left
    /// their groups, and everything about brokers that have left the cluster. The recorder itself keeps every series for good.
    pub fn without_removed(&self, metrics: String) -> String {
        // Nothing moves before the second version.
        let map = self.map();
        if map.head.version < 2 {
            return metrics;
        }
        let followers = |replica: Arc<Replica>| (replica.partition().0, replica.others().collect());
        let is_present =
            |node| map.brokers.get(&node).is_some_and(|broker| broker.state != MemberState::Left);
        retain_series(&metrics, &self.0.registry.iter().map(followers).collect(), is_present)
    }
}

/// `followers` has the other brokers of each replica that exists.
fn retain_series(
    metrics: &str,
    followers: &HashMap<u32, Vec<NodeId>>,
    is_present: impl Fn(NodeId) -> bool,
) -> String {
    let is_lag = |line: &str| LAG_GAUGES.iter().any(|name| line.starts_with(name));
    let exists = |line: &&str| {
        if !BROKER_LABELS.iter().filter_map(|name| label(line, name)).map(NodeId).all(&is_present) {
            return false;
        }
        let Some(partition) = label(line, "partition") else { return true };
        followers.get(&partition).is_some_and(|followers| {
            !is_lag(line) || label(line, "follower").is_some_and(|node| followers.contains(&NodeId(node)))
        })
    };
    metrics.split_inclusive('\n').filter(exists).collect()
}

fn label<T: FromStr>(line: &str, name: &str) -> Option<T> {
    let mut pairs = line.split(['{', ',', '}']).skip(1);
    pairs.find_map(|pair| pair.strip_prefix(name)?.strip_prefix("=\""))?.strip_suffix('"')?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn series_of_removed_replicas_and_followers_are_dropped() {
        let kept = "# TYPE atomix_role gauge\nevenkeel_cluster_version 3\natomix_role{partition=\"1\"} 3\n\
                    atomix_non_replicated_entries{partition=\"1\",follower=\"4\"} 0\n";
        let gone = "atomix_role{partition=\"12\"} 3\natomix_non_replicated_entries{partition=\"1\",follower=\"2\"} 9\n";
        let left = "atomix_append_entries_latency_bucket{partition=\"1\",follower=\"3\",le=\"1\"} 9\n\
                    atomix_raft_messages_send_total{partition=\"1\",to=\"3\",type=\"VoteRequest\"} 1\n\
                    evenkeel_follower_log_reversions_total{follower=\"3\"} 1\n";
        let followers = [(1, vec![NodeId(4)])].into();
        assert_eq!(retain_series(&format!("{kept}{gone}{left}"), &followers, |node| node != NodeId(3)), kept);
    }
}
