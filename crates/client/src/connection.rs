//! A connection to one address, and the search for a better gateway behind that address.
//!
//! The old connection stays until a new one leads to a gateway that serves. If the cluster has lost its majority, a load
//! balancer may accept no new connections, and stale reads need the old one.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use evenkeel_transport::Dialer;
use futures::FutureExt;
use parking_lot::{Mutex, RwLock};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Status};

use crate::credentials::Token;
use crate::health::{self, Health};
use crate::liveness::Liveness;
use crate::shared_stream::SharedStream;
use crate::streamable::Streamable;

/// Failed calls start at most one search in this time.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);
/// The pause between two new connections doubles from the first to the second.
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(4);
/// A gateway that is not isolated is left at most once in this time.
const KEPT_FOR: Duration = Duration::from_secs(5);
/// A connection that is silent for this long is closed, even if no other one works.
pub(crate) const DEAD_AFTER: Duration = Duration::from_secs(60);

/// A connection that reconnects by itself when it breaks. One that falls silent without breaking is replaced:
/// after a network outage, TCP waits before it sends again, up to as long as the outage lasted.
#[derive(Debug)]
pub(crate) struct Connection {
    /// Not shared, since it remembers whether the peer accepted our certificate.
    pub(crate) dialer: Dialer,
    pub(crate) endpoint: Endpoint,
    link: RwLock<Link>,
    /// When it last carried a response, or was created, in milliseconds since the client was.
    pub(crate) last_response_ms: AtomicU64,
    /// Whether the gateway has answered the last check with "not serving".
    is_isolated: AtomicBool,
    searches: Mutex<Searches>,
    pub(crate) liveness: Liveness,
}

#[derive(Debug, Default)]
struct Searches {
    last: Option<JoinHandle<()>>,
    /// The last [`keep_in_reserve`].
    reserve: Option<JoinHandle<()>>,
    /// When the last search with [`Leave::Anyway`] began.
    forced_at: Option<Instant>,
}

/// Which gateway a search leaves.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Leave {
    IfIsolated,
    /// Also one that serves, since another may reach a leader that it does not.
    Anyway,
}

/// What calls are sent through.
#[derive(Clone, Debug)]
pub(crate) struct Link {
    pub(crate) channel: Channel,
    stream: Arc<SharedStream>,
}

impl Link {
    /// Makes one attempt on the shared stream, or else as a single `call`.
    pub(crate) async fn send<M: Streamable, F: Future<Output = Result<Response<M::Response>, Status>>>(
        self,
        request: Request<M>,
        call: impl FnOnce(Channel, Request<M>) -> F,
    ) -> F::Output {
        match self.stream.send(&self.channel, &request).await {
            Some(response) => response.map(Response::new),
            // Boxed because it is large, and would be part of every request on the stream.
            None => Box::pin(call(self.channel, request)).await,
        }
    }
}

impl Connection {
    pub(crate) fn new(dialer: Dialer, endpoint: Endpoint) -> Arc<Self> {
        Arc::new(Self {
            link: RwLock::new(Link { channel: dialer.channel(&endpoint), stream: Arc::default() }),
            dialer,
            endpoint,
            last_response_ms: AtomicU64::new(0),
            is_isolated: AtomicBool::new(false),
            searches: Mutex::default(),
            liveness: Liveness::new(),
        })
    }

    pub(crate) fn link(&self) -> Link {
        self.link.read().clone()
    }

    /// Calls may time out although their connection works. So that of an isolated gateway stays, and any other is kept
    /// in reserve until a new one works.
    pub(crate) fn replace_silent(self: &Arc<Self>) {
        if self.is_isolated.load(Relaxed) {
            return;
        }
        let old = self.link().channel;
        self.reconnect();
        let mut searches = self.searches.lock();
        if let Some(search) = searches.last.take() {
            search.abort();
        }
        // Otherwise `old` has never worked, and its predecessor is the reserve.
        if searches.reserve.as_ref().is_none_or(JoinHandle::is_finished) {
            searches.reserve = Some(tokio::spawn(keep_in_reserve(Arc::downgrade(self), old)));
        }
    }

