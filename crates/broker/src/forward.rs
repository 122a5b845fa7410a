//! Proposes a command to the leader of another partition, on any broker. Only a split's parent and child need this.

use std::time::Duration;

use evenkeel_cluster::map::GroupEntry;
use evenkeel_protocol::NodeId;
use evenkeel_protocol::internal::v1::{self as pb, outcome::Outcome};
use evenkeel_raft_storage::Command;
use tokio::time::timeout;

use crate::registry::Registry;
use crate::replica::{Replica, WriteResponse};
use crate::replication::peers::Peers;

/// How long one broker may take, and the rate at which a large command adds to that.
const TIMEOUT: Duration = Duration::from_secs(2);
const BYTES_PER_MS_MIN: u64 = 128;

/// Cheap handle.
#[derive(Clone)]
pub struct Forwarder {
    registry: Registry,
    peers: Peers,
}

impl Forwarder {
    pub fn new(registry: Registry, peers: Peers) -> Self {
        Self { registry, peers }
    }

    /// Asks the replicas in turn, the known leader first, until one responds with a state. After an error the command may
    /// still be applied.
    pub async fn call(
        &self,
        entry: &GroupEntry,
        request: &pb::ProposeRequest,
    ) -> Result<pb::ProposeResponse, String> {
        let local = self.registry.get(request.group);
        let leader = local.as_ref().and_then(|replica| replica.raft_metrics().current_leader).map(NodeId);
        let others = entry.placed().map(|placed| placed.node).filter(|node| Some(*node) != leader);
        let nodes: Vec<NodeId> = leader.into_iter().chain(others).collect();
        let wait = TIMEOUT + Duration::from_millis(request.command.len() as u64 / BYTES_PER_MS_MIN);
        let mut problem = None;
        for node in nodes {
            let response = match (&local, self.peers.get(node)) {
                (Some(replica), _) if replica.node() == node => {
                    timeout(wait, serve(replica, request.clone())).await.ok()
                }
                (_, Some(peer)) if peer.is_connected() => {
                    let response =
                        timeout(wait + 4 * peer.round_trip(), peer.client().propose(request.clone())).await;
                    response.ok().and_then(Result::ok).map(tonic::Response::into_inner)
                }
                _ => None,
            };
            match response {
                Some(response) if response.state.is_some() => return Ok(response),
                Some(response) => problem = problem.or(Some(response.problem)),
                None => {}
            }
        }
        Err(problem.unwrap_or_else(|| no_leader(request.group)))
    }
}

/// Serves a forwarded request on the leader. An empty command only reads the state and the rules. A response
/// without a `state` is a failure, and `problem` says why.
pub async fn serve(replica: &Replica, request: pb::ProposeRequest) -> pb::ProposeResponse {
    let served = async {
        let only_asks = request.command.is_empty();
        if replica.leads().is_none() || only_asks && replica.awaits_routing() {
            return Err(no_leader(request.group));
        }
        if !only_asks {
            commit(replica, Command(request.command)).await?;
        }
        let (reader, mut keys) = (replica.reader(), Vec::new());
        if let Some(after) = request.keys_after {
            let read = reader.off_runtime(move |reader| reader.hidden_keys(&after)).await.flatten();
            (keys, _) = read.map_err(|error| error.to_string())?;
        }
        let routing = reader.routing().filter(|_| only_asks).as_deref().cloned();
        Ok(pb::ProposeResponse {
            state: Some((*reader.split()).clone()),
            keys,
            routing,
            problem: String::new(),
        })
    };
    served.await.unwrap_or_else(|problem| pb::ProposeResponse { problem, ..Default::default() })
}

/// Returns the command's position once this leader has applied it.
pub async fn commit(replica: &Replica, command: Command) -> Result<u64, String> {
    let mut response = None;
    Box::pin(replica.write(vec![command], |given| response = Some(given))).await;
    match response {
        Some(WriteResponse::Outcome(pb::Outcome { outcome: Some(Outcome::Applied(applied)) })) => {
            Ok(applied.position)
        }
        Some(WriteResponse::Outcome(other)) => {
            Err(format!("partition {} has refused an entry: {other:?}", replica.partition()))
        }
        _ => Err(no_leader(replica.partition().0)),
    }
}

fn no_leader(partition: u32) -> String {
    format!("partition {partition} has no leader that takes writes; see `evenkeel health`")
}
