//! The connections to all known gateways, and the route of each attempt.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use evenkeel_transport::{ClientTls, is_loopback, tls_problem};
use futures::future::{join_all, select_ok};
use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::Handle;
use tonic::Status;
use tonic::transport::Endpoint;

use crate::choice::Choice;
use crate::connection::{Connection, Leave, Link};
use crate::credentials::Token;
use crate::error::{ClientError, Retry, connection_broke, has_expired, is_exhausted, retry_advice};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// A connection that is silent for this long is closed, even if no other one works.
const DEAD_AFTER: Duration = Duration::from_secs(60);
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
    connections: Vec<Connections>,
    token: Option<Token>,
    /// How many attempts are [`Pending`].
    in_flight: AtomicUsize,
    /// Whether [`BUSY_ATTEMPTS`] ever were. It stays set, because attempts that have timed out may still fill the connection.
    was_busy: AtomicBool,
    /// Each [`OpenWatch`] holds a reference.
    watches: Arc<()>,
    choice: Mutex<Choice>,
    next_connection: AtomicUsize,
    round_robin: AtomicUsize,
    began: Instant,
}

/// Those to one gateway.
#[derive(Debug)]
struct Connections {
    calls: Vec<Arc<Connection>>,
    large_writes: Arc<Connection>,
    /// A proxy may limit the streams of a connection, and watches keep theirs.
    watches: Arc<Connection>,
    /// Only for a busy client.
    renewals: Arc<Connection>,
}

/// Where a call is sent. It keeps its connection until an attempt fails, then moves on to the next gateway.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Route {
    pub(crate) gateway: usize,
    /// Selects one of the connections for calls, modulo their number.
    pub(crate) connection: usize,
    purpose: Purpose,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    Call,
    LargeWrite,
    Watch,
    /// The renewal of a busy client, of which so many attempts have failed.
    Renewal {
        failures: usize,
    },
}

impl Route {
    /// That of the stream for large writes, [at](Self::at) any gateway.
    pub(crate) const LARGE_WRITES: Self = Self { gateway: 0, connection: 0, purpose: Purpose::LargeWrite };

    pub(crate) fn at(self, gateway: usize) -> Self {
        Self { gateway, ..self }
    }

    fn retried_at(self, gateway: usize) -> Self {
        let purpose = match self.purpose {
            Purpose::Renewal { failures } => Purpose::Renewal { failures: failures + 1 },
            purpose => purpose,
        };
        Self { gateway, purpose, ..self }
    }
}

/// Counts a watch of records, leaders, a pool or the topology until it is dropped.
#[derive(Debug)]
pub(crate) struct OpenWatch {
    _counted: Arc<()>,
}

/// An attempt without a result.
pub(crate) struct Pending<'a> {
    gateways: &'a Gateways,
    began: Duration,
    /// Set while a single call waits there. A caller whose own timeout is shorter than the attempt's drops it, and must
    /// not be sent to a silent gateway for ever.
    pub(crate) leaves_if_dropped: Option<Route>,
}

impl Pending<'_> {
    /// `first` is the gateway where its call began.
    pub(crate) fn succeeded(&self, first: usize, gateway: usize) {
        let now = self.gateways.began.elapsed();
        self.gateways.choice().succeeded(first, gateway, now);
    }

    /// Leaves the gateway unless other calls succeed there, and returns whether it does.
    pub(crate) fn failed(&self, gateway: usize) -> bool {
        let now = self.gateways.began.elapsed();
        self.gateways.choice().attempt_failed(gateway, self.began, now)
    }
}

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        self.gateways.in_flight.fetch_sub(1, Relaxed);
        if let Some(route) = self.leaves_if_dropped {
            self.gateways.connection(route).search(Leave::IfIsolated);
            self.failed(route.gateway);
        }
    }
}

impl Gateways {
    /// Opens nothing yet: connections open when first used. Must be called inside a tokio runtime.
    pub(crate) fn new(
        addresses: &[String],
        connections_per_gateway: usize,
        tls: Option<&ClientTls>,
        token: Option<Token>,
    ) -> Result<Self, ClientError> {
        if addresses.is_empty() {
            return Err(ClientError::BadAddress {
                address: String::new(),
                detail: "no gateway given".into(),
            });
        }
        let endpoints = addresses.iter().map(|address| endpoint(address, tls.is_some(), token.is_some()));
        let endpoints = endpoints.collect::<Result<Vec<_>, _>>()?;
        let connect = |endpoint: &Endpoint| {
            let connection =
                || Connection::new(tls.map(ClientTls::grpc).unwrap_or_default(), endpoint.clone());
            let calls = (0..connections_per_gateway.max(1)).map(|_| connection()).collect();
            Connections { calls, large_writes: connection(), watches: connection(), renewals: connection() }
        };
        Ok(Self {
            addresses: addresses.to_vec(),
            connections: endpoints.iter().map(connect).collect(),
            token,
            in_flight: AtomicUsize::new(0),
            was_busy: AtomicBool::new(false),
            watches: Arc::default(),
            choice: Mutex::new(Choice::among(addresses.len())),
            next_connection: AtomicUsize::new(0),
            round_robin: AtomicUsize::new(0),
            began: Instant::now(),
        })
    }

