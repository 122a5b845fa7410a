//! `GET /actuator/restart-risk`: what a restart of this broker would cost now, judging by what all brokers
//! report about themselves.
//!
//! All other brokers are asked at once; one that does not answer in time counts as away. One that answers
//! with a refusal leaves the question open: it may be well, but nobody can tell what it holds.

use std::time::Duration;

use evenkeel_cluster::{RestartRisk, group_standings, restart_risk};
use evenkeel_protocol::NodeId;
use evenkeel_protocol::internal::v1::{BrokerStatus, WatchStatusRequest};
use futures::StreamExt;
use tonic::Code;

use crate::replication::peer::{Peer, Peers};
use crate::status::StatusHub;

/// How long the other brokers may take to report their status.
const ANSWER_MS_MAX: u64 = 1_000;
/// How often a broker checks while it waits until the others can do without it.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// How many checks in a row must find it safe. During a rolling restart a single one may do so too, in the
/// moment before the next broker is stopped. They also take longer than a damaged broker needs to stop
/// ([`may_leave`]).
const SAFE_LOOKS: usize = 30;
/// How many statuses a broker sends in answer: the one that it published last, and then the current one.
const STATUSES_ASKED: usize = 2;

/// Why the risk is not known.
#[derive(Debug, thiserror::Error)]
#[error("broker {node} does not tell how it is: {detail}; see its log, and ask again")]
pub struct NotKnown {
    node: NodeId,
    detail: String,
}

/// Judges a restart of this broker. A replica that lacks more than `lag_bytes_max` has not caught up.
pub async fn own_restart_risk(
    status: &StatusHub,
    peers: &Peers,
    lag_bytes_max: u64,
) -> Result<RestartRisk, NotKnown> {
    let own = status.now();
    let others = ask_others(&own, peers).await?;
    Ok(judge(own, others, lag_bytes_max))
}

/// Returns once the others can do without this broker, which has already reported that it is damaged.
pub async fn until_safe(status: &StatusHub, lag_bytes_max: u64) {
    let mut looks_left = SAFE_LOOKS;
    while looks_left > 0 {
        tokio::time::sleep(LOOK_INTERVAL).await;
        let own = status.now();
        let others = ask_others(&own, status.peers()).await;
        looks_left =
            looks_left_after(looks_left, others.is_ok_and(|others| may_leave(own, others, lag_bytes_max)));
    }
}

/// How many safe checks are still needed after one more. Pure.
fn looks_left_after(before: usize, is_safe: bool) -> usize {
    if is_safe { before.saturating_sub(1) } else { SAFE_LOOKS }
}

/// Whether the others can do without this damaged broker even if all damaged ones with lower ids stop at the
/// same moment. So of two that are needed, only the lower one may leave. The higher one may not have known of
/// the other's damage when it decided to leave, but then it is gone before the other has made
/// [`SAFE_LOOKS`]. Pure.
fn may_leave(own: BrokerStatus, mut others: Vec<BrokerStatus>, lag_bytes_max: u64) -> bool {
    for other in &mut others {
        other.draining |= other.state_damaged && other.node_id < own.node_id;
        // The damaged ones with higher ids stay until this one is mended.
        other.state_damaged = false;
    }
    judge(own, others, lag_bytes_max).safe
}

fn judge(own: BrokerStatus, mut statuses: Vec<BrokerStatus>, lag_bytes_max: u64) -> RestartRisk {
    let node = NodeId(own.node_id);
    statuses.push(own);
    restart_risk(node, &group_standings(&statuses, lag_bytes_max))
}

/// The statuses of the other brokers that answer.
async fn ask_others(own: &BrokerStatus, peers: &Peers) -> Result<Vec<BrokerStatus>, NotKnown> {
    let asked = peers.iter().map(|peer| ask(peer, Duration::from_millis(ANSWER_MS_MAX)));
    let answers: Result<Vec<Option<BrokerStatus>>, NotKnown> =
        futures::future::join_all(asked).await.into_iter().collect();
    // A broker of another cluster that answers at a peer's address is not that peer.
    Ok(answers?.into_iter().flatten().filter(|told| told.cluster_id == own.cluster_id).collect())
}

/// The status of a broker; `None` if it does not answer.
pub async fn ask(peer: &Peer, patience: Duration) -> Result<Option<BrokerStatus>, NotKnown> {
    let mut latest = None;
    let asking = async {
        let mut client = peer.broker_client();
        let mut statuses =
            client.watch_status(WatchStatusRequest::default()).await?.into_inner().take(STATUSES_ASKED);
        while let Some(status) = statuses.next().await {
            latest = Some(status?);
        }
        Ok(())
    };
    let asked: Result<Result<(), tonic::Status>, _> = tokio::time::timeout(patience, asking).await;
    match asked {
        Ok(Err(refused)) if !is_away(refused.code()) => {
            Err(NotKnown { node: peer.node, detail: refused.message().to_owned() })
        }
        _ => Ok(latest),
    }
}

/// What a broken or missing connection looks like.
fn is_away(code: Code) -> bool {
    matches!(code, Code::Unavailable | Code::Cancelled | Code::DeadlineExceeded | Code::Unknown)
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::internal::v1::{FollowerLag, ReplicaPriority, ReplicaStatus};
    use evenkeel_protocol::v1::Role;

    use super::*;

    #[test]
    fn what_looks_safe_for_a_moment_is_not() {
        let looks =
            |looks: &[bool]| looks.iter().fold(SAFE_LOOKS, |left, safe| looks_left_after(left, *safe));
        assert_eq!(looks(&[true; SAFE_LOOKS - 1]), 1);
        assert_eq!(looks(&[true; SAFE_LOOKS]), 0);
        assert_eq!(looks(&[[true; SAFE_LOOKS - 1].as_slice(), &[false, true]].concat()), SAFE_LOOKS - 1);
    }

    /// A broker with a replica of partition 1, which brokers 0 to 2 hold and broker 2 leads.
    fn broker(node_id: u64, state_damaged: bool) -> BrokerStatus {
        let role = if node_id == 2 { Role::Leader } else { Role::Follower };
        let lag = |node_id| FollowerLag { node_id, entries: Some(0), bytes: Some(0), ..Default::default() };
        let replica = ReplicaStatus {
            partition_id: 1,
            role: role.into(),
            term: 1,
            followers: (0..2).map(lag).collect(),
            replicas: (0..3).map(|node_id| ReplicaPriority { node_id, priority: 1 }).collect(),
            ..Default::default()
        };
        BrokerStatus { node_id, state_damaged, replicas: vec![replica], ..Default::default() }
    }

    #[test]
    fn of_two_damaged_brokers_the_second_may_only_leave_once_the_first_is_mended() {
        let may_leave = |own, other| may_leave(own, vec![other, broker(2, false)], 0);
        assert!(may_leave(broker(0, true), broker(1, true)));
        assert!(!may_leave(broker(1, true), broker(0, true)));
        assert!(may_leave(broker(1, true), broker(0, false)));
    }

    #[test]
    fn who_is_well_relies_on_no_damaged_broker_since_that_may_leave_at_the_same_moment() {
        let is_safe = |damaged| judge(broker(1, false), vec![broker(0, damaged), broker(2, false)], 0).safe;
        assert!(is_safe(false) && !is_safe(true));
    }
}
