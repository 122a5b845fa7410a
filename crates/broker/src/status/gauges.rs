//! Exports the state of each replica as gauges.

use evenkeel_protocol::NodeId;
use evenkeel_protocol::v1::{Health, Role};

use super::StatusHub;
use crate::metric_definitions::{self as metric, ReplicaGauges};

impl StatusHub {
    /// Updates the gauges. Called for each scrape.
    pub fn refresh_gauges(&self) {
        metric::disk_hangs(self.0.registry.disk_hangs());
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
}
