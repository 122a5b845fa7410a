//! Another broker: the connection to it, and what it last reported about itself.
//!
//! A [`Peer`] owns one HTTP/2 connection. It carries the [`PeerStream`] of all partitions, and every other
//! call: votes, probes, snapshots.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::internal::v1::broker_client::BrokerClient;
use evenkeel_protocol::internal::v1::handshake_client::HandshakeClient;
use evenkeel_protocol::internal::v1::integrity_client::IntegrityClient;
use evenkeel_protocol::internal::v1::membership_client::MembershipClient;
use evenkeel_protocol::internal::v1::raft_client::RaftClient;
use evenkeel_protocol::{
    AgentPrefix, Backoff, Dialer, MESSAGE_BYTES_MAX, NodeId, PrefixedChannel, is_refusal, nobody_listens,
    unclaimed, wire_version,
};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Endpoint;
use tonic::{Code, Status, Streaming};

use super::in_flight::InFlightCounter;
use super::peer_stream::{AppendStream, Frames, PeerStream};
use super::presence::Presence;
use super::progress::SLOWEST_BYTES_PER_S;
use super::vote_checks::Votes;
use crate::clock;
use crate::replication::round_trips::RoundTrips;
use crate::stop::Stop;
use crate::watermarks::{CallerInterceptor, LastReport, Watermarks};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// A paused process or a cut link is detected within two of these.
const KEEP_ALIVE: Duration = Duration::from_secs(1);
/// The first pause after a stream that has lasted. The next attempt shows whether the peer is gone, and writes wait
/// for that.
const RECONNECT_AFTER_LOSS: Duration = Duration::from_millis(2);
const RECONNECT_MIN: Duration = Duration::from_millis(30);
const RECONNECT_MAX: Duration = Duration::from_millis(750);
/// Consecutive failed attempts to connect before a warning. Most peers that restart are back sooner.
const FAILURES_BEFORE_WARNING: u32 = 18;
const STREAM_WINDOW_BYTES: u32 = 8 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;
/// The lease of a broker that has been silent for so long that no leader here relies on it.
const LEASE_IRRELEVANT: u32 = u32::MAX;

type Responses = Streaming<pb::AppendResultFrame>;

/// Another broker.
pub struct Peer {
    pub node: NodeId,
    pub address: String,
    pub presence: Presence,
    channel: RwLock<PrefixedChannel>,
    connect: Box<dyn Fn() -> PrefixedChannel + Send + Sync>,
    stream: Mutex<Option<Arc<PeerStream>>>,
    connected: watch::Sender<bool>,
    connections: AtomicU64,
    /// Failed attempts to connect since the last connection.
    failures: AtomicU32,
    /// It refused the last attempt, because another process runs under this broker's id.
    knows_duplicate: AtomicBool,
    retry: Notify,
    disconnect: Notify,
    retired: CancellationToken,
    watermarks: Watermarks,
    last_report: Mutex<LastReport>,
    next_stream_id: AtomicU64,
    /// Bytes of entries, over all partitions, that are queued or sent and have no response yet.
    pub(super) in_flight_bytes: InFlightCounter,
    /// Snapshots that are being sent.
    pub(super) in_flight_snapshots: InFlightCounter,
    pub(super) created_at: Instant,
    responded_at: Mutex<Option<Instant>>,
    round_trips: Mutex<RoundTrips>,
    // From its last response to a node heartbeat.
    deprioritized: AtomicBool,
    ineligible: AtomicBool,
    full: AtomicBool,
    disk_hangs: AtomicBool,
    checks_votes: AtomicBool,
    writable_peers: Mutex<Vec<u64>>,
    lease_ms: AtomicU32,
    storage: Mutex<Option<pb::StorageLoad>>,
    process: Mutex<Option<u32>>,
}

/// The peer stream is down.
#[derive(Debug, thiserror::Error)]
#[error("broker {node} at {address} is not connected")]
pub struct NotConnected {
    node: NodeId,
    address: String,
}

