//! A connection to one address, and the search for a better gateway behind that address.
//!
//! The old connection stays until a new one leads to a gateway that serves. If the cluster has lost its majority, a load
//! balancer may accept no new connections, and stale reads need the old one.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use evenkeel_transport::Dialer;
use parking_lot::{Mutex, RwLock};
use tokio::runtime::Handle;
use tokio::sync::SetOnce;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use tonic::transport::{Channel, Endpoint};

use crate::credentials::Token;
use crate::health::{self, Health};

/// Failed calls start at most one search in this time.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);
/// The pause between two new connections doubles from the first to the second.
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(4);
/// A gateway that is not isolated is left at most once in this time.
const KEPT_FOR: Duration = Duration::from_secs(5);

/// A connection that reconnects by itself when it breaks. One that falls silent without breaking is replaced:
/// after a network outage, TCP waits before it sends again, up to as long as the outage lasted.
#[derive(Debug)]
pub(crate) struct Connection {
    /// Not shared, since it remembers whether the peer accepted our certificate.
    pub(crate) dialer: Dialer,
    pub(crate) endpoint: Endpoint,
    link: RwLock<Link>,
    searches: Mutex<Searches>,
}

#[derive(Debug, Default)]
struct Searches {
    last: Option<JoinHandle<()>>,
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
    state: Arc<LinkState>,
}

#[derive(Debug, Default)]
struct LinkState {
    /// Of single calls. They show whether the gateway is silent, or only one call is slow.
    responses: AtomicU64,
    /// Set when a stream has found the gateway silent.
    silent: SetOnce<()>,
}

impl Link {
    pub(crate) fn new(channel: Channel) -> Self {
        Self { channel, state: Arc::default() }
    }

    pub(crate) fn responses(&self) -> u64 {
        self.state.responses.load(Relaxed)
    }

    pub(crate) fn count_response(&self) {
        self.state.responses.fetch_add(1, Relaxed);
    }

    pub(crate) async fn until_silent(&self) {
        self.state.silent.wait().await;
    }
}

impl Connection {
    pub(crate) fn new(dialer: Dialer, endpoint: Endpoint) -> Arc<Self> {
        let link = RwLock::new(Link::new(dialer.channel(&endpoint)));
        Arc::new(Self { dialer, endpoint, link, searches: Mutex::default() })
    }

    pub(crate) fn link(&self) -> Link {
        self.link.read().clone()
    }

    /// A link that nothing else uses. It connects when it is first used.
    pub(crate) fn new_link(&self) -> Link {
        Link::new(self.dialer.channel_to_any_address(&self.endpoint))
    }

    /// Gives later calls a new link in place of this one, unless they have another already.
    pub(crate) fn forget(&self, link: &Link) {
        let mut current = self.link.write();
        if Arc::ptr_eq(&current.state, &link.state) {
            *current = self.new_link();
        }
    }

    /// Ends the single calls that wait on a link, and forgets it.
    pub(crate) fn declare_silent(&self, link: &Link) {
        self.forget(link);
        // Several streams may have used it.
        let _ = link.state.silent.set(());
    }

    /// Gives later calls a new connection if that leads to a gateway that serves this client, and returns whether it does.
    pub(crate) async fn replace_if_accepted(&self, token: Option<&Token>) -> bool {
        let Some(link) = self.open_serving().await else { return false };
        let is_accepted = !health::refuses_credentials(link.channel.clone(), token).await;
        if is_accepted {
            self.replace(link);
        }
        is_accepted
    }

    /// Calls and streams that are open stay on the old link.
    pub(crate) fn replace(&self, link: Link) {
        *self.link.write() = link;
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
        let link = self.link();
        if leave == Leave::IfIsolated && health::check(link.channel).await != Health::NotServing {
            return false;
        }
        self.open_serving().await.map(|better| self.replace(better)).is_none()
    }

    /// A new connection to this address, if it leads to a gateway that serves.
    async fn open_serving(&self) -> Option<Link> {
        let candidate = self.new_link();
        (health::check(candidate.channel.clone()).await == Health::Serving).then_some(candidate)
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
