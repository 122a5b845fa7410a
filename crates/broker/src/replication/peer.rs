//! Another broker, and the connection to it.
//!
//! A [`Peer`] owns one HTTP/2 connection. It carries the [`Exchange`] of all partitions' replication, and all
//! other calls: votes, probes, snapshots.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::internal::v1::broker_client::BrokerClient;
use evenkeel_protocol::internal::v1::handshake_client::HandshakeClient;
use evenkeel_protocol::internal::v1::integrity_client::IntegrityClient;
use evenkeel_protocol::internal::v1::raft_client::RaftClient;
use evenkeel_protocol::{
    AgentPrefix, Dialer, MESSAGE_BYTES_MAX, NodeId, PrefixedChannel, is_refusal, wire_version,
};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tonic::transport::Endpoint;
use tonic::{Code, Status, Streaming};

use super::catch_up_pace::CatchUpPace;
use super::exchange::{AppendStream, Exchange, Frames};
use super::namesakes::{Namesakes, Process};
use super::network::Tally;
use crate::stop::Stop;

/// How often commit indexes leave that no entries carry: for this long, a follower may not know that what it
/// has is committed.
pub const DEPARTURES_MS: u64 = 20;
const CONNECT_TIMEOUT_MS: u64 = 1_000;
/// A peer whose process is stopped or whose link is cut is noticed within two of these.
const KEEP_ALIVE_MS: u64 = 1_000;
const RECONNECT_MS_MIN: u64 = 20;
const RECONNECT_MS_MAX: u64 = 500;
/// How many attempts in a row have to fail until the log reports it: most peers that are restarted are back
/// before.
const ATTEMPTS_UNTOLD_MAX: u32 = 15;
const STREAM_WINDOW_BYTES: u32 = 8 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;

/// Another broker.
pub struct Peer {
    pub node: NodeId,
    pub address: String,
    channel: RwLock<PrefixedChannel>,
    connect: Box<dyn Fn() -> PrefixedChannel + Send + Sync>,
    exchange: Mutex<Option<Arc<Exchange>>>,
    connected: watch::Sender<bool>,
    /// How often the exchange has come up.
    connections: AtomicU64,
    /// Attempts to connect since then that found nobody.
    attempts_in_vain: AtomicU32,
    came: Notify,
    disconnect: Notify,
    namesakes: Mutex<Namesakes>,
    /// Bytes of entries, of all partitions, that it was sent or is about to be, and has not answered.
    pub unanswered_bytes: Tally,
    /// When something last came back on the exchange.
    answered_at: Mutex<Option<Instant>>,
    /// What it last reported.
    yields: AtomicBool,
    unfit: AtomicBool,
    full: AtomicBool,
    disk_hangs: AtomicBool,
    /// Brokers that would take entries from a leader there.
    takers: Mutex<Vec<u64>>,
    /// See [`Self::lease`].
    lease_ms: AtomicU32,
    /// How long its answer to the last probe took.
    round_trip: Mutex<Duration>,
    next_stream: AtomicU64,
    /// Departures are counted from here.
    made_at: Instant,
}

/// Stands for the lease of a broker that has answered nothing for so long that no leader here relies on it.
const OF_NO_MATTER: u32 = u32::MAX;
/// What comes back on one stream of an exchange.
type Answers = Streaming<pb::AppendResultFrame>;

/// Why a peer cannot be talked to right now.
#[derive(Debug, thiserror::Error)]
#[error("broker {node} at {address} is not connected")]
pub struct NotConnected {
    node: NodeId,
    address: String,
}

