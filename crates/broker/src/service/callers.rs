//! Refuses Raft RPCs while the caller's or the callee's data directory is stale, and RPCs from a process with a
//! duplicate node id. See [`crate::watermarks`].

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use evenkeel_protocol::NodeId;
use evenkeel_transport::Connection;
use parking_lot::Mutex;
use tonic::{Request, Status};

use crate::replication::peers::Peers;
use crate::watermarks::{Caller, Watermarks};

/// A few refusals prove nothing: a broker may just have restarted or be about to recover, and an RPC may be late.
const REFUSALS_BEFORE_ERROR: u32 = 16;
/// Repeats the error in the log every few minutes.
const REFUSALS_BETWEEN_ERRORS: u32 = 1_024;

/// An interceptor. Cheap handle.
#[derive(Clone)]
pub struct CallerCheck {
    watermarks: Watermarks,
    peers: Peers,
    lease: Duration,
    /// For each peer, the process that was last refused, and how often in a row.
    refusals: Arc<Mutex<HashMap<NodeId, (u32, u32)>>>,
}

impl CallerCheck {
    pub fn new(watermarks: Watermarks, peers: Peers, lease: Duration) -> Self {
        Self { watermarks, peers, lease, refusals: Arc::default() }
    }

    pub fn check(&self, request: Request<()>) -> Result<Request<()>, Status> {
        let Some(caller) = Caller::of(&request)? else { return Ok(request) };
        if !self.watermarks.check_own(&caller) {
            return Err(Status::aborted(
                "this broker has returned with an old copy, and is about to recover",
            ));
        }
        let (node, Some(peer)) = (caller.node, self.peers.get(caller.node)) else { return Ok(request) };
        let reason = match peer.responding_process(self.lease) {
            Some(process) if process != caller.process => Status::already_exists(format!(
                "two processes run as broker {node}, and only the one at {} takes part: stop the other, or correct \
                 its cluster.node_id",
                peer.address
            )),
            process
                if !self.watermarks.matches_reports(&caller)
                    || process.is_none() && !self.watermarks.is_complete(&caller) =>
            {
                // The caller learns that it is stale only from an incoming RPC, so connect to it now.
                peer.retry_now();
                Status::unavailable(format!(
                    "broker {node} runs on an old copy of its data directory: if it is a clone or has been replaced, \
                     stop it; otherwise make it reachable at {}, and it recovers",
                    peer.address
                ))
            }
            // A process that responds to our RPCs has checked our watermark of it. Checking again here could refuse
            // an RPC that was sent just before that watermark.
            _ => {
                let mut refusals = self.refusals.lock();
                if refusals.get(&node).is_some_and(|(process, _)| *process == caller.process) {
                    refusals.remove(&node);
                }
                return Ok(request);
            }
        };
        let connection = request.extensions().get::<Arc<Connection>>();
        let from = connection.and_then(|connection| connection.source).map(|source| source.ip().to_string());
        Err(self.refuse(&caller, from, reason))
    }

    /// Counts a refusal. The first few return `ABORTED`. Later ones return `reason`, and both brokers log them.
    fn refuse(&self, caller: &Caller, from: Option<String>, reason: Status) -> Status {
        let mut refusals = self.refusals.lock();
        let (process, count) = refusals.entry(caller.node).or_default();
        *count = if std::mem::replace(process, caller.process) == caller.process {
            count.saturating_add(1)
        } else {
            1
        };
        if *count % REFUSALS_BETWEEN_ERRORS == REFUSALS_BEFORE_ERROR {
            tracing::error!(from, "{}", reason.message());
        }
        if *count >= REFUSALS_BEFORE_ERROR {
            return reason;
        }
        Status::aborted(format!(
            "the identity of broker {} is not confirmed yet, which is usual just after a pause or a restart",
            caller.node
        ))
    }
}
