//! The state that a client's handles share, and its retry loop: a call repeats one request until a response,
//! a refusal or the deadline.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use evenkeel_protocol::v1::{TopologyRequest, TopologyResponse};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use tonic::metadata::{Ascii, MetadataValue};
use tonic::{Code, Request, Response, Status};

use crate::attempts::{Attempts, GivenUp};
use crate::connection::Link;
use crate::credentials::Credentials;
use crate::error::{
    ClientError, Retry, did_nothing, is_exhausted, is_from_gateway, is_timeout, is_verdict, retry_advice,
};
use crate::gateways::{Gateways, Pending, Route};
use crate::options::Options;
use crate::releases::Releases;
use crate::request_ids::RequestIds;
use crate::rpc::{AfterTimeout, cluster, new_request};
use crate::shared_stream::{Lanes, SMALL_BYTES_MAX};

/// With less time than this left, a call makes no further attempt.
const ATTEMPT_MIN: Duration = Duration::from_millis(1);
/// A timeout below this says nothing about the connection, unless it is the whole attempt timeout.
const TELLING_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// Lowest throughput expected of the path to a gateway, 4 Mbit/s: a large request that takes longer is
/// considered lost. Two that share a line of 10 Mbit/s get through, and requests of less than 1 MiB are given
/// up no later because of this.
pub const CARRIED_BYTES_PER_S_MIN: usize = 512 << 10;
/// How long the largest write that a gateway can be configured to accept, 32 MiB, takes at that rate.
const TRANSFER_TIME_MAX: Duration = Duration::from_secs(64);

/// Held while something is released in the background; see [`crate::Client::settle`].
pub(crate) type Cleanup = watch::Receiver<()>;

#[derive(Clone, Debug)]
pub(crate) struct Core {
    pub(crate) options: Options,
    pub(crate) gateways: Arc<Gateways>,
    pub(crate) retries: Arc<AtomicU64>,
    pub(crate) is_backup: Arc<AtomicBool>,
    pub(crate) credentials: Credentials,
    pub(crate) lanes: Arc<Lanes>,
    pub(crate) request_ids: RequestIds,
    /// One for each write that may be in flight, if the options limit them.
    pub(crate) write_permits: Option<Arc<Semaphore>>,
    /// Single calls begin as if attempts had timed out for this long: they wait as long, even if the gateway seems silent.
    pub(crate) expected_silence: Duration,
    /// When a gateway last refused an attempt at one of its limits, and its message.
    pub(crate) last_limit: Arc<Mutex<Option<(Instant, String)>>>,
    /// Its receivers are the [`Cleanup`]s.
    pub(crate) cleanups: watch::Sender<()>,
    pub(crate) releases: Releases,
}

impl Core {
    pub(crate) fn new(options: Options) -> Result<Self, ClientError> {
        let (tls, token) = (options.tls.as_ref(), options.token.clone());
        let gateways =
            Arc::new(Gateways::new(&options.gateways, options.connections_per_gateway, tls, token)?);
        let credentials = Credentials { token: options.token.clone(), is_restore: Arc::default() };
        let lanes = Arc::new(Lanes::new(&gateways, &credentials, options.attempt_timeout));
        let writes_max =
            Some(options.concurrent_writes_max.max(1)).filter(|max| *max <= Semaphore::MAX_PERMITS);
        Ok(Self {
            options,
            gateways,
            retries: Arc::default(),
            is_backup: Arc::default(),
            credentials,
            lanes,
            request_ids: RequestIds::default(),
            write_permits: writes_max.map(|max| Arc::new(Semaphore::new(max))),
            expected_silence: Duration::ZERO,
            last_limit: Arc::default(),
            cleanups: watch::Sender::new(()),
            releases: Releases::new(),
        })
    }

