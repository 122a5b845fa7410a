//! Keeps many writes in flight at once on one stream to a gateway. Whatever is waiting when the connection is
//! ready goes into one message.
//!
//! A write holds a lane, an id of its own with a running sequence, until it is answered. Its request id and
//! its tag on the stream come from the lane. If the stream breaks, or its gateway falls silent, every write
//! without a response is sent to the next gateway, in the order of submission and with the same request id,
//! so each applies once.
//!
//! Writes in flight at the same time are applied in any order. A caller that needs a particular order has to
//! wait for the response to the first.
//!
//! This file has the handle. `state` tracks the writes, `shared` completes them, and `driver` runs the
//! stream, and `unary` stands in for it behind a proxy's limit.

mod driver;
mod shared;
mod state;
mod unary;

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::v1::{
    BatchDelete, BatchOperation, BatchPut, BatchResponse, BatchResult, DeleteResponse, Precondition,
    PutResponse, batch_operation,
};
use tokio::sync::oneshot;
use tokio::time::Instant;
use tonic::Status;

use self::driver::Driver;
use self::shared::{CALL, Shared, timed_out};
use self::state::WriteResult;
use crate::call::Core;
use crate::error::ClientError;
use crate::expect::{Condition, Expect};
use crate::lanes::LANES_MAX;
use crate::rpc::bytes_of;
use crate::scope::Scope;

/// A larger write is sent as a call of its own. Every gateway accepts messages of 12 MiB; one that is too
/// large for a gateway would break the stream, for all other writes too.
const STREAMED_BYTES_MAX: usize = 8 << 20;

const RUNTIME_ENDED: &str = "the runtime that sends the writes has ended";

/// A handle to write through. Clones share the stream and its limit on writes in flight.
#[derive(Clone, Debug)]
pub struct Pipeline {
    core: Arc<Core>,
    scope: Scope,
    open: Arc<Open>,
}

/// Ends the stream when the last handle is dropped. Writes in flight then are still answered.
#[derive(Debug)]
struct Open(Arc<Shared>);

impl Drop for Open {
    fn drop(&mut self) {
        self.0.state.lock().closed = true;
        self.0.driver.notify_one();
    }
}

/// A write in flight. Dropping this does not take the write back.
#[derive(Debug)]
pub struct Submitted {
    response: oneshot::Receiver<WriteResult>,
    timeout: Duration,
}

impl Future for Submitted {
    type Output = WriteResult;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<WriteResult> {
        let timeout = self.timeout;
        Pin::new(&mut self.response).poll(cx).map(|response| {
            // By now nobody knows how often it was sent.
            let ended = || timed_out(timeout, 1, true, RUNTIME_ENDED.into());
            response.unwrap_or_else(|_| Err(ended()))
        })
    }
}

impl Pipeline {
    /// Opens no stream before the first write.
    pub(crate) fn open(core: Arc<Core>, scope: Scope, in_flight_max: usize) -> Self {
        let shared = Arc::new(Shared::new(in_flight_max.clamp(1, LANES_MAX), core.options.call_timeout));
        let driver = Driver { core: Arc::clone(&core), shared: Arc::clone(&shared) };
        tokio::spawn(driver.run());
        Self { core, scope, open: Arc::new(Open(shared)) }
    }

    /// Writes a record.
    ///
    /// # Errors
    /// As [`Client::put`](crate::Client::put).
    pub async fn put(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        condition: Option<Condition>,
    ) -> Result<PutResponse, ClientError> {
        self.send_put(key.into(), value.into(), condition.map(Into::into)).await
    }

    /// Writes a record if it is as expected.
    ///
    /// # Errors
    /// As [`Client::put_if`](crate::Client::put_if).
    pub async fn put_if(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        expect: impl Into<Expect>,
    ) -> Result<PutResponse, ClientError> {
        self.send_put(key.into(), value.into(), Some(expect.into().into())).await
    }

