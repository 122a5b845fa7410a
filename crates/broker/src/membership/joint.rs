//! Leaves joint consensus. Whoever leads does so unasked, so a move ends even if its gateway is gone.
//!
//! A leader outside the new set first transfers its leadership into it. No leader removes itself, so clients see an
//! ordinary transfer, and a group never waits for a lease to expire.

use std::sync::Arc;
use std::time::Duration;

use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::internal::v1::step_down_response::Result as Code;
use evenkeel_protocol::{Backoff, NodeId};
use tokio::time::timeout;

use super::steps;
use crate::replica::Replica;
use crate::transfer::step_down::{Purpose, Transfers};

/// Bounds of the pause after a failed attempt. A failed transfer may have paused writes.
const RETRY_MIN: Duration = Duration::from_millis(10);
const RETRY_MAX: Duration = Duration::from_secs(2);

/// What a leader owes its group.
#[derive(Debug, PartialEq, Eq)]
enum Duty {
    Append(pb::GroupMembers),
    Transfer,
}

/// The duty of the leader on `me`. A committed joint membership only goes forward. Pure.
fn duty(members: pb::GroupMembers, me: NodeId) -> Option<Duty> {
    let is_joint = !members.next_voters.is_empty();
    let remaining = if is_joint { &members.next_voters } else { &members.voters };
    if !members.committed {
        None
    } else if !remaining.contains(&me.0) {
        Some(Duty::Transfer)
    } else {
        let voters = remaining.clone();
        is_joint.then(|| Duty::Append(pb::GroupMembers { voters, next_voters: Vec::new(), ..members }))
    }
}

/// Runs until the replica stops.
pub async fn finish(replica: Arc<Replica>, transfers: Transfers) {
    let mut changes = replica.role_changes();
    let mut backoff = Backoff::new(RETRY_MIN, RETRY_MAX);
    loop {
        let due = replica
            .leads()
            .and_then(|epoch| Some((epoch.term, duty(replica.logged_members()?, replica.node())?)));
        let changed = if let Some((term, duty)) = due {
            // With slow disks or links, no transfer of a busy partition fits into the usual pause.
            let transfers = if backoff.is_at_max() { transfers.with_long_pause() } else { transfers.clone() };
            // Boxed, because every replica has this task and few ever get here.
            Box::pin(attempt(&replica, &transfers, term, duty)).await;
            let wait = backoff.next_delay(rand::random(), None);
            timeout(wait, changes.changed()).await.unwrap_or(Ok(()))
        } else {
            backoff = Backoff::new(RETRY_MIN, RETRY_MAX);
            changes.changed().await
        };
        if changed.is_err() {
            return;
        }
    }
}

async fn attempt(replica: &Replica, transfers: &Transfers, term: u64, duty: Duty) {
    // Both need a commit in this leader's term.
    if replica.is_cut_off() || timeout(RETRY_MAX, replica.has_caught_up()).await != Ok(true) {
        return;
    }
    let failure = match duty {
        Duty::Append(next) => steps::append(replica, term, &next).await.err().map(|(_, detail)| detail),
        Duty::Transfer => {
            let response = transfers.step_down(replica, term, Purpose::Evacuate).await;
            (response.result() != Code::Transferred).then_some(response.detail)
        }
    };
    if let Some(detail) = failure {
        tracing::debug!(partition = %replica.partition(), detail, "cannot leave joint consensus yet");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(voters: &[u64], next_voters: &[u64], committed: bool) -> pb::GroupMembers {
        let (voters, next_voters) = (voters.into(), next_voters.into());
        pb::GroupMembers { voters, next_voters, learners: vec![9], committed, id: None }
    }

    #[test]
    fn a_leader_finishes_a_committed_joint_or_hands_it_over() {
        let table = [
            (members(&[0, 1], &[], true), None),
            (members(&[0, 1], &[0, 2], false), None),
            (members(&[0, 1], &[1, 2], false), None),
            (members(&[0, 1], &[0, 2], true), Some(Duty::Append(members(&[0, 2], &[], true)))),
            (members(&[1], &[0], true), Some(Duty::Append(members(&[0], &[], true)))),
            (members(&[0, 1], &[1, 2], true), Some(Duty::Transfer)),
            (members(&[1, 2], &[], true), Some(Duty::Transfer)),
        ];
        for (members, expected) in table {
            assert_eq!(duty(members.clone(), NodeId(0)), expected, "{members:?}");
        }
    }
}
