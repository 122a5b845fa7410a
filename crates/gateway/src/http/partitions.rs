//! Shows all partitions, or one with its log indices and recent leaders.

use axum::Json;
use axum::extract::{Path, State};
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use evenkeel_api::partitions::{PartitionDetail, PartitionList};
use evenkeel_api::problem::Reason;
use evenkeel_controller::balance;
use evenkeel_protocol::PartitionId;

use super::cluster_json;
use super::errors::{NOT_FOUND, problem_with};
use super::operation::{Operation, get, integer_from};
use super::state::SharedState;

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/cluster/v2/partitions", list)
            .named("partitionViews", "All partitions, with their replicas")
            .json::<PartitionList>(200, "The partitions"),
        get("/cluster/v2/partitions/{id}", show)
            .named("partitionView", "One partition, with its replicas' log indices and its recent leaders")
            .path_parameter("id", integer_from(1), "The partition's id")
            .json::<PartitionDetail>(200, "The partition")
            .errors(&[NOT_FOUND]),
    ]
}

async fn list(State(state): State<SharedState>) -> Json<PartitionList> {
    let topology = state.topology.borrow().clone();
    Json(PartitionList { partitions: cluster_json::partitions(&topology, &balance::judge(&topology)) })
}

async fn show(State(state): State<SharedState>, Path(id): Path<String>, uri: Uri) -> Response {
    let topology = state.topology.borrow().clone();
    // `Topology::partition` would also find the system group.
    let found =
        id.parse().ok().and_then(|id| topology.partitions.iter().find(|view| view.id == PartitionId(id)));
    let Some(found) = found else { return unknown(&uri, &id, topology.partitions_count) };
    let partition = cluster_json::partition_with_indices(&topology, &balance::judge(&topology), found);
    Json(PartitionDetail { partition, leaderships: state.leaderships.of(found.id) }).into_response()
}

pub(super) fn unknown(uri: &Uri, id: &str, partitions_count: u32) -> Response {
    let detail = match partitions_count {
        0 => format!("partition {id:?}: no broker has reported yet; retry once one is reachable"),
        count => format!("partition {id:?} does not exist: the cluster has 1 to {count}"),
    };
    problem_with(StatusCode::NOT_FOUND, uri, detail, Reason::UnknownPartition)
}
