//! The gateway's connections to one broker. One carries the [`subscription`] to its status, and a stream each for
//! writes, gets and lists; watches have others. Each is reopened after a capped, jittered
//! back-off, and all go through another broker while [`super::relay`] says so.
//!
//! Watches have their own connections because slow watchers fill HTTP/2's flow-control window, which all
//! streams of a connection share: they must not hold up writes, or each other.

mod subscription;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use evenkeel_cluster::topology::Contact;
use evenkeel_protocol::internal::v1::broker_client::BrokerClient;
use evenkeel_protocol::internal::v1::credentials_client::CredentialsClient;
use evenkeel_protocol::internal::v1::integrity_client::IntegrityClient;
use evenkeel_protocol::internal::v1::membership_client::MembershipClient;
use evenkeel_protocol::internal::v1::traffic_client::TrafficClient;
use evenkeel_protocol::internal::v1::{
    BrokerGetRequest, BrokerListRequest, Found, GetMapRequest, MergedList, MergedPage, NotLeader, Page,
    Refused, TaggedGet, Write, broker_get_response, broker_list_response,
};
use evenkeel_protocol::{
    AgentPrefix, Backoff, Dialer, HTTP2_FRAME_BYTES_MAX, MESSAGE_BYTES_MAX, NodeId, PartitionId,
    PrefixedChannel, ReadVotes, wire_version,
};
use parking_lot::{Mutex, RwLock};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Status, Streaming};

use super::get_stream::GetStream;
use super::limiter::{Origin, Wait};
use super::list_stream::ListStream;
use super::tagged_stream::{self, Completion, Rpc, TaggedStream};
use super::watch_stream::WatchStream;
use super::write_stream::{Outstanding, Reply, WriteStream};
use crate::options::OptionsError;

/// Brokers report once a second.
pub(super) const SILENCE_MAX: Duration = Duration::from_millis(1500);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// A stream that the broker has not accepted within this time is tried again.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);
/// The connection to a paused broker is given up after interval + timeout, so that nobody waits for it any
/// longer.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(2);
/// Fills even a jumbo frame, so that a probe fails on a path that loses large packets.
const PROBE_PADDING_BYTES: usize = 9_000;
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_millis(500);
/// A stream that lived this long was healthy, so the next back-off starts small again.
const HEALTHY_AFTER: Duration = Duration::from_secs(1);
/// Flow-control windows: frames of several large values must not wait for window updates.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;
/// How much slow watchers on one connection may hold here. Each watch has an equal share, so that none waits
/// for another.
const WATCHES_WINDOW_BYTES: u32 = 32 << 20;
/// Large enough never to hold them back. h2 counts up to 256 bytes for each small message that waits to be
/// read, and ends a connection, with all watches on it, when that adds up to half of this.
const WATCH_CONNECTION_WINDOW_BYTES: u32 = 8 * WATCHES_WINDOW_BYTES;

/// A connection for watches. Each watch holds a reference for as long as it is open, which is how watches are
/// counted.
pub(crate) type WatchConnection = Arc<BrokerClient<PrefixedChannel>>;

/// Most watches of partitions on a connection. The first connection takes few, with 64 KiB each; later ones
/// take many, with 4 KiB each. A broker accepts twice as many, and any beyond that would wait without notice.
const fn watches_max(earlier_connections: usize) -> u32 {
    if earlier_connections == 0 { 512 } else { 8_192 }
}

/// A request to a broker, as part of the current trace.
pub(crate) fn traced<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(trace) = evenkeel_server::traces::current().and_then(|trace| trace.to_string().parse().ok()) {
        request.metadata_mut().insert(evenkeel_server::traces::TRACEPARENT, trace);
    }
    request
}

/// The current trace, for a request on a stream. Empty if there is none.
fn traceparent() -> String {
    evenkeel_server::traces::current().map(|trace| trace.to_string()).unwrap_or_default()
}

/// A broker's response to a read.
pub(crate) enum ReadResponse<T> {
    Value(T),
    NotLeader(NotLeader),
    Refused(Refused),
    /// It was not sent, because the broker is overloaded. A retry should wait at least this long.
    Shed(Duration),
    /// It was not sent, because the stream is not open or its queue is full.
    NotSent,
}

