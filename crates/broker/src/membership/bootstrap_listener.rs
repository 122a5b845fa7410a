//! What a broker serves before it has a cluster map.
//!
//! Its configuration may be older than the cluster, and name none of the present members. But they know its
//! address, and [claim](super::claims) it by sending their map. Every other call is refused.

use std::sync::Arc;
use std::time::Duration;

use evenkeel_cluster::map::ClusterMap;
use evenkeel_protocol::internal::v1::{self as pb, membership_server};
use evenkeel_protocol::{MESSAGE_BYTES_MAX, NodeId, unclaimed, wire_version};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;
use tonic::{Request, Response, Status};

use crate::disk::layout::has_later_count;

/// Members that run have claimed a broker well within this time.
const OVERDUE_AFTER: Duration = Duration::from_secs(5);

/// Cheap handle.
#[derive(Clone)]
pub struct BootstrapListener {
    node: NodeId,
    overdue_at: Instant,
    /// The last map that a member has sent.
    claim: watch::Sender<Option<Arc<ClusterMap>>>,
}

impl BootstrapListener {
    pub fn new(node: NodeId, bootstrap_delay: Duration) -> Self {
        Self {
            node,
            overdue_at: Instant::now() + OVERDUE_AFTER.max(bootstrap_delay),
            claim: watch::Sender::new(None),
        }
    }

    pub fn claim(&self) -> Option<Arc<ClusterMap>> {
        self.claim.borrow().clone()
    }

    /// Waits this long for the claim of a cluster that began as `seed`, or has grown to its count.
    pub async fn claim_within(&self, delay: Duration, seed: &ClusterMap) -> Option<Arc<ClusterMap>> {
        let is_ours = |claim: &Option<Arc<ClusterMap>>| {
            claim
                .as_ref()
                .is_some_and(|map| map.head.layout == seed.head.layout || has_later_count(seed, map))
        };
        timeout(delay, self.claim.subscribe().wait_for(is_ours)).await.ok()?.ok()?.clone()
    }

    pub fn routes(&self) -> Routes {
        let (this, node) = (self.clone(), self.node);
        let service = membership_server::MembershipServer::new(self.clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX);
        // A joiner would take the default, UNIMPLEMENTED, for a gateway's port, and give up.
        let refuse = move || std::future::ready(this.refusal().into_http::<axum::body::Body>());
        Routes::from(axum::Router::new().fallback(refuse))
            .add_service(InterceptedService::new(service, move |request| wire_version::check(request, node)))
    }

    fn refusal(&self) -> Status {
        let node = self.node;
        if Instant::now() < self.overdue_at {
            return unclaimed::refusal(format!("broker {node} is starting"), false);
        }
        let message = format!(
            "broker {node} runs, but no member of a cluster has given it a map; start the brokers that have data, or correct \
             its cluster.join or cluster.uuid. If all disks are lost, the brokers need new settings: see `Start over` \
             in docs/operations/disaster-recovery.md"
        );
        unclaimed::refusal(message, true)
    }
}

#[tonic::async_trait]
impl membership_server::Membership for BootstrapListener {
    async fn put_map(
        &self,
        request: Request<pb::EncodedMap>,
    ) -> Result<Response<pb::PutMapResponse>, Status> {
        // A gateway may outlive its cluster, so its map proves nothing.
        if wire_version::product(&request, wire_version::LAYOUT).is_none() {
            return Err(self.refusal());
        }
        let map = ClusterMap::decode(request.get_ref())
            .map_err(|invalid| Status::invalid_argument(invalid.to_string()))?;
        if let Some(map) =
            map.filter(|map| map.head.cluster_uuid.is_some() && map.brokers.contains_key(&self.node))
        {
            self.claim.send_replace(Some(Arc::new(map)));
        }
        Ok(Response::new(pb::PutMapResponse { version: 0 }))
    }

    async fn get_map(&self, _: Request<pb::GetMapRequest>) -> Result<Response<pb::EncodedMap>, Status> {
        Err(self.refusal())
    }

    async fn change_members(
        &self,
        _: Request<pb::ChangeMembersRequest>,
    ) -> Result<Response<pb::ChangeMembersResponse>, Status> {
        Err(self.refusal())
    }
}
