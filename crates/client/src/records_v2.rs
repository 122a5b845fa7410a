//! The calls with the types of `evenkeel.v2`: TTLs, checks, increments and co-location.

use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::v1::{Consistency, GetRequest};
use evenkeel_protocol::v2::{
    BatchOperation, Colocation, DescribeRequest, Keyspace, ListResponse, RaiseTokensRequest, Record,
    WriteResponse,
};
use tonic::Status;

use crate::client::{Client, ListQuery};
use crate::connection::Link;
use crate::error::ClientError;
use crate::operation::Operation;
use crate::records_v3::RangeQuery;
use crate::rpc::records_v2;

impl Client {
    /// Applies [`Operation`]s to keys of one partition, all or none. Each sees those before it.
    ///
    /// # Errors
    /// As [`Client::batch`]; `Refused` with the reason `NOT_A_NUMBER` or `OVERFLOW` for an increment.
    pub async fn write(
        &self,
        operations: impl IntoIterator<Item = impl Into<BatchOperation>>,
    ) -> Result<WriteResponse, ClientError> {
        let operations = operations.into_iter().map(|operation| operation.into().into()).collect();
        self.scope.write(&self.core, "write", operations).await.map(Into::into)
    }

    /// Writes a record that expires.
    ///
    /// # Errors
    /// As [`Client::write`].
    pub async fn put_with_ttl(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        ttl: Duration,
    ) -> Result<WriteResponse, ClientError> {
        self.write([Operation::put(key, value, Some(ttl))]).await
    }

    /// Restarts a record's TTL.
    ///
    /// # Errors
    /// As [`Client::write`]; a failed precondition if there is no record.
    pub async fn touch(&self, key: impl Into<Bytes>) -> Result<(), ClientError> {
        self.write([Operation::touch(key)]).await.map(drop)
    }

    /// Returns the sum; see [`Operation::increment`].
    ///
    /// # Errors
    /// As [`Client::write`].
    pub async fn increment(
        &self,
        key: impl Into<Bytes>,
        by: i64,
        ttl: Option<Duration>,
    ) -> Result<i64, ClientError> {
        let written = self.write([Operation::increment(key, by, ttl)]).await?;
        written
            .results
            .first()
            .and_then(|result| result.value)
            .ok_or_else(|| ClientError::refused("increment", &Status::internal("the response has no sum")))
    }

    /// Lets all handles of this client use what gateways reserve for backups. It is not for applications.
    #[doc(hidden)]
    pub fn identify_as_backup(&self) {
        self.core.is_backup.store(true, std::sync::atomic::Ordering::Relaxed);
    }

    /// The same as a clone, because every gateway shows TTLs. Programs written for release 0.8.0 may call it.
    #[doc(hidden)]
    #[must_use]
    pub fn requiring_ttls(&self) -> Self {
        self.clone()
    }

    /// As [`Client::get`], with the record's TTL.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn get_with_ttl(
        &self,
        key: impl Into<Bytes>,
        consistency: Consistency,
    ) -> Result<Option<Record>, ClientError> {
        let key = key.into();
        let read = || async {
            let request = GetRequest { key: key.clone(), consistency: consistency.into() };
            let found = self.core.read("get", self.core.deadline(), request).await?;
            Ok((found.partition_id, found.record))
        };
        self.scope.get(&self.core, &key, read).await
    }

    /// As [`Client::list`], with the records' TTLs.
    ///
    /// # Errors
    /// As [`Client::list`].
    pub async fn list_with_ttls(&self, query: ListQuery) -> Result<ListResponse, ClientError> {
        self.list_range(RangeQuery { list: query, ..RangeQuery::default() }).await
    }

    /// Declares for good that keys share a partition if they agree in `prefix` and in so many further parts between
    /// slashes. Returns all rules. Needs the role `operate`.
    ///
    /// # Errors
    /// `Refused` with the reason `PREFIX_NOT_EMPTY` or `PREFIX_OVERLAPS`.
    pub async fn colocate(
        &self,
        prefix: impl Into<String>,
        segments: u32,
    ) -> Result<Vec<Colocation>, ClientError> {
        let send = |link: Link, request| async move { records_v2(link.channel).colocate(request).await };
        Ok(self
            .core
            .call("colocate", Colocation { prefix: prefix.into(), segments }, send)
            .await?
            .colocations)
    }

    /// The rules of co-location, and the highest token.
    ///
    /// # Errors
    /// As [`Client::list`].
    pub async fn keyspace(&self) -> Result<Keyspace, ClientError> {
        let send = |link: Link, request| async move { records_v2(link.channel).describe(request).await };
        self.core.call("describe", DescribeRequest {}, send).await
    }

    /// Makes all future tokens exceed those of the cluster whose [`Client::keyspace`] had this one.
    ///
    /// # Errors
    /// As [`Client::write`].
    pub async fn raise_tokens(&self, last_token: u64) -> Result<(), ClientError> {
        let send = |link: Link, request| async move { records_v2(link.channel).raise_tokens(request).await };
        self.core.call("raise_tokens", RaiseTokensRequest { last_token }, send).await.map(drop)
    }
}
