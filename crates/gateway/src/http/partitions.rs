//! Shows all partitions, or one with its log indices and recent leaders.

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use evenkeel_api::partitions::{PartitionDetail, PartitionList};
use evenkeel_api::problem::Reason;
use evenkeel_controller::balance;
use evenkeel_protocol::PartitionId;

use super::api_error::{ApiError, ApiResult};
use super::cluster_json;
use super::errors::NOT_FOUND;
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

async fn show(State(state): State<SharedState>, Path(id): Path<String>) -> ApiResult<Json<PartitionDetail>> {
    let topology = state.topology.borrow().clone();
    // `Topology::partition` would also find the system group.
    let found =
        id.parse().ok().and_then(|id| topology.partitions.iter().find(|view| view.id == PartitionId(id)));
    let found = found.ok_or_else(|| unknown(&id, topology.partitions_count))?;
    let partition = cluster_json::partition_with_indices(&topology, &balance::judge(&topology), found);
    Ok(Json(PartitionDetail { partition, leaderships: state.leaderships.of(found.id) }))
}

pub(super) fn unknown(id: &str, partitions_count: u32) -> ApiError {
    let detail = match partitions_count {
        0 => format!("partition {id:?}: no broker has reported yet; retry once one is reachable"),
        count => format!("partition {id:?} does not exist: the cluster has 1 to {count}"),
    };
    ApiError::new(StatusCode::NOT_FOUND, detail, Reason::UnknownPartition)
}
