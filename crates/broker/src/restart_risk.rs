//! `GET /actuator/restart-risk`: what a restart of this broker would cost now, judging by what all brokers
//! report about themselves.
//!
//! All other brokers are asked at once, and one that times out counts as down. A refusal makes the risk
//! unknown: that broker may be healthy, but its replicas cannot be seen.

use std::time::{Duration, SystemTime};

use evenkeel_cluster::{RestartRisk, health_of_groups, restart_risk};
use evenkeel_protocol::NodeId;
use evenkeel_protocol::internal::v1::{BrokerStatus, WatchStatusRequest};
use futures::StreamExt;
use tonic::Code;

use crate::replication::peer::Peer;
use crate::replication::peers::Peers;
use crate::status::StatusHub;

/// How long the other brokers may take to report their status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a broker checks while it waits until the others can do without it.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How many consecutive checks must find it safe. During a rolling restart a single one may, just before the
/// next broker is stopped. Together they also outlast a damaged broker's shutdown ([`may_leave`]).
const SAFE_CHECKS: usize = 30;
/// A broker responds with its last published status, and then the current one.
const STATUSES_ASKED: usize = 2;

/// Why the risk is not known.
#[derive(Debug, thiserror::Error)]
#[error("broker {node} does not report its status: {detail}; see its log, and retry")]
pub struct RiskUnknown {
    node: NodeId,
    detail: String,
}

/// Judges a restart of this broker. A replica that lags by more than `lag_bytes_max` has not caught up.
pub async fn own_restart_risk(status: &StatusHub, lag_bytes_max: u64) -> Result<RestartRisk, RiskUnknown> {
    let own = status.now();
    let node = NodeId(own.node_id);
    let mut statuses = ask_others(&own, status.peers()).await?;
    statuses.push(own);
    Ok(evenkeel_cluster::restart_risk_among(node, &statuses, lag_bytes_max, SystemTime::now()))
}

/// Returns once the others can do without this broker, which has already reported that it is damaged.
pub async fn until_safe(status: &StatusHub, lag_bytes_max: u64) {
    let mut checks_left = SAFE_CHECKS;
    while checks_left > 0 {
        tokio::time::sleep(POLL_INTERVAL).await;
        let own = status.now();
        let others = ask_others(&own, status.peers()).await;
        checks_left =
            checks_left_after(checks_left, others.is_ok_and(|others| may_leave(own, others, lag_bytes_max)));
    }
}

/// How many safe checks are still needed after one more. Pure.
fn checks_left_after(before: usize, is_safe: bool) -> usize {
    if is_safe { before.saturating_sub(1) } else { SAFE_CHECKS }
}

/// Whether the others can do without this damaged broker even if all damaged ones with lower ids stop at the
/// same moment. So of two that are needed, only the lower one may leave. The higher one may have decided to
/// leave before it knew of the other's damage, but then it is gone before the other completes [`SAFE_CHECKS`].
/// Pure.
fn may_leave(own: BrokerStatus, mut others: Vec<BrokerStatus>, lag_bytes_max: u64) -> bool {
    for other in &mut others {
        other.draining |= other.state_damaged && other.node_id < own.node_id;
        // Damaged brokers with higher ids stay until this one is repaired.
        other.state_damaged = false;
    }
    judge(own, others, lag_bytes_max).safe
}

fn judge(own: BrokerStatus, mut statuses: Vec<BrokerStatus>, lag_bytes_max: u64) -> RestartRisk {
    let node = NodeId(own.node_id);
    statuses.push(own);
    restart_risk(node, &health_of_groups(&statuses, lag_bytes_max))
}

/// The statuses of the other brokers that respond.
async fn ask_others(own: &BrokerStatus, peers: &Peers) -> Result<Vec<BrokerStatus>, RiskUnknown> {
    let peers = peers.list();
    let asked = peers.iter().map(|peer| ask(peer, STATUS_TIMEOUT));
    let responses: Result<Vec<Option<BrokerStatus>>, RiskUnknown> =
        futures::future::join_all(asked).await.into_iter().collect();
    // A broker of another cluster that responds at a peer's address is not that peer.
    Ok(responses?.into_iter().flatten().filter(|status| status.cluster_id == own.cluster_id).collect())
}

/// The status of a broker; `None` if it does not respond.
pub async fn ask(peer: &Peer, timeout: Duration) -> Result<Option<BrokerStatus>, RiskUnknown> {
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
    let asked: Result<Result<(), tonic::Status>, _> = tokio::time::timeout(timeout, asking).await;
    match asked {
        Ok(Err(refused)) if !is_down(refused.code()) => {
            Err(RiskUnknown { node: peer.node, detail: refused.message().to_owned() })
        }
        _ => Ok(latest),
    }
}

/// What a broken or missing connection looks like.
fn is_down(code: Code) -> bool {
    matches!(code, Code::Unavailable | Code::Cancelled | Code::DeadlineExceeded | Code::Unknown)
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::internal::v1::{FollowerLag, ReplicaPriority, ReplicaStatus};
    use evenkeel_protocol::v1::Role;

    use super::*;

    #[test]
    fn safety_needs_consecutive_checks() {
        let checks =
            |checks: &[bool]| checks.iter().fold(SAFE_CHECKS, |left, safe| checks_left_after(left, *safe));
        assert_eq!(checks(&[true; SAFE_CHECKS - 1]), 1);
        assert_eq!(checks(&[true; SAFE_CHECKS]), 0);
        assert_eq!(checks(&[[true; SAFE_CHECKS - 1].as_slice(), &[false, true]].concat()), SAFE_CHECKS - 1);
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
    fn the_second_damaged_broker_waits_for_the_firsts_repair() {
        let may_leave = |own, other| may_leave(own, vec![other, broker(2, false)], 0);
        assert!(may_leave(broker(0, true), broker(1, true)));
        assert!(!may_leave(broker(1, true), broker(0, true)));
        assert!(may_leave(broker(1, true), broker(0, false)));
    }

    #[test]
    fn a_healthy_broker_relies_on_no_damaged_one() {
        let is_safe = |damaged| judge(broker(1, false), vec![broker(0, damaged), broker(2, false)], 0).safe;
        assert!(is_safe(false) && !is_safe(true));
    }
}
