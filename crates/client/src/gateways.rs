//! The connections to all known gateways, and the choice among them.
//!
//! A client keeps one gateway, since writes that arrive together share a round of Raft. Each client has its own random
//! order, so clients spread evenly, also after a gateway has failed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use evenkeel_transport::{ClientTls, is_loopback, tls_problem};
use futures::future::select_ok;
use rand::seq::SliceRandom;
use tonic::Status;
use tonic::transport::Endpoint;

use crate::connection::{Connection, DEAD_AFTER, Leave, Link};
use crate::error::{ClientError, Retry, connection_broke, has_expired, is_exhausted, retry_advice};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// For this long, a gateway that timed out, disconnected or reached no leader is tried only after all others.
const AVOID_FOR: Duration = Duration::from_secs(5);
/// Calls that find out within this time that their connection has outlived its certificate get one new
/// connection together.
const EXPIRED_TOGETHER: Duration = Duration::from_millis(100);
/// Large enough that one connection carries many 1 MiB values at once.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
/// h2 counts up to 256 bytes for each small message that waits to be read. When these add up to half of this
/// window, it ends the connection with all calls on it. A watch that the program does not read must not get
/// that far.
const CONNECTION_WINDOW_BYTES: u32 = 64 * STREAM_WINDOW_BYTES;
/// With so many attempts in flight, a renewal could wait too long behind them.
const BUSY_ATTEMPTS: usize = 16;

#[derive(Debug)]
pub(crate) struct Gateways {
    addresses: Vec<String>,
    /// `connections[gateway][i]`. The first of each gateway is its spare connection, which carries only renewals.
    connections: Vec<Vec<Arc<Connection>>>,
    /// How many attempts are [`Pending`].
    in_flight: AtomicUsize,
    /// Whether [`BUSY_ATTEMPTS`] ever were. It stays set, because attempts that have timed out may still fill the connection.
    was_busy: AtomicBool,
    /// The gateway at which calls begin.
    current: AtomicUsize,
    /// The gateway that is tried after each. They form one cycle.
    successors: Vec<usize>,
    next_connection: AtomicUsize,
    round_robin: AtomicUsize,
    /// Until when each gateway is avoided, in milliseconds since `began`.
    avoided_until_ms: Vec<AtomicU64>,
    began: Instant,
}

/// Where a call is sent. It keeps its connection until an attempt fails, then moves on to the next gateway.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Route {
    pub(crate) gateway: usize,
    connection: usize,
    /// Set for the renewal of a busy client: how many of its attempts have failed.
    renewal_failures: Option<usize>,
}

/// An attempt without a result. A caller whose own timeout is shorter than the attempt's drops it, and must not be
/// sent to a silent gateway for ever.
pub(crate) struct Pending<'a> {
    gateways: &'a Gateways,
    route: Route,
    sent_ms: u64,
}

impl Pending<'_> {
    pub(crate) fn ended(self) {
        self.gateways.in_flight.fetch_sub(1, Relaxed);
        std::mem::forget(self);
    }
}

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        self.gateways.in_flight.fetch_sub(1, Relaxed);
        let connection = self.gateways.connection(self.route);
        connection.search(Leave::IfIsolated);
        if connection.last_response_ms.load(Relaxed) < self.sent_ms {
            self.gateways.leave(self.route);
        }
    }
}

impl Gateways {
    /// Opens nothing yet: connections open when first used. Must be called inside a tokio runtime.
    pub(crate) fn new(
        addresses: &[String],
        connections_per_gateway: usize,
        tls: Option<&ClientTls>,
        sends_token: bool,
    ) -> Result<Self, ClientError> {
        if addresses.is_empty() {
            return Err(ClientError::BadAddress {
                address: String::new(),
                detail: "no gateway given".into(),
            });
        }
        let endpoints = addresses.iter().map(|address| endpoint(address, tls.is_some(), sends_token));
        let endpoints = endpoints.collect::<Result<Vec<_>, _>>()?;
        let connect = |endpoint: &Endpoint| {
            let connection =
                |_| Connection::new(tls.map(ClientTls::grpc).unwrap_or_default(), endpoint.clone());
            (0..=connections_per_gateway.max(1)).map(connection).collect()
        };
        let connections = endpoints.iter().map(connect).collect();
        let avoided_until_ms = addresses.iter().map(|_| AtomicU64::new(0)).collect();
        let mut order: Vec<usize> = (0..addresses.len()).collect();
        order.shuffle(&mut rand::rng());
        let mut successors = vec![order[0]; order.len()];
        order.windows(2).for_each(|pair| successors[pair[0]] = pair[1]);
        Ok(Self {
            addresses: addresses.to_vec(),
            connections,
            in_flight: AtomicUsize::new(0),
            was_busy: AtomicBool::new(false),
            current: AtomicUsize::new(order[0]),
            successors,
            next_connection: AtomicUsize::new(0),
            round_robin: AtomicUsize::new(0),
            avoided_until_ms,
            began: Instant::now(),
        })
    }

