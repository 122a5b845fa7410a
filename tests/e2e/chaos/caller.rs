//! What a workload has to work with: clients, and a record of every response.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use evenkeel_admin::client::http::{Http, HttpResponse};
use evenkeel_client::{Client, ClientError};
use evenkeel_protocol::partition_of;
use evenkeel_test_support::history::{Change, Delivery, History, WatchLog};
use http::Method;
use parking_lot::{Mutex, MutexGuard};
use serde_json::Value;
use tokio::time::sleep;

use super::shape::PARTITIONS_MAX;
use super::site::{API_PORT, Site, url};
use super::steps::{PROGRAMS, Step};

/// A debug build must leave the servers some CPU too, or their leases end without any fault.
const PAUSE_FACTOR: u64 = if cfg!(debug_assertions) { 3 } else { 1 };
const HTTP_TIMEOUT: Duration = Duration::from_secs(3);
const HTTP_ATTEMPTS_MAX: usize = 6;
const HTTP_RETRY_PAUSE: Duration = Duration::from_millis(100);

#[derive(Default)]
pub struct Recorded {
    pub history: History,
    pub watches: WatchLog,
    /// By watcher and key, the position of the last change that was delivered.
    last_delivered: BTreeMap<(u64, Vec<u8>), u64>,
    pub steps: [Vec<Step>; PROGRAMS],
    pub answered: u64,
    /// Number of failed calls, by kind of failure.
    pub failures: BTreeMap<String, u64>,
    /// For each partition, when the writes of its probe were sent and when they were acknowledged.
    pub probes: BTreeMap<u32, Vec<(Instant, Instant)>>,
    /// The workloads that have made progress since this was last cleared.
    pub progressed: BTreeSet<&'static str>,
}

impl Recorded {
    /// Every watcher is due all changes of a partition, and those of a key in order, even if a split has moved it.
    pub fn delivered(&mut self, watcher: u64, partition: u32, delivery: Delivery) {
        for change @ Change { key, position, .. } in &delivery.changes {
            let before = self.last_delivered.insert((watcher, key.clone()), *position);
            assert!(before < Some(*position), "watcher {watcher} got {change} after position {before:?}");
        }
        self.watches.begun(watcher, partition, 0);
        self.watches.delivered(watcher, partition, delivery);
    }
}

/// The state of all workloads.
#[derive(Default)]
pub struct Shared {
    pub recorded: Mutex<Recorded>,
    pub stop: AtomicBool,
    next: AtomicU64,
}

#[derive(Clone)]
pub struct Caller {
    pub site: Site,
    pub client: Client,
    pub http: Http,
    /// Names it in histories.
    pub number: u64,
    workload: &'static str,
    shared: Arc<Shared>,
}

impl Caller {
    pub fn new(site: &Site, workload: &'static str, shared: &Arc<Shared>) -> Self {
        Self {
            site: site.clone(),
            client: site.client(),
            http: site.http_client().with_timeout(HTTP_TIMEOUT),
            number: shared.next.fetch_add(1, Relaxed),
            workload,
            shared: shared.clone(),
        }
    }

    /// Another caller of the same workload, with its own connections.
    pub fn another(&self) -> Self {
        Self::new(&self.site, self.workload, &self.shared)
    }

    pub fn is_stopped(&self) -> bool {
        self.shared.stop.load(Relaxed)
    }

    /// Pauses for about this long, and returns whether to go on.
    pub async fn goes_on_after(&self, pause_ms: u64) -> bool {
        let pause_ms = PAUSE_FACTOR * pause_ms;
        sleep(Duration::from_millis(rand::random_range(pause_ms / 2..=pause_ms * 3 / 2))).await;
        !self.is_stopped()
    }

    /// A number that nobody else gets.
    pub fn unique(&self) -> u64 {
        self.shared.next.fetch_add(1, Relaxed)
    }

    pub fn recorded(&self) -> MutexGuard<'_, Recorded> {
        self.shared.recorded.lock()
    }

    /// Reports that the workload has got as far as its checks. It must do so before the faults, and after them.
    pub fn progressed(&self) {
        self.recorded().progressed.insert(self.workload);
    }

    pub fn failed(&self, kind: String) {
        *self.recorded().failures.entry(kind).or_default() += 1;
    }

    /// `None` if the call has failed in a way that a fault explains. Panics if it was refused for good.
    #[track_caller]
    pub fn answer<T>(&self, result: Result<T, ClientError>) -> Option<T> {
        match &result {
            Ok(_) => self.recorded().answered += 1,
            Err(error) if !error.may_pass() => panic!("a valid request was refused for good: {error:?}"),
            Err(ClientError::Refused { refusal, .. }) => self.failed(refusal.reason.clone()),
            Err(ClientError::DeadlineExceeded { call, .. }) => {
                self.failed(format!("{call} not answered in time"))
            }
            Err(_) => self.failed("unreachable".to_owned()),
        }
        result.ok()
    }

    /// The same for a call that may be refused as `is_expected` says.
    #[track_caller]
    pub fn answer_or_refusal<T>(
        &self,
        result: Result<T, ClientError>,
        is_expected: impl FnOnce(&ClientError) -> bool,
    ) -> Option<Result<T, ClientError>> {
        self.answer(match result {
            Err(error) if !is_expected(&error) => Err(error),
            answered => Ok(answered),
        })
    }

    /// Sends a request to one gateway after another, with one idempotency key. A response is a success or a 412.
    pub async fn request(&self, method: Method, path: &str, body: Option<&Value>) -> Option<HttpResponse> {
        self.request_with(&self.http.with_idempotency_key(), method, path, body).await
    }

    /// The same with the idempotency key of `http`.
    pub async fn request_with(
        &self,
        http: &Http,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Option<HttpResponse> {
        let machines = self.site.shape.machines();
        for machine in (0..machines).cycle().skip(rand::random_range(0..machines)).take(HTTP_ATTEMPTS_MAX) {
            match http.send(&method, &url(machine, API_PORT, path), body).await {
                Ok(response) => match response.status.as_u16() {
                    200 | 201 | 412 => {
                        self.recorded().answered += 1;
                        return Some(response);
                    }
                    status @ (429 | 503 | 504 | 507) => self.failed(format!("HTTP {status}")),
                    _ => panic!("a valid request was refused for good: {method} {path}: {}", response.text()),
                },
                Err(_) => self.failed("no HTTP response".to_owned()),
            }
            sleep(HTTP_RETRY_PAUSE).await;
        }
        None
    }
}

/// A key with this prefix that is in this partition for as long as that serves. Until then, it is in an ancestor.
pub fn key_in(partition: u32, prefix: &str) -> String {
    let mut keys = (0..).map(|number: u64| format!("{prefix}-{number}"));
    keys.find(|key| partition_of(key.as_bytes(), PARTITIONS_MAX).0 == partition).unwrap()
}