    /// Repeats `release` as [`Releases::persist`] does. It must hold no handle of the client, which would stay open.
    pub(crate) fn release_in_background<F>(
        &self,
        release: impl Fn(Arc<Self>) -> F + Send + Sync + 'static,
    ) -> JoinHandle<()>
    where
        F: Future<Output = Result<(), ClientError>> + Send + 'static,
    {
        let core = Arc::new(Self { releases: self.releases.detached(), ..self.clone() });
        let cleanup = self.cleanups.subscribe();
        tokio::spawn(async move {
            let _cleanup = cleanup;
            core.releases.persist(|| release(Arc::clone(&core))).await;
        })
    }

    pub(crate) async fn topology(&self, deadline: Instant) -> Result<TopologyResponse, ClientError> {
        let send = |link: Link, request| async move { cluster(link.channel).topology(request).await };
        // A gateway that is cut off still responds, so those who poll must get to hear the others.
        let route = &mut self.gateways.round_robin();
        self.call_until(route, deadline, 0, "topology", TopologyRequest {}, send).await
    }

    /// Polls the gateways until one knows the cluster's partitions.
    pub(crate) async fn found_topology(&self) -> Result<TopologyResponse, ClientError> {
        const POLL_INTERVAL: Duration = Duration::from_millis(50);
        let timeout = self.options.call_timeout;
        let deadline = self.deadline();
        loop {
            let topology = self.topology(deadline).await?;
            if topology.partitions_count > 0 {
                return Ok(topology);
            }
            if Instant::now() + 2 * POLL_INTERVAL >= deadline {
                let why = "no gateway has found the cluster: it reaches no broker";
                return Err(ClientError::timed_out("topology", timeout, why));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Sends `message` as a single call until it is answered. Messages are cheap to clone: their payload is shared bytes.
    pub(crate) async fn call<M, T, F>(
        &self,
        call: &'static str,
        message: M,
        send: impl Fn(Link, Request<M>) -> F,
    ) -> Result<T, ClientError>
    where
        M: Clone + Message,
        F: Future<Output = Result<Response<T>, Status>>,
    {
        self.call_until(&mut self.gateways.first(), self.deadline(), 0, call, message, send).await
    }

    /// The deadline of a call that begins now.
    pub(crate) fn deadline(&self) -> Instant {
        Instant::now() + self.options.call_timeout
    }

    /// `route` says where to begin, and afterwards where the response came from. `response_bytes` is how
    /// large the response may be, if it is known to be large.
    pub(crate) async fn call_until<M, T, F>(
        &self,
        route: &mut Route,
        deadline: Instant,
        response_bytes: usize,
        call: &'static str,
        message: M,
        send: impl Fn(Link, Request<M>) -> F,
    ) -> Result<T, ClientError>
    where
        M: Clone + Message,
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let mut call = Call::new(self, call, route, deadline, message.encoded_len(), response_bytes);
        loop {
            let mut attempt = call.begin();
            let wait = match call.send_single(&mut attempt, message.clone(), &send).await {
                Ok(response) => return Ok(call.succeeded(attempt, response)),
                Err(failure) => call.failed(attempt, failure, || {})?,
            };
            sleep(wait).await;
        }
    }

    /// Names the likely cause if a watch has got no response. gRPC lets it wait for a free stream without a word.
    fn explained(&self, route: Route, status: Status) -> Status {
        let is_unanswered = status.code() == Code::DeadlineExceeded && !is_from_gateway(&status);
        let Some(cause) = self.gateways.lack_of_streams(route).filter(|_| is_unanswered) else {
            return status;
        };
        tracing::warn!("a watch cannot begin, and keeps trying: {cause}");
        Status::deadline_exceeded(cause)
    }

    /// Whether another attempt would be refused as well as the one that sent this token.
    fn is_final(&self, status: &Status, sent: Option<&MetadataValue<Ascii>>) -> bool {
        let is_replaced =
            || self.options.token.as_ref().map(|token| token.read_within(Duration::ZERO)).as_ref() != sent;
        retry_advice(status) == Retry::Never
            && !(matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied) && is_replaced())
    }

    pub(crate) fn request<M>(&self, message: M, timeout: Duration) -> Request<M> {
        let mut request = new_request(message);
        request.set_timeout(timeout);
        self.credentials.current().present(request.metadata_mut());
        if self.is_backup.load(Relaxed) {
            request.metadata_mut().insert(evenkeel_protocol::BACKUP, 1.into());
        }
        if let Some(traceparent) = &self.options.traceparent {
            request.metadata_mut().insert("traceparent", traceparent.clone());
        }
        request
    }
}

/// One request with all its attempts.
pub(crate) struct Call<'a> {
    core: &'a Core,
    name: &'static str,
    /// Where the present attempt goes, or the next.
    pub(crate) route: &'a mut Route,
    /// The gateway of the first attempt.
    first: usize,
    deadline: Instant,
    request_bytes: usize,
    response_bytes: usize,
    attempts: Attempts,
    /// How often lanes have sent it again within an attempt.
    resends: u32,
    /// Whether an attempt that has ended may have been applied.
    pub(crate) in_doubt: bool,
    cause: Option<Status>,
}

