//! The brokers' routes on the API port: listing them, draining them, and what a restart would cost.

use axum::extract::{Path, State};
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, put};
use axum::{Json, Router};
use evenkeel_cluster::topology::BrokerView;
use evenkeel_controller::triggers::drain::{NotDrained, Undrainable};
use evenkeel_protocol::NodeId;
use evenkeel_protocol::v1::Disagreement;
use serde::Serialize;
use serde_json::{Value, json};

use super::rebalance::{locate, not_started, store_failed};
use super::routes::{HttpState, problem_with};
use super::{cluster_json, restart_risk};

pub(crate) fn routes() -> Router<HttpState> {
    Router::new()
        .route("/cluster/v2/brokers", get(brokers))
        .route("/cluster/v2/brokers/{node}", get(broker))
        .route(
            "/cluster/v2/brokers/{node}/restart-risk",
            get(restart_risk::show).post(restart_risk::take_turn),
        )
        .route("/cluster/v2/brokers/{node}/drain", put(drain).delete(undrain))
}

/// One broker in the list of all.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct ListedBrokerJson {
    #[serde(flatten)]
    broker: cluster_json::BrokerJson,
    drained_since: Option<String>,
}

async fn brokers(State(state): State<HttpState>, uri: Uri) -> Response {
    match state.drains.drained_brokers().await {
        Ok(wished) => {
            let topology = state.topology.borrow().clone();
            let listed = |view: &BrokerView| {
                let drained_since = wished.0.get(&view.node).map(|drained| drained.since.clone());
                let mut broker = cluster_json::broker(&topology, view);
                // What operators want, whether or not the broker has heard of it yet.
                broker.drained = drained_since.is_some();
                ListedBrokerJson { broker, drained_since }
            };
            let brokers: Vec<ListedBrokerJson> = topology.brokers.iter().map(listed).collect();
            let disagreements: Vec<Value> = topology.disagreements.iter().map(disagreement).collect();
            Json(json!({
                "brokers": brokers,
                "clusterUuid": topology.cluster_uuid,
                "clusterVersion": topology.cluster_version,
                "disagreements": disagreements,
            }))
            .into_response()
        }
        Err(error) => store_failed(&uri, &error),
    }
}

fn disagreement(found: &Disagreement) -> Value {
    let values = found.values.iter().map(|value| json!({"value": value.value, "brokers": value.node_ids}));
    json!({"setting": found.setting, "values": values.collect::<Vec<_>>()})
}

/// One broker, with its replicas.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct OneBrokerJson {
    #[serde(flatten)]
    broker: cluster_json::BrokerJson,
    partitions: Vec<cluster_json::PartitionJson>,
}

async fn broker(State(state): State<HttpState>, Path(node): Path<String>, uri: Uri) -> Response {
    let topology = state.topology.borrow().clone();
    let found = node.parse().ok().and_then(|node| topology.broker(NodeId(node)));
    let Some(found) = found else { return unknown(&uri, &node) };
    let mut partitions = cluster_json::partitions(&topology);
    partitions.retain(|shown| found.replicas.iter().any(|replica| replica.partition == shown.partition_id));
    let broker = cluster_json::broker(&topology, found);
    Json(OneBrokerJson { broker, partitions }).into_response()
}

async fn drain(State(state): State<HttpState>, Path(node): Path<String>, uri: Uri) -> Response {
    let Ok(node) = node.parse().map(NodeId) else { return unknown(&uri, &node) };
    match state.drains.drain(node).await {
        Ok(run) => {
            let drained = json!({"nodeId": node, "drained": true, "rebalanceId": run});
            let mut response = Json(drained).into_response();
            // The audit reads it there, too.
            if let Some(id) = run {
                locate(&mut response, id);
            }
            response
        }
        Err(error) => not_drained(&uri, &error),
    }
}

async fn undrain(State(state): State<HttpState>, Path(node): Path<String>, uri: Uri) -> Response {
    let Ok(node) = node.parse().map(NodeId) else { return unknown(&uri, &node) };
    match state.drains.undrain(node).await {
        Ok(was_drained) => {
            Json(json!({"nodeId": node, "drained": false, "wasDrained": was_drained})).into_response()
        }
        Err(error) => not_drained(&uri, &error),
    }
}

pub(crate) fn unknown(uri: &Uri, node: &str) -> Response {
    let detail = format!("broker {node:?}: write a node id, a number that GET /cluster/v2/brokers lists");
    problem_with(StatusCode::NOT_FOUND, uri, detail, json!({"reason": "UNKNOWN_BROKER"}))
}

fn not_drained(uri: &Uri, error: &NotDrained) -> Response {
    let (status, reason) = match error {
        NotDrained::Undrainable(Undrainable::Unknown(_)) => (StatusCode::NOT_FOUND, "UNKNOWN_BROKER"),
        NotDrained::Undrainable(Undrainable::LastOne(_)) => (StatusCode::CONFLICT, "LAST_BROKER"),
        NotDrained::NotStarted(error) => return not_started(uri, error),
        NotDrained::Store(error) => return store_failed(uri, error),
    };
    problem_with(status, uri, error.to_string(), json!({"reason": reason}))
}
