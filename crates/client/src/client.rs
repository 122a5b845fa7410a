//! The client itself: everything that a program can ask of a cluster.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::v1::cluster_client::ClusterClient;
use evenkeel_protocol::v1::records_client::RecordsClient;
use evenkeel_protocol::v1::{
    BatchOperation, BatchRequest, BatchResponse, Consistency, DeleteRequest, DeleteResponse, GetRequest,
    ListRequest, ListResponse, Precondition, PutRequest, PutResponse, Record, TopologyRequest,
    TopologyResponse,
};
use evenkeel_transport::ClientTls;
use tokio::time::Instant;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::Channel;

use crate::Cursor;
use crate::credentials::Token;
use crate::error::ClientError;
use crate::expect::Expect;
use crate::gateways::{Gateways, Link};
use crate::lanes::{LANES_MAX, Lanes};
use crate::pipeline::Pipeline;
use crate::watch::{Watch, WatchQuery};
use crate::watch_topology::TopologyWatch;

/// Largest answer that is accepted. A page of 1,000 small records fits many times over; gateways cut a page
/// of large ones short.
pub(crate) const ANSWER_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Roughly the size at which gateways cut a page.
const PAGE_BYTES_MAX: usize = 2 << 20;

/// Up to this many writes under way are sent as calls: clients that write only now and then should not keep
/// streams open at gateways.
const CALLS_MAX: usize = 8;

/// How a client behaves. Only the gateways have no default.
#[derive(Clone, Debug)]
pub struct Options {
    /// `host:port` of each gateway.
    pub gateways: Vec<String>,
    /// The authorities to trust, and this client's certificate. Without this, connections are not encrypted.
    /// The files may be replaced at any time.
    pub tls: Option<ClientTls>,
    /// Sent with every call.
    pub token: Option<Token>,
    /// W3C `traceparent`, sent with every call: the trace that the calls are part of.
    pub traceparent: Option<MetadataValue<Ascii>>,
    /// HTTP/2 connections to each gateway. Calls are multiplexed over one, so another helps only if many
    /// calls keep more than one thread busy.
    pub connections_per_gateway: usize,
    /// Deadline of a call, including all its retries.
    pub call_timeout: Duration,
    /// How long to wait for a silent gateway before trying the next one. Later attempts of a call wait
    /// longer, and so do lists and writes of more than a mebibyte.
    pub attempt_timeout: Duration,
    /// A watch that cannot be resumed for this long ends with an error.
    pub watch_timeout: Duration,
    /// Most writes under way at once; further ones wait their turn.
    pub concurrent_writes_max: usize,
    /// Whether to send small puts and deletes on one stream per gateway while more than a few of them are
    /// under way, which nearly doubles their throughput. Otherwise each is a call of its own, which a proxy
    /// can route to any gateway behind it.
    pub share_streams: bool,
}

impl Options {
    /// Default options for these gateways.
    pub fn new<A: Into<String>>(gateways: impl IntoIterator<Item = A>) -> Self {
        Self {
            gateways: gateways.into_iter().map(Into::into).collect(),
            tls: None,
            token: None,
            traceparent: None,
            connections_per_gateway: 1,
            call_timeout: Duration::from_secs(15),
            attempt_timeout: Duration::from_secs(2),
            watch_timeout: Duration::from_secs(60),
            concurrent_writes_max: LANES_MAX,
            share_streams: true,
        }
    }
}

/// What must hold for a write to be applied. [`Expect`] also has conditions on revisions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// There is no record with this key.
    MustNotExist,
    /// The record has exactly this version.
    VersionEquals(u64),
}

impl From<Condition> for Expect {
    fn from(condition: Condition) -> Self {
        match condition {
            Condition::MustNotExist => Self::Absent,
            Condition::VersionEquals(version) => Self::Version(version),
        }
    }
}

impl From<Condition> for Precondition {
    fn from(condition: Condition) -> Self {
        Expect::from(condition).into()
    }
}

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