impl Peer {
    /// Prepares the connection; [`Peer::run`] makes it and keeps it up.
    pub fn new(
        node: NodeId,
        address: String,
        layout: &str,
        prefix: &AgentPrefix,
        dialer: &Dialer,
    ) -> Result<Arc<Self>, tonic::transport::Error> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))?
            .user_agent(format!("{} {layout}", wire_version::user_agent(node)))?
            .connect_timeout(Duration::from_millis(CONNECT_TIMEOUT_MS))
            .tcp_nodelay(true)
            .http2_keep_alive_interval(Duration::from_millis(KEEP_ALIVE_MS))
            .keep_alive_timeout(Duration::from_millis(KEEP_ALIVE_MS))
            .keep_alive_while_idle(true)
            // Frames of cancelled calls count towards this limit, over a connection's whole life.
            .http2_max_local_error_reset_streams(None)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
        let (dialer, prefix) = (dialer.clone(), prefix.clone());
        let connect = move || prefix.on(dialer.channel(endpoint.clone()));
        let (connected, _) = watch::channel(false);
        Ok(Arc::new(Self {
            node,
            address,
            channel: RwLock::new(connect()),
            connect: Box::new(connect),
            exchange: Mutex::new(None),
            connected,
            connections: AtomicU64::new(0),
            attempts_in_vain: AtomicU32::new(0),
            came: Notify::new(),
            disconnect: Notify::new(),
            namesakes: Mutex::default(),
            unanswered_bytes: Tally::default(),
            answered_at: Mutex::new(None),
            yields: AtomicBool::new(false),
            unfit: AtomicBool::new(false),
            full: AtomicBool::new(false),
            disk_hangs: AtomicBool::new(false),
            takers: Mutex::default(),
            lease_ms: AtomicU32::new(OF_NO_MATTER),
            round_trip: Mutex::default(),
            next_stream: AtomicU64::new(1),
            made_at: Instant::now(),
        }))
    }

    /// When whatever nobody waits for leaves next. This is the same for all partitions, so that they share
    /// frames and wake the peer once.
    pub fn departure(&self, now: Instant) -> Instant {
        departure(self.made_at, now)
    }

    /// A client for the calls that are not replication: votes, transfers, snapshots, probes.
    pub fn client(&self) -> RaftClient<PrefixedChannel> {
        RaftClient::new(self.channel.read().clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// A client for what gateways ask as well: the broker's status.
    pub fn broker_client(&self) -> BrokerClient<PrefixedChannel> {
        BrokerClient::new(self.channel.read().clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    pub fn integrity_client(&self) -> IntegrityClient<PrefixedChannel> {
        IntegrityClient::new(self.channel.read().clone())
    }

    pub fn handshake_client(&self) -> HandshakeClient<PrefixedChannel> {
        HandshakeClient::new(self.channel.read().clone())
    }

    /// Ends the pause before the next attempt to connect.
    pub fn retry_now(&self) {
        self.came.notify_one();
    }

    /// Ends the exchange, if it is up. The next attempt to connect is checked like any other.
    pub fn disconnect(&self) {
        self.disconnect.notify_waiters();
    }

    /// It has connected to this broker, so it is running: the next attempt to connect need not wait.
    pub fn came(&self, process: Process) {
        self.came.notify_one();
        let other = self.namesakes.lock().came(process);
        if let Some(other) = other {
            let [one, other] = [process, other].map(|process| process.address.map(|at| at.to_string()));
            tracing::error!(
                one,
                other,
                "two processes run as broker {} and cut each other off: stop the one that was replaced, or correct its \
                 cluster.node_id",
                self.node
            );
        }
    }

    /// Whether the exchange is up; changes when the peer comes and goes.
    pub fn connected(&self) -> watch::Receiver<bool> {
        self.connected.subscribe()
    }

    /// How often the exchange has come up so far: comparing two numbers shows whether it broke in between.
    pub fn connections(&self) -> u64 {
        self.connections.load(Ordering::Acquire)
    }

    /// Whether the exchange is up and the peer said something on it within `lease`.
    pub fn answered(&self, now: std::time::Instant, lease: Duration) -> bool {
        let at = *self.answered_at.lock();
        *self.connected.borrow() && at.is_some_and(|at| now.saturating_duration_since(at.into_std()) < lease)
    }

    /// Whether it should be given leaderships only if nobody else can take them.
    pub fn yields(&self) -> bool {
        self.yields.load(Ordering::Relaxed)
    }

    /// Whether it could not lead, even if nobody else can.
    pub fn is_unfit(&self) -> bool {
        self.unfit.load(Ordering::Relaxed)
    }

    /// Whether its disk has no room for what leaders send.
    pub fn is_full(&self) -> bool {
        self.full.load(Ordering::Relaxed)
    }

    /// Whether its disk hangs, so that it saves nothing that leaders send.
    pub fn disk_hangs(&self) -> bool {
        self.disk_hangs.load(Ordering::Relaxed)
    }

    /// Whether it would take entries from a leader here, and save them.
    pub fn takes_entries(&self) -> bool {
        *self.connected.borrow() && !self.is_full() && !self.disk_hangs()
    }

    /// Whether `other` would take entries from a leader there.
    pub fn has_taker(&self, other: NodeId) -> bool {
        self.takers.lock().contains(&other.0)
    }

    /// How long a leader may rely on what it answered. Zero while that is not known: it may have been
    /// restarted with a shorter lease.
    pub fn lease(&self) -> Duration {
        Duration::from_millis(self.lease_ms.load(Ordering::Relaxed).into())
    }

    /// How long an answer takes to come back, as measured before the last transfer to it; zero before the
    /// first.
    pub fn round_trip(&self) -> Duration {
        *self.round_trip.lock()
    }

    pub fn answered_probe_in(&self, round_trip: Duration) {
        *self.round_trip.lock() = round_trip;
    }

    /// Sends this broker's sign of life. Nobody waits for it: one that finds the queue full, or no
    /// connection, is lost.
    pub fn pulse(&self, pulse: pb::Pulse) {
        if let Some(exchange) = self.exchange.lock().as_ref() {
            exchange.pulse(pulse);
        }
    }

    /// Opens a replication stream for one partition.
    pub fn open_stream(&self, results_max: usize) -> Result<AppendStream, NotConnected> {
        let exchange = self.exchange.lock().clone();
        let id = self.next_stream.fetch_add(1, Ordering::Relaxed);
        let stream = exchange.and_then(|exchange| exchange.open_stream(id, results_max));
        stream.ok_or_else(|| NotConnected { node: self.node, address: self.address.clone() })
    }

    /// Keeps the exchange up until `stop`, and passes the peer's responses to node heartbeats on.
    pub async fn run(
        self: Arc<Self>,
        lease: Duration,
        on_response: impl Fn(&pb::PulseAnswer),
        mut stop: Stop,
    ) {
        let mut pause_ms = RECONNECT_MS_MIN;
        loop {
            tokio::select! {
                lived = self.run_exchange(&on_response) => if lived { pause_ms = RECONNECT_MS_MIN },
                () = stop.requested() => return,
            }
            let jitter = rand::random_range(0..=pause_ms / 2);
            tokio::select! {
                () = tokio::time::sleep(Duration::from_millis(pause_ms + jitter)) => {}
                () = self.came.notified() => {}
                () = stop.requested() => return,
            }
            pause_ms = (pause_ms * 2).min(RECONNECT_MS_MAX);
            if self.answered_at.lock().is_none_or(|at| at.elapsed() > lease) {
                self.lease_ms.store(OF_NO_MATTER, Ordering::Relaxed);
            }
        }
    }

    /// One life of the exchange. Returns whether it came up at all.
    async fn run_exchange(&self, on_response: &impl Fn(&pb::PulseAnswer)) -> bool {
        let (exchange, entries, signs_of_life) = Exchange::new();
        let (mut signs_of_life, mut entries) = match self.begin(signs_of_life, entries).await {
            Ok(begun) => begun,
            // The handshake has yet to finish, and reports what is wrong if it cannot.
            Err(status) if status.code() == Code::Aborted => return false,
            Err(status) if is_refusal(&status) => {
                tracing::error!(peer = %self.node, address = %self.address, message = status.message(), "peer refused");
                // The peer may have moved. A healthy connection would be kept, and the peer's name never
                // looked up again.
                *self.channel.write() = (self.connect)();
                return false;
            }
            Err(status) => {
                if self.attempts_in_vain.fetch_add(1, Ordering::Relaxed) == ATTEMPTS_UNTOLD_MAX {
                    tracing::warn!(
                        peer = %self.node, address = %self.address, %status,
                        "peer not reachable; if it runs, see its address in cluster.brokers, and firewalls"
                    );
                } else {
                    tracing::debug!(peer = %self.node, address = %self.address, %status, "peer not reachable");
                }
                return false;
            }
        };
        let live = self.join(exchange);
        tracing::info!(peer = %self.node, address = %self.address, "connected to peer");
        let mut disconnect = std::pin::pin!(self.disconnect.notified());
        loop {
            let answer = tokio::select! {
                () = &mut disconnect => Err(Status::aborted("it may belong to another cluster")),
                answer = signs_of_life.message() => answer,
                answer = entries.message() => answer,
            };
            match answer {
                Ok(Some(frame)) => {
                    *self.answered_at.lock() = Some(Instant::now());
                    if let Some(answer) = frame.pulse {
                        self.yields.store(answer.yields, Ordering::Relaxed);
                        self.unfit.store(answer.unfit, Ordering::Relaxed);
                        self.full.store(answer.full, Ordering::Relaxed);
                        self.disk_hangs.store(answer.disk_hangs, Ordering::Relaxed);
                        self.lease_ms.store(answer.lease_ms, Ordering::Relaxed);
                        on_response(&answer);
                        *self.takers.lock() = answer.takers;
                    }
                    live.exchange.deliver(frame.results);
                }
                Ok(None) => {
                    tracing::info!(peer = %self.node, "peer closed the exchange");
                    break;
                }
                Err(status) => {
                    tracing::info!(peer = %self.node, status = status.message(), "lost the exchange with peer");
                    break;
                }
            }
        }
        true
    }

    /// Begins both streams of an exchange.
    async fn begin(
        &self,
        signs_of_life: impl Frames,
        entries: impl Frames,
    ) -> Result<(Answers, Answers), Status> {
        // Both at once, so that a leader whose connections broke is heard a round trip earlier. And both to
        // their ends: a call that is dropped while its channel connects leaves a failure to the next one, say
        // a vote.
        let (mut one, mut other) = (self.client(), self.client());
        let (signs_of_life, entries) = tokio::join!(one.exchange(signs_of_life), other.exchange(entries));
        Ok((signs_of_life?.into_inner(), entries?.into_inner()))
    }

    /// Makes the exchange available to everybody, until what is returned is dropped.
    fn join(&self, exchange: Arc<Exchange>) -> Live<'_> {
        // Before the peer can answer a leader.
        self.lease_ms.store(0, Ordering::Relaxed);
        // The peer may have been restarted, and will report soon.
        self.unfit.store(false, Ordering::Relaxed);
        self.full.store(false, Ordering::Relaxed);
        self.disk_hangs.store(false, Ordering::Relaxed);
        *self.exchange.lock() = Some(exchange.clone());
        self.connections.fetch_add(1, Ordering::AcqRel);
        self.attempts_in_vain.store(0, Ordering::Relaxed);
        *self.answered_at.lock() = Some(Instant::now());
        self.connected.send_replace(true);
        Live { peer: self, exchange }
    }

    /// A peer that is away.
    #[cfg(test)]
    pub fn away(node: NodeId) -> Arc<Self> {
        Self::new(node, "127.0.0.1:1".to_owned(), "layout", &AgentPrefix::default(), &Dialer::network())
            .unwrap()
    }

    /// Makes the peer return, until what this returns is dropped.
    #[cfg(test)]
    pub fn comes_back(&self) -> impl Sized {
        let (exchange, entries, signs_of_life) = Exchange::new();
        (self.join(exchange), entries, signs_of_life)
    }
}

/// An exchange that is up. Tells everybody who waits on it when it breaks, even if its task is dropped.
struct Live<'a> {
    peer: &'a Peer,
    exchange: Arc<Exchange>,
}

impl Drop for Live<'_> {
    fn drop(&mut self) {
        self.peer.lease_ms.store(0, Ordering::Relaxed);
        *self.peer.exchange.lock() = None;
        self.peer.connected.send_replace(false);
        self.exchange.broke();
    }
}

