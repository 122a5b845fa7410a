//! Gives new brokers their share of replicas, so that ESC's rebalance can give them ownership.

use std::time::Duration;

use evenkeel_api::changes::ChangeRequest;
use evenkeel_cluster::map::MemberState;
use evenkeel_cluster::topology::{BrokerView, Topology};

use super::{Refused, refused};
use crate::audit::Audit;
use crate::changes::{ChangeError, Changes};

/// How long a request waits for the copies. After that it is refused as a running rebalance, and its caller
/// asks again.
const COPY_WAIT_MAX: Duration = Duration::from_secs(20);
/// The name in the audit log and the history.
const CALLER: &str = "ownership/rebalance";

/// The brokers that could lead, if only they held a replica. Pure.
pub(super) fn newcomers(topology: &Topology) -> Vec<u64> {
    let Some(map) = &topology.map else { return Vec::new() };
    let is_new = |broker: &&BrokerView| match map.brokers.get(&broker.node).map(|entry| entry.state) {
        Some(MemberState::Waiting) => true,
        Some(MemberState::Active) => broker.replicas.is_empty(),
        _ => false,
    };
    let brokers = topology.brokers.iter().chain(&topology.standby);
    let eligible = brokers.filter(|broker| broker.is_healthy() && !broker.is_deprioritized());
    eligible.filter(is_new).map(|broker| broker.node.0).collect()
}

/// Adds the newcomers, and returns whether a change has run. If they cannot be added, the others are
/// rebalanced as ever.
pub(super) async fn add_newcomers(
    changes: &Changes,
    audit: &Audit,
    topology: &Topology,
) -> Result<bool, Refused> {
    let running = |id| Refused::RebalanceRunning(format!("change {id}, which copies replicas"));
    let add = newcomers(topology);
    if add.is_empty() {
        // The change of an earlier request may still run. "Nothing found" would tell the caller to stop.
        let has_moves = topology.map.iter().flat_map(|map| &map.groups).any(|group| group.target.is_some());
        let own = if has_moves { changes.active_of(CALLER).await } else { Ok(None) };
        return own.map_err(|error| refused(error.into()))?.map_or(Ok(false), |id| Err(running(id)));
    }
    let change =
        match changes.start(&ChangeRequest { add, ..ChangeRequest::default() }, false, CALLER, None).await {
            Ok(change) if change.started_at.is_some() => change,
            Ok(_) => return Ok(false),
            Err(ChangeError::Active { id }) => return Err(running(id)),
            Err(ChangeError::Store(error)) => return Err(refused(error.into())),
            Err(because) => {
                tracing::warn!("the ownership rebalance cannot give new brokers any replicas: {because}");
                return Ok(false);
            }
        };
    audit.started_change(CALLER, &change).await;
    if changes.ends_within(change.id, COPY_WAIT_MAX).await { Ok(true) } else { Err(running(change.id)) }
}