    async fn send_put(
        &self,
        key: Bytes,
        value: Bytes,
        precondition: Option<Precondition>,
    ) -> Result<PutResponse, ClientError> {
        let put = BatchPut { key, value, precondition };
        let (written, result) = self.one(batch_operation::Operation::Put(put)).await?;
        let BatchResponse { partition_id, position, revision, .. } = written;
        Ok(PutResponse { partition_id, position, version: result.version, revision })
    }

    /// Deletes a record. Deleting one that does not exist succeeds, and the response says so.
    ///
    /// # Errors
    /// As [`Client::put`](crate::Client::put).
    pub async fn delete(
        &self,
        key: impl Into<Bytes>,
        condition: Option<Condition>,
    ) -> Result<DeleteResponse, ClientError> {
        self.send_delete(key.into(), condition.map(Into::into)).await
    }

    /// Deletes a record if it is as expected.
    ///
    /// # Errors
    /// As [`Client::put_if`](crate::Client::put_if).
    pub async fn delete_if(
        &self,
        key: impl Into<Bytes>,
        expect: impl Into<Expect>,
    ) -> Result<DeleteResponse, ClientError> {
        self.send_delete(key.into(), Some(expect.into().into())).await
    }

    async fn send_delete(
        &self,
        key: Bytes,
        precondition: Option<Precondition>,
    ) -> Result<DeleteResponse, ClientError> {
        let delete = BatchDelete { key, precondition };
        let (written, result) = self.one(batch_operation::Operation::Delete(delete)).await?;
        let BatchResponse { partition_id, position, .. } = written;
        Ok(DeleteResponse { partition_id, position, existed: result.existed })
    }

    async fn one(
        &self,
        operation: batch_operation::Operation,
    ) -> Result<(BatchResponse, BatchResult), ClientError> {
        let written = self.submit(vec![BatchOperation { operation: Some(operation) }]).await.await?;
        match written.results.first() {
            Some(result) => Ok((written.clone(), *result)),
            None => Err(ClientError::refused(CALL, &Status::internal("a written write without a result"))),
        }
    }

    /// Applies several writes to one partition, all or none.
    ///
    /// # Errors
    /// As [`Client::batch`](crate::Client::batch).
    pub async fn batch(&self, operations: Vec<BatchOperation>) -> WriteResult {
        self.submit(operations).await.await
    }

    /// Waits until the write fits within the limit, then sends it. The returned future yields its response.
    pub async fn submit(&self, operations: Vec<BatchOperation>) -> Submitted {
        let shared = &self.open.0;
        if let Ok(permit) = shared.permits.acquire().await {
            // Returned when the write completes.
            permit.forget();
        }
        let (reply, response) = oneshot::channel();
        let submitted = Submitted { response, timeout: shared.call_timeout };
        let bytes = operations.iter().map(bytes_of).sum();
        // A stream carries no fence.
        if bytes > STREAMED_BYTES_MAX || !self.scope.is_empty() {
            let (core, scope, shared) = (Arc::clone(&self.core), self.scope.clone(), Arc::clone(shared));
            tokio::spawn(async move {
                let response = scope.batch(&core, "batch", operations).await;
                shared.permits.add_permits(1);
                // The caller may have stopped waiting for it.
                let _ = reply.send(response);
            });
            return submitted;
        }
        let deadline = Instant::now() + shared.call_timeout;
        let first = {
            let mut state = shared.state.lock();
            // Checked with the lock held: the driver closes it before it abandons the writes in flight.
            if shared.permits.is_closed() {
                let never_sent = timed_out(shared.call_timeout, 0, false, RUNTIME_ENDED.into());
                // Its receiver is in `submitted`.
                let _ = reply.send(Err(never_sent));
                return submitted;
            }
            state.submit(operations, bytes, reply, deadline)
        };
        shared.sender.wake();
        if first {
            shared.driver.notify_one();
        }
        submitted
    }
}
