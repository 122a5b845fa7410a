//! Converts between the JSON and the protobuf forms of pools. Pure.

use evenkeel_api::pools as json;
use evenkeel_protocol::v1;

pub(super) fn join(pool: String, join: json::JoinPool) -> v1::JoinRequest {
    let json::JoinPool { member_id, name, shards, timeout_ms, info, automatic, .. } = join;
    // In protobuf 0 stands for the default, but here it is a timeout that is too short.
    let timeout_ms = timeout_ms.map_or(0, |given| given.max(1));
    v1::JoinRequest { pool, member_id, name, shards, timeout_ms, info: info.unwrap_or_default(), automatic }
}

pub(super) fn heartbeat(pool: String, member_id: String, heartbeat: json::Heartbeat) -> v1::HeartbeatRequest {
    let [released, declined] = [heartbeat.released, heartbeat.declined].map(|grants| {
        grants.into_iter().map(|json::Grant { shard, token }| v1::Grant { shard, token }).collect()
    });
    v1::HeartbeatRequest { pool, member_id, released, declined, leaving: heartbeat.leaving }
}

pub(super) fn assignment(assignment: v1::Assignment) -> json::Assignment {
    let v1::Assignment { keep, unload, heartbeat_ms, revision } = assignment;
    json::Assignment { keep: grants(keep), unload: grants(unload), heartbeat_ms, revision }
}

fn grants(grants: Vec<v1::Grant>) -> Vec<json::Grant> {
    grants.into_iter().map(|v1::Grant { shard, token }| json::Grant { shard, token }).collect()
}
