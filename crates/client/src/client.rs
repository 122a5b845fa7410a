//! [`Client`]: every operation of the public API.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use evenkeel_protocol::Cursor;
use evenkeel_protocol::v1::{
    BatchDelete, BatchOperation, BatchPut, BatchResponse, BatchResult, Consistency, DeleteRequest,
    DeleteResponse, ListResponse, Precondition, PutRequest, PutResponse, Record, RecordBackupRequest,
    TopologyResponse, batch_operation,
};

use crate::call::Core;
use crate::change_cursor::ChangeCursor;
use crate::connection::Link;
use crate::error::ClientError;
use crate::expect::{Condition, Expect};
use crate::options::Options;
use crate::rpc::cluster;
use crate::scope::Scope;
use crate::watch::{Watch, WatchQuery};
use crate::watch_topology::TopologyWatch;

/// An attempt with a large record gets so many attempt timeouts. By default that is enough for 1 MiB at 1 Mbit/s.
const LARGE_RECORD_TIMEOUTS: u32 = 6;

/// Asks for one page of records.
#[derive(Clone, Debug, Default)]
pub struct ListQuery {
    /// Only keys that begin with this; empty for all.
    pub prefix: Bytes,
    /// 0 for every partition.
    pub partition_id: u32,
    /// At most this many; 0 for the gateway's default.
    pub page_size: u32,
    /// Token from the previous page; empty for the first.
    pub page_token: Bytes,
    /// Linearizable by default.
    pub consistency: Consistency,
}

/// A handle to a cluster; clones share connections and request ids.
///
/// Grants and locks dereference to a client whose writes are refused once they have passed on. So are those of its
/// clones, sessions, pipelines and key locks.
#[derive(Clone, Debug)]
pub struct Client {
    pub(crate) core: Arc<Core>,
    pub(crate) is_scanning: bool,
    pub(crate) scope: Scope,
}

impl Client {
    /// Connects to whichever of these gateways (`host:port`) answers first. The others are used too, and take
    /// over if it fails.
    ///
    /// # Errors
    /// `BadAddress`, or `Unreachable` when none accepts a connection.
    pub async fn connect<A: Into<String>>(
        gateways: impl IntoIterator<Item = A>,
    ) -> Result<Self, ClientError> {
        Self::connect_with(Options::new(gateways)).await
    }

    /// Connects with options other than the defaults.
    ///
    /// # Errors
    /// As [`Client::connect`].
    pub async fn connect_with(options: Options) -> Result<Self, ClientError> {
        let client = Self::new(options)?;
        client.core.gateways.probe().await?;
        Ok(client)
    }

    /// Creates a client that connects when first used, for clusters that are still starting. Must be called
    /// inside a tokio runtime.
    ///
    /// # Errors
    /// `BadAddress`.
    pub fn new(options: Options) -> Result<Self, ClientError> {
        let core = Arc::new(Core::new(options)?);
        Ok(Self { core, is_scanning: false, scope: Scope::default() })
    }

    /// How many retries this client has made, over all its calls. A call that succeeded on a retry did not
    /// fail.
    #[must_use]
    pub fn retries(&self) -> u64 {
        self.core.retries.load(Relaxed)
    }

    /// Waits until the sessions and locks that were dropped, also by cancelled calls, have been released. Call it before
    /// the process exits, or they last until their timeouts. Waits no longer than a call.
    pub async fn settle(&self) {
        let _ = tokio::time::timeout_at(self.core.deadline(), self.core.cleanups.closed()).await;
    }

    /// Writes a record.
    ///
    /// # Errors
    /// `Refused` with `FAILED_PRECONDITION` when the condition does not hold, `INVALID_ARGUMENT` for a bad
    /// key or an oversized value, `RESOURCE_EXHAUSTED` when the cluster had no capacity until the deadline,
    /// for example because its disks are full; `DeadlineExceeded` when nobody responded or the outcome is
    /// unknown.
    pub async fn put(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        condition: Option<Condition>,
    ) -> Result<PutResponse, ClientError> {
        self.send_put(key.into(), value.into(), condition.map(Into::into)).await
    }

