//! The gRPC service `Membership`: the cached map, and the steps that move a replica.

use std::sync::Arc;

use evenkeel_protocol::internal::v1::{self as pb, change_members_response, membership_server};
use tonic::{Request, Response, Status};

use super::admission::unknown_partition;
use crate::membership::gossip::Gossip;
use crate::membership::steps::change_members;
use crate::status::StatusHub;
use crate::transfer::step_down::Transfers;

pub struct MembershipService {
    pub gossip: Arc<Gossip>,
    pub status: StatusHub,
    pub transfers: Transfers,
}

#[tonic::async_trait]
impl membership_server::Membership for MembershipService {
    async fn get_map(&self, request: Request<pb::GetMapRequest>) -> Result<Response<pb::EncodedMap>, Status> {
        let (request, map) = (request.into_inner(), self.gossip.maps.current());
        let is_wanted = map.head.version > request.known_version || map.head.version == 0 && request.or_seed;
        Ok(Response::new(if is_wanted { map.encode() } else { pb::EncodedMap::default() }))
    }

    async fn put_map(
        &self,
        request: Request<pb::EncodedMap>,
    ) -> Result<Response<pb::PutMapResponse>, Status> {
        self.gossip.receive(request.get_ref()).await?;
        Ok(Response::new(pb::PutMapResponse { version: self.gossip.maps.version() }))
    }

    async fn change_members(
        &self,
        request: Request<pb::ChangeMembersRequest>,
    ) -> Result<Response<pb::ChangeMembersResponse>, Status> {
        let request = request.into_inner();
        let Some(replica) = self.gossip.registry.get(request.partition_id) else {
            let result = change_members_response::Result::NotLeader.into();
            let detail = unknown_partition(request.partition_id).detail;
            return Ok(Response::new(pb::ChangeMembersResponse { result, detail }));
        };
        // Not the cached version: the replicas and peers may not follow that one yet.
        let map_version = self.status.map().head.version;
        Ok(Response::new(change_members(&replica, &self.transfers, map_version, request).await))
    }
}