    /// Returns once any gateway accepts a connection, or says why none does.
    pub(crate) async fn probe(&self) -> Result<(), ClientError> {
        let connect = |gateway: usize| async move {
            let connection = &self.connections[gateway].calls[0];
            let channel = connection.dialer.connected(&connection.endpoint).await?;
            // That saves the first call more time than its stream needs to open.
            if gateway == self.choice().after_current(0) {
                connection.replace(Link::new(channel));
            }
            Ok::<_, tonic::transport::Error>(())
        };
        // There is at least one gateway, as `select_ok` requires.
        let attempts: Vec<_> = (0..self.count()).map(|gateway| Box::pin(connect(gateway))).collect();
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
    pub(crate) fn tls_failure(&self, route: Route, link: &Link, status: &Status) -> Option<String> {
        if has_expired(status) {
            self.connection(route).forget(link);
        }
        // Only the connection learns why the server rejected it: a call just sees it break.
        let refusal = || self.connection(route).dialer.refusal().filter(|_| connection_broke(status));
        let problem = tls_problem(status).filter(|problem| problem.is_about_trust).or_else(refusal);
        problem.map(|problem| problem.sentence)
    }

    pub(crate) fn choice(&self) -> MutexGuard<'_, Choice> {
        self.choice.lock()
    }

    /// One for each connection for calls, [at](Route::at) any gateway.
    pub(crate) fn call_routes(&self) -> impl Iterator<Item = Route> {
        let route = |connection| Route { gateway: 0, connection, purpose: Purpose::Call };
        (0..self.connections[0].calls.len()).map(route)
    }

    /// Where a call begins.
    pub(crate) fn first(self: &Arc<Self>) -> Route {
        let now = self.began.elapsed();
        let mut choice = self.choice.lock();
        let gateway = choice.current(now);
        let candidates = choice.due_for_review(now);
        drop(choice);
        if !candidates.is_empty()
            && let Ok(runtime) = Handle::try_current()
        {
            runtime.spawn(Arc::clone(self).review(candidates));
        }
        Route { gateway, connection: self.next_connection.fetch_add(1, Relaxed), purpose: Purpose::Call }
    }

    /// Returns to the first of these gateways that serves. Otherwise one that has restarted would stay without clients.
    async fn review(self: Arc<Self>, candidates: Vec<usize>) {
        for gateway in candidates {
            let calls = self.connections[gateway].calls.iter();
            let replaced = calls.map(|calls| calls.replace_if_accepted(self.token.as_ref()));
            if !join_all(replaced).await.contains(&false) {
                self.choice.lock().choose(gateway);
                return;
            }
        }
    }

    /// Where the renewal of a lease begins.
    pub(crate) fn for_renewal(self: &Arc<Self>) -> Route {
        let purpose =
            if self.was_busy.load(Relaxed) { Purpose::Renewal { failures: 0 } } else { Purpose::Call };
        Route { purpose, ..self.first() }
    }

    /// Where a watch begins.
    pub(crate) fn for_watch(self: &Arc<Self>) -> Route {
        Route { purpose: Purpose::Watch, ..self.first() }
    }

    pub(crate) fn count_watch(&self) -> OpenWatch {
        OpenWatch { _counted: Arc::clone(&self.watches) }
    }

    /// Why an attempt may have got no response, if it was to open one of several watches.
    pub(crate) fn lack_of_streams(&self, route: Route) -> Option<String> {
        // This field and the watch itself hold a reference too.
        let others = Arc::strong_count(&self.watches).saturating_sub(2);
        (route.purpose == Purpose::Watch && others > 0).then(|| {
            format!(
                "no response while {others} other watches are open; a proxy may limit the streams of a connection, so \
                 raise that limit or watch a prefix"
            )
        })
    }

    /// Another gateway each time, for a question that each answers from its own view.
    pub(crate) fn round_robin(&self) -> Route {
        let start = self.round_robin.fetch_add(1, Relaxed) % self.count();
        let gateway = self.choice.lock().preferred_from(start, self.began.elapsed());
        Route { gateway, connection: 0, purpose: Purpose::Call }
    }