impl Peer {
    /// Prepares the connection. [`Peer::run`] opens it and keeps it up.
    pub fn new(
        node: NodeId,
        address: String,
        layout: &str,
        prefix: &AgentPrefix,
        dialer: &Dialer,
        watermarks: Watermarks,
    ) -> Result<Arc<Self>, tonic::transport::Error> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))?
            .user_agent(format!("{} {layout}", wire_version::user_agent(node)))?
            .connect_timeout(CONNECT_TIMEOUT)
            .tcp_nodelay(true)
            .http2_keep_alive_interval(KEEP_ALIVE)
            .keep_alive_timeout(KEEP_ALIVE)
            .keep_alive_while_idle(true)
            // Frames of cancelled calls count towards this limit, over a connection's whole life.
            .http2_max_local_error_reset_streams(None)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
        let (dialer, prefix) = (dialer.clone(), prefix.clone());
        let connect = move || prefix.on(dialer.channel(endpoint.clone()));
        Ok(Arc::new(Self {
            node,
            address,
            presence: Presence::default(),
            channel: RwLock::new(connect()),
            connect: Box::new(connect),
            stream: Mutex::new(None),
            connected: watch::Sender::new(false),
            connections: AtomicU64::new(0),
            failures: AtomicU32::new(0),
            knows_duplicate: AtomicBool::new(false),
            retry: Notify::new(),
            disconnect: Notify::new(),
            retired: CancellationToken::new(),
            watermarks,
            last_report: Mutex::default(),
            next_stream_id: AtomicU64::new(1),
            in_flight_bytes: InFlightCounter::default(),
            in_flight_snapshots: InFlightCounter::default(),
            created_at: clock::now(),
            responded_at: Mutex::new(None),
            round_trips: Mutex::default(),
            storage: Mutex::default(),
            process: Mutex::default(),
            deprioritized: AtomicBool::new(false),
            ineligible: AtomicBool::new(false),
            full: AtomicBool::new(false),
            disk_hangs: AtomicBool::new(false),
            checks_votes: AtomicBool::new(false),
            writable_peers: Mutex::default(),
            lease_ms: AtomicU32::new(LEASE_IRRELEVANT),
        }))
    }

    /// The connection, for clients of other services.
    pub fn channel(&self) -> PrefixedChannel {
        self.channel.read().clone()
    }

    /// A client for votes, transfers, snapshots and probes.
    pub fn client(&self) -> RaftClient<InterceptedService<PrefixedChannel, CallerInterceptor>> {
        RaftClient::new(InterceptedService::new(self.channel(), self.watermarks.interceptor(self.node)))
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// A client for the service that gateways use, for example for the broker's status.
    pub fn broker_client(&self) -> BrokerClient<PrefixedChannel> {
        BrokerClient::new(self.channel())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// A client for divergence checks.
    pub fn integrity_client(&self) -> IntegrityClient<PrefixedChannel> {
        IntegrityClient::new(self.channel())
    }

    /// A client for cluster maps.
    pub fn membership_client(&self) -> MembershipClient<PrefixedChannel> {
        MembershipClient::new(self.channel()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// A client for the handshake.
    pub fn handshake_client(&self) -> HandshakeClient<PrefixedChannel> {
        HandshakeClient::new(self.channel())
    }

    /// Completes once the broker has been removed from [`super::peers::Peers`], or has another address there.
    pub async fn retired(&self) {
        self.retired.cancelled().await;
    }

    /// Closes the connection for good. Leaders may still count this peer's last responses, so the lease of its
    /// `successor` is unknown until that reports, or they are too old.
    pub(super) fn retire(&self, successor: Option<&Self>) {
        if let Some(successor) = successor {
            successor.lease_ms.store(0, Ordering::Relaxed);
            *successor.responded_at.lock() = Some(clock::now());
        }
        self.retired.cancel();
    }

    /// Ends the pause before the next attempt to connect.
    pub fn retry_now(&self) {
        self.retry.notify_one();
    }

    /// Closes the peer stream, if it is up. The next attempt to connect is checked like any other.
    pub fn disconnect(&self) {
        self.disconnect.notify_waiters();
    }

    /// The process that responds at the peer's address, if one has within `period`.
    pub fn responding_process(&self, period: Duration) -> Option<u32> {
        let process = *self.process.lock();
        process.filter(|_| self.responded_within(clock::now(), period))
    }

    /// Whether it refuses this process, because another one responds at this broker's address.
    pub fn knows_duplicate(&self) -> bool {
        self.knows_duplicate.load(Ordering::Relaxed)
    }

    /// Whether the peer stream is up.
    pub fn is_connected(&self) -> bool {
        *self.connected.borrow()
    }

    /// Watches [`Self::is_connected`].
    pub fn connected(&self) -> watch::Receiver<bool> {
        self.connected.subscribe()
    }

    /// How often the peer stream has come up. Two equal readings mean that it was not re-established in
    /// between.
    pub fn connections(&self) -> u64 {
        self.connections.load(Ordering::Acquire)
    }

    /// Whether the peer stream is up, and has carried a response within `period` before `now`.
    pub fn responded_within(&self, now: Instant, period: Duration) -> bool {
        let at = *self.responded_at.lock();
        self.is_connected() && at.is_some_and(|at| now.saturating_duration_since(at) < period)
    }

    /// Whether the peer should lead only if nobody else can.
    pub fn is_deprioritized(&self) -> bool {
        self.deprioritized.load(Ordering::Relaxed)
    }

    /// Whether the peer cannot lead at all.
    pub fn is_ineligible(&self) -> bool {
        self.ineligible.load(Ordering::Relaxed)
    }

    /// Whether the peer's disk is too full for entries.
    pub fn is_full(&self) -> bool {
        self.full.load(Ordering::Relaxed)
    }

    /// Whether the peer's disk hangs, so that it persists no entries.
    pub fn disk_hangs(&self) -> bool {
        self.disk_hangs.load(Ordering::Relaxed)
    }

    /// Whether the peer would accept and persist entries from a leader on this broker.
    pub fn is_writable(&self) -> bool {
        self.is_connected() && !self.is_full() && !self.disk_hangs()
    }

    /// Whether `other` would accept and persist entries from a leader on the peer.
    pub fn can_write_to(&self, other: NodeId) -> bool {
        self.writable_peers.lock().contains(&other.0)
    }

    /// How long a leader may rely on the peer's responses. Zero while that is unknown: the peer may have
    /// restarted with a shorter lease.
    pub fn lease(&self) -> Duration {
        Duration::from_millis(self.lease_ms.load(Ordering::Relaxed).into())
    }

    /// The shortest recent round trip; zero before the first. Timeouts may rest on it, and safety never.
    pub fn round_trip(&self) -> Duration {
        self.round_trips.lock().shortest()
    }

    /// The shortest round trip since this broker started.
    pub fn round_trip_floor(&self) -> Duration {
        self.round_trips.lock().floor()
    }

    /// See [`evenkeel_cluster::distance`].
    pub fn distance(&self) -> Duration {
        evenkeel_cluster::distance(self.round_trip())
    }

    /// How long the slowest supported link needs for what is in flight to the peer. A call shares the connection, and
    /// may wait behind all of that.
    pub fn backlog(&self) -> Duration {
        let snapshots = self.in_flight_snapshots.total() * STREAM_WINDOW_BYTES as usize;
        Duration::from_secs_f64(
            (self.in_flight_bytes.total() + snapshots) as f64 / SLOWEST_BYTES_PER_S as f64,
        )
    }

    /// How well its storage keeps up; `None` if it is not connected.
    pub fn storage(&self) -> Option<pb::StorageLoad> {
        self.storage.lock().filter(|_| self.is_connected())
    }

    /// Records the round trip of a node heartbeat or a probe.
    pub fn record_round_trip(&self, took: Duration) {
        self.round_trips.lock().record(took);
    }

    /// Sends this broker's node heartbeat. It is dropped if the queue is full or the peer stream is down.
    pub fn send_node_heartbeat(&self, heartbeat: pb::Pulse) {
        if let Some(stream) = self.stream.lock().as_ref() {
            let sent_at_us = u64::try_from((clock::now() - self.created_at).as_micros()).ok();
            let seen = self.watermarks.report(self.node, &mut self.last_report.lock());
            stream.send_node_heartbeat(pb::Pulse { sent_at_us, seen, ..heartbeat });
        }
    }

    /// Asks for the vote of the peer's replica; `None` if the peer cannot be asked now.
    pub fn check_vote(&self, group: u32) -> Option<Votes> {
        let stream = self.stream.lock();
        stream.as_ref().filter(|_| self.checks_votes.load(Ordering::Relaxed))?.vote_checks.ask(group)
    }

    /// When the oldest vote check without a response was sent.
    pub fn vote_check_unanswered_since(&self) -> Option<Instant> {
        self.stream.lock().as_ref()?.vote_checks.unanswered_since()
    }

    /// Opens a replication stream for one partition, which buffers up to `responses_max` responses.
    pub(super) fn open_stream(&self, responses_max: usize) -> Result<AppendStream, NotConnected> {
        let peer_stream = self.stream.lock().clone();
        let id = self.next_stream_id.fetch_add(1, Ordering::Relaxed);
        let stream = peer_stream.and_then(|peer_stream| peer_stream.open_stream(id, responses_max));
        stream.ok_or_else(|| NotConnected { node: self.node, address: self.address.clone() })
    }

    /// Keeps the peer stream up until `stop` or [`Self::retired`], and passes on the peer's responses to node
    /// heartbeats.
    pub async fn run(
        self: Arc<Self>,
        lease: Duration,
        on_response: impl Fn(&pb::PulseAnswer),
        mut stop: Stop,
    ) {
        let mut backoff = Backoff::new(RECONNECT_MIN, RECONNECT_MAX);
        loop {
            let began = clock::now();
            tokio::select! {
                connected = self.run_stream(&on_response) => if connected {
                    let has_lasted = clock::now() - began >= RECONNECT_MIN;
                    let first = if has_lasted { RECONNECT_AFTER_LOSS } else { RECONNECT_MIN };
                    backoff = Backoff::new(first, RECONNECT_MAX);
                },
                () = stop.requested() => return,
                () = self.retired() => return,
            }
            let pause = backoff.next_delay(rand::random(), None);
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = self.retry.notified() => {}
                () = stop.requested() => return,
                () = self.retired() => return,
            }

            if self.responded_at.lock().is_none_or(|at| clock::now() - at > lease) {
                self.lease_ms.store(LEASE_IRRELEVANT, Ordering::Relaxed);
            }
        }
    }

    /// Runs one peer stream until it breaks. Returns whether it came up at all.
    async fn run_stream(&self, on_response: &impl Fn(&pb::PulseAnswer)) -> bool {
        let (stream, entries, heartbeats) = PeerStream::new();
        let (mut heartbeats, mut entries) = match self.open(heartbeats, entries).await {
            Ok(responses) => responses,
            Err(status) => {
                self.on_connect_error(&status);
                return false;
            }
        };
        let connection = self.publish(stream);
        tracing::info!(peer = %self.node, address = %self.address, "connected to peer");
        let mut disconnect = std::pin::pin!(self.disconnect.notified());
        loop {
            let frame = tokio::select! {
                () = &mut disconnect => Err(Status::aborted("it may belong to another cluster")),
                frame = heartbeats.message() => frame,
                frame = entries.message() => frame,
            };
            match frame {
                Ok(Some(frame)) => {
                    *self.responded_at.lock() = Some(clock::now());
                    if let Some(response) = frame.pulse {
                        self.record_health(&response);
                        on_response(&response);
                        *self.writable_peers.lock() = response.takers;
                    }
                    if let Some(response) = frame.vote_check {
                        connection.stream.vote_checks.deliver(response);
                    }
                    connection.stream.deliver(frame.results);
                }
                Ok(None) => {
                    tracing::info!(peer = %self.node, "peer closed the stream");
                    return true;
                }
                Err(status) => {
                    tracing::info!(peer = %self.node, status = status.message(), "lost the stream to peer");
                    return true;
                }
            }
        }
    }

    /// Opens both gRPC streams of a peer stream.
    async fn open(
        &self,
        heartbeats: impl Frames,
        entries: impl Frames,
    ) -> Result<(Responses, Responses), Status> {
        // Concurrently, so that a leader whose connections broke is heard a round trip earlier. Both run to
        // completion: a call that is dropped while its channel connects fails the next call, which may be a
        // vote.
        let (mut one, mut other) = (self.client(), self.client());
        let (heartbeats, entries) = tokio::join!(one.exchange(heartbeats), other.exchange(entries));
        Ok((heartbeats?.into_inner(), entries?.into_inner()))
    }

    fn on_connect_error(&self, status: &Status) {
        self.presence.set_port_closed(nobody_listens(status));
        self.knows_duplicate.store(status.code() == Code::AlreadyExists, Ordering::Relaxed);
        if status.code() == Code::Aborted {
            // The handshake or a check of watermarks has yet to finish, and reports its own errors.
        } else if unclaimed::is_refusal(status) && !unclaimed::is_overdue(status) {
            tracing::debug!(peer = %self.node, "peer is starting");
        } else if is_refusal(status) {
            tracing::error!(peer = %self.node, address = %self.address, message = status.message(), "peer refused");
            // The peer may have moved. A healthy channel would never resolve its name again.
            *self.channel.write() = (self.connect)();
        } else if self.failures.fetch_add(1, Ordering::Relaxed) == FAILURES_BEFORE_WARNING {
            tracing::warn!(
                peer = %self.node, address = %self.address, %status,
                "peer not reachable; if it is running, check its address in cluster.brokers, and firewalls"
            );
        } else {
            tracing::debug!(peer = %self.node, address = %self.address, %status, "peer not reachable");
        }
    }

    fn record_health(&self, response: &pb::PulseAnswer) {
        self.deprioritized.store(response.yields, Ordering::Relaxed);
        self.ineligible.store(response.unfit, Ordering::Relaxed);
        self.full.store(response.full, Ordering::Relaxed);
        self.disk_hangs.store(response.disk_hangs, Ordering::Relaxed);
        self.checks_votes.store(response.checks_votes, Ordering::Relaxed);
        self.lease_ms.store(response.lease_ms, Ordering::Relaxed);
        *self.storage.lock() = response.storage;
        *self.process.lock() = response.process;
        self.watermarks.record(self.node, response.watermark);
        if let Some(sent_at) = response.sent_at_us.map(Duration::from_micros) {
            self.record_round_trip((clock::now() - self.created_at).saturating_sub(sent_at));
        }
    }

    /// Makes the peer stream available until the result is dropped.
    fn publish(&self, stream: Arc<PeerStream>) -> Connection<'_> {
        // Before the peer can respond to a leader.
        self.lease_ms.store(0, Ordering::Relaxed);
        // The peer may have restarted, and will report soon.
        *self.process.lock() = None;
        *self.last_report.lock() = LastReport::default();
        self.ineligible.store(false, Ordering::Relaxed);
        self.full.store(false, Ordering::Relaxed);
        self.disk_hangs.store(false, Ordering::Relaxed);
        self.checks_votes.store(false, Ordering::Relaxed);
        *self.stream.lock() = Some(stream.clone());
        self.connections.fetch_add(1, Ordering::AcqRel);
        self.failures.store(0, Ordering::Relaxed);
        self.presence.set_port_closed(false);
        self.knows_duplicate.store(false, Ordering::Relaxed);
        *self.responded_at.lock() = Some(clock::now());
        self.connected.send_replace(true);
        Connection { peer: self, stream }
    }

    /// A peer that is down.
    #[cfg(test)]
    pub fn down(node: NodeId) -> Arc<Self> {
        Self::at(node, "127.0.0.1:1".to_owned(), &Dialer::network())
    }

    #[cfg(test)]
    pub fn at(node: NodeId, address: String, dialer: &Dialer) -> Arc<Self> {
        Self::new(node, address, "layout", &AgentPrefix::default(), dialer, Watermarks::default()).unwrap()
    }

    /// Makes the peer count as connected until the result is dropped.
    #[cfg(test)]
    pub fn fake_connection(&self) -> impl Sized {
        let (stream, entries, heartbeats) = PeerStream::new();
        (self.publish(stream), entries, heartbeats)
    }
}

/// A peer stream that is up. Dropping it wakes everything that waits on the stream, even if its task is
/// cancelled.
struct Connection<'a> {
    peer: &'a Peer,
    stream: Arc<PeerStream>,
}