/// The connections to one broker.
pub(crate) struct BrokerLink {
    pub(crate) node: NodeId,
    channel: RwLock<Channel>,
    /// Names the cluster that calls are meant for.
    prefix: AgentPrefix,
    /// The broker is waiting or has left, so it may well be down.
    is_standby: AtomicBool,
    /// When the last status came.
    last_status_at: Mutex<Instant>,
    /// As many as have ever been needed at once.
    watch_connections: Mutex<Vec<WatchConnection>>,
    /// Opened for the first watch, on a connection of its own.
    watch_stream: Mutex<Option<Arc<WatchStream>>>,
    /// The runtime of the data plane.
    runtime: Handle,
    pub(super) endpoint: Endpoint,
    /// Connects with these flow-control windows, of a stream and of the connection.
    dial: Box<dyn Fn(Endpoint, u32, u32) -> Channel + Send + Sync>,
    /// Those of the broker in this process, if there is one.
    own_votes: Option<ReadVotes>,
    /// The broker that relays, and its endpoint. Streams are reopened when this changes.
    relay: watch::Sender<Option<(NodeId, Endpoint)>>,
    /// Present while the streams are open.
    writes: RwLock<Option<Arc<WriteStream>>>,
    gets: RwLock<Option<Arc<GetStream>>>,
    lists: RwLock<Option<Arc<ListStream>>>,
}

impl BrokerLink {
    pub(super) fn new(
        contact: &Contact,
        prefix: &AgentPrefix,
        dialer: &Dialer,
    ) -> Result<Self, OptionsError> {
        let uri = format!("http://{}:{}", contact.host, contact.port);
        let endpoint = Endpoint::from_shared(uri);
        let endpoint = endpoint.and_then(|e| e.user_agent(wire_version::user_agent(contact.node)));
        let endpoint = endpoint.map_err(|error| OptionsError {
            key: "cluster.brokers",
            value: format!("\"{}={}:{}\"", contact.node, contact.host, contact.port),
            problem: error.to_string(),
            remedy: "give a host name or an address and a port".into(),
        })?;
        let endpoint = endpoint
            .connect_timeout(CONNECT_TIMEOUT)
            .tcp_nodelay(true)
            .max_frame_size(HTTP2_FRAME_BYTES_MAX)
            .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
            .keep_alive_timeout(KEEPALIVE_TIMEOUT)
            .keep_alive_while_idle(true)
            // Frames of cancelled calls count towards this limit, over a connection's whole life.
            .http2_max_local_error_reset_streams(None);
        let own_votes = dialer.own_votes.clone();
        let (dialer, runtime) = (dialer.clone(), Handle::current());
        let dial = move |endpoint: Endpoint, stream_window: u32, connection_window: u32| {
            // A connection stays on the threads on which it was made, and the first to watch may be on one of
            // the control plane's.
            let _entered = runtime.enter();
            let endpoint = endpoint
                .initial_stream_window_size(stream_window)
                .initial_connection_window_size(connection_window);
            dialer.channel(endpoint)
        };
        Ok(Self {
            node: contact.node,
            prefix: prefix.clone(),
            channel: RwLock::new(dial(endpoint.clone(), STREAM_WINDOW_BYTES, CONNECTION_WINDOW_BYTES)),
            is_standby: AtomicBool::new(false),
            last_status_at: Mutex::new(Instant::now()),
            watch_connections: Mutex::default(),
            watch_stream: Mutex::default(),
            runtime: Handle::current(),
            endpoint,
            dial: Box::new(dial),
            own_votes,
            relay: watch::Sender::new(None),
            writes: RwLock::new(None),
            gets: RwLock::new(None),
            lists: RwLock::new(None),
        })
    }

    /// A client for calls whose responses are read at once. Cheap.
    pub(crate) fn client(&self) -> BrokerClient<PrefixedChannel> {
        broker_client(self.channel.read().clone(), &self.prefix)
    }

