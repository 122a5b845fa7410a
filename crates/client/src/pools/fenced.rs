//! [`FencedClient`]: reads and writes on behalf of one grant.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::v1::batch_operation::Operation;
use evenkeel_protocol::v1::{
    BatchDelete, BatchOperation, BatchPut, BatchResponse, Consistency, DeleteResponse, Fence, FencedWrite,
    GetRequest, Grant, ListResponse, Precondition, PutResponse, RaiseFenceRequest, Record,
};
use evenkeel_protocol::{partition_of, v2};
use parking_lot::Mutex;

use super::shared::Shared;
use crate::client::{Client, ListQuery};
use crate::error::ClientError;
use crate::expect::{Condition, Expect};
use crate::gateways::Link;
use crate::rpc::{pools, records};
use crate::session::Session;

/// A client whose writes carry a fence. A partition refuses them once a later owner of the shard has written
/// or read there; see [`ClientError::is_fenced`].
///
/// Before its first read in a partition it raises the fence there, so no earlier owner can change what it has
/// read. Clones share what they have raised.
#[derive(Clone, Debug)]
pub struct FencedClient {
    client: Client,
    fence: Fence,
    raised: Arc<Mutex<Raised>>,
    /// `None` for a grant that another process holds.
    member: Option<Arc<Shared>>,
}

#[derive(Debug, Default)]
struct Raised {
    partitions: BTreeSet<u32>,
    /// 0 until the fence has been raised somewhere.
    partitions_count: u32,
}

impl Raised {
    fn has_key(&self, key: &[u8]) -> bool {
        self.partitions_count > 0 && self.partitions.contains(&partition_of(key, self.partitions_count).0)
    }

    /// Partition 0 stands for all, as in a list.
    fn has_partition(&self, partition: u32) -> bool {
        match partition {
            0 => self.partitions_count > 0 && self.partitions.len() == self.partitions_count as usize,
            partition => self.partitions.contains(&partition),
        }
    }
}

impl Client {
    /// A client for a grant that this process has been handed, for example in its environment.
    #[must_use]
    pub fn fenced(&self, fence: Fence) -> FencedClient {
        FencedClient { client: self.clone(), fence, raised: Arc::default(), member: None }
    }
}

impl FencedClient {
    pub(super) fn held_by(self, member: &Arc<Shared>) -> Self {
        Self { member: Some(Arc::clone(member)), ..self }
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
        self.send_put(key.into(), value.into(), condition.map(Into::into)).await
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
        self.send_put(key.into(), value.into(), Some(expect.into().into())).await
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
        self.send_delete(key.into(), condition.map(Into::into)).await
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
        self.send_delete(key.into(), Some(expect.into().into())).await
    }

    /// As [`Client::batch`].
    ///
    /// # Errors
    /// As [`Client::batch`]; `Refused` with the reason `FENCED` if the shard has passed on.
    pub async fn batch(&self, operations: Vec<BatchOperation>) -> Result<BatchResponse, ClientError> {
        self.send_write("batch", operations).await
    }

    /// As [`Client::write`].
    ///
    /// # Errors
    /// As [`Client::write`] and [`FencedClient::batch`].
    pub async fn write(
        &self,
        operations: impl IntoIterator<Item = impl Into<v2::BatchOperation>>,
    ) -> Result<v2::WriteResponse, ClientError> {
        self.client
            .write_fenced(operations.into_iter().map(Into::into).collect(), Some(self.fence.clone()))
            .await
    }

    /// As [`Client::session`]. Its puts carry the fence.
    #[must_use]
    pub fn session(&self, ttl: Duration) -> Session {
        self.client.fenced_session(ttl, Some(self.fence.clone()))
    }

    /// Reads a record linearizably.
    ///
    /// # Errors
    /// As [`Client::get`] and [`FencedClient::raise`].
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Record>, ClientError> {
        let key = key.into();
        let is_raised = self.raised.lock().has_key(&key);
        if !is_raised {
            self.send_raise(Vec::new(), vec![key.clone()]).await?;
        }
        let was_raised_everywhere = self.raised.lock().has_partition(0);
        let request = GetRequest { key, consistency: Consistency::Linearizable.into() };
        let get = || {
            self.client.core.call("get", request.clone(), |link, request| async move {
                records(link.channel).get(request).await
            })
        };
        let found = get().await?;
        let count = self.raised.lock().partitions_count;
        if was_raised_everywhere || count == 0 || found.partition_id == partition_of(&request.key, count).0 {
            return Ok(found.record);
        }
        // The key is co-located.
        self.raise(&[]).await?;
        Ok(get().await?.record)
    }

    /// As [`Client::list`].
    ///
    /// # Errors
    /// As [`Client::list`] and [`FencedClient::raise`].
    pub async fn list(&self, query: ListQuery) -> Result<ListResponse, ClientError> {
        let is_raised = self.raised.lock().has_partition(query.partition_id);
        if !is_raised {
            let partition = Some(query.partition_id).filter(|partition| *partition > 0);
            self.raise(partition.as_slice()).await?;
        }
        self.client.list(query).await
    }

    /// Makes these partitions, or all if none is named, refuse the writes of earlier owners.
    ///
    /// # Errors
    /// `Refused` with the reason `FENCED` if the shard has passed on; `DeadlineExceeded` if a partition is
    /// without a leader for too long.
    pub async fn raise(&self, partitions: &[u32]) -> Result<(), ClientError> {
        self.send_raise(partitions.to_vec(), Vec::new()).await
    }

    async fn send_raise(&self, partition_ids: Vec<u32>, keys: Vec<Bytes>) -> Result<(), ClientError> {
        let request = RaiseFenceRequest { fence: Some(self.fence.clone()), partition_ids, keys };
        let send = |link: Link, request| async move { pools(link.channel).raise_fence(request).await };
        let response = self.client.core.call("raise_fence", request, send).await?;
        let mut raised = self.raised.lock();
        raised.partitions.extend(response.partition_ids);
        raised.partitions_count = response.partitions_count;
        Ok(())
    }

    async fn send_put(
        &self,
        key: Bytes,
        value: Bytes,
        precondition: Option<Precondition>,
    ) -> Result<PutResponse, ClientError> {
        let operation = Some(Operation::Put(BatchPut { key, value, precondition }));
        let BatchResponse { partition_id, position, results, revision } =
            self.send_write("put", vec![BatchOperation { operation }]).await?;
        let version = results.first().map_or(0, |result| result.version);
        Ok(PutResponse { partition_id, position, version, revision })
    }

    async fn send_delete(
        &self,
        key: Bytes,
        precondition: Option<Precondition>,
    ) -> Result<DeleteResponse, ClientError> {
        let operation = Some(Operation::Delete(BatchDelete { key, precondition }));
        let BatchResponse { partition_id, position, results, .. } =
            self.send_write("delete", vec![BatchOperation { operation }]).await?;
        let existed = results.first().is_some_and(|result| result.existed);
        Ok(DeleteResponse { partition_id, position, existed })
    }

    async fn send_write(
        &self,
        call: &'static str,
        operations: Vec<BatchOperation>,
    ) -> Result<BatchResponse, ClientError> {
        let fence = Some(self.fence.clone());
        let message = |request_id| FencedWrite { fence, operations, request_id: Some(request_id) };
        let send = |link: Link, request| async move { pools(link.channel).write(request).await };
        self.client.core.write(call, message, send).await
    }
}
