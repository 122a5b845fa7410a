//! Runs a [`Membership`]: sends its heartbeats, calls the application, and joins again when a lease is lost.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use evenkeel_protocol::CONFIRMS_OFFERS;
use evenkeel_protocol::backoff::Backoff;
use evenkeel_protocol::v1::{
    Assignment, AwaitAssignmentRequest, Fence, Grant, HeartbeatRequest, JoinRequest,
};
use evenkeel_protocol::v2::{FailureReport, pools_client::PoolsClient};
use futures::FutureExt;
use futures::future::{BoxFuture, Fuse};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, oneshot};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;
use tonic::metadata::MetadataValue;

use super::fenced::FencedClient;
use super::membership::{Action, Heartbeat, Membership, Unload};
use super::shared::{Shared, State};
use super::withdrawal::withdraw;
use crate::call::Core;
use crate::client::Client;
use crate::connection::Link;
use crate::error::ClientError;
use crate::lease_clock;
use crate::request_ids::fresh_id;
use crate::rpc::{pools, without_deadline};

/// How long one request waits for a new assignment.
const AWAIT_FOR: Duration = Duration::from_secs(30);
/// A gateway that was not told of a failure grants the shard again at once, so the member waits instead.
const UNREPORTED_FAILURE_PAUSE: Duration = Duration::from_secs(5);
const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(super) type Load = Box<dyn Fn(FencedClient) -> BoxFuture<'static, ()> + Send + Sync>;
pub(super) type Unloader = Box<dyn Fn(FencedClient, Unload) -> BoxFuture<'static, bool> + Send + Sync>;

/// When the attempt that succeeded was sent, on the [`lease_clock`], and its response.
type Renewal = Result<(Duration, Assignment), ClientError>;

pub(super) struct Callbacks {
    pub(super) load: Load,
    pub(super) unload: Unloader,
    /// Each running load holds one. Unloads need none: the lease leaves them little time.
    pub(super) load_permits: Semaphore,
}

/// A first join that has failed.
pub(super) struct NotJoined {
    pub(super) error: ClientError,
    /// Takes the join back, if it may have been applied.
    pub(super) withdrawal: Option<JoinHandle<()>>,
}

impl From<ClientError> for NotJoined {
    fn from(error: ClientError) -> Self {
        Self { error, withdrawal: None }
    }
}

/// A callback that has returned.
enum Called {
    Load(Grant),
    Unload(Grant, bool),
    /// A failure has been reported.
    Report(Grant),
}

/// A shard that is held.
struct Shard {
    client: FencedClient,
    has_failed: bool,
    /// Dropping the sender stops the load. The receiver learns whether it had begun, once it has been dropped.
    loading: Option<(oneshot::Sender<()>, oneshot::Receiver<bool>)>,
}

pub(super) struct Driver {
    client: Client,
    request: JoinRequest,
    lease: Duration,
    callbacks: Arc<Callbacks>,
    pub(super) shared: Arc<Shared>,
    /// Whether to join again after losing a lease under which something was loaded.
    rejoins_as_owner: bool,
    /// The holder of a lock has no callback that tells when it has stopped.
    has_lost_lock: bool,
    shards: BTreeMap<u32, Shard>,
    /// Each result has whether the callback panicked.
    calls: JoinSet<(Called, bool)>,
    failure: Option<ClientError>,
}

impl Driver {
    /// Joins for the first time.
    pub(super) async fn join(
        client: Client,
        mut request: JoinRequest,
        lease: Duration,
        callbacks: Callbacks,
        rejoins_as_owner: bool,
    ) -> Result<Self, NotJoined> {
        request.member_id = new_member_id();
        let (sent, assignment) = send_join(&client.core, request.clone()).await.map_err(|error| {
            let withdrawal = error.is_unreachable().then(|| withdraw(&client.core, &request, Vec::new()));
            NotJoined { error, withdrawal }
        })?;
        let membership = Membership::joined(lease, sent, &assignment);
        let state = State {
            member_id: request.member_id.clone(),
            membership,
            rejoins: 0,
            is_leaving: false,
            failures: Vec::new(),
        };
        Ok(Self {
            client,
            request,
            lease,
            callbacks: Arc::new(callbacks),
            shared: Arc::new(Shared {
                state: Mutex::new(state),
                changed: Notify::new(),
                given_up: Notify::new(),
            }),
            rejoins_as_owner,
            has_lost_lock: false,
            shards: BTreeMap::new(),
            calls: JoinSet::new(),
            failure: None,
        })
    }

