//! The steps of a move, as a group's leader takes them: add a learner, remove one, or enter joint consensus.
//!
//! Each step appends one entry, and only to the membership that the request names. So a step that is repeated, or
//! that arrives late, changes nothing. [`super::joint`] leaves joint consensus.

use std::time::Duration;

use evenkeel_cluster::map::GroupEntry;
use evenkeel_cluster::{LagVerdict, ReplicaSet, judge_lag};
use evenkeel_protocol::NodeId;
use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::internal::v1::change_members_request::Step;
use evenkeel_protocol::internal::v1::change_members_response::Result as Code;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::errors::{ClientWriteError, RaftError};
use tokio::time::timeout;

use super::hard_state;
use crate::replica::Replica;
use crate::transfer::step_down::Transfers;

/// How long a step waits for its entry to commit. No transfer begins meanwhile.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(2);

/// A learner that lags by more is not promoted: as a voter it would take the rest at the expense of clients.
/// Fewer entries may simply be in flight.
const LEARNER_LAG_ENTRIES_MAX: u64 = 4_096;

/// Why a step did not commit: a result and its message.
pub(super) type Refusal = (Code, String);

/// Takes one step, if this replica leads and the step is safe now. The broker acts on the map of `map_version`.
pub async fn change_members(
    replica: &Replica,
    transfers: &Transfers,
    map_version: u64,
    request: pb::ChangeMembersRequest,
) -> pb::ChangeMembersResponse {
    let taken = take_step(replica, transfers, map_version, &request).await;
    let (result, detail) = taken.err().unwrap_or((Code::Committed, String::new()));
    pb::ChangeMembersResponse { result: result as i32, detail }
}

async fn take_step(
    replica: &Replica,
    transfers: &Transfers,
    map_version: u64,
    request: &pb::ChangeMembersRequest,
) -> Result<(), Refusal> {
    let (me, term) = (replica.node(), request.term);
    let leads = replica.leads().is_some_and(|epoch| epoch.term == term) && !replica.is_cut_off();
    let Some(present) = replica.logged_members().filter(|_| leads) else {
        return Err((Code::NotLeader, format!("broker {me} does not lead in term {term}")));
    };
    if map_version < request.map_version {
        let wanted = request.map_version;
        return Err((
            Code::Outdated,
            format!("broker {me} has map version {map_version}, and needs {wanted}"),
        ));
    }
    if present.id != request.members_id {
        return Err((Code::Outdated, "the group's members have changed".to_owned()));
    }
    let placement = replica.placement();
    let next = next_members(&present, request.step.as_ref(), &placement)?;
    if transfers.is_stopping() {
        return Err((Code::NotReady, format!("broker {me} is stopping")));
    }
    if replica.lacks_disks() {
        return Err((Code::NotReady, "full or hung disks leave no majority".to_owned()));
    }
    if !next.next_voters.is_empty() {
        check_voters(replica, transfers, &ReplicaSet::logged(&next, &placement)).await?;
    }
    append(replica, term, &next).await
}

/// The members after a step, still with the id of the present ones. The map must want the change, except that a
/// learner can always be removed. Pure.
fn next_members(
    present: &pb::GroupMembers,
    step: Option<&Step>,
    placement: &GroupEntry,
) -> Result<pb::GroupMembers, Refusal> {
    if !present.committed || !present.next_voters.is_empty() {
        return Err((Code::NotReady, "the previous step has not finished".to_owned()));
    }
    let wanted = placement.target.as_ref().unwrap_or(&placement.replicas);
    let is_wanted = |node: u64| wanted.iter().any(|placed| placed.node.0 == node);
    let require = |holds: bool, node: u64, otherwise: &str| {
        if holds { Ok(()) } else { Err((Code::Outdated, format!("broker {node} {otherwise}"))) }
    };
    let mut next = present.clone();
    match step {
        Some(&Step::AddLearner(node)) => {
            require(
                hard_state::nodes_of(present).all(|member| member.0 != node),
                node,
                "is a member already",
            )?;
            require(is_wanted(node), node, "has no replica in the map")?;
            next.learners.push(node);
        }
        Some(&Step::RemoveLearner(node)) => {
            require(present.learners.contains(&node), node, "is no learner")?;
            next.learners.retain(|learner| *learner != node);
        }
        Some(&Step::Swap(pb::Swap { promote, remove })) if promote.or(remove).is_some() => {
            if let Some(node) = promote {
                require(present.learners.contains(&node), node, "is no learner")?;
                require(is_wanted(node), node, "has no replica in the map")?;
            }
            if let Some(node) = remove {
                require(present.voters.contains(&node), node, "is no voter")?;
                require(!is_wanted(node), node, "keeps its replica in the map")?;
                require(promote.is_some() || present.voters.len() > 1, node, "is the only voter")?;
            }
            next.learners.retain(|learner| Some(*learner) != promote);
            let staying = present.voters.iter().copied().filter(|voter| Some(*voter) != remove);
            next.next_voters = staying.chain(promote).collect();
        }
        Some(Step::Swap(_)) | None => return Err((Code::Outdated, "the request names no step".to_owned())),
    }
    Ok(next)
}

