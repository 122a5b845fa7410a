//! `GET /cluster/v2/brokers/{node}/restart-risk`: what a restart of a broker would cost now. Every broker is
//! asked for its current status, and `protocol/src/restart_risk.rs` judges, as on the brokers themselves.
//!
//! Whoever is about to stop a broker sends a POST. Of two brokers that are both needed, only one is then told
//! that its restart is safe, even if both are asked about at the same moment.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use axum::Json;
use axum::extract::{Path, State};
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use evenkeel_cluster::{RestartRisk, group_standings, restart_risk};
use evenkeel_controller::clock::{is_within, timestamp};
use evenkeel_controller::planner::REPLICATION_LAG_BYTES_MAX;
use evenkeel_controller::system_store::{CHANGE_ATTEMPTS_MAX, Expect, Versioned};
use evenkeel_protocol::NodeId;
use evenkeel_protocol::internal::v1::{BrokerStatus, WatchStatusRequest};
use futures::StreamExt;
use serde_json::json;

use super::brokers::unknown;
use super::rebalance::store_failed;
use super::routes::{HttpState, problem_with};
use crate::links::broker_link::BrokerLink;

/// How long brokers may take to report their status. One that takes longer counts as away.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// How many statuses a broker sends to a new watcher: the one that it published last, and then the current
/// one.
const STATUSES_ASKED: usize = 2;
const TURNS_KEY: &str = "restart-turns";
/// How long a broker that was given its turn counts as stopping. By then it says so itself, or is away.
const TURN: Duration = Duration::from_secs(10);

/// The brokers that were given their turn, and when.
type Turns = BTreeMap<NodeId, String>;

/// Answers 200 whether or not a restart is safe; the body's `safe` says which.
pub(crate) async fn show(State(state): State<HttpState>, Path(node): Path<String>, uri: Uri) -> Response {
    let Some(node) = known(&state, &node) else { return unknown(&uri, &node) };
    answer(node, &ask_all(&state).await, &uri)
}

/// The same for whoever stops the broker if that is safe: then it has its turn.
pub(crate) async fn take_turn(
    State(state): State<HttpState>,
    Path(node): Path<String>,
    uri: Uri,
) -> Response {
    let Some(node) = known(&state, &node) else { return unknown(&uri, &node) };
    let store = &state.store;
    let mut attempt = 1;
    loop {
        let stored: Option<Versioned<Turns>> = match store.get(TURNS_KEY).await {
            Ok(stored) => stored,
            Err(error) => return store_failed(&uri, &error),
        };
        let expect = stored.as_ref().map_or(Expect::Absent, |stored| Expect::Version(stored.version));
        let mut turns = stored.map(|stored| stored.value).unwrap_or_default();
        turns.retain(|_, since| is_within(TURN, since, SystemTime::now()));
        // Asked after that, so that a broker whose turn is over has had time to say that it is stopping.
        let mut statuses = ask_all(&state).await;
        leave(&mut statuses, &turns, node);
        if judge(node, &statuses).is_some_and(|risk| risk.safe) {
            turns.insert(node, timestamp(SystemTime::now()));
            match store.put(TURNS_KEY, &turns, expect).await {
                Ok(_) => {}
                // Another broker was given its turn meanwhile.
                Err(error) if error.is_conflict() && attempt < CHANGE_ATTEMPTS_MAX => {
                    attempt += 1;
                    continue;
                }
                Err(error) => return store_failed(&uri, &error),
            }
        }
        return answer(node, &statuses, &uri);
    }
}

/// Treats all brokers but `node` that have their turn as stopping already. Pure.
fn leave(statuses: &mut [BrokerStatus], turns: &Turns, node: NodeId) {
    for status in statuses.iter_mut().filter(|status| status.node_id != node.0) {
        status.draining |= turns.contains_key(&NodeId(status.node_id));
    }
}

/// The broker that a path names, if there is one.
fn known(state: &HttpState, node: &str) -> Option<NodeId> {
    let topology = state.topology.borrow();
    node.parse().map(NodeId).ok().filter(|node| topology.broker(*node).is_some())
}

/// The statuses of the brokers that answer.
async fn ask_all(state: &HttpState) -> Vec<BrokerStatus> {
    let topology = state.topology.borrow().clone();
    let links = topology.brokers.iter().filter_map(|broker| state.router.links.get(broker.node));
    futures::future::join_all(links.map(|link| ask(link))).await.into_iter().flatten().collect()
}

fn answer(node: NodeId, statuses: &[BrokerStatus], uri: &Uri) -> Response {
    match judge(node, statuses) {
        Some(risk) => Json(risk).into_response(),
        None => {
            let detail = format!(
                "broker {node} does not answer, and no broker that does names a replica of it, so what it holds is \
                 not known; start the brokers, then ask again"
            );
            problem_with(StatusCode::SERVICE_UNAVAILABLE, uri, detail, json!({"reason": "NOT_KNOWN"}))
        }
    }
}

/// `None` if nobody reports which replicas the broker has.
fn judge(node: NodeId, statuses: &[BrokerStatus]) -> Option<RestartRisk> {
    let risk = restart_risk(node, &group_standings(statuses, REPLICATION_LAG_BYTES_MAX));
    let answers = statuses.iter().any(|status| status.node_id == node.0);
    (answers || !risk.partitions.is_empty()).then_some(risk)
}

/// The last status that the broker sent in time, if any.
async fn ask(link: &BrokerLink) -> Option<BrokerStatus> {
    let mut latest = None;
    let asking = async {
        let mut client = link.client();
        let Ok(statuses) = client.watch_status(WatchStatusRequest::default()).await else { return };
        let mut statuses = statuses.into_inner().take(STATUSES_ASKED);
        while let Some(Ok(status)) = statuses.next().await {
            latest = Some(status);
        }
    };
    // Whatever arrived before the timeout counts.
    let _ = tokio::time::timeout(ANSWER_TIMEOUT, asking).await;
    latest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_broker_that_is_away_is_judged_only_if_others_name_it() {
        assert_eq!(judge(NodeId(0), &[]), None);
        let alone = BrokerStatus { node_id: 0, ..BrokerStatus::default() };
        assert!(judge(NodeId(0), std::slice::from_ref(&alone)).is_some_and(|risk| risk.safe));
        assert_eq!(judge(NodeId(1), &[alone]), None);
    }
}