    /// Calls `report` once the member has left, or cannot go on. Everything is unloaded by then.
    pub(super) async fn run(mut self, report: impl FnOnce(Result<(), ClientError>)) {
        report(self.run_memberships().await);
        if self.has_lost_lock {
            // It passes on once its holder has given it up, or has had the time to stop.
            let unload_time =
                Duration::from_millis(self.request.timeout_ms.into()).saturating_sub(self.lease);
            let expiry = self.shared.state.lock().membership.lease_ends() + unload_time;
            tokio::select! {
                () = self.shared.given_up.notified() => {}
                () = lease_clock::sleep_until(expiry) => {}
            }
            self.let_go().await;
        }
    }

    async fn run_memberships(&mut self) -> Result<(), ClientError> {
        loop {
            let ended = self.run_membership().await;
            if !self.has_lost_lock {
                self.let_go().await;
            }
            if self.shared.state.lock().is_leaving {
                return self.failure.take().map_or(ended, Err);
            }
            tracing::warn!(pool = self.request.pool, error = ?ended.err(), "the lease has ended; joining again");
            self.shared.state.lock().rejoins += 1;
            let shared = Arc::clone(&self.shared);
            let left = async {
                while !shared.state.lock().is_leaving {
                    shared.changed.notified().await;
                }
            };
            tokio::select! {
                joined = self.rejoin() => joined?,
                () = left => {
                    // The join may have been applied.
                    withdraw(&self.client.core, &self.request, Vec::new());
                    return Ok(());
                }
            }
        }
    }

    async fn rejoin(&mut self) -> Result<(), ClientError> {
        self.request.member_id = new_member_id();
        let mut backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
        let (sent, assignment) = loop {
            match send_join(&self.client.core, self.request.clone()).await {
                // The members of lost leases fill the cluster only until they expire.
                Err(error) if error.may_pass() || error.has_reason("TOO_MANY_MEMBERS") => {
                    sleep(backoff.next_delay(rand::random(), None)).await;
                }
                joined => break joined?,
            }
        };
        let mut state = self.shared.state.lock();
        state.member_id.clone_from(&self.request.member_id);
        state.membership = Membership::joined(self.lease, sent, &assignment);
        if state.is_leaving {
            state.membership.leave();
        }
        Ok(())
    }

    /// Runs one membership to its end. Fails if the cluster has not confirmed that end.
    async fn run_membership(&mut self) -> Result<(), ClientError> {
        let shared = Arc::clone(&self.shared);
        let mut heartbeat: Fuse<BoxFuture<'static, Renewal>> = Fuse::terminated();
        let mut notice = self.await_assignment();
        let mut last_error = None;
        // Since when only the confirmation of leaving is awaited.
        let mut unloaded_at = None;
        loop {
            let failures = std::mem::take(&mut shared.state.lock().failures);
            failures.into_iter().for_each(|(grant, error)| self.report_failure(grant, error));
            let actions = shared.state.lock().membership.poll(lease_clock::now());
            for action in actions {
                match action {
                    Action::Load(grant) => self.load(grant),
                    Action::Unload(grant, why) => self.unload(grant, why),
                    Action::Send(contents) => heartbeat = self.send_heartbeat(contents).fuse(),
                }
            }
            let wake_at = {
                let state = shared.state.lock();
                let is_late = state.is_leaving
                    && self.shards.is_empty()
                    && unloaded_at.get_or_insert_with(Instant::now).elapsed()
                        > self.client.core.options.call_timeout;
                if state.membership.is_over() || is_late {
                    return last_error.filter(|_| !state.membership.is_removed()).map_or(Ok(()), Err);
                }
                state.membership.wake_at()
            };
            tokio::select! {
                renewal = &mut heartbeat => {
                    let membership = &mut shared.state.lock().membership;
                    match &renewal {
                        Ok((sent, assignment)) => membership.renewed(*sent, assignment),
                        Err(error) if error.has_reason("MEMBER_GONE") => membership.gone(),
                        Err(_) => membership.not_renewed(lease_clock::now()),
                    }
                    last_error = renewal.err();
                }
                assignment = &mut notice => match assignment {
                    Some(assignment) => {
                        shared.state.lock().membership.assigned(&assignment);
                        notice = self.await_assignment();
                    }
                    None => shared.state.lock().membership.gone(),
                },
                Some(Ok(called)) = self.calls.join_next() => {
                    self.returned(called);
                    while let Some(Ok(called)) = self.calls.try_join_next() {
                        self.returned(called);
                    }
                }
                () = shared.changed.notified() => {}
                () = lease_clock::sleep_until(wake_at.unwrap_or_default()), if wake_at.is_some() => {}
            }
        }
    }