/// Checks that the learner which `joint` promotes is ready, and a majority of each of its sets. The joint entry
/// counts from its append, so without them the group would stop.
async fn check_voters(replica: &Replica, transfers: &Transfers, joint: &ReplicaSet) -> Result<(), Refusal> {
    let present = replica.replica_set();
    let mut checks: FuturesUnordered<_> =
        joint.nodes().map(|node| async move { (node, obstacle(replica, transfers, node).await) }).collect();
    let (mut ready, mut obstacles) = (Vec::new(), Vec::new());
    while let Some((node, obstacle)) = checks.next().await {
        match obstacle {
            None => ready.push(node),
            Some(why) if present.contains(node) => obstacles.push(format!("broker {node} {why}")),
            Some(why) => return Err((Code::NotReady, format!("broker {node} {why}"))),
        }
        if joint.nodes().all(|node| present.contains(node) || ready.contains(&node))
            && joint.quorum().is_met(|node| ready.contains(&node))
        {
            return Ok(());
        }
    }
    obstacles.sort();
    Err((Code::NotReady, format!("a majority would be missing: {}", obstacles.join(", "))))
}

/// Why the replica on `node` could not store the next entry at once, if it could not.
async fn obstacle(replica: &Replica, transfers: &Transfers, node: NodeId) -> Option<&'static str> {
    if node == replica.node() {
        return None;
    }
    let Some(peer) = transfers.peers().get(node).filter(|peer| peer.is_connected()) else {
        return Some("is not reachable");
    };
    if !peer.is_writable() {
        return Some("has a full or hung disk");
    }
    let metrics = replica.raft_metrics();
    let (entries, bytes) = replica.matched_lag_of(&metrics, node).map(|lag| (lag.entries, lag.bytes)).unzip();
    let members_index = replica.logged_members().and_then(|members| members.id).map_or(0, |id| id.index);
    let lag_max = learner_lag_max(metrics.last_log_index.unwrap_or(0), members_index);
    let is_lagging_learner = !replica.replica_set().contains(node) && entries > Some(lag_max);
    if is_lagging_learner
        || judge_lag(entries, bytes.flatten(), transfers.limits().lag_bytes_max) != LagVerdict::WithinLimit
    {
        return Some("is catching up");
    }
    // The leader's own records may be about a disk that has been lost since.
    hard_state::request(replica, &peer, false)
        .await
        .is_none()
        .then_some("is catching up, or does not respond")
}

/// A learner must hold the newest membership. It may have recovered from an earlier leader, whose entry that added
/// it was overwritten.
fn learner_lag_max(last_index: u64, members_index: u64) -> u64 {
    last_index.saturating_sub(members_index).min(LEARNER_LAG_ENTRIES_MAX)
}