#[derive(Debug)]
pub(crate) struct Inner {
    pub(crate) options: Options,
    pub(crate) gateways: Gateways,
    pub(crate) retries: AtomicU64,
    pub(crate) lanes: Arc<Lanes>,
}

impl Inner {
    /// Whether the next write should share a stream with those under way.
    fn shares_stream(&self) -> bool {
        let Options { share_streams, traceparent, .. } = &self.options;
        // A call belongs to the caller's trace; a shared stream belongs to none.
        *share_streams && traceparent.is_none() && self.lanes.taken() >= CALLS_MAX
    }
}

/// A handle to a cluster; clones share connections and request ids.
#[derive(Clone, Debug)]
pub struct Client {
    inner: Arc<Inner>,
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
        client.inner.gateways.probe().await?;
        Ok(client)
    }

    /// Creates a client that connects when first used, for clusters that are still starting. Must be called
    /// inside a tokio runtime.
    ///
    /// # Errors
    /// `BadAddress`.
    pub fn new(options: Options) -> Result<Self, ClientError> {
        let (tls, sends_token) = (options.tls.as_ref(), options.token.is_some());
        let gateways = Gateways::new(&options.gateways, options.connections_per_gateway, tls, sends_token)?;
        let lanes = Lanes::new(options.concurrent_writes_max.clamp(1, LANES_MAX));
        Ok(Self { inner: Arc::new(Inner { options, gateways, retries: AtomicU64::new(0), lanes }) })
    }

    /// How many retries this client has made, over all its calls. A call that succeeded on a retry did not
    /// fail.
    #[must_use]
    pub fn retries(&self) -> u64 {
        self.inner.retries.load(Relaxed)
    }

    /// Writes a record.
    ///
    /// # Errors
    /// `Refused` with `FAILED_PRECONDITION` when the condition does not hold, `INVALID_ARGUMENT` for a bad
    /// key or an oversized value, `RESOURCE_EXHAUSTED` when the cluster had no room until the deadline, for
    /// example because its disks are full; `DeadlineExceeded` when nobody answered or the outcome is unknown.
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
    /// As [`Client::put`]; `Refused` with `UNIMPLEMENTED` if the cluster version is too low for the condition.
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
        let message = |request_id| PutRequest { key, value, precondition, request_id: Some(request_id) };
        let shares_stream = self.inner.shares_stream();
        let send = |link: Link, request| async move {
            if shares_stream && let Some(answer) = link.writes.put(&link.channel, &request).await {
                return answer;
            }
            records(link.channel).put(request).await
        };
        self.inner.write("put", message, send).await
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
        let message = |request_id| DeleteRequest { key, precondition, request_id: Some(request_id) };
        let shares_stream = self.inner.shares_stream();
        let send = |link: Link, request| async move {
            if shares_stream && let Some(answer) = link.writes.delete(&link.channel, &request).await {
                return answer;
            }
            records(link.channel).delete(request).await
        };
        self.inner.write("delete", message, send).await
    }

    /// Applies several writes to one partition, all or none.
    ///
    /// # Errors
    /// As [`Client::put`]; `INVALID_ARGUMENT` when the keys belong to several partitions.
    pub async fn batch(&self, operations: Vec<BatchOperation>) -> Result<BatchResponse, ClientError> {
        let message = |request_id| BatchRequest { operations, request_id: Some(request_id) };
        self.inner
            .write(
                "batch",
                message,
                |link, request| async move { records(link.channel).batch(request).await },
            )
            .await
    }

    /// Opens a stream for many writes at once, at most `under_way_max` (up to 4,096). It carries several
    /// times as many writes per second as separate calls. Must be called inside a tokio runtime.
    #[must_use]
    pub fn pipeline(&self, under_way_max: usize) -> Pipeline {
        Pipeline::open(self, under_way_max)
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
        let request = GetRequest { key: key.into(), consistency: consistency.into() };
        let response = self
            .inner
            .call("get", request, |link, request| async move { records(link.channel).get(request).await })
            .await?;
        Ok(response.record)
    }

    /// Reads one page of records, in key order. [`Cursor::of_list`] says where to watch from afterwards.
    ///
    /// # Errors
    /// `Refused` for an unknown partition or a bad page token; with `OUT_OF_RANGE` for a token of another
    /// cluster.
    pub async fn list(&self, query: ListQuery) -> Result<ListResponse, ClientError> {
        let request = ListRequest {
            prefix: query.prefix,
            partition_id: query.partition_id,
            page_size: i32::try_from(query.page_size).unwrap_or(i32::MAX),
            page_token: query.page_token,
            consistency: query.consistency.into(),
        };
        let deadline = Instant::now() + self.inner.options.call_timeout;
        let send = |link: Link, request| async move { records(link.channel).list(request).await };
        let route = &mut self.inner.gateways.first();
        self.inner.call_until(route, deadline, PAGE_BYTES_MAX, "list", request, send).await
    }

    /// Watches changes, from now on or from the given positions. Everything written after this has returned
    /// is delivered. A partition that had no leader for as long as a call may take joins once it has one.
    ///
    /// # Errors
    /// `Refused` with `OUT_OF_RANGE` if a position is no longer retained, with `RESOURCE_EXHAUSTED` when too
    /// many watches are open; `DeadlineExceeded` if no partition has a leader for too long.
    pub async fn watch(&self, query: WatchQuery) -> Result<Watch, ClientError> {
        Watch::open(self.clone(), query, None).await
    }

    /// Watches the changes after a cursor, which a list or an earlier watch gave. Its positions replace
    /// `query.after`.
    ///
    /// # Errors
    /// As [`Client::watch`]; `Refused` with `OUT_OF_RANGE` if the cursor is from another cluster.
    pub async fn watch_from(&self, cursor: Cursor, query: WatchQuery) -> Result<Watch, ClientError> {
        Watch::open(self.clone(), WatchQuery { after: cursor.positions, ..query }, cursor.cluster).await
    }

    /// The cluster as a gateway sees it.
    ///
    /// # Errors
    /// `DeadlineExceeded` when no gateway answers.
    pub async fn topology(&self) -> Result<TopologyResponse, ClientError> {
        self.inner
            .call("topology", TopologyRequest {}, |link, request| async move {
                ClusterClient::new(link.channel)
                    .max_decoding_message_size(ANSWER_BYTES_MAX)
                    .topology(request)
                    .await
            })
            .await
    }

    /// The cluster as seen by a gateway that has found it. A gateway that has just started, or reaches no
    /// broker, knows of no partitions; the next one is asked then.
    ///
    /// # Errors
    /// `DeadlineExceeded` if no gateway has found it in time.
    pub async fn found_topology(&self) -> Result<TopologyResponse, ClientError> {
        const CALL: &str = "topology";
        const PAUSE: Duration = Duration::from_millis(50);
        let timeout = self.inner.options.call_timeout;
        let found = tokio::time::timeout(timeout, async {
            loop {
                let topology = self.topology().await?;
                if topology.partitions_count > 0 {
                    return Ok(topology);
                }
                tokio::time::sleep(PAUSE).await;
            }
        });
        found.await.unwrap_or_else(|_| {
            let last = "no gateway has found the cluster: it reaches no broker".into();
            Err(ClientError::DeadlineExceeded { call: CALL, timeout, attempts: 1, in_doubt: false, last })
        })
    }

    /// Watches the cluster as a gateway sees it: first a snapshot, then each change of a leader or a broker
    /// as it happens. If this watch missed events, for example because a gateway went away, another snapshot
    /// makes up for them.
    ///
    /// # Errors
    /// `Refused` with `RESOURCE_EXHAUSTED` when too many watches are open, `DeadlineExceeded` when no gateway
    /// answers.
    pub async fn watch_topology(&self) -> Result<TopologyWatch, ClientError> {
        TopologyWatch::open(self.clone()).await
    }

    pub(crate) fn inner(&self) -> &Inner {
        &self.inner
    }
}

pub(crate) fn records(channel: Channel) -> RecordsClient<Channel> {
    RecordsClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX)
}
