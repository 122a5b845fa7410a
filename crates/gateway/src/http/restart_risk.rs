//! What restarting a broker would cost now. The gateway polls every broker for its status, and
//! [`restart_risk()`] decides, as it does on the brokers.
//!
//! A caller that is about to stop a broker sends a POST, which reserves the restart. Of two brokers that are
//! both needed, only one is then reported as safe, even if both requests arrive at the same moment.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use evenkeel_api::problem::Reason;
use evenkeel_cluster::topology::SharedTopology;
use evenkeel_cluster::{REPLICATION_LAG_BYTES_MAX, RestartRisk, restart_risk};
use evenkeel_controller::clock::{is_within, timestamp};
use evenkeel_controller::system_store::{CHANGE_ATTEMPTS_MAX, Expect, Versioned};
use evenkeel_protocol::NodeId;
use evenkeel_protocol::internal::v1::{BrokerStatus, WatchStatusRequest};
use evenkeel_transport::Role;
use futures::StreamExt;

use super::api_error::{ApiError, ApiResult};
use super::brokers::{of_broker, unknown};
use super::errors::{BAD_REQUEST, STORE_ERRORS, UNAVAILABLE};
use super::operation::{Operation, get, post};
use super::rules::Rules;
use super::state::{HttpState, SharedState};
use crate::links::broker_link::BrokerLink;

/// How long brokers may take to report their status. One that takes longer counts as down.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// How many statuses a broker sends to a new watcher: the one that it published last, and then the current
/// one.
const INITIAL_STATUSES: usize = 2;
const RESERVATIONS_KEY: &str = "restart-turns";
/// How long a broker with a reservation counts as stopping. By then it reports that itself, or is down.
const RESERVATION_TTL: Duration = Duration::from_secs(10);

/// The brokers whose restart is reserved, and since when.
type Reservations = BTreeMap<NodeId, String>;

pub(super) fn operations() -> Vec<Operation> {
    const PATH: &str = "/cluster/v2/brokers/{node}/restart-risk";
    vec![
        of_broker(get(PATH, show))
            .named("restartRisk", "What restarting the broker would cost now")
            .json::<RestartRisk>(200, "The risk, whether or not a restart is safe")
            .errors(&[UNAVAILABLE]),
        // It only asks other restarts to wait for a moment, and supervisors have no more than this role.
        of_broker(post(PATH, reserve, Rules::role(Role::Read)))
            .named("takeTurnToRestart", "The same, and reserves the restart if it is safe")
            .json::<RestartRisk>(200, "The risk. If it is safe, the broker counts as stopping for 10 s")
            .errors(&[BAD_REQUEST])
            .errors(STORE_ERRORS),
    ]
}

async fn show(State(state): State<SharedState>, Path(node): Path<String>) -> ApiResult<Json<RestartRisk>> {
    let node = known(&state, &node)?;
    if let Some(risk) = of_standby(&state, node) {
        return Ok(Json(risk));
    }
    let statuses = poll_all(&state).await;
    await_topology(&state, &statuses).await;
    respond(node, &statuses)
}

/// A broker answers a poll as soon as it runs, but the topology shows it only once its link has been retried. Without this
/// wait, `evenkeel status` could advise starting a broker that has just been reported as recovered.
async fn await_topology(state: &HttpState, statuses: &[BrokerStatus]) {
    let shows_all = |topology: &SharedTopology| {
        let mut brokers = statuses.iter().filter_map(|status| topology.broker(NodeId(status.node_id)));
        brokers.all(|broker| broker.reachable)
    };
    let mut topology = state.topology.clone();
    // A broker that the gateway rejects never shows.
    let _ = tokio::time::timeout(STATUS_TIMEOUT, topology.wait_for(shows_all)).await;
}