impl Drop for Connection<'_> {
    fn drop(&mut self) {
        self.peer.lease_ms.store(0, Ordering::Relaxed);
        *self.peer.stream.lock() = None;
        self.peer.connected.send_replace(false);
        self.stream.close();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::net::TcpListener;
    use tokio_stream::wrappers::TcpListenerStream;

    use super::*;

    #[tokio::test]
    async fn a_refusing_peer_is_resolved_again() {
        let connections = Arc::new(AtomicU64::new(0));
        let counted = connections.clone();
        let dialer = Dialer::new(move |endpoint| {
            counted.fetch_add(1, Ordering::Relaxed);
            endpoint.connect_lazy()
        });
        // Another server has taken over the peer's address.
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let other = tonic::transport::Server::builder().add_routes(tonic::service::Routes::default());
        let serving = tokio::spawn(other.serve_with_incoming(TcpListenerStream::new(listener)));
        let peer = Peer::at(NodeId(1), address, &dialer);
        assert!(!peer.run_stream(&|_| {}).await);
        assert_eq!(connections.load(Ordering::Relaxed), 2);
        // A peer that is down is retried on the same channel.
        serving.abort();
        let _ = serving.await;
        assert!(!peer.run_stream(&|_| {}).await);
        assert_eq!(connections.load(Ordering::Relaxed), 2);
    }

    #[tokio::test]
    async fn a_closed_port_shows_that_a_peer_is_gone_and_a_reset_does_not() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let peer = Peer::at(NodeId(1), listener.local_addr().unwrap().to_string(), &Dialer::network());
        let proxy = tokio::spawn(async move { while listener.accept().await.is_ok() {} });
        assert!(!peer.run_stream(&|_| {}).await);
        assert!(peer.presence.gone().now_or_never().is_none());
        proxy.abort();
        let _ = proxy.await;
        // The channel may still hold a connection that the proxy has dropped.
        let attempts = async {
            while peer.presence.gone().now_or_never().is_none() {
                assert!(!peer.run_stream(&|_| {}).await);
            }
        };
        tokio::time::timeout(Duration::from_secs(20), attempts).await.unwrap();
    }

    #[tokio::test]
    async fn a_reconnected_peer_is_eligible_again() {
        let peer = Peer::down(NodeId(1));
        peer.ineligible.store(true, Ordering::Relaxed);
        let _connection = peer.fake_connection();
        assert!(!peer.is_ineligible());
    }
}
