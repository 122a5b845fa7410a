//! Follows a replica's role and members: opens and closes its leader scope, and reports changes to the elector, to
//! gateways and as metrics.

use std::sync::Arc;
use std::time::{Duration, Instant};

use evenkeel_protocol::v1::Role;

use super::deposed;
use super::elector::Elector;
use crate::replica::{Replica, role_of};
use crate::replication::peers::Peers;
use crate::status::StatusHub;
use crate::{clock, metric_definitions as metric};

/// A new leader that cannot serve within this time is no longer timed.
const TRANSITION_MAX: Duration = Duration::from_secs(30);

/// Runs until the replica stops.
pub async fn follow(replica: Arc<Replica>, elector: Elector, status: StatusHub, peers: Peers) {
    let partition = replica.partition();
    let mut changes = replica.role_changes();
    let mut placements = replica.placement_changes();
    let mut led = None;
    let mut role = Role::Unspecified;
    loop {
        replica.leader_scope();
        replica.quiescence().mark_dirty();
        elector.set_rank(partition, replica.rank());
        // The metrics are large, and must not be kept until the next change.
        let (new_role, term, committed) = {
            let metrics = replica.raft_metrics();
            (role_of(&metrics), metrics.current_term, metrics.local_committed.map_or(0, |id| id.index()))
        };
        let leads = replica.leads();
        if new_role != role {
            role = new_role;
            metric::role_changed(partition.0);
            tracing::info!(%partition, term, role = role.as_str_name(), "role");
        }
        if leads.is_some() != led.is_some() {
            elector.leading(partition, leads.is_some());
            replica.set_counting_commits(leads.is_some(), committed);
            if let Some(epoch) = led {
                tokio::spawn(deposed::lead_again(replica.clone(), peers.clone(), epoch));
            } else {
                replica.metrics().election_won();
                tokio::spawn(measure_transition(replica.clone(), clock::now()));
            }
        }
        if leads.is_some() || led.is_some() {
            status.changed(partition);
        } else {
            status.follower_changed(partition);
        }
        led = leads;
        let has_stopped = tokio::select! {
            changed = changes.changed() => changed.is_err(),
            // The replica holds the sender.
            _ = placements.changed() => false,
        };
        if has_stopped {
            break;
        }
    }
    replica.close_leader_scope();
}

/// Records how long a new leader takes to apply all entries up to its own first one.
async fn measure_transition(replica: Arc<Replica>, won_at: Instant) {
    if let Ok(true) = tokio::time::timeout(TRANSITION_MAX, replica.has_caught_up()).await {
        metric::leader_transition(replica.partition().0, won_at.elapsed());
    }
}