async fn reserve(State(state): State<SharedState>, Path(node): Path<String>) -> ApiResult<Json<RestartRisk>> {
    let node = known(&state, &node)?;
    if let Some(risk) = of_standby(&state, node) {
        return Ok(Json(risk));
    }
    let store = &state.store;
    let mut attempt = 1;
    loop {
        let stored: Option<Versioned<Reservations>> = store.get(RESERVATIONS_KEY).await?;
        let expect = Expect::unchanged(&stored);
        let mut reservations = stored.map(|stored| stored.value).unwrap_or_default();
        reservations.retain(|_, since| is_within(RESERVATION_TTL, since, SystemTime::now()));
        // Polled afterwards, so that a broker whose reservation has expired has reported that it is stopping.
        let mut statuses = poll_all(&state).await;
        mark_stopping(&mut statuses, &reservations, node);
        if assess(node, &statuses).is_some_and(|risk| risk.safe) {
            reservations.insert(node, timestamp(SystemTime::now()));
            match store.put(RESERVATIONS_KEY, &reservations, expect).await {
                Ok(_) => {}
                // Another restart was reserved meanwhile.
                Err(error) if error.is_conflict() && attempt < CHANGE_ATTEMPTS_MAX => {
                    attempt += 1;
                    continue;
                }
                Err(error) => return Err(error.into()),
            }
        }
        return respond(node, &statuses);
    }
}

/// Treats all brokers but `node` that have a reservation as stopping already. Pure.
fn mark_stopping(statuses: &mut [BrokerStatus], reservations: &Reservations, node: NodeId) {
    for status in statuses.iter_mut().filter(|status| status.node_id != node.0) {
        status.draining |= reservations.contains_key(&NodeId(status.node_id));
    }
}

/// The broker that a path names.
fn known(state: &HttpState, node: &str) -> ApiResult<NodeId> {
    let topology = state.topology.borrow();
    let found = node.parse().map(NodeId).ok().filter(|node| topology.any_broker(*node).is_some());
    found.ok_or_else(|| unknown(node))
}

/// A broker that is waiting or has left votes nowhere, whatever it still holds.
fn of_standby(state: &HttpState, node: NodeId) -> Option<RestartRisk> {
    state.topology.borrow().broker(node).is_none().then(|| restart_risk(node, &[]))
}

/// The statuses of the brokers that respond.
async fn poll_all(state: &HttpState) -> Vec<BrokerStatus> {
    let links = state.router.links.members();
    futures::future::join_all(links.iter().map(|link| poll(link))).await.into_iter().flatten().collect()
}

fn respond(node: NodeId, statuses: &[BrokerStatus]) -> ApiResult<Json<RestartRisk>> {
    assess(node, statuses).map(Json).ok_or_else(|| {
        let detail = format!(
            "broker {node} is unreachable, and no reachable broker reports a replica of it, so its replicas \
             are not known; start it, or another broker of its partitions"
        );
        ApiError::new(StatusCode::SERVICE_UNAVAILABLE, detail, Reason::NotKnown)
    })
}

/// `None` if nobody reports which replicas the broker has.
fn assess(node: NodeId, statuses: &[BrokerStatus]) -> Option<RestartRisk> {
    let risk =
        evenkeel_cluster::restart_risk_among(node, statuses, REPLICATION_LAG_BYTES_MAX, SystemTime::now());
    let reported = statuses.iter().any(|status| status.node_id == node.0);
    (reported || !risk.partitions.is_empty()).then_some(risk)
}

/// The last status that the broker sent in time, if any.
async fn poll(link: &BrokerLink) -> Option<BrokerStatus> {
    let mut latest = None;
    let polling = async {
        let mut client = link.client();
        let Ok(statuses) = client.watch_status(WatchStatusRequest::default()).await else { return };
        let mut statuses = statuses.into_inner().take(INITIAL_STATUSES);
        while let Some(Ok(status)) = statuses.next().await {
            latest = Some(status);
        }
    };
    // Whatever arrived before the timeout counts.
    let _ = tokio::time::timeout(STATUS_TIMEOUT, polling).await;
    latest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_down_broker_is_assessed_only_if_others_report_it() {
        assert_eq!(assess(NodeId(0), &[]), None);
        let alone = BrokerStatus { node_id: 0, ..BrokerStatus::default() };
        assert!(assess(NodeId(0), std::slice::from_ref(&alone)).is_some_and(|risk| risk.safe));
        assert_eq!(assess(NodeId(1), &[alone]), None);
    }
}