    /// Returns once any gateway accepts a connection, or says why none does.
    pub(crate) async fn probe(&self) -> Result<(), ClientError> {
        let connections = self.connections.iter().map(|connections| &connections[1]);
        // There is at least one gateway, as `select_ok` requires.
        let attempts = connections.map(|each| Box::pin(each.dialer.connected(&each.endpoint)));
        select_ok(attempts).await.map(drop).map_err(|error| self.not_connected(&error))
    }

    fn not_connected(&self, error: &tonic::transport::Error) -> ClientError {
        let detail = match tls_problem(error) {
            Some(problem) if problem.is_about_trust => {
                return ClientError::NotTrusted { call: "connect", detail: problem.sentence };
            }
            Some(problem) => problem.sentence,
            None => connection_detail(error),
        };
        ClientError::Unreachable { addresses: self.addresses.join(", "), detail }
    }

    /// If an attempt failed because a certificate was rejected or TLS was missing, explains that in a
    /// sentence; nothing was done then. A certificate that has expired since the connection was opened says
    /// nothing about the next connection.
    pub(crate) fn tls_failure(&self, route: Route, status: &Status) -> Option<String> {
        if has_expired(status) && self.claim_replacement(route, EXPIRED_TOGETHER) {
            self.connection(route).reconnect();
        }
        // Only the connection learns why the server rejected it: a call just sees it break.
        let refusal = || self.connection(route).dialer.refusal().filter(|_| connection_broke(status));
        let problem = tls_problem(status).filter(|problem| problem.is_about_trust).or_else(refusal);
        problem.map(|problem| problem.sentence)
    }

    /// Where a call begins.
    pub(crate) fn first(&self) -> Route {
        let current = self.current.load(Relaxed);
        let gateway = self.preferred_from(current);
        self.switch(current, gateway);
        Route { gateway, connection: self.next_connection.fetch_add(1, Relaxed), renewal_failures: None }
    }

    /// Where the renewal of a lease begins. That of a busy client takes the spare connection.
    pub(crate) fn for_renewal(&self) -> Route {
        Route { renewal_failures: self.was_busy.load(Relaxed).then_some(0), ..self.first() }
    }

    /// Another gateway each time, for a question that each answers from its own view.
    pub(crate) fn round_robin(&self) -> Route {
        let gateway = self.preferred_from(self.round_robin.fetch_add(1, Relaxed) % self.count());
        Route { gateway, connection: 0, renewal_failures: None }
    }

    /// Makes calls begin elsewhere. Returns the route of the next attempt.
    pub(crate) fn leave(&self, route: Route) -> Route {
        let gateway = self.preferred_from(self.successors[route.gateway]);
        self.switch(route.gateway, gateway);
        Route { gateway, renewal_failures: route.renewal_failures.map(|failures| failures + 1), ..route }
    }

    /// Where to resume a stream that has ended. Another gateway may reach a leader that this one does not.
    pub(crate) fn after_stream(&self, route: Route, status: &Status) -> Route {
        // A gateway that cuts off a client that does not read has not failed, nor has one whose response any other
        // would give too.
        if is_exhausted(status) || retry_advice(status) == Retry::Never {
            return route;
        }
        self.failed(route);
        self.leave(route)
    }

    /// Of many calls that leave a gateway together, only the first moves the client.
    fn switch(&self, from: usize, to: usize) {
        if from != to {
            let _ = self.current.compare_exchange(from, to, Relaxed, Relaxed);
        }
    }

    /// The first gateway from `start` on that is not avoided.
    fn preferred_from(&self, start: usize) -> usize {
        let now_ms = self.now_ms();
        let cycle = std::iter::successors(Some(start), |gateway| Some(self.successors[*gateway]));
        let is_preferred = |gateway: &usize| self.avoided_until_ms[*gateway].load(Relaxed) <= now_ms;
        cycle.take(self.count()).find(is_preferred).unwrap_or(start)
    }