    /// The route of the attempt after one that has failed.
    pub(crate) fn next(&self, route: Route) -> Route {
        route.retried_at(self.choice.lock().next(route.gateway, self.began.elapsed()))
    }

    /// Makes calls begin elsewhere. Returns the route of the next attempt.
    pub(crate) fn leave(&self, route: Route) -> Route {
        let mut choice = self.choice.lock();
        let next = choice.next(route.gateway, self.began.elapsed());
        choice.switch(route.gateway, next);
        route.retried_at(next)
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

    pub(crate) fn pending(&self) -> Pending<'_> {
        if self.in_flight.fetch_add(1, Relaxed) + 1 == BUSY_ATTEMPTS {
            self.was_busy.store(true, Relaxed);
        }
        Pending { gateways: self, began: self.began.elapsed(), leaves_if_dropped: None }
    }

    /// Avoids a gateway at which a watch has failed: another one might serve it.
    pub(crate) fn failed(&self, route: Route) {
        self.choice.lock().avoid(route.gateway, self.began.elapsed());
        self.search(route);
    }

    /// An address may belong to several gateways, as behind a load balancer. Only a new connection can lead to another
    /// of them.
    pub(crate) fn search(&self, route: Route) {
        self.connection(route).search(if self.count() == 1 { Leave::Anyway } else { Leave::IfIsolated });
    }

    /// Ends the single calls that wait on the link of a silent stream, and replaces it. The other connections to its address
    /// probably lead to the same machine, and would take long to find that out.
    pub(crate) fn declare_silent(&self, route: Route, link: &Link) {
        self.connection(route).declare_silent(link);
        let Connections { watches, renewals, .. } = &self.connections[route.gateway];
        for connection in [watches, renewals] {
            connection.declare_silent(&connection.link());
        }
    }

    /// Replaces a link on which no single call has had a response for the time of an attempt. The stream looks after the
    /// connection that it uses.
    pub(crate) fn timed_out(&self, route: Route, link: &Link) {
        let Connections { watches, renewals, .. } = &self.connections[route.gateway];
        watches.forget(link);
        renewals.forget(link);
    }

    pub(crate) fn link(&self, route: Route) -> Link {
        self.connection(route).link()
    }

    pub(crate) fn connection(&self, route: Route) -> &Arc<Connection> {
        let Connections { calls, large_writes, watches, renewals } = &self.connections[route.gateway];
        match route.purpose {
            Purpose::LargeWrite => large_writes,
            Purpose::Watch => watches,
            // A new connection may be refused, so every other round of the gateways uses the usual ones.
            Purpose::Renewal { failures } if (failures / self.count()).is_multiple_of(2) => renewals,
            Purpose::Call | Purpose::Renewal { .. } => &calls[route.connection % calls.len()],
        }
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
    use super::*;

    #[tokio::test]
    async fn calls_keep_a_gateway_and_watches_have_their_own_connection() {
        let addresses = ["a:1", "b:2", "c:3"].map(str::to_owned);
        let gateways = Arc::new(Gateways::new(&addresses, 2, None, None).unwrap());
        let routes = [gateways.first(), gateways.first(), gateways.for_watch()];
        assert!(routes.iter().all(|route| route.gateway == routes[0].gateway));
        let [one, other, watches] = routes.map(|route| Arc::as_ptr(gateways.connection(route)));
        assert!(one != other && one != watches && other != watches);
        assert_eq!([(); 4].map(|()| gateways.round_robin().gateway), [0, 1, 2, 0]);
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
            let error = Gateways::new(&[bad.to_owned()], 1, None, None).unwrap_err();
            assert!(matches!(&error, ClientError::BadAddress { address, .. } if address == bad), "{error}");
        }
        for good in ["localhost:1", "http://127.0.0.1:26500/", "[::1]:26500"] {
            Gateways::new(&[good.to_owned()], 1, None, None).unwrap();
        }
        let sending =
            |address: &str| Gateways::new(&[address.to_owned()], 1, None, Token::new("secret").ok());
        assert!(sending("10.0.0.1:1").unwrap_err().to_string().contains("unencrypted"));
        assert!(sending("localhost:1").is_ok() && sending("[::1]:1").is_ok());
    }

    #[tokio::test]
    async fn an_unreachable_gateway_is_reported_with_its_cause() {
        // Nobody listens on a reserved port of this host.
        let gateways = Gateways::new(&["127.0.0.1:1".to_owned()], 1, None, None).unwrap();
        let text = gateways.probe().await.unwrap_err().to_string();
        assert!(text.contains("connection refused") && text.contains("--gateway"), "{text}");
    }
}