pub(crate) struct Attempt<'a> {
    pub(crate) began: Instant,
    /// That of a single call. On a stream, an attempt lasts until the call's deadline.
    timeout: Duration,
    token: Option<MetadataValue<Ascii>>,
    pending: Pending<'a>,
}

/// The result of an attempt that did not succeed.
pub(crate) struct Failure {
    pub(crate) status: Status,
    /// Set if a certificate was rejected, or TLS was missing.
    pub(crate) tls_problem: Option<String>,
    /// Whether it is no response to the request. The lane then knows what was sent, and decides about the gateway.
    pub(crate) is_of_lane: bool,
}

impl<'a> Call<'a> {
    pub(crate) fn new(
        core: &'a Core,
        name: &'static str,
        route: &'a mut Route,
        deadline: Instant,
        request_bytes: usize,
        response_bytes: usize,
    ) -> Self {
        let mut attempts = Attempts::among(core.gateways.count());
        attempts.silence = core.expected_silence;
        Self {
            core,
            name,
            first: route.gateway,
            route,
            deadline,
            request_bytes,
            response_bytes,
            attempts,
            resends: 0,
            in_doubt: false,
            cause: None,
        }
    }

    pub(crate) fn failures(&self) -> usize {
        self.attempts.count as usize
    }

    pub(crate) fn begin(&self) -> Attempt<'a> {
        let began = Instant::now();
        let (token, pending) = (self.core.credentials.current().token, self.core.gateways.pending());
        Attempt { began, timeout: self.timeout_at(began), token, pending }
    }

    fn timeout_at(&self, now: Instant) -> Duration {
        let (base, bytes) = (self.core.options.attempt_timeout, self.request_bytes + self.response_bytes);
        timeout_of_attempt(base, bytes, self.attempts.silence, self.deadline - now)
    }

    /// Notes how many streams have carried the present attempt, and whether one has ended without its response.
    pub(crate) fn carried(&mut self, sends: u32, was_lost: bool) {
        self.in_doubt |= was_lost;
        if sends > 1 {
            self.resends += sends - 1;
            self.core.retries.fetch_add(u64::from(sends - 1), Relaxed);
        }
    }

    /// Notes which gateway a lane has chosen for the present attempt.
    pub(crate) fn went_to(&mut self, gateway: usize) {
        self.route.gateway = gateway;
        if self.attempts.count == 0 {
            self.first = gateway;
        }
    }

    /// Makes the attempt as a single call.
    pub(crate) async fn send_single<M, T, F>(
        &self,
        attempt: &mut Attempt<'a>,
        message: M,
        send: impl FnOnce(Link, Request<M>) -> F,
    ) -> Result<T, Failure>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let (core, route) = (self.core, *self.route);
        // It may have waited on a stream first.
        let began = Instant::now();
        let timeout = self.timeout_at(began);
        (attempt.began, attempt.timeout) = (began, timeout);
        let mut request = core.request(message, timeout);
        if self.attempts.silence > core.expected_silence {
            request.extensions_mut().insert(AfterTimeout);
        }
        // Only once, so that a wrong verdict cannot keep a call from succeeding. On a slow link, the stream's checks would
        // wait behind a large request.
        let ends_if_silent = self.attempts.silence.is_zero() && self.request_bytes <= SMALL_BYTES_MAX;
        let watched = ends_if_silent.then(|| {
            let offset = core.gateways.choice().offset_of(route.gateway);
            core.lanes.select(route, offset, 0).watch_for_single()
        });
        let link = core.gateways.link(route);
        let responses_before = link.responses();
        attempt.pending.leaves_if_dropped = Some(route);
        let result = tokio::select! {
            biased;
            result = send(link.clone(), request) => result,
            () = sleep(timeout) => Err(Status::deadline_exceeded(format!("no response within {timeout:?}"))),
            () = link.until_silent(), if ends_if_silent => Err(Status::deadline_exceeded("the gateway is silent")),
        };
        attempt.pending.leaves_if_dropped = None;
        let status = match result {
            Ok(response) => {
                link.count_response();
                if let Some(watched) = watched {
                    watched.succeeded_after(began.elapsed());
                }
                return Ok(response.into_inner());
            }
            Err(status) => core.explained(route, status),
        };
        let is_telling = timeout >= TELLING_TIMEOUT_MIN.min(core.options.attempt_timeout);
        if is_from_gateway(&status) {
            link.count_response();
        } else if is_timeout(&status) && is_telling && link.responses() == responses_before {
            core.gateways.timed_out(route, &link);
        }
        Err(Failure {
            tls_problem: core.gateways.tls_failure(route, &link, &status),
            status,
            is_of_lane: false,
        })
    }

    /// Returns `response`.
    pub(crate) fn succeeded<T>(&self, attempt: Attempt<'a>, response: T) -> T {
        attempt.pending.succeeded(self.first, self.route.gateway);
        response
    }

    /// Returns the wait before the next attempt, or the call's error. Calls `left` if the client leaves the gateway, which
    /// it may also do for a call that has no time for another attempt.
    pub(crate) fn failed(
        &mut self,
        attempt: Attempt<'a>,
        failure: Failure,
        left: impl FnOnce(),
    ) -> Result<Duration, ClientError> {
        let (core, name) = (self.core, self.name);
        let Failure { status, tls_problem, is_of_lane } = failure;
        // A refusal promises that nothing was done, so it must speak for the earlier attempts too.
        let is_verdict = !is_of_lane && is_verdict(&status);
        if core.is_final(&status, attempt.token.as_ref()) && (!self.in_doubt || is_verdict) {
            return Err(ClientError::refused(name, &status));
        }
        self.in_doubt |= !is_of_lane && tls_problem.is_none() && !did_nothing(&status);
        let trusts_none =
            tls_problem.is_some_and(|problem| self.attempts.distrust(self.route.gateway, problem));
        if is_exhausted(&status) {
            *core.last_limit.lock() = Some((attempt.began, status.message().to_owned()));
        } else if !is_of_lane {
            core.gateways.search(*self.route);
        }
        if !is_of_lane && attempt.pending.failed(self.route.gateway) {
            left();
        }
        *self.route = core.gateways.next(*self.route);
        let wait = self.attempts.failed(&status, attempt.began.elapsed(), rand::random());
        // An attempt that the deadline has cut short says less than the one before.
        if self.cause.is_none() || !is_timeout(&status) || attempt.timeout >= core.options.attempt_timeout {
            self.cause = Some(status.clone());
        }
        if trusts_none && !self.in_doubt || Instant::now() + wait + ATTEMPT_MIN >= self.deadline {
            let given_up = GivenUp {
                attempts: self.attempts.count.saturating_add(self.resends),
                in_doubt: self.in_doubt,
                tls_failure: self.attempts.tls_failure(),
                last: self.cause.as_ref(),
            };
            return Err(given_up.error(name, core.options.call_timeout));
        }
        tracing::debug!(call = name, attempts = self.attempts.count, ?wait, %status, "retrying");
        core.retries.fetch_add(1, Relaxed);
        Ok(wait)
    }
}