    pub(crate) fn pending(&self, route: Route) -> Pending<'_> {
        if self.in_flight.fetch_add(1, Relaxed) + 1 == BUSY_ATTEMPTS {
            self.was_busy.store(true, Relaxed);
        }
        Pending { gateways: self, route, sent_ms: self.now_ms() }
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Avoids a gateway that did not do what it was asked: another one might. A single address may belong to
    /// several gateways, as behind a load balancer. Only a new connection can lead to another of them.
    pub(crate) fn failed(&self, route: Route) {
        let until_ms = self.now_ms() + AVOID_FOR.as_millis() as u64;
        self.avoided_until_ms[route.gateway % self.connections.len()].store(until_ms, Relaxed);
        self.connection(route).search(if self.count() == 1 { Leave::Anyway } else { Leave::IfIsolated });
    }

    /// Records that a gateway answered.
    pub(crate) fn responded(&self, route: Route) {
        self.connection(route).last_response_ms.store(self.now_ms(), Relaxed);
        self.connection(route).liveness.heard(tokio::time::Instant::now());
        let avoided = &self.avoided_until_ms[route.gateway % self.connections.len()];
        if avoided.load(Relaxed) != 0 {
            avoided.store(0, Relaxed);
        }
    }

    /// Returns once the gateway of an attempt that begins now has fallen silent.
    pub(crate) async fn until_silent(&self, route: Route) {
        let successor = self.successors[route.gateway];
        let next = Some(self.preferred_from(successor)).filter(|next| *next != route.gateway);
        let next = self.connection(Route { gateway: next.unwrap_or(successor), ..route });
        self.connection(route).until_silent(next).await;
    }

    /// Reports that a call had no response for `timeout`. If no other call on that connection had one either,
    /// calls get a new connection from now on.
    pub(crate) fn silent(&self, route: Route, timeout: Duration) {
        if self.claim_replacement(route, timeout) {
            self.connection(route).replace_silent();
        }
    }

    /// Whether no call on the connection has succeeded for `timeout`. Of many calls that ask together, one gets true.
    fn claim_replacement(&self, route: Route, timeout: Duration) -> bool {
        let now_ms = self.now_ms();
        let connection = self.connection(route);
        let last_response_ms = connection.last_response_ms.load(Relaxed);
        let is_silent = last_response_ms + timeout.as_millis() as u64 <= now_ms;
        is_silent
            && connection
                .last_response_ms
                .compare_exchange(last_response_ms, now_ms, Relaxed, Relaxed)
                .is_ok()
    }

    pub(crate) fn link(&self, route: Route) -> Link {
        self.connection(route).link()
    }

    pub(crate) fn connection(&self, route: Route) -> &Arc<Connection> {
        let connections = &self.connections[route.gateway % self.connections.len()];
        // A new connection may be refused, so every other round of the gateways uses the usual ones.
        let is_spare =
            route.renewal_failures.is_some_and(|failures| (failures / self.count()).is_multiple_of(2));
        &connections[if is_spare { 0 } else { 1 + route.connection % (connections.len() - 1) }]
    }

    pub(crate) fn count(&self) -> usize {
        self.connections.len()
    }
}

fn endpoint(address: &str, has_tls: bool, sends_token: bool) -> Result<Endpoint, ClientError> {
    let bad =
        |detail: &str| ClientError::BadAddress { address: address.to_owned(), detail: detail.to_owned() };
    let address = address.trim();
    let (scheme, host_and_port) = match address.split_once("://") {
        Some((scheme @ ("http" | "https"), rest)) => (scheme, rest),
        Some(_) => return Err(bad("only http:// and https:// are supported")),
        None => (if has_tls { "https" } else { "http" }, address),
    };
    if scheme == "https" && !has_tls {
        return Err(bad("https:// needs a CA to trust: give its file with --ca"));
    }
    let host_and_port = host_and_port.trim_end_matches('/');
    let host = match host_and_port.rsplit_once(':') {
        Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port != 0) => host,
        _ if host_and_port.contains('/') => return Err(bad("it has a path")),
        Some((host, port)) if !host.is_empty() && port.parse::<u64>().is_ok() => {
            return Err(bad("ports go from 1 to 65535"));
        }
        _ => return Err(bad("host or port is missing")),
    };
    if sends_token && scheme == "http" && !is_loopback(host) {
        return Err(bad("the token would be sent unencrypted to another machine: encrypt with --ca"));
    }
    let endpoint =
        Endpoint::from_shared(format!("{scheme}://{host_and_port}")).map_err(|e| bad(&e.to_string()))?;
    Ok(endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .tcp_nodelay(true)
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(DEAD_AFTER)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES))
}

