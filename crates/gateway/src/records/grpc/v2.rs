//! The gRPC service `evenkeel.v2.Records`.

use std::sync::Arc;
use std::time::SystemTime;

use evenkeel_controller::audit::{Audit, Entry};
use evenkeel_controller::pools::Pools;
use evenkeel_protocol::internal::v1::Command;
use evenkeel_protocol::v1::{GetRequest, ListRequest, WatchRequest};
use evenkeel_protocol::v2::records_server::Records;
use evenkeel_protocol::v2::{
    Colocation, CutRequest, CutResponse, DescribeRequest, GetResponse, Keyspace, ListResponse,
    RaiseTokensRequest, RaiseTokensResponse, WriteRequest, WriteResponse,
};
use evenkeel_protocol::{TOKEN_FLOOR_MAX, token_floor};
use evenkeel_server::http::sender;
use tonic::{Request, Response, Status};

use super::superseded;
use crate::records::colocations::Colocations;
use crate::records::service::{RecordsService, WatchStream};
use crate::refusals::Refusal;

/// A cluster whose tokens are ahead of the clock counts up by one. This covers those that followed its backup.
const TOKENS_AFTER_BACKUP_MAX: u64 = 1 << 32;

pub(crate) struct RecordsV2 {
    pub(crate) records: Arc<RecordsService>,
    pub(crate) pools: Pools,
    pub(crate) colocations: Colocations,
    pub(crate) audit: Audit,
}

#[tonic::async_trait]
impl Records for RecordsV2 {
    async fn write(&self, request: Request<WriteRequest>) -> Result<Response<WriteResponse>, Status> {
        superseded::v2_write(&self.records, request).await
    }

    async fn get(&self, request: Request<GetRequest>) -> Result<Response<GetResponse>, Status> {
        self.records.get(&self.records.rights(&request)?, request).await
    }

    async fn list(&self, request: Request<ListRequest>) -> Result<Response<ListResponse>, Status> {
        superseded::v2_list(&self.records, request).await
    }

    type WatchStream = WatchStream;

    async fn watch(&self, request: Request<WatchRequest>) -> Result<Response<WatchStream>, Status> {
        superseded::v2_watch(&self.records, request).await
    }

    async fn colocate(&self, request: Request<Colocation>) -> Result<Response<Keyspace>, Status> {
        let (_permit, (who, _)) = (self.records.admit()?, sender(request.extensions()));
        let colocations = self.colocations.declare(request.get_ref().clone()).await?;
        let entry = Entry {
            who,
            action: "colocate".to_owned(),
            target: Some(request.into_inner().prefix),
            outcome: "done".to_owned(),
            ..Entry::default()
        };
        self.audit.record(entry, std::time::Duration::ZERO).await;
        Ok(Response::new(Keyspace { colocations, last_token: 0 }))
    }

    async fn describe(&self, _: Request<DescribeRequest>) -> Result<Response<Keyspace>, Status> {
        let _permit = self.records.admit()?;
        let mut keyspace = self.colocations.describe().await?;
        keyspace.last_token = keyspace.last_token.max(self.pools.last_token());
        Ok(Response::new(keyspace))
    }

    async fn cut(&self, request: Request<CutRequest>) -> Result<Response<CutResponse>, Status> {
        self.records.find_cut(self.records.deadline(&request)).await
    }

    async fn raise_tokens(
        &self,
        request: Request<RaiseTokensRequest>,
    ) -> Result<Response<RaiseTokensResponse>, Status> {
        let (_permit, last_token) = (self.records.admit()?, request.get_ref().last_token);
        if last_token > TOKEN_FLOOR_MAX {
            return Err(Refusal::invalid(
                "BAD_FENCE",
                "last_token",
                "no cluster has issued such a token; pass one from Describe",
            )
            .into());
        }
        // Tokens derive from the wall clock, so a token from the past needs no raise.
        if last_token >= token_floor(SystemTime::now()) {
            let token_floor = last_token + TOKENS_AFTER_BACKUP_MAX;
            self.colocations.broadcast(Command { token_floor, ..Command::default() }).await?;
            self.pools.raise_tokens(token_floor).await.map_err(Refusal::from)?;
        }
        Ok(Response::new(RaiseTokensResponse {}))
    }
}