    fn load(&mut self, grant: Grant) {
        let fence = Fence { pool: self.request.pool.clone(), shard: grant.shard, token: grant.token };
        let client = self.client.fenced(fence).held_by(&self.shared);
        let ((stop, stopped), (report, dropped)) = (oneshot::channel::<()>(), oneshot::channel());
        self.shards.insert(
            grant.shard,
            Shard { client: client.clone(), has_failed: false, loading: Some((stop, dropped)) },
        );
        let (callbacks, shared) = (Arc::clone(&self.callbacks), Arc::clone(&self.shared));
        self.calls.spawn(async move {
            let mut has_begun = false;
            let load = async {
                let _permit = callbacks.load_permits.acquire().await;
                // The lease may have run out during the wait. The driver then renews it, or stops this load.
                while !shared.has_lease() {
                    sleep(LEASE_POLL_INTERVAL).await;
                }
                has_begun = true;
                (callbacks.load)(client).await;
            };
            let panic = tokio::select! {
                biased;
                _ = stopped => None,
                loaded = AssertUnwindSafe(load).catch_unwind() => loaded.err(),
            };
            if let Some(panic) = panic {
                let text = panic
                    .downcast_ref::<String>()
                    .map(String::as_str)
                    .or(panic.downcast_ref::<&str>().copied());
                shared.fail(grant, format!("the load panicked: {}", text.unwrap_or("no message")));
            }
            let _ = report.send(has_begun);
            (Called::Load(grant), false)
        });
    }

    /// Tells the cluster, and then gives the shard up.
    fn report_failure(&mut self, grant: Grant, error: String) {
        let Some(shard) = self
            .shards
            .get_mut(&grant.shard)
            .filter(|shard| shard.client.grant() == grant && !shard.has_failed)
        else {
            return;
        };
        shard.has_failed = true;
        let (core, JoinRequest { pool, member_id, .. }) =
            (Arc::clone(&self.client.core), self.request.clone());
        tracing::warn!(pool, grant.shard, error, "a shard has failed, and is handed on");
        let report = FailureReport { pool, member_id, grant: Some(grant), error };
        self.calls.spawn(async move {
            let send = |link: Link, request| async move {
                PoolsClient::new(link.channel).report_failure(request).await
            };
            if core.call("report_failure", report, send).await.is_err() {
                sleep(UNREPORTED_FAILURE_PAUSE).await;
            }
            (Called::Report(grant), false)
        });
    }

    /// Withdraws a membership that is over, unless the cluster has confirmed that it owns nothing.
    async fn let_go(&self) {
        let (granted, is_removed, interval) = {
            let membership = &self.shared.state.lock().membership;
            (membership.granted().collect::<Vec<_>>(), membership.is_removed(), membership.interval())
        };
        if is_removed && granted.is_empty() {
            return;
        }
        let withdrawal = withdraw(&self.client.core, &self.request, granted);
        // The shards of an evicted member are meant for the others, so they pass on before it joins again.
        if is_removed {
            let _ = timeout(interval, withdrawal).await;
        }
    }