/// The timeout of a single call's attempt. Under load responses are late, and a retry adds to the load, so each attempt
/// gets as long as all earlier ones without a response together. A retry also sends everything again, so no
/// attempt ends before `bytes` can have arrived.
fn timeout_of_attempt(base: Duration, bytes: usize, silence: Duration, remaining: Duration) -> Duration {
    base.max(transfer_time(bytes, remaining)).max(silence).min(remaining).max(ATTEMPT_MIN)
}

/// How long it may take to transfer this many bytes. At most half of the remaining time, so that a gateway
/// that hangs leaves time for another one.
fn transfer_time(bytes: usize, remaining: Duration) -> Duration {
    let slowest = Duration::from_secs_f64(bytes as f64 / CARRIED_BYTES_PER_S_MIN as f64);
    slowest.min(TRANSFER_TIME_MAX).min(remaining / 2)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use evenkeel_protocol::v1::GetRequest;
    use evenkeel_protocol::v3::WriteRequest;
    use tonic_types::{ErrorDetails, StatusExt};

    use super::*;
    use crate::{Client, Operation};

    #[test]
    fn attempt_timeouts_grow_with_silence() {
        let (call_timeout, mut elapsed) = (Duration::from_secs(15), Duration::ZERO);
        let mut attempts = Vec::new();
        while elapsed < call_timeout {
            let timeout = timeout_of_attempt(Duration::from_secs(2), 0, elapsed, call_timeout - elapsed);
            attempts.push(timeout.as_secs());
            elapsed += timeout;
        }
        assert_eq!(attempts, [2, 2, 4, 7]);
    }

    #[test]
    fn attempt_timeouts_grow_with_size_up_to_half_the_deadline() {
        let first = |bytes: usize| {
            timeout_of_attempt(Duration::from_secs(2), bytes, Duration::ZERO, Duration::from_secs(15))
                .as_millis()
        };
        let table = [(0, 2_000), (1 << 20, 2_000), (2 << 20, 4_000), (4 << 20, 7_500), (32 << 20, 7_500)];
        assert_eq!(table.map(|(bytes, _)| (bytes, first(bytes))), table);
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_batch_is_sent_once_over_a_slow_link() {
        /// Half of 10 Mbit/s.
        const CARRIED_BYTES_PER_S: f64 = 625e3;
        let client = Client::new(Options::new(["127.0.0.1:1"])).unwrap();
        let operations = vec![Operation::put("k", vec![0; 4 << 20], None).into()];
        let send = |_, request: Request<WriteRequest>| async move {
            sleep(Duration::from_secs_f64(request.get_ref().encoded_len() as f64 / CARRIED_BYTES_PER_S))
                .await;
            Ok(Response::new(()))
        };
        client.core.call("batch", WriteRequest { operations, ..Default::default() }, send).await.unwrap();
        assert_eq!(client.retries(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn the_pause_that_a_gateway_asks_for_is_kept() {
        const PAUSE: Duration = Duration::from_millis(120);
        let client = Client::new(Options::new(["127.0.0.1:1"])).unwrap();
        let attempts = AtomicUsize::new(0);
        let send = |_, _| {
            let is_first = attempts.fetch_add(1, Relaxed) == 0;
            let details = ErrorDetails::with_retry_info(Some(PAUSE));
            let full = Status::with_error_details(Code::ResourceExhausted, "overloaded", details);
            std::future::ready(if is_first { Err(full) } else { Ok(Response::new(())) })
        };
        let began = Instant::now();
        client.core.call("get", GetRequest::default(), send).await.unwrap();
        assert!(began.elapsed() >= PAUSE);
    }
}
