//! Ends a membership in the cluster, where it would keep its shards until it expires.

use std::sync::Arc;

use evenkeel_protocol::v1::{Grant, HeartbeatRequest, JoinRequest};
use tokio::task::JoinHandle;

use crate::call::Core;
use crate::connection::Link;
use crate::error::ClientError;
use crate::rpc::pools;

/// Goes on in the background until the cluster has answered. Nothing may be loaded. An evicted member is not told its
/// assignment, so it must name what it was `granted`.
pub(super) fn withdraw(core: &Core, join: &JoinRequest, granted: Vec<Grant>) -> JoinHandle<()> {
    let (pool, member_id) = (join.pool.clone(), join.member_id.clone());
    let request =
        HeartbeatRequest { pool, member_id, released: granted, declined: Vec::new(), leaving: true };
    core.release_in_background(move |core| leave(core, request.clone()))
}

async fn leave(core: Arc<Core>, mut request: HeartbeatRequest) -> Result<(), ClientError> {
    let deadline = core.deadline();
    loop {
        let send = |link: Link, request| async move { pools(link.channel).heartbeat(request).await };
        let route = &mut core.gateways.for_renewal();
        let call = core.call_until(route, deadline, 0, "heartbeat", request.clone(), send);
        let assignment = Box::pin(call).await?;
        request.released = [assignment.keep, assignment.unload].concat();
        if request.released.is_empty() {
            return Ok(());
        }
    }
}