    /// Gives later calls a new connection.
    pub(crate) fn reconnect(&self) {
        self.replace(self.dialer.channel_to_any_address(&self.endpoint));
    }

    /// Gives later calls a new connection if that leads to a gateway that serves this client, and returns whether it does.
    pub(crate) async fn replace_if_accepted(&self, token: Option<&Token>) -> bool {
        let Some(channel) = self.open_serving().await else { return false };
        let is_accepted = !health::refuses_credentials(channel.clone(), token).await;
        if is_accepted {
            self.replace(channel);
        }
        is_accepted
    }

    /// Calls in flight stay on the old channel, and requests on its stream.
    fn replace(&self, channel: Channel) {
        *self.link.write() = Link { channel, stream: Arc::default() };
        self.is_isolated.store(false, Relaxed);
    }

    /// Starts a search in the background, unless one is running.
    pub(crate) fn search(self: &Arc<Self>, mut leave: Leave) {
        // A call may be dropped outside a runtime.
        let Ok(runtime) = Handle::try_current() else { return };
        let mut searches = self.searches.lock();
        if searches.last.as_ref().is_some_and(|search| !search.is_finished()) {
            return;
        }
        if searches.forced_at.is_some_and(|at| at.elapsed() < KEPT_FOR) {
            leave = Leave::IfIsolated;
        } else if leave == Leave::Anyway {
            searches.forced_at = Some(Instant::now());
        }
        searches.last = Some(runtime.spawn(search(Arc::downgrade(self), leave)));
    }

    /// Tries one new connection if necessary. Returns whether the search must go on.
    async fn try_another(&self, leave: Leave) -> bool {
        if leave == Leave::IfIsolated {
            let is_isolated = health::check(self.link().channel).await == Health::NotServing;
            self.is_isolated.store(is_isolated, Relaxed);
            if !is_isolated {
                return false;
            }
        }
        self.open_serving().await.map(|better| self.replace(better)).is_none()
    }

    /// A new connection to this address, if it leads to a gateway that serves.
    fn open_serving(&self) -> impl Future<Output = Option<Channel>> + use<> {
        let candidate = self.dialer.channel_to_any_address(&self.endpoint);
        async { (health::check(candidate.clone()).await == Health::Serving).then_some(candidate) }
    }

    /// Returns once this gateway is silent, while a new connection to the address of `next` works. That replaces the one
    /// of `next`, which is `self` if there is only one address. Of many attempts that wait together, one gets true.
    pub(crate) async fn until_silent(&self, next: &Self) -> bool {
        let check = || health::check(self.link().channel).map(drop).boxed();
        let found = self.liveness.until_silent(check, || next.open_serving().boxed()).await;
        found.map(|channel| next.replace(channel)).is_some()
    }
}

/// Goes back to the `old` channel if it responds before any successor does.
async fn keep_in_reserve(connection: Weak<Connection>, old: Channel) {
    let until = Instant::now() + DEAD_AFTER;
    while Instant::now() < until
        && let Some(connection) = connection.upgrade()
        && health::check(connection.link().channel).await == Health::Unknown
    {
        if health::check(old.clone()).await != Health::Unknown {
            return connection.replace(old);
        }
        drop(connection);
        sleep(SEARCH_INTERVAL).await;
    }
}

async fn search(connection: Weak<Connection>, mut leave: Leave) {
    let mut pause = PAUSE_MIN;
    while let Some(connection) = connection.upgrade()
        && connection.try_another(leave).await
    {
        drop(connection);
        sleep(pause.mul_f64(rand::random_range(0.75..1.25))).await;
        pause = PAUSE_MAX.min(pause * 2);
        leave = Leave::IfIsolated;
    }
    sleep(SEARCH_INTERVAL).await;
}
