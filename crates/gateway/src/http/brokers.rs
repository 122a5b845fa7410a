//! Lists brokers, and drains them.

use axum::Json;
use axum::extract::{Path, State};
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use evenkeel_api::brokers::{Broker, BrokerDetail, BrokerList, DrainAdvice, Drained, Undrained};
use evenkeel_api::problem::{Cause, Reason};
use evenkeel_cluster::advice::{Goal, Situation};
use evenkeel_cluster::topology::{BrokerView, Topology};
use evenkeel_controller::triggers::drain::{DrainedBrokers, NotDrained, Undrainable};
use evenkeel_protocol::NodeId;

use super::cluster_json;
use super::errors::{BAD_REQUEST, CONFLICT, NOT_FOUND, STORE_ERRORS, problem_with, store_failed};
use super::operation::{Operation, delete, get, integer_from, put, string};
use super::rebalance::{not_started, with_location};
use super::rules::Rules;
use super::state::SharedState;
use crate::topology::formats::to_v1;

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/cluster/v2/brokers", list)
            .named("brokers", "All brokers, with what they lead and whether they are drained")
            .json::<BrokerList>(200, "The brokers")
            .errors(STORE_ERRORS),
        of_broker(get("/cluster/v2/brokers/{node}", show))
            .named("broker", "One broker, with its disk, its certificate and its partitions")
            .json::<BrokerDetail>(200, "The broker"),
        of_broker(put("/cluster/v2/brokers/{node}/drain", drain, Rules::audited("drain").of("broker ")))
            .named("drain", "Drains a broker: it leads nothing until it is undrained")
            .json::<Drained>(200, "Drained")
            .response_header("Location", string(), "The rebalance. Absent if rebalanceId is null")
            .errors(&[BAD_REQUEST, CONFLICT])
            .errors(STORE_ERRORS),
        of_broker(delete(
            "/cluster/v2/brokers/{node}/drain",
            undrain,
            Rules::audited("undrain").of("broker "),
        ))
        .named("undrain", "Lets a drained broker lead again")
        .json::<Undrained>(200, "Undrained")
        .errors(&[BAD_REQUEST])
        .errors(STORE_ERRORS),
    ]
}

/// Describes the `{node}` in an operation's path.
pub(super) fn of_broker(operation: Operation) -> Operation {
    operation.path_parameter("node", integer_from(0), "The broker's node id").errors(&[NOT_FOUND])
}

async fn list(State(state): State<SharedState>, uri: Uri) -> Response {
    let drained = match state.drains.drained_brokers().await {
        Ok(drained) => drained,
        Err(error) => return store_failed(&uri, &error),
    };
    let topology = state.topology.borrow().clone();
    let broker = |view: &BrokerView| {
        // The stored intent, whether or not it has reached the broker yet.
        let since = drained.0.get(&view.node).map(|drained| drained.since.clone());
        Broker {
            drained: since.is_some(),
            drain_advice: since.as_ref().and_then(|_| drain_advice(&topology, &drained, view.node)),
            drained_since: Some(since),
            ..cluster_json::broker(&topology, view)
        }
    };
    Json(BrokerList {
        brokers: topology.brokers.iter().map(broker).collect(),
        cluster_uuid: topology.cluster_uuid.map(|uuid| uuid.0.to_string()),
        cluster_version: topology.cluster_version.to_string(),
        disagreements: topology.disagreements.iter().map(cluster_json::disagreement).collect(),
    })
    .into_response()
}

/// `None` if nothing keeps the broker's partitions from moving.
fn drain_advice(topology: &Topology, drained: &DrainedBrokers, node: NodeId) -> Option<DrainAdvice> {
    topology.partitions.iter().find(|partition| partition.leader == Some(node))?;
    let mut situation = Situation::of(&to_v1(topology), &topology.joint_quorums());
    situation.brokers.drained = drained.0.keys().copied().collect();
    let advice = situation.advice(Goal::Drain(node));
    (!advice.is_empty()).then(|| DrainAdvice { remedy: advice.to_string(), waiting_helps: advice.may_pass() })
}

async fn show(State(state): State<SharedState>, Path(node): Path<String>, uri: Uri) -> Response {
    let topology = state.topology.borrow().clone();
    let found = node.parse().ok().and_then(|node| topology.broker(NodeId(node)));
    let Some(found) = found else { return unknown(&uri, &node) };
    let mut partitions = cluster_json::partitions(&topology, &evenkeel_controller::balance::judge(&topology));
    partitions.retain(|shown| found.replicas.iter().any(|replica| replica.partition.0 == shown.partition_id));
    Json(BrokerDetail { broker: cluster_json::broker(&topology, found), partitions }).into_response()
}

async fn drain(State(state): State<SharedState>, Path(node): Path<String>, uri: Uri) -> Response {
    let Ok(node_id) = node.parse() else { return unknown(&uri, &node) };
    match state.drains.drain(NodeId(node_id)).await {
        Ok(run) => with_location(Json(Drained { node_id, drained: true, rebalance_id: run }), run),
        Err(error) => not_drained(&uri, &error),
    }
}

async fn undrain(State(state): State<SharedState>, Path(node): Path<String>, uri: Uri) -> Response {
    let Ok(node_id) = node.parse() else { return unknown(&uri, &node) };
    match state.drains.undrain(NodeId(node_id)).await {
        Ok(was_drained) => Json(Undrained { node_id, drained: false, was_drained }).into_response(),
        Err(error) => not_drained(&uri, &error),
    }
}

pub(super) fn unknown(uri: &Uri, node: &str) -> Response {
    let detail = format!("broker {node:?}: write a node id, a number that GET /cluster/v2/brokers lists");
    let cause = Cause { node_id: node.parse().ok(), ..Reason::UnknownBroker.into() };
    problem_with(StatusCode::NOT_FOUND, uri, detail, cause)
}

fn not_drained(uri: &Uri, error: &NotDrained) -> Response {
    let (status, cause) = match error {
        NotDrained::Undrainable(Undrainable::Unknown(node)) => {
            (StatusCode::NOT_FOUND, Cause { node_id: Some(node.0), ..Reason::UnknownBroker.into() })
        }
        NotDrained::Undrainable(Undrainable::LastOne { .. } | Undrainable::OnlyOne(_)) => {
            (StatusCode::CONFLICT, Reason::LastBroker.into())
        }
        NotDrained::NotStarted(error) => return not_started(uri, error),
        NotDrained::Store(error) => return store_failed(uri, error),
    };
    problem_with(status, uri, error.to_string(), cause)
}
