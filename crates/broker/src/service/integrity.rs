//! The gRPC service `Integrity`.

use std::sync::Arc;

use evenkeel_protocol::internal::v1::{self as pb, integrity_server};
use futures::stream::BoxStream;
use tonic::{Request, Response, Status};

use crate::integrity::checksums::Checksums;
use crate::integrity::hashing::hash_records;
use crate::integrity::quarantine::Quarantine;
use crate::replica::Replica;
use crate::service::raft_service::not_hosted;

pub struct IntegrityService {
    checksums: Checksums,
    quarantine: Quarantine,
}

impl IntegrityService {
    /// To be called before the replicas are sent anything.
    pub fn new(quarantine: Quarantine) -> Self {
        Self { checksums: Checksums::new(quarantine.registry.clone()), quarantine }
    }

    fn replica(&self, group: u32) -> Result<Arc<Replica>, Status> {
        self.quarantine.registry.get(group).ok_or_else(|| Status::not_found(not_hosted(group)))
    }
}

#[tonic::async_trait]
impl integrity_server::Integrity for IntegrityService {
    type HashRecordsStream = BoxStream<'static, Result<pb::HashRecordsResponse, Status>>;

    async fn checksums(
        &self,
        request: Request<pb::ChecksumsRequest>,
    ) -> Result<Response<pb::ChecksumsResponse>, Status> {
        Ok(Response::new(self.checksums.respond(request.into_inner()).await))
    }

    async fn hash_records(
        &self,
        request: Request<pb::HashRecordsRequest>,
    ) -> Result<Response<Self::HashRecordsStream>, Status> {
        let pb::HashRecordsRequest { partition_id, marker } = request.into_inner();
        let replica = self.replica(partition_id)?;
        hash_records(&replica, marker).map(Response::new)
    }

    async fn quarantine(
        &self,
        request: Request<pb::QuarantineRequest>,
    ) -> Result<Response<pb::QuarantineResponse>, Status> {
        let pb::QuarantineRequest { partition_id, position } = request.into_inner();
        let (replica, quarantine) = (self.replica(partition_id)?, self.quarantine.clone());
        let reason = format!(
            "`evenkeel verify` found that its records differ from the majority's at position {position}"
        );
        // In a task, so that a cancelled caller does not leave it half done.
        let imposed = tokio::spawn(async move { quarantine.impose(&replica, &reason).await }).await;
        imposed.map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(pb::QuarantineResponse {}))
    }
}
