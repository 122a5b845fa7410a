//! Keeps many writes in flight at once, and lets further ones wait without a deadline.
//!
//! Each write is an ordinary call in a task of its own, and goes on the [shared stream](crate::shared_stream).
//! Writes in flight at the same time are applied in any order. A caller that needs a particular order has to
//! wait for the response to the first.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::v1::{BatchOperation, BatchResponse, DeleteResponse, PutResponse};
use futures::FutureExt;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

use crate::call::Core;
use crate::client::Client;
use crate::error::ClientError;
use crate::expect::{Condition, Expect};

const IN_FLIGHT_MAX: usize = 4_096;

/// A handle to write through. Clones share its limit on writes in flight.
#[derive(Clone, Debug)]
pub struct Pipeline {
    client: Client,
    /// One for each write that may be in flight.
    permits: Arc<Semaphore>,
    runtime: Handle,
}

/// A write in flight. Dropping this does not take the write back.
#[derive(Debug)]
pub struct Submitted<T = BatchResponse> {
    task: JoinHandle<Result<T, ClientError>>,
    timeout: Duration,
}

impl<T> Future for Submitted<T> {
    type Output = Result<T, ClientError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let ended = self.task.poll_unpin(cx);
        ended.map(|ended| ended.unwrap_or_else(|_| Err(ClientError::runtime_stopped("write", self.timeout))))
    }
}

impl Client {
    /// Returns a handle for bulk loads, with at most `in_flight_max` writes (up to 4,096) in flight. Further ones wait,
    /// and their deadlines begin when they are sent. Must be called inside a tokio runtime.
    #[must_use]
    pub fn pipeline(&self, in_flight_max: usize) -> Pipeline {
        let in_flight_max = in_flight_max.clamp(1, IN_FLIGHT_MAX);
        // It leaves the client's limit to the client's own writes.
        let mut core = Core { write_permits: None, ..Core::clone(&self.core) };
        // A bulk load is always worth a stream, and is too large for one trace.
        core.options.share_streams = true;
        core.options.traceparent = None;
        Pipeline {
            client: Self { core: Arc::new(core), ..self.clone() },
            permits: Arc::new(Semaphore::new(in_flight_max)),
            runtime: Handle::current(),
        }
    }
}

impl Pipeline {
    /// Writes a record.
    ///
    /// # Errors
    /// As [`Client::put`].
    pub async fn put(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        condition: Option<Condition>,
    ) -> Result<PutResponse, ClientError> {
        let client = self.client.clone();
        let key = key.into();
        let value = value.into();
        self.begin(move || async move { client.put(key, value, condition).await }).await.await
    }

    /// Writes a record if it is as expected.
    ///
    /// # Errors
    /// As [`Client::put_if`].
    pub async fn put_if(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        expect: impl Into<Expect>,
    ) -> Result<PutResponse, ClientError> {
        let client = self.client.clone();
        let key = key.into();
        let value = value.into();
        let expect = expect.into();
        self.begin(move || async move { client.put_if(key, value, expect).await }).await.await
    }

    /// Deletes a record. Deleting one that does not exist succeeds, and the response says so.
    ///
    /// # Errors
    /// As [`Client::put`].
    pub async fn delete(
        &self,
        key: impl Into<Bytes>,
        condition: Option<Condition>,
    ) -> Result<DeleteResponse, ClientError> {
        let client = self.client.clone();
        let key = key.into();
        self.begin(move || async move { client.delete(key, condition).await }).await.await
    }

    /// Deletes a record if it is as expected.
    ///
    /// # Errors
    /// As [`Client::put_if`].
    pub async fn delete_if(
        &self,
        key: impl Into<Bytes>,
        expect: impl Into<Expect>,
    ) -> Result<DeleteResponse, ClientError> {
        let client = self.client.clone();
        let key = key.into();
        let expect = expect.into();
        self.begin(move || async move { client.delete_if(key, expect).await }).await.await
    }

    /// Applies several writes to one partition, all or none.
    ///
    /// # Errors
    /// As [`Client::batch`].
    pub async fn batch(&self, operations: Vec<BatchOperation>) -> Result<BatchResponse, ClientError> {
        self.submit(operations).await.await
    }

    /// Waits until the write fits within the limit, then sends it. The returned future yields its response.
    pub async fn submit(&self, operations: Vec<BatchOperation>) -> Submitted {
        let client = self.client.clone();
        self.begin(move || async move { client.batch(operations).await }).await
    }

    /// A call's future is large, so `write` makes it only once it may run.
    async fn begin<T: Send + 'static, F>(&self, write: impl FnOnce() -> F + Send + 'static) -> Submitted<T>
    where
        F: Future<Output = Result<T, ClientError>> + Send,
    {
        // The semaphore is never closed.
        let permit = Arc::clone(&self.permits).acquire_owned().await;
        let task = self.runtime.spawn(async move {
            let _permit = permit;
            write().await
        });
        Submitted { task, timeout: self.client.core.options.call_timeout }
    }
}