/// Appends `next` after the membership with its id, and waits until it is committed.
pub(super) async fn append(replica: &Replica, term: u64, next: &pb::GroupMembers) -> Result<(), Refusal> {
    let Some(_exclusive) = replica.try_begin_member_change() else {
        return Err((Code::NotReady, "the leadership is being transferred, or another step runs".to_owned()));
    };
    let Ok(appended) = timeout(COMMIT_TIMEOUT, replica.append_members(term, next)).await else {
        return Err((Code::Unknown, format!("the entry was not committed within {COMMIT_TIMEOUT:?}")));
    };
    appended.map_err(|error| match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => {
            (Code::NotLeader, format!("no majority follows broker {}", replica.node()))
        }
        RaftError::APIError(ClientWriteError::PreconditionFailed(_)) => {
            (Code::Outdated, "the group's leader or members have changed".to_owned())
        }
        RaftError::APIError(ClientWriteError::ChangeMembershipError(_)) => {
            (Code::NotReady, "the leader has not committed its first entry, or the previous step".to_owned())
        }
        error => (Code::Unknown, error.to_string()),
    })?;
    let pb::GroupMembers { voters, next_voters, learners, .. } = next;
    tracing::info!(partition = %replica.partition(), ?voters, ?next_voters, ?learners, "members changed");
    Ok(())
}

#[cfg(test)]
mod tests {
    use evenkeel_cluster::Member;
    use evenkeel_protocol::Priority;

    use super::*;

    fn members(voters: &[u64], next_voters: &[u64], learners: &[u64]) -> pb::GroupMembers {
        let (voters, next_voters, learners) = (voters.into(), next_voters.into(), learners.into());
        pb::GroupMembers { id: None, voters, next_voters, learners, committed: true }
    }

    fn swap(promote: Option<u64>, remove: Option<u64>) -> Step {
        Step::Swap(pb::Swap { promote, remove })
    }

    #[test]
    fn a_step_needs_the_log_and_the_map_to_agree() {
        let on = |nodes: [u64; 3]| {
            GroupEntry::seeded(nodes.map(|node| Member { node: NodeId(node), priority: Priority(1) }))
        };
        // Broker 3 replaces broker 0.
        let placement = GroupEntry { target: Some(on([1, 2, 3]).replicas), ..on([0, 1, 2]) };
        let (before, learning) = (members(&[0, 1, 2], &[], &[]), members(&[0, 1, 2], &[], &[3]));
        let (joint, stray) = (members(&[0, 1, 2], &[1, 2, 3], &[]), members(&[0, 1, 2], &[], &[4]));
        let uncommitted = pb::GroupMembers { committed: false, ..learning.clone() };
        let alone = members(&[0], &[], &[]);
        let table = [
            (&before, Step::AddLearner(3), Ok(learning.clone())),
            (&before, Step::AddLearner(4), Err(Code::Outdated)),
            (&before, Step::AddLearner(1), Err(Code::Outdated)),
            (&learning, Step::AddLearner(3), Err(Code::Outdated)),
            (&learning, Step::RemoveLearner(3), Ok(before.clone())),
            (&stray, Step::RemoveLearner(4), Ok(before.clone())),
            (&learning, Step::RemoveLearner(0), Err(Code::Outdated)),
            (&learning, swap(Some(3), Some(0)), Ok(joint.clone())),
            (&learning, swap(Some(3), None), Ok(members(&[0, 1, 2], &[0, 1, 2, 3], &[]))),
            (&before, swap(None, Some(0)), Ok(members(&[0, 1, 2], &[1, 2], &[]))),
            (&before, swap(Some(3), Some(0)), Err(Code::Outdated)),
            (&stray, swap(Some(4), Some(0)), Err(Code::Outdated)),
            (&learning, swap(Some(3), Some(1)), Err(Code::Outdated)),
            (&learning, swap(None, None), Err(Code::Outdated)),
            (&alone, swap(None, Some(0)), Err(Code::Outdated)),
            (&uncommitted, swap(Some(3), Some(0)), Err(Code::NotReady)),
            (&joint, Step::RemoveLearner(3), Err(Code::NotReady)),
        ];
        for (present, step, expected) in table {
            let next = next_members(present, Some(&step), &placement).map_err(|(code, _)| code);
            assert_eq!(next, expected, "{present:?} {step:?}");
        }
    }

    #[test]
    fn a_learner_holds_its_membership_and_all_but_the_last_entries() {
        assert_eq!([249, 260, 100_000].map(|last| learner_lag_max(last, 249)), [0, 11, 4_096]);
    }
}