/// The innermost cause ("Connection refused (os error 111)"), which is the helpful one.
fn connection_detail(error: &tonic::transport::Error) -> String {
    let text = format!("{error:?}").replace("Kind(TimedOut)", "timed out");
    let known = ["Connection refused", "No route to host", "timed out", "failed to lookup address"];
    known.into_iter().find(|known| text.contains(known)).map_or(text, str::to_lowercase)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn three() -> Gateways {
        Gateways::new(&["a:1", "b:2", "c:3"].map(str::to_owned), 2, None, false).unwrap()
    }

    #[tokio::test]
    async fn calls_keep_a_gateway_and_leave_it_together() {
        let gateways = three();
        let (one, other) = (gateways.first(), gateways.first());
        assert!(one.gateway == other.gateway && one.connection != other.connection);
        let second = gateways.leave(one);
        assert_eq!([gateways.leave(other).gateway, gateways.first().gateway], [second.gateway; 2]);
        let third = gateways.leave(second);
        gateways.leave(other);
        gateways.responded(other);
        assert_eq!(gateways.first().gateway, third.gateway, "late results move nothing");
        assert_eq!(BTreeSet::from([one, second, third].map(|route| route.gateway)).len(), 3);
        assert_eq!([(); 4].map(|()| gateways.round_robin().gateway), [0, 1, 2, 0]);
    }

    #[tokio::test]
    async fn clients_differ_in_their_gateway_and_its_successor() {
        let choice =
            |gateways: Gateways| (gateways.first().gateway, gateways.leave(gateways.first()).gateway);
        assert_eq!((0..200).map(|_| choice(three())).collect::<BTreeSet<_>>().len(), 6);
    }

    #[tokio::test]
    async fn a_failed_gateway_is_avoided_until_it_responds() {
        let gateways = three();
        let tried = || BTreeSet::from([(); 3].map(|()| gateways.leave(gateways.first()).gateway));
        let first = gateways.first();
        gateways.failed(first);
        assert!(!tried().contains(&first.gateway));
        gateways.responded(first);
        assert!(tried().contains(&first.gateway));
        for _ in 0..3 {
            gateways.failed(gateways.first());
        }
        assert_eq!(tried().len(), 3, "if all have failed, all are used again");
    }

    #[test]
    fn an_unread_watch_cannot_close_the_connection() {
        for message_bytes in [10, 16, 50, 100, 200] {
            let beyond_them = STREAM_WINDOW_BYTES / message_bytes * (256 - message_bytes);
            assert!(beyond_them <= CONNECTION_WINDOW_BYTES / 2, "of {message_bytes} bytes each");
        }
    }

    #[tokio::test]
    async fn a_bad_address_is_named() {
        for bad in ["", "localhost", "localhost:", ":26500", "localhost:0", "localhost:99999", "https://a:1"]
        {
            let error = Gateways::new(&[bad.to_owned()], 1, None, false).unwrap_err();
            assert!(matches!(&error, ClientError::BadAddress { address, .. } if address == bad), "{error}");
        }
        for good in ["localhost:1", "http://127.0.0.1:26500/", "[::1]:26500"] {
            Gateways::new(&[good.to_owned()], 1, None, false).unwrap();
        }
        let sending = |address: &str| Gateways::new(&[address.to_owned()], 1, None, true);
        assert!(sending("10.0.0.1:1").unwrap_err().to_string().contains("unencrypted"));
        assert!(sending("localhost:1").is_ok() && sending("[::1]:1").is_ok());
    }

    #[tokio::test]
    async fn an_unreachable_gateway_is_reported_with_its_cause() {
        // Nobody listens on a reserved port of this host.
        let gateways = Gateways::new(&["127.0.0.1:1".to_owned()], 1, None, false).unwrap();
        let text = gateways.probe().await.unwrap_err().to_string();
        assert!(text.contains("connection refused") && text.contains("--gateway"), "{text}");
    }
}
