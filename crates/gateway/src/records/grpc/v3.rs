//! The gRPC services `Records`, `Requests` and `Elections` of `evenkeel.v3`.

use evenkeel_protocol::v2::ListResponse;
use evenkeel_protocol::v3::elections_server::Elections;
use evenkeel_protocol::v3::records_server::Records;
use evenkeel_protocol::v3::requests_server::Requests;
use evenkeel_protocol::v3::{
    CampaignRequest, CampaignResponse, Held, ListRequest, ObserveRequest, ObserveResponse, ProclaimRequest,
    ProclaimResponse, ResignResponse, SessionRequest, SessionResponse, StreamedRequests, StreamedResponses,
    WatchRequest, WriteRequest, WriteResponse,
};
use evenkeel_server::http::{LargeMessage, with_permits};
use futures::StreamExt;
use futures::stream::BoxStream;
use prost::Message;
use tonic::{Request, Response, Status, Streaming};

use crate::admission::responses::{connection_of, with_permit};
use crate::records::reads::batch::is_read;
use crate::records::service::{RecordsService, WatchStream, WriteMethod};
use crate::records::sessions::Action;

#[tonic::async_trait]
impl Records for RecordsService {
    async fn write(&self, request: Request<WriteRequest>) -> Result<Response<WriteResponse>, Status> {
        let (is_read, connection) = (is_read(&request.get_ref().operations), connection_of(&request));
        let response = Self::write(self, &self.rights(&request)?, WriteMethod::Batch, request).await?;
        // A write that has been applied can no longer be refused.
        let permit =
            if is_read { self.responses.try_acquire(response.encoded_len(), connection)? } else { None };
        Ok(with_permit(Response::new(response), permit))
    }

    async fn list(&self, request: Request<ListRequest>) -> Result<Response<ListResponse>, Status> {
        Self::list(self, &self.rights(&request)?, request).await
    }

    type WatchStream = WatchStream;

    async fn watch(&self, request: Request<WatchRequest>) -> Result<Response<WatchStream>, Status> {
        Self::watch(self, self.rights(&request)?, request).await
    }

    async fn renew(&self, request: Request<SessionRequest>) -> Result<Response<SessionResponse>, Status> {
        self.for_session(&self.rights(&request)?, Action::Renew, request).await
    }

    async fn release(&self, request: Request<SessionRequest>) -> Result<Response<SessionResponse>, Status> {
        self.for_session(&self.rights(&request)?, Action::Release, request).await
    }
}

#[tonic::async_trait]
impl Requests for RecordsService {
    type StreamStream = BoxStream<'static, Result<StreamedResponses, Status>>;

    async fn stream(
        &self,
        request: Request<Streaming<StreamedRequests>>,
    ) -> Result<Response<Self::StreamStream>, Status> {
        let responses = Response::new(self.open_stream(request).await?);
        Ok(with_permits(responses, LargeMessage::default()).map(StreamExt::boxed))
    }
}

#[tonic::async_trait]
impl Elections for RecordsService {
    async fn campaign(
        &self,
        request: Request<CampaignRequest>,
    ) -> Result<Response<CampaignResponse>, Status> {
        Self::campaign(self, &self.rights(&request)?, request).await
    }

    async fn proclaim(
        &self,
        request: Request<ProclaimRequest>,
    ) -> Result<Response<ProclaimResponse>, Status> {
        Self::proclaim(self, &self.rights(&request)?, request).await
    }

    async fn resign(&self, request: Request<Held>) -> Result<Response<ResignResponse>, Status> {
        Self::resign(self, &self.rights(&request)?, request).await
    }

    type ObserveStream = BoxStream<'static, Result<ObserveResponse, Status>>;

    async fn observe(
        &self,
        request: Request<ObserveRequest>,
    ) -> Result<Response<Self::ObserveStream>, Status> {
        self.observe_leader(self.rights(&request)?, request).await
    }
}
