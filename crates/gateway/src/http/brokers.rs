//! Lists brokers, and drains them.

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use evenkeel_api::brokers::{Broker, BrokerDetail, BrokerList, DrainAdvice, Drained, Undrained};
use evenkeel_api::problem::{Cause, Reason};
use evenkeel_cluster::advice::{Goal, Situation};
use evenkeel_cluster::topology::{BrokerView, Topology};
use evenkeel_controller::triggers::drain::{DrainedBrokers, NotDrained, Undrainable};
use evenkeel_protocol::NodeId;

use super::api_error::{ApiError, ApiResult};
use super::cluster_json;
use super::errors::{BAD_REQUEST, CONFLICT, NOT_FOUND, STORE_ERRORS};
use super::operation::{Operation, delete, get, integer_from, put, string};
use super::rebalance::with_location;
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

async fn list(State(state): State<SharedState>) -> ApiResult<Json<BrokerList>> {
    let drained = state.drains.drained_brokers().await?;
    let topology = state.topology.borrow().clone();
    let broker = |view: &BrokerView| {
        // The stored intent, whether or not it has reached the broker yet.
        let since = drained.0.get(&view.node).map(|drained| drained.since.clone());
        let shown = Broker {
            drained: since.is_some(),
            drain_advice: since.as_ref().and_then(|_| drain_advice(&topology, &drained, view.node)),
            drained_since: Some(since),
            ..cluster_json::broker(&topology, view)
        };
        Broker { state: shown.describe(), ..shown }
    };
    Ok(Json(BrokerList {
        brokers: topology.brokers.iter().map(broker).collect(),
        cluster_uuid: topology.cluster_uuid.map(|uuid| uuid.0.to_string()),
        cluster_version: topology.cluster_version.to_string(),
        disagreements: topology.disagreements.iter().map(cluster_json::disagreement).collect(),
    }))
}

/// `None` if nothing keeps the broker's partitions from moving.
fn drain_advice(topology: &Topology, drained: &DrainedBrokers, node: NodeId) -> Option<DrainAdvice> {
    topology.partitions.iter().find(|partition| partition.leader == Some(node))?;
    let mut situation = Situation::of(&to_v1(topology), &topology.joint_quorums());
    situation.brokers.drained = drained.0.keys().copied().collect();
    situation.brokers.slow = topology.slow_brokers();
    let advice = situation.advice(Goal::Drain(node));
    (!advice.is_empty()).then(|| DrainAdvice { remedy: advice.to_string(), waiting_helps: advice.may_pass() })
}

async fn show(State(state): State<SharedState>, Path(node): Path<String>) -> ApiResult<Json<BrokerDetail>> {
    let topology = state.topology.borrow().clone();
    let found = node.parse().ok().and_then(|node| topology.broker(NodeId(node)));
    let found = found.ok_or_else(|| unknown(&node))?;
    let mut partitions = cluster_json::partitions(&topology, &evenkeel_controller::balance::judge(&topology));
    partitions.retain(|shown| found.replicas.iter().any(|replica| replica.partition.0 == shown.partition_id));
    Ok(Json(BrokerDetail { broker: cluster_json::broker(&topology, found), partitions }))
}

async fn drain(State(state): State<SharedState>, Path(node): Path<String>) -> ApiResult {
    let node_id = node.parse().map_err(|_| unknown(&node))?;
    let run = state.drains.drain(NodeId(node_id)).await?;
    Ok(with_location(Json(Drained { node_id, drained: true, rebalance_id: run }), run))
}

async fn undrain(State(state): State<SharedState>, Path(node): Path<String>) -> ApiResult<Json<Undrained>> {
    let node_id = node.parse().map_err(|_| unknown(&node))?;
    let was_drained = state.drains.undrain(NodeId(node_id)).await?;
    Ok(Json(Undrained { node_id, drained: false, was_drained }))
}

pub(super) fn unknown(node: &str) -> ApiError {
    let detail = format!("broker {node:?}: write a node id, a number that GET /cluster/v2/brokers lists");
    let cause = Cause { node_id: node.parse().ok(), ..Reason::UnknownBroker.into() };
    ApiError::new(StatusCode::NOT_FOUND, detail, cause)
}

impl From<NotDrained> for ApiError {
    fn from(error: NotDrained) -> Self {
        let (status, cause) = match error {
            NotDrained::Undrainable(Undrainable::Unknown(node)) => {
                (StatusCode::NOT_FOUND, Cause { node_id: Some(node.0), ..Reason::UnknownBroker.into() })
            }
            NotDrained::Undrainable(Undrainable::LastOne { .. } | Undrainable::OnlyOne(_)) => {
                (StatusCode::CONFLICT, Reason::LastBroker.into())
            }
            NotDrained::NotStarted(error) => return error.into(),
            NotDrained::Store(error) => return error.into(),
        };
        Self::new(status, error.to_string(), cause)
    }
}
