//! Exports the state of each replica as gauges.

use std::collections::HashSet;
use std::str::FromStr;

use evenkeel_cluster::map::MemberState;
use evenkeel_protocol::NodeId;
use evenkeel_protocol::internal::v1::FollowerLag;
use evenkeel_protocol::v1::{Health, Role};

use super::StatusHub;
use crate::metric_definitions::{self as metric, FollowerGauges, ReplicaGauges};
use crate::replica::Replica;

/// The labels whose value is another broker.
const BROKER_LABELS: [&str; 3] = ["peer", "follower", "to"];

impl StatusHub {
    /// Updates the recorder's gauges, and renders those of the followers' lag. Called for each scrape.
    pub fn refresh_gauges(&self) -> String {
        metric::disk_hangs(self.0.registry.disk_hangs());
        self.0.peers.iter().for_each(|peer| metric::round_trip(peer.node, peer.round_trip()));
        let refresh = |replica: &Replica| {
            let gauges = self.gauges_of(replica);
            replica.count_commits(gauges.commit_index);
            metric::diverged(gauges.partition, replica.is_disputed(), replica.is_quarantined());
            metric::set_replica_gauges(&gauges);
            gauges
        };
        let replicas: Vec<_> = self.0.registry.iter().map(|replica| refresh(&replica)).collect();
        metric::render_lag_gauges(&replicas)
    }

    /// What a scrape would show of the replica now.
    pub fn gauges_of(&self, replica: &Replica) -> ReplicaGauges {
        let metrics = replica.raft_metrics();
        let (role, health) = self.role_and_health(replica, &metrics);
        let leads = role == Role::Leader;
        let append_index = metrics.last_log_index.unwrap_or(0);
        let commit_index = metrics.local_committed.map_or(0, |id| id.index());
        let followers = if leads { self.followers(replica, &metrics) } else { Vec::new() };
        ReplicaGauges {
            partition: replica.partition().0,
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
            commit_index,
            quiesced: leads && replica.quiescence().is_quiesced(),
            append_index,
            // Also on a leader that is cut off, where they pile up.
            non_committed: replica.leads().map_or(0, |_| append_index.saturating_sub(commit_index)),
            records: replica.reader().records_count(),
            priority: replica.priority().0,
            followers: followers
                .iter()
                .map(|lag| lag_gauges(lag, || replica.reader().size_bytes()))
                .collect(),
        }
    }

    /// Removes the series of replicas that this broker no longer has, and everything about brokers that have left the
    /// cluster. The recorder itself keeps every series for good.
    pub fn without_removed(&self, metrics: String) -> String {
        // Nothing moves before the second version.
        let map = self.map();
        if map.head.version < 2 {
            return metrics;
        }
        let hosted = self.0.registry.iter().map(|replica| replica.partition().0).collect();
        let is_present =
            |node| map.brokers.get(&node).is_some_and(|broker| broker.state != MemberState::Left);
        retain_series(&metrics, &hosted, is_present)
    }
}

/// An unknown lag is no number of entries, and it exceeds every limit in bytes.
fn lag_gauges(lag: &FollowerLag, snapshot_bytes: impl FnOnce() -> u64) -> FollowerGauges {
    let outstanding_bytes = lag.entries.map(|_| lag.bytes.unwrap_or_else(snapshot_bytes));
    FollowerGauges {
        node: NodeId(lag.node_id),
        entries: lag.entries.map_or(f64::NAN, |entries| entries as f64),
        bytes: lag.bytes.map_or(f64::INFINITY, |bytes| bytes as f64),
        outstanding_bytes: outstanding_bytes.map_or(f64::NAN, |bytes| bytes as f64),
    }
}

/// `hosted` has the partitions of which this broker has a replica.
fn retain_series(metrics: &str, hosted: &HashSet<u32>, is_present: impl Fn(NodeId) -> bool) -> String {
    let exists = |line: &&str| {
        BROKER_LABELS.iter().filter_map(|name| label(line, name)).map(NodeId).all(&is_present)
            && label(line, "partition").is_none_or(|partition| hosted.contains(&partition))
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
    fn unknown_lag_is_no_number() {
        let table = [
            (Some(24), Some(900), "24 900 900"),
            (Some(24), None, "24 inf 5000"),
            (None, None, "NaN inf NaN"),
        ];
        for (entries, bytes, expected) in table {
            let shown = lag_gauges(&FollowerLag { entries, bytes, ..Default::default() }, || 5_000);
            assert_eq!(format!("{} {} {}", shown.entries, shown.bytes, shown.outstanding_bytes), expected);
        }
    }

    #[test]
    fn series_of_removed_replicas_and_brokers_are_dropped() {
        let kept = "# TYPE atomix_role gauge\nevenkeel_cluster_version 3\natomix_role{partition=\"1\"} 3\n\
                    atomix_append_entries_rate_total{partition=\"1\",follower=\"4\"} 0\n";
        let gone = "atomix_role{partition=\"12\"} 3\n";
        let left = "atomix_append_entries_latency_bucket{partition=\"1\",follower=\"3\",le=\"1\"} 9\n\
                    atomix_raft_messages_send_total{partition=\"1\",to=\"3\",type=\"VoteRequest\"} 1\n\
                    evenkeel_follower_log_reversions_total{follower=\"3\"} 1\n";
        assert_eq!(
            retain_series(&format!("{kept}{gone}{left}"), &[1].into(), |node| node != NodeId(3)),
            kept
        );
    }
}
