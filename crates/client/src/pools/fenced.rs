//! [`FencedClient`]: reads and writes on behalf of one grant.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::v1::{BatchOperation, BatchResponse, DeleteResponse, ListResponse, PutResponse};
use evenkeel_protocol::v1::{Consistency, Fence, Grant, Record};
use evenkeel_protocol::v2;

use super::shared::Shared;
use crate::client::{Client, ListQuery};
use crate::error::ClientError;
use crate::expect::{Condition, Expect};
use crate::session::Session;

/// A client whose writes carry a fence. A partition refuses them once a later owner of the shard has written
/// or read there; see [`ClientError::is_fenced`].
///
/// Before its first read in a partition it raises the fence there, so no earlier owner can change what it has
/// read. Clones share what they have raised. It has all calls of a [`Client`].
#[derive(Clone, Debug)]
pub struct FencedClient {
    client: Client,
    fence: Fence,
    /// `None` for a grant that another process holds.
    member: Option<Arc<Shared>>,
}

impl Deref for FencedClient {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}

impl Client {
    /// A client for a grant that this process has been handed, for example in its environment. Its fence replaces any
    /// that this client has.
    #[must_use]
    pub fn fenced(&self, fence: Fence) -> FencedClient {
        let client = Self { scope: self.scope.clone().with_fence(fence.clone()), ..self.clone() };
        FencedClient { client, fence, member: None }
    }
}

impl FencedClient {
    pub(super) fn held_by(self, member: &Arc<Shared>) -> Self {
        Self { member: Some(Arc::clone(member)), ..self }
    }

    /// For a lock. A shard's owner may still write while it unloads.
    pub(super) fn ending_with(mut self, member: Arc<Shared>) -> Self {
        self.client.scope = self.client.scope.with_lease(member);
        self
    }

    /// For how long work on the shard may go on unless the lease is renewed. `None` after [`Client::fenced`].
    #[must_use]
    pub fn lease_left(&self) -> Option<Duration> {
        self.member.as_ref().map(|member| member.lease_left(self.grant()))
    }

    /// Says that this member cannot run the shard, during its load or later. The shard is unloaded and goes to
    /// another member. One that fails everywhere is retried with backoff. Does nothing after [`Client::fenced`].
    pub fn fail(&self, error: impl std::fmt::Display) {
        if let Some(member) = &self.member {
            member.fail(self.grant(), error.to_string());
        }
    }

    /// The pool, the shard and the token.
    #[must_use]
    pub fn fence(&self) -> &Fence {
        &self.fence
    }

    /// The shard and the token.
    #[must_use]
    pub fn grant(&self) -> Grant {
        Grant { shard: self.fence.shard, token: self.fence.token }
    }

    /// The shard, from 0.
    #[must_use]
    pub fn shard(&self) -> u32 {
        self.fence.shard
    }

    /// Greater than the token of every earlier owner. Other systems can fence with it too.
    #[must_use]
    pub fn token(&self) -> u64 {
        self.fence.token
    }

    /// As [`Client::put`].
    ///
    /// # Errors
    /// As [`FencedClient::batch`].
    pub async fn put(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        condition: Option<Condition>,
    ) -> Result<PutResponse, ClientError> {
        self.client.put(key, value, condition).await
    }

    /// As [`Client::put_if`].
    ///
    /// # Errors
    /// As [`FencedClient::batch`].
    pub async fn put_if(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        expect: impl Into<Expect>,
    ) -> Result<PutResponse, ClientError> {
        self.client.put_if(key, value, expect).await
    }

    /// As [`Client::delete`].
    ///
    /// # Errors
    /// As [`FencedClient::batch`].
    pub async fn delete(
        &self,
        key: impl Into<Bytes>,
        condition: Option<Condition>,
    ) -> Result<DeleteResponse, ClientError> {
        self.client.delete(key, condition).await
    }

    /// As [`Client::delete_if`].
    ///
    /// # Errors
    /// As [`FencedClient::batch`].
    pub async fn delete_if(
        &self,
        key: impl Into<Bytes>,
        expect: impl Into<Expect>,
    ) -> Result<DeleteResponse, ClientError> {
        self.client.delete_if(key, expect).await
    }

    /// As [`Client::batch`].
    ///
    /// # Errors
    /// As [`Client::batch`]; `Refused` with the reason `FENCED` if the shard has passed on.
    pub async fn batch(&self, operations: Vec<BatchOperation>) -> Result<BatchResponse, ClientError> {
        self.client.batch(operations).await
    }

    /// As [`Client::write`].
    ///
    /// # Errors
    /// As [`Client::write`] and [`FencedClient::batch`].
    pub async fn write(
        &self,
        operations: impl IntoIterator<Item = impl Into<v2::BatchOperation>>,
    ) -> Result<v2::WriteResponse, ClientError> {
        self.client.write(operations).await
    }

    /// As [`Client::session`]. Its puts carry the fence.
    #[must_use]
    pub fn session(&self, ttl: Duration) -> Session {
        self.client.session(ttl)
    }

    /// Reads a record linearizably.
    ///
    /// # Errors
    /// As [`Client::get`] and [`FencedClient::raise`].
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Record>, ClientError> {
        self.client.get(key, Consistency::Linearizable).await
    }

    /// As [`Client::list`].
    ///
    /// # Errors
    /// As [`Client::list`] and [`FencedClient::raise`].
    pub async fn list(&self, query: ListQuery) -> Result<ListResponse, ClientError> {
        self.client.list(query).await
    }

    /// Makes these partitions, or all if none is named, refuse the writes of earlier owners.
    ///
    /// # Errors
    /// `Refused` with the reason `FENCED` if the shard has passed on; `DeadlineExceeded` if a partition is
    /// without a leader for too long.
    pub async fn raise(&self, partitions: &[u32]) -> Result<(), ClientError> {
        self.client.scope.raise(&self.client.core, partitions.to_vec(), Vec::new()).await
    }
}
