//! The gRPC service `Credentials`: gateways exchange revoked tokens with this broker, and report what they accept.

use std::sync::Arc;

use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::internal::v1::credentials_server;
use evenkeel_transport::TokenHistory;
use tonic::{Request, Response, Status};

use crate::clock;
use crate::status::StatusHub;

pub struct CredentialsService {
    pub history: Arc<TokenHistory>,
    pub status: StatusHub,
}

#[tonic::async_trait]
impl credentials_server::Credentials for CredentialsService {
    async fn compare(
        &self,
        request: Request<pb::CompareCredentialsRequest>,
    ) -> Result<Response<pb::CompareCredentialsResponse>, Status> {
        let pb::CompareCredentialsRequest { summary, revoked } = request.into_inner();
        let summary = summary.unwrap_or_default();
        self.history.merge(&revoked);
        let revoked_digest = self.history.digest();
        let revoked =
            if summary.revoked_digest == revoked_digest { Vec::new() } else { self.history.revoked() };
        self.status.gateways().record(summary, clock::now());
        Ok(Response::new(pb::CompareCredentialsResponse { revoked_digest, revoked }))
    }
}
