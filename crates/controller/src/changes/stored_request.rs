//! The request of a stored change, apart from the HTTP type so that the latter can grow.

use evenkeel_api::changes::{ChangeRequest, PriorityChange, ReplicaMove};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct StoredRequest {
    add: Vec<u64>,
    remove: Vec<u64>,
    replication_factor: Option<u32>,
    leader_zones: Option<Vec<String>>,
    even_out: bool,
    keep_replicas: bool,
    force: bool,
    moves: Vec<StoredMove>,
    priorities: Vec<StoredPriority>,
    partitions: Option<u32>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct StoredMove {
    partition_id: u32,
    from: Option<u64>,
    to: Option<u64>,
    priority: Option<u32>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct StoredPriority {
    partition_id: u32,
    node_id: u64,
    priority: u32,
}

impl From<&ChangeRequest> for StoredRequest {
    fn from(request: &ChangeRequest) -> Self {
        let ChangeRequest {
            add,
            remove,
            replication_factor,
            leader_zones,
            even_out,
            keep_replicas,
            force,
            moves,
            priorities,
            partitions,
            break_batches: _,
            plan: _,
        } = request.clone();
        let of_move = |ReplicaMove { partition_id, from, to, priority }| StoredMove {
            partition_id,
            from,
            to,
            priority,
        };
        let of_priority = |PriorityChange { partition_id, node_id, priority }| StoredPriority {
            partition_id,
            node_id,
            priority,
        };
        let moves = moves.into_iter().map(of_move).collect();
        let priorities = priorities.into_iter().map(of_priority).collect();
        Self {
            add,
            remove,
            replication_factor,
            leader_zones,
            even_out,
            keep_replicas,
            force,
            moves,
            priorities,
            partitions,
        }
    }
}

impl From<&StoredRequest> for ChangeRequest {
    fn from(request: &StoredRequest) -> Self {
        let StoredRequest {
            add,
            remove,
            replication_factor,
            leader_zones,
            even_out,
            keep_replicas,
            force,
            moves,
            priorities,
            partitions,
        } = request.clone();
        let of_move = |StoredMove { partition_id, from, to, priority }| ReplicaMove {
            partition_id,
            from,
            to,
            priority,
        };
        let of_priority = |StoredPriority { partition_id, node_id, priority }| PriorityChange {
            partition_id,
            node_id,
            priority,
        };
        let moves = moves.into_iter().map(of_move).collect();
        let priorities = priorities.into_iter().map(of_priority).collect();
        Self {
            add,
            remove,
            replication_factor,
            leader_zones,
            even_out,
            keep_replicas,
            force,
            moves,
            priorities,
            partitions,
            break_batches: false,
            plan: None,
        }
    }
}