    pub(crate) fn credentials_client(&self) -> CredentialsClient<PrefixedChannel> {
        CredentialsClient::new(self.prefix.on(self.channel.read().clone()))
    }

    pub(crate) fn traffic_client(&self) -> TrafficClient<PrefixedChannel> {
        TrafficClient::new(self.prefix.on(self.channel.read().clone()))
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    pub(crate) fn integrity_client(&self) -> IntegrityClient<PrefixedChannel> {
        IntegrityClient::new(self.prefix.on(self.channel.read().clone()))
    }

    pub(crate) fn membership_client(&self) -> MembershipClient<PrefixedChannel> {
        MembershipClient::new(self.prefix.on(self.channel.read().clone()))
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    pub(super) fn set_standby(&self, is_standby: bool) {
        self.is_standby.store(is_standby, Ordering::Relaxed);
    }

    /// For how long no status has come.
    pub(crate) fn silent_for(&self) -> Duration {
        self.last_status_at.lock().elapsed()
    }

    /// Resolves the broker's name again, because another process responds at its address: the broker may have
    /// moved. The present connection is healthy and would otherwise be kept.
    fn reconnect(&self) {
        *self.channel.write() = self.connect(STREAM_WINDOW_BYTES, CONNECTION_WINDOW_BYTES);
        self.watch_connections.lock().clear();
        self.watch_stream.lock().take();
    }

    fn connect(&self, stream_window: u32, connection_window: u32) -> Channel {
        let endpoint = self.relay.borrow().as_ref().map_or(&self.endpoint, |(_, endpoint)| endpoint).clone();
        (self.dial)(endpoint, stream_window, connection_window)
    }

    /// The broker that relays its calls.
    pub(super) fn via(&self) -> Option<NodeId> {
        self.relay.borrow().as_ref().map(|(via, _)| *via)
    }

    /// Sends all calls through a relay, or directly again. Writes in flight are replayed.
    pub(super) fn set_relay(&self, relay: Option<(NodeId, Endpoint)>) {
        // Streams are woken only once the new channel is there.
        self.relay.send_if_modified(|known| {
            *known = relay;
            false
        });
        self.reconnect();
        *self.last_status_at.lock() = Instant::now();
        self.relay.send_modify(|_| ());
    }

    /// Whether a new connection to `endpoint` leads to the broker.
    pub(super) async fn probe(&self, endpoint: Endpoint) -> Result<(), Status> {
        let channel = (self.dial)(endpoint, STREAM_WINDOW_BYTES, CONNECTION_WINDOW_BYTES);
        let mut client = MembershipClient::new(channel);
        let mut request = Request::new(GetMapRequest { known_version: u64::MAX, or_seed: false });
        // HPACK's Huffman code for `X` has eight bits, so the padding keeps its size on the wire.
        if let Ok(padding) = "X".repeat(PROBE_PADDING_BYTES).parse() {
            request.metadata_mut().insert("evenkeel-padding", padding);
        }
        let asked = timeout(OPEN_TIMEOUT, client.get_map(request)).await;
        asked.map_err(|late| Status::from_error(Box::new(late)))?.map(drop)
    }

    /// The stream that watches share.
    pub(super) fn watch_stream(&self) -> Arc<WatchStream> {
        let mut stream = self.watch_stream.lock();
        stream.take_if(|stream| stream.needs_replacing());
        Arc::clone(stream.get_or_insert_with(|| {
            let channel = self.connect(STREAM_WINDOW_BYTES, WATCH_CONNECTION_WINDOW_BYTES);
            WatchStream::start(broker_client(channel, &self.prefix), &self.runtime)
        }))
    }

    /// A connection with capacity for one more watch that has a call of its own.
    pub(crate) fn watch_connection(&self) -> WatchConnection {
        let mut connections = self.watch_connections.lock();
        // The list itself holds one reference.
        let has_capacity = |(earlier, connection): &(usize, &WatchConnection)| {
            Arc::strong_count(connection) <= watches_max(*earlier) as usize
        };
        if let Some((_, connection)) = connections.iter().enumerate().find(has_capacity) {
            return Arc::clone(connection);
        }
        let stream_window = WATCHES_WINDOW_BYTES / watches_max(connections.len());
        let new =
            Arc::new(broker_client(self.connect(stream_window, WATCH_CONNECTION_WINDOW_BYTES), &self.prefix));
        connections.push(Arc::clone(&new));
        new
    }

    /// Gives no more watches to this connection: it leads to a process that is not the broker.
    pub(crate) fn leave(&self, connection: &WatchConnection) {
        self.watch_connections.lock().retain(|known| !Arc::ptr_eq(known, connection));
    }

    /// Queues a write whose response is awaited until `until`. `None` if the broker is not connected or its
    /// queue is full; then nothing was sent.
    pub(crate) fn write(
        &self,
        partition: PartitionId,
        command: Bytes,
        cost: usize,
        origin: Origin,
        until: Instant,
    ) -> Option<Outstanding> {
        self.writes.read().as_ref()?.send(
            (Write { tag: 0, partition_id: partition.0, command, bulk: false }, cost),
            origin,
            until,
        )
    }

    /// The same, but the outcome goes to `reply`. If this returns false, nothing was sent and nothing is
    /// reported.
    pub(crate) fn queue_write(
        &self,
        partition: PartitionId,
        command: Bytes,
        cost: usize,
        bulk: bool,
        wait: Wait,
        reply: Reply,
    ) -> bool {
        let writes = self.writes.read();
        writes.as_ref().is_some_and(|stream| {
            stream
                .queue((Write { tag: 0, partition_id: partition.0, command, bulk }, cost), wait, reply)
                .is_some()
        })
    }

    /// Gets one record, whose response is awaited until `until`.
    pub(crate) async fn get(
        &self,
        request: BrokerGetRequest,
        origin: Origin,
        until: Instant,
    ) -> Result<ReadResponse<Found>, Status> {
        use broker_get_response::Result as R;
        let get = TaggedGet { get: Some(request), traceparent: traceparent(), ..TaggedGet::default() };
        let outstanding = self.gets.read().as_ref().and_then(|stream| stream.send(get, origin, until));
        let Some(outstanding) = outstanding else { return Ok(ReadResponse::NotSent) };
        match outstanding.await {
            Completion::Responded(R::Found(found)) => Ok(ReadResponse::Value(found)),
            Completion::Responded(R::NotLeader(not)) => Ok(ReadResponse::NotLeader(not)),
            Completion::Responded(R::Refused(refused)) => Ok(ReadResponse::Refused(refused)),
            Completion::Overdue(pause) => Ok(ReadResponse::Shed(pause)),
            Completion::NotSent => Ok(ReadResponse::NotSent),
            Completion::Unknown => Err(Status::unavailable("the connection to the broker broke")),
        }
    }

    /// Gets one page of several partitions. `None` if the stream is not open or has broken.
    pub(crate) async fn list_merged(&self, list: MergedList, until: Instant) -> Option<MergedPage> {
        let list = MergedList { traceparent: traceparent(), ..list };
        // The permits for pages bound these already.
        let outstanding = self.lists.read().as_ref()?.send(list, Origin::Exempt, until)?;
        if let Completion::Responded(page) = outstanding.await { Some(page) } else { None }
    }

    /// Gets a page of one partition in a call, whose response also says why the broker cannot serve it.
    pub(crate) async fn list(&self, request: BrokerListRequest) -> Result<ReadResponse<Page>, Status> {
        use broker_list_response::Result as R;
        match self.client().list(traced(request)).await?.into_inner().result {
            Some(R::Page(page)) => Ok(ReadResponse::Value(page)),
            Some(R::NotLeader(not)) => Ok(ReadResponse::NotLeader(not)),
            Some(R::Refused(refused)) => Ok(ReadResponse::Refused(refused)),
            None => Err(Status::internal("an empty response to List")),
        }
    }

    pub(super) async fn keep_writing(self: Arc<Self>) {
        keep_open(&self, &self.writes, |mut client, frames| async move { client.write(frames).await }).await;
    }

    pub(super) async fn keep_listing(self: Arc<Self>) {
        keep_open(&self, &self.lists, |mut client, frames| async move { client.lists(frames).await }).await;
    }

    pub(super) async fn keep_getting(self: Arc<Self>) {
        keep_open(&self, &self.gets, |mut client, frames| async move { client.gets(frames).await }).await;
    }
}

fn broker_client(channel: Channel, prefix: &AgentPrefix) -> BrokerClient<PrefixedChannel> {
    BrokerClient::new(prefix.on(channel))
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

/// Reopens a stream whenever it ends, and publishes it while it is open.
async fn keep_open<X: Rpc, F>(
    link: &BrokerLink,
    shown: &RwLock<Option<Arc<TaggedStream<X>>>>,
    open: impl Fn(BrokerClient<PrefixedChannel>, tagged_stream::Frames<X>) -> F,
) where
    F: Future<Output = Result<Response<Streaming<X::ResponseFrame>>, Status>>,
{
    let mut failures = 0;
    let mut relay = link.relay.subscribe();
    loop {
        let opened = Instant::now();
        let (stream, mut frames) = tagged_stream::open::<X>();
        frames.votes.clone_from(&link.own_votes);
        relay.mark_unchanged();
        let served = async {
            if let Ok(Ok(response)) = timeout(OPEN_TIMEOUT, open(link.client(), frames)).await {
                let published = Published { stream: Arc::new(stream), shown };
                *shown.write() = Some(Arc::clone(&published.stream));
                let failure = published.stream.deliver(response.into_inner()).await;
                tracing::debug!(?failure, "a stream to a broker ended");
            }
            tokio::time::sleep(pause(&mut failures, opened.elapsed())).await;
        };
        tokio::select! {
            () = served => {}
            _ = relay.changed() => {}
        }
    }
}

/// The pause before a stream that `lived` this long is reopened.
fn pause(failures: &mut u32, lived: Duration) -> Duration {
    *failures = if lived >= HEALTHY_AFTER { 1 } else { failures.saturating_add(1) };
    Backoff::new(BACKOFF_MIN, BACKOFF_MAX).delay_after(*failures - 1, rand::random())
}

/// Withdraws a stream and ends its requests when it is dropped, which also happens when a link closes.
struct Published<'a, X: Rpc> {
    stream: Arc<TaggedStream<X>>,
    shown: &'a RwLock<Option<Arc<TaggedStream<X>>>>,
}

impl<X: Rpc> Drop for Published<'_, X> {
    fn drop(&mut self) {
        self.shown.write().take_if(|shown| Arc::ptr_eq(shown, &self.stream));
        self.stream.close();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn watches_overflow_to_another_connection() {
        let contact = Contact { node: NodeId(0), host: "127.0.0.1".into(), port: 1 };
        let link = BrokerLink::new(&contact, &AgentPrefix::default(), &Dialer::network()).unwrap();
        let mut watches: Vec<_> = (0..watches_max(0)).map(|_| link.watch_connection()).collect();
        let first = watches.pop().unwrap();
        assert!(watches.iter().all(|connection| Arc::ptr_eq(connection, &first)));
        assert!(!Arc::ptr_eq(&link.watch_connection(), &first));
        drop(watches);
        assert!(Arc::ptr_eq(&link.watch_connection(), &first), "those that ended freed their slots");
        link.leave(&first);
        assert!(!Arc::ptr_eq(&link.watch_connection(), &first), "it led to another process");
    }

    #[test]
    fn watch_connections_run_on_the_data_plane() {
        let [records, control] = [(); 2].map(|()| tokio::runtime::Runtime::new().unwrap());
        let contact = Contact { node: NodeId(0), host: "127.0.0.1".into(), port: 1 };
        let link = {
            let _entered = records.enter();
            BrokerLink::new(&contact, &AgentPrefix::default(), &Dialer::network()).unwrap()
        };
        let before = records.metrics().num_alive_tasks();
        let _entered = control.enter();
        let _watch = link.watch_connection();
        assert!(records.metrics().num_alive_tasks() > before);
        assert_eq!(control.metrics().num_alive_tasks(), 0);
    }
}