    /// Writes a record if it is as expected, for example if it still has the revision that a read returned.
    ///
    /// # Errors
    /// As [`Client::put`].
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
        if !self.scope.is_empty() {
            let put = batch_operation::Operation::Put(BatchPut { key, value, precondition });
            let (BatchResponse { partition_id, position, revision, .. }, result) =
                self.scoped("put", put).await?;
            return Ok(PutResponse { partition_id, position, version: result.version, revision });
        }
        self.core
            .write("put", key.clone(), |id| PutRequest { key, value, precondition, request_id: Some(id) })
            .await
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
        self.send_delete(key.into(), condition.map(Into::into)).await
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
        self.send_delete(key.into(), Some(expect.into().into())).await
    }

    async fn send_delete(
        &self,
        key: Bytes,
        precondition: Option<Precondition>,
    ) -> Result<DeleteResponse, ClientError> {
        if !self.scope.is_empty() {
            let delete = batch_operation::Operation::Delete(BatchDelete { key, precondition });
            let (BatchResponse { partition_id, position, .. }, result) =
                self.scoped("delete", delete).await?;
            return Ok(DeleteResponse { partition_id, position, existed: result.existed });
        }
        self.core
            .write("delete", key.clone(), |id| DeleteRequest { key, precondition, request_id: Some(id) })
            .await
    }

    async fn scoped(
        &self,
        call: &'static str,
        operation: batch_operation::Operation,
    ) -> Result<(BatchResponse, BatchResult), ClientError> {
        let operations = vec![BatchOperation { operation: Some(operation) }.into()];
        let written: BatchResponse = Box::pin(self.scope.write(&self.core, call, operations)).await?.into();
        let result = written.results.first().copied().unwrap_or_default();
        Ok((written, result))
    }

    /// Applies several writes to one partition, all or none.
    ///
    /// # Errors
    /// As [`Client::put`]; `INVALID_ARGUMENT` when the keys belong to several partitions.
    pub async fn batch(&self, operations: Vec<BatchOperation>) -> Result<BatchResponse, ClientError> {
        let operations = operations.into_iter().map(Into::into).collect();
        self.scope.write(&self.core, "batch", operations).await.map(Into::into)
    }

    /// Reads a record; `None` when there is none.
    ///
    /// # Errors
    /// `Refused` for a bad key, `DeadlineExceeded` if its partition is without a leader for too long.
    pub async fn get(
        &self,
        key: impl Into<Bytes>,
        consistency: Consistency,
    ) -> Result<Option<Record>, ClientError> {
        Ok(self.get_with_ttl(key, consistency).await?.map(Into::into))
    }

    /// Reads one page of records, in key order. [`Cursor::of_list`] says where to watch from afterwards.
    ///
    /// # Errors
    /// `Refused` for an unknown partition or a bad page token; with `OUT_OF_RANGE` for a token of another
    /// cluster.
    pub async fn list(&self, query: ListQuery) -> Result<ListResponse, ClientError> {
        self.list_with_ttls(query).await.map(Into::into)
    }

    /// A client for reading all pages of a list. Its first page is small, and later ones grow with what the link
    /// carries. Other clients get small pages only after an attempt has timed out.
    #[must_use]
    pub fn scanning(&self) -> Self {
        Self { is_scanning: true, ..self.clone() }
    }

    /// A client for a call whose record may take many seconds on a slow link. A single call waits six times as long
    /// before it tries another gateway. The call's deadline still holds.
    #[must_use]
    #[doc(hidden)]
    pub fn for_large_record(&self) -> Self {
        let expected_silence = self.core.options.attempt_timeout.saturating_mul(LARGE_RECORD_TIMEOUTS);
        Self { core: Arc::new(Core { expected_silence, ..Core::clone(&self.core) }), ..self.clone() }
    }

    /// Watches changes, from now on or from the given positions. Everything written after this has returned
    /// is delivered. A partition that had no leader for as long as a call may take joins once it has one.
    ///
    /// # Errors
    /// `Refused` with `OUT_OF_RANGE` if a position is no longer retained, with `RESOURCE_EXHAUSTED` when too
    /// many watches are open; `DeadlineExceeded` if no partition has a leader for too long.
    pub async fn watch(&self, query: WatchQuery) -> Result<Watch, ClientError> {
        let whole = Cursor { cluster: None, positions: query.after.clone() };
        self.watch_from(whole, query).await
    }

    /// Watches the changes after a cursor, which a list or an earlier watch gave. Its positions replace
    /// `query.after`.
    ///
    /// # Errors
    /// As [`Client::watch`]; `Refused` with `OUT_OF_RANGE` if the cursor is from another cluster.
    pub async fn watch_from(&self, cursor: Cursor, query: WatchQuery) -> Result<Watch, ClientError> {
        self.resume_watch(cursor.into(), query).await
    }

    /// As [`Client::watch_from`], for a cursor that may lie inside a batch.
    ///
    /// # Errors
    /// As [`Client::watch_from`].
    pub async fn resume_watch(&self, cursor: ChangeCursor, query: WatchQuery) -> Result<Watch, ClientError> {
        self.open_watch(query, Bytes::new(), cursor).await
    }

    /// An empty `key` watches what the query says.
    pub(crate) async fn open_watch(
        &self,
        query: WatchQuery,
        key: Bytes,
        cursor: ChangeCursor,
    ) -> Result<Watch, ClientError> {
        Box::pin(Watch::open(Arc::clone(&self.core), query, key, cursor)).await
    }

    /// The cluster as a gateway sees it.
    ///
    /// # Errors
    /// `DeadlineExceeded` when no gateway responds.
    pub async fn topology(&self) -> Result<TopologyResponse, ClientError> {
        self.core.topology(self.core.deadline()).await
    }

    /// The cluster as seen by a gateway that has found it. A gateway that has just started, or reaches no
    /// broker, knows of no partitions; the next one is asked then.
    ///
    /// # Errors
    /// `DeadlineExceeded` if no gateway has found it in time.
    pub async fn found_topology(&self) -> Result<TopologyResponse, ClientError> {
        self.core.found_topology().await
    }

    /// Watches the cluster as a gateway sees it: first a snapshot, then each change of a leader or a broker
    /// as it happens. If this watch missed events, for example because a gateway went away, another snapshot
    /// makes up for them.
    ///
    /// # Errors
    /// `Refused` with `RESOURCE_EXHAUSTED` when too many watches are open, `DeadlineExceeded` when no gateway
    /// responds.
    pub async fn watch_topology(&self) -> Result<TopologyWatch, ClientError> {
        TopologyWatch::open(Arc::clone(&self.core)).await
    }

    /// Tells the cluster that a backup of it is safely stored. Gateways export the time of the latest one.
    ///
    /// # Errors
    /// `Refused` with `INVALID_ARGUMENT` by any other cluster;
    /// `DeadlineExceeded` if the system group is without a leader for too long.
    pub async fn record_backup(&self, backup: RecordBackupRequest) -> Result<(), ClientError> {
        let send = |link: Link, request| async move { cluster(link.channel).record_backup(request).await };
        self.core.call("record backup", backup, send).await.map(drop)
    }
}