/// Every other broker, by node id.
#[derive(Clone, Default)]
pub struct Peers {
    by_node: Arc<HashMap<NodeId, Arc<Peer>>>,
    pub catch_up_pace: CatchUpPace,
}

impl Peers {
    pub fn new(peers: impl IntoIterator<Item = Arc<Peer>>) -> Self {
        let by_node = Arc::new(peers.into_iter().map(|p| (p.node, p)).collect());
        Self { by_node, catch_up_pace: CatchUpPace::default() }
    }

    pub fn get(&self, node: NodeId) -> Option<&Arc<Peer>> {
        self.by_node.get(&node)
    }

    /// Whether the connection to another broker is up.
    pub fn is_connected(&self, node: NodeId) -> bool {
        self.get(node).is_some_and(|peer| *peer.connected().borrow())
    }

    pub fn iter(&self) -> impl Iterator<Item = &Arc<Peer>> {
        self.by_node.values()
    }

    /// The brokers that would take entries from a leader here.
    pub fn takers(&self) -> Vec<u64> {
        self.iter().filter(|peer| peer.takes_entries()).map(|peer| peer.node.0).collect()
    }
}

fn departure(first: Instant, now: Instant) -> Instant {
    let elapsed = u64::try_from(now.duration_since(first).as_millis()).unwrap_or(0);
    first + Duration::from_millis((elapsed / DEPARTURES_MS + 1) * DEPARTURES_MS)
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;
    use tokio_stream::wrappers::TcpListenerStream;

    use super::*;

    #[test]
    fn whatever_comes_between_two_departures_leaves_with_the_second() {
        let first = Instant::now();
        let after = |ms| departure(first, first + Duration::from_millis(ms)) - first;
        let at = [0, 1, DEPARTURES_MS - 1, DEPARTURES_MS, 5 * DEPARTURES_MS + 3].map(after);
        assert_eq!(at, [1, 1, 1, 2, 6].map(|nth| Duration::from_millis(nth * DEPARTURES_MS)));
    }

    #[tokio::test]
    async fn the_address_of_a_peer_that_refuses_is_looked_up_again() {
        let connections = Arc::new(AtomicU64::new(0));
        let counted = connections.clone();
        let dialer = Dialer::new(move |endpoint| {
            counted.fetch_add(1, Ordering::Relaxed);
            endpoint.connect_lazy()
        });
        // By now something else has its address.
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let other = tonic::transport::Server::builder().add_routes(tonic::service::Routes::default());
        let serving = tokio::spawn(other.serve_with_incoming(TcpListenerStream::new(listener)));
        let peer = Peer::new(NodeId(1), address, "layout", &AgentPrefix::default(), &dialer).unwrap();
        assert!(!peer.run_exchange(&|_| {}).await);
        assert_eq!(connections.load(Ordering::Relaxed), 2);
        // A peer that is away is dialled again on the same channel.
        serving.abort();
        let _ = serving.await;
        assert!(!peer.run_exchange(&|_| {}).await);
        assert_eq!(connections.load(Ordering::Relaxed), 2);
    }

    #[tokio::test]
    async fn a_broker_that_is_back_is_not_about_to_stop_any_more() {
        let peer = Peer::away(NodeId(1));
        peer.unfit.store(true, Ordering::Relaxed);
        let _back = peer.comes_back();
        assert!(!peer.is_unfit());
    }
}
