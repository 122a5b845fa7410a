//! The state that a client's handles share, and its retry loop: a call repeats one request until a response,
//! a refusal or the deadline.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use evenkeel_protocol::v1::{RequestId, TopologyRequest, TopologyResponse};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::metadata::{Ascii, MetadataValue};
use tonic::{Code, Request, Response, Status};

use crate::attempts::{Attempts, GivenUp, too_late};
use crate::connection::Link;
use crate::error::{
    ClientError, Retry, did_nothing, is_exhausted, is_from_gateway, is_timeout, is_verdict, retry_advice,
};
use crate::gateways::{Gateways, Route};
use crate::lanes::{LANES_MAX, LaneGuard, Lanes};
use crate::options::Options;
use crate::releases::Releases;
use crate::rpc::{AfterTimeout, AttemptContext, cluster, new_request};
use crate::shared_stream::REQUEST_BYTES_MAX;

/// With less time than this left, a call makes no further attempt.
const ATTEMPT_MIN: Duration = Duration::from_millis(1);
/// The calls that may use the shared stream. What leases and pools need must not wait behind them.
const SHARED_CALLS: [&str; 5] = ["get", "put", "delete", "batch", "write"];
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
    pub(crate) is_restore: Arc<AtomicBool>,
    pub(crate) lanes: Arc<Lanes>,
    /// Calls begin as if attempts had timed out for this long: they wait as long, and do not probe the gateway.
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
        let gateways = Gateways::new(&options.gateways, options.connections_per_gateway, tls, token)?;
        let lanes = Lanes::new(options.concurrent_writes_max.clamp(1, LANES_MAX));
        Ok(Self {
            options,
            gateways: Arc::new(gateways),
            retries: Arc::default(),
            is_backup: Arc::default(),
            is_restore: Arc::default(),
            lanes,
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

    /// Sends `message` until it is answered. Messages are cheap to clone: their payload is shared bytes.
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

    /// Sends a write with a request id of its own. Waiting for a free id counts towards the deadline: there
    /// are never more writes in flight than ids.
    pub(crate) async fn write<M, T, F>(
        &self,
        call: &'static str,
        message: impl FnOnce(RequestId) -> M,
        send: impl Fn(Link, Request<M>) -> F,
    ) -> Result<T, ClientError>
    where
        M: Clone + Message,
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let deadline = self.deadline();
        let lane = self.lane(call, deadline).await?;
        let route = &mut self.gateways.first();
        self.call_until(route, deadline, 0, call, message(lane.request_id()), send).await
    }

    /// The deadline of a call that begins now.
    pub(crate) fn deadline(&self) -> Instant {
        Instant::now() + self.options.call_timeout
    }

    /// Waits for a free request id. Under lasting overload every write waits as long as it may, so it keeps some time
    /// for its attempt. Otherwise all would be sent too late, and end with an unknown outcome.
    pub(crate) async fn lane(&self, call: &'static str, deadline: Instant) -> Result<LaneGuard, ClientError> {
        timeout_at(too_late(Instant::now(), deadline), self.lanes.take()).await.map_err(|_| {
            let why = format!(
                "{} other writes of this client were in flight, the limit; write less at once or raise \
                 concurrent_writes_max",
                self.options.concurrent_writes_max
            );
            ClientError::never_sent(call, self.options.call_timeout, &why)
        })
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
        let attempt_timeout = self.options.attempt_timeout;
        let request_bytes = message.encoded_len();
        let mut attempts = Attempts::among(self.gateways.count());
        let mut in_doubt = false;
        attempts.silence = self.expected_silence;
        let mut cause = None;
        let first = *route;
        loop {
            let sent = Instant::now();
            let timeout = timeout_of_attempt(
                attempt_timeout,
                request_bytes + response_bytes,
                attempts.silence,
                deadline.saturating_duration_since(sent),
            );
            let mut request = self.request(message.clone(), timeout);
            // A call belongs to the caller's trace, and a backup's to its reserve. A shared stream belongs to neither.
            let may_share = SHARED_CALLS.contains(&call)
                && self.options.share_streams
                && self.options.traceparent.is_none()
                && !self.is_backup.load(Relaxed);
            let pending = self.gateways.pending(*route);
            let sharing_with = may_share.then_some(pending.others);
            request.extensions_mut().insert(AttemptContext { timeout, sharing_with });
            if attempts.silence > self.expected_silence {
                request.extensions_mut().insert(AfterTimeout);
            }
            let token = request.metadata().get("authorization").cloned();
            let liveness = &self.gateways.connection(*route).liveness;
            if request_bytes > REQUEST_BYTES_MAX {
                // On a slow link, a health check would wait behind it.
                liveness.heard(sent + transfer_time(request_bytes, timeout * 2));
            }
            let result = tokio::select! {
                biased;
                result = send(self.gateways.link(*route), request) => result,
                () = sleep(timeout) => Err(Status::deadline_exceeded(format!("no response within {timeout:?}"))),
                // Only once, so that a wrong verdict cannot keep a call from succeeding.
                () = self.gateways.until_silent(*route), if attempts.silence.is_zero() => {
                    Err(Status::deadline_exceeded("the gateway is silent"))
                }
            };
            let status = match result {
                Ok(response) => {
                    pending.succeeded(first);
                    liveness.succeeded_after(sent.elapsed());
                    return Ok(response.into_inner());
                }
                Err(status) => self.explained(*route, status),
            };
            if is_from_gateway(&status) {
                liveness.heard(Instant::now());
            }
            // A refusal promises that nothing was done, so it must speak for the earlier attempts too.
            if self.is_final(&status, token.as_ref()) && (!in_doubt || is_verdict(&status)) {
                pending.refused();
                return Err(ClientError::refused(call, &status));
            }
            let problem = self.gateways.tls_failure(*route, &status);
            in_doubt |= problem.is_none() && !did_nothing(&status);
            let trusts_none = problem.is_some_and(|problem| attempts.distrust(route.gateway, problem));
            if is_exhausted(&status) {
                *self.last_limit.lock() = Some((sent, status.message().to_owned()));
            } else {
                self.gateways.search(*route);
            }
            // A call with little time left says nothing about the connection.
            if sent.elapsed() >= timeout.max(attempt_timeout) {
                self.gateways.silent(*route, attempt_timeout);
            }
            *route = pending.failed();
            let wait = attempts.failed(&status, sent.elapsed(), rand::random());
            // An attempt that the deadline has cut short says less than the one before.
            if cause.is_none() || !is_timeout(&status) || timeout >= attempt_timeout {
                cause = Some(status.clone());
            }
            if trusts_none && !in_doubt || Instant::now() + wait + ATTEMPT_MIN >= deadline {
                let tls_failure = attempts.tls_failure();
                let last = cause.as_ref();
                let given_up = GivenUp { attempts: attempts.count, in_doubt, tls_failure, last };
                return Err(given_up.error(call, self.options.call_timeout));
            }
            tracing::debug!(call, attempts.count, ?wait, %status, "retrying");
            self.retries.fetch_add(1, Relaxed);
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
        if let Some(token) = &self.options.token {
            request.metadata_mut().insert("authorization", token.current_header());
        }
        if self.is_backup.load(Relaxed) {
            request.metadata_mut().insert(evenkeel_protocol::BACKUP, 1.into());
        }
        if self.is_restore.load(Relaxed) {
            request.metadata_mut().insert(evenkeel_protocol::RESTORE, 1.into());
        }
        if let Some(traceparent) = &self.options.traceparent {
            request.metadata_mut().insert("traceparent", traceparent.clone());
        }
        request
    }
}

/// The timeout of an attempt. Under load responses are late, and a retry adds to the load, so each attempt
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
        let message = |request_id| WriteRequest { operations, request_id: Some(request_id), fence: None };
        client.core.write("batch", message, send).await.unwrap();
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

    #[tokio::test(start_paused = true)]
    async fn a_queued_write_keeps_time_for_its_attempt() {
        for (timeout_ms, queued_ms, is_sent) in
            [(1_000, 400, true), (1_000, 600, false), (15_000, 7_400, true), (15_000, 7_600, false)]
        {
            let call_timeout = Duration::from_millis(timeout_ms);
            let options = Options { concurrent_writes_max: 1, call_timeout, ..Options::new(["127.0.0.1:1"]) };
            let core = Core::new(options).unwrap();
            let other = core.lanes.take().await;
            let (lane, ()) = tokio::join!(core.lane("put", core.deadline()), async {
                tokio::time::sleep(Duration::from_millis(queued_ms)).await;
                drop(other);
            });
            assert_eq!(lane.is_ok(), is_sent, "after {queued_ms} of {timeout_ms} ms");
        }
    }

    #[tokio::test]
    async fn a_queued_write_times_out_unsent() {
        let mut options = Options::new(["127.0.0.1:1"]);
        options.concurrent_writes_max = 1;
        options.call_timeout = Duration::from_millis(20);
        let client = Client::new(options).unwrap();
        let _other = client.core.lanes.take().await;
        let error = client.put("k", "v", None).await.unwrap_err();
        assert!(matches!(error, ClientError::DeadlineExceeded { attempts: 0, .. }), "{error}");
        assert!(!error.outcome_is_unknown());
    }
}