    fn unload(&mut self, grant: Grant, why: Unload) {
        if why == Unload::LeaseEnded && !self.rejoins_as_owner {
            self.has_lost_lock = true;
            self.shared.leave();
        }
        let Some(shard) = self.shards.get_mut(&grant.shard) else { return };
        let (client, loading, has_failed) = (shard.client.clone(), shard.loading.take(), shard.has_failed);
        let callbacks = Arc::clone(&self.callbacks);
        self.calls.spawn(async move {
            if let Some((stop, dropped)) = loading {
                drop(stop);
                if dropped.await == Ok(false) {
                    return (Called::Unload(grant, true), false);
                }
            }
            let unload = AssertUnwindSafe(async { (callbacks.unload)(client, why).await });
            let is_accepted = unload.catch_unwind().await.ok();
            (
                Called::Unload(grant, is_accepted != Some(false) || why != Unload::Asked),
                is_accepted.is_none() && !has_failed,
            )
        });
    }

    fn returned(&mut self, (called, has_panicked): (Called, bool)) {
        match called {
            Called::Report(grant) => self.shared.state.lock().membership.release(grant),
            Called::Load(grant) => self.shared.state.lock().membership.loaded(grant),
            Called::Unload(grant, is_accepted) => {
                self.shared.state.lock().membership.unloaded(grant, is_accepted);
                if is_accepted {
                    self.shards.remove(&grant.shard);
                }
            }
        }
        if has_panicked {
            let status = Status::internal("an unload callback panicked, so the member has left the pool");
            self.failure = Some(ClientError::refused("join", &status));
            self.shared.leave();
        }
    }

    fn send_heartbeat(
        &self,
        Heartbeat { released, declined, leaving }: Heartbeat,
    ) -> BoxFuture<'static, Renewal> {
        let core = Arc::clone(&self.client.core);
        let (pool, member_id) = (self.request.pool.clone(), self.request.member_id.clone());
        let request = HeartbeatRequest { pool, member_id, released, declined, leaving };
        let interval = self.shared.state.lock().membership.interval();
        // A silent gateway must leave time to try another before the lease ends.
        let least = interval.min(core.options.attempt_timeout);
        // Attempts get longer only within a call, and a long lease must outlast slow responses.
        let spare = (self.lease.saturating_sub(interval) / 2).min(core.options.call_timeout);
        // Leaving is given up between heartbeats.
        let allowed = if leaving { least } else { least.max(spare) };
        Box::pin(async move {
            let send = |link: Link, request| async move {
                let sent = lease_clock::now();
                Ok(pools(link.channel).heartbeat(request).await?.map(|assignment| (sent, assignment)))
            };
            let route = &mut core.gateways.for_renewal();
            core.call_until(route, Instant::now() + allowed, 0, "heartbeat", request, send).await
        })
    }

    /// The next assignment, or `None` if the member is gone.
    fn await_assignment(&self) -> Fuse<BoxFuture<'static, Option<Assignment>>> {
        let core = Arc::clone(&self.client.core);
        let request = AwaitAssignmentRequest {
            pool: self.request.pool.clone(),
            member_id: self.request.member_id.clone(),
            after_revision: self.shared.state.lock().membership.revision(),
            wait_ms: AWAIT_FOR.as_millis() as u32,
        };
        let awaited = async move {
            let mut backoff = Backoff::default();
            loop {
                // Sent outside the retry loop of calls, which takes a long silence for a failure.
                let route = core.gateways.first();
                let call = without_deadline(core.request(request.clone(), AWAIT_FOR));
                let mut gateway = pools(core.gateways.link(route).channel);
                let allowed = AWAIT_FOR + core.options.attempt_timeout;
                match timeout(allowed, gateway.await_assignment(call)).await {
                    Ok(Ok(response)) => return Some(response.into_inner()),
                    Ok(Err(status)) if ClientError::refused("await", &status).has_reason("MEMBER_GONE") => {
                        return None;
                    }
                    _ => {
                        core.gateways.leave(route);
                        sleep(backoff.next_delay(rand::random(), None)).await;
                    }
                }
            }
        };
        awaited.boxed().fuse()
    }
}

async fn send_join(core: &Core, request: JoinRequest) -> Renewal {
    let send = |link: Link, mut request: tonic::Request<JoinRequest>| async move {
        request.metadata_mut().insert(CONFIRMS_OFFERS, MetadataValue::from_static("true"));
        let sent = lease_clock::now();
        Ok(pools(link.channel).join(request).await?.map(|assignment| (sent, assignment)))
    };
    core.call("join", request, send).await
}

fn new_member_id() -> String {
    format!("{:016x}{:016x}", fresh_id(), fresh_id())
}
