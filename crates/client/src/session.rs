//! [`Session`]: records that vanish when their process dies. The cluster stores no session.
//!
//! A renewal names each record's revision, so the session must learn the outcome of every put. A put therefore runs in
//! a task of its own, which repeats it until then, and the writes of one key run one at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::v1::Revision;
use evenkeel_protocol::v2::WriteResponse;
use evenkeel_protocol::v3::batch_operation::Operation as Kind;
use evenkeel_protocol::v3::{self, Held};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::Status;

use crate::call::Cleanup;
use crate::client::Client;
use crate::error::ClientError;
use crate::expect::Expect;
use crate::lease_clock;
use crate::operation::Operation;
use crate::renewals::{self, Action};
use crate::request_ids::Loan;
use crate::scope::LockSession;

const RECORDS_MAX: usize = 10_000;
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Renews its records every third of its TTL; see [`Client::session`]. Dropping it closes it in the background.
#[derive(Debug)]
pub struct Session {
    shared: Arc<Shared>,
    keeper: JoinHandle<Result<(), ClientError>>,
    open: Open,
}

/// Tells the renewing task when the session is closed or dropped.
#[derive(Debug)]
struct Open {
    shared: Arc<Shared>,
    closed: Option<oneshot::Sender<Cleanup>>,
}

impl Drop for Open {
    fn drop(&mut self) {
        self.shared.lost.send_replace(true);
        if let Some(closed) = self.closed.take() {
            // The renewing task may have ended with its runtime.
            let _ = closed.send(self.shared.client.core.cleanups.subscribe());
        }
    }
}

#[derive(Debug)]
struct Shared {
    client: Client,
    ttl: Duration,
    records: Mutex<BTreeMap<Bytes, Kept>>,
    /// The keys with a write in flight. Their renewals may fail, since their revisions are about to change.
    writing: watch::Sender<BTreeSet<Bytes>>,
    /// Whether the session has closed and released its records. It changes only while `records` is locked.
    is_released: AtomicBool,
    lost: watch::Sender<bool>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Kept {
    pub(crate) revision: Revision,
    pub(crate) token: u64,
    /// When the last successful write or renewal was sent, on the [`lease_clock`].
    renewed: Duration,
}

impl Kept {
    fn held(&self, key: &Bytes) -> Held {
        Held { key: key.clone(), revision: Some(self.revision) }
    }
}

/// The right to write one key.
struct Turn {
    shared: Arc<Shared>,
    key: Bytes,
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.shared.writing.send_if_modified(|keys| keys.remove(&self.key));
    }
}

impl Client {
    /// Opens a session, whose records expire `ttl` after this process has died. Must be called inside a tokio runtime.
    #[must_use]
    pub fn session(&self, ttl: Duration) -> Session {
        let (closed, mut closing) = oneshot::channel();
        let shared = Arc::new(Shared {
            client: self.clone(),
            ttl,
            records: Mutex::default(),
            writing: watch::Sender::new(BTreeSet::new()),
            is_released: AtomicBool::new(false),
            lost: watch::Sender::new(false),
        });
        let session = Arc::clone(&shared);
        let keeper = tokio::spawn(async move {
            let lapse = async {
                session.keep_alive().await;
                // The holder of a lost session may still be stopping, so its records stay for as long as they were
                // certain to.
                lease_clock::sleep_until(session.last_expiry()).await;
                renewals::release_in_background(&session.client.core, session.held());
            };
            let _cleanup = tokio::select! {
                () = lapse => closing.await,
                cleanup = &mut closing => cleanup,
            };
            session.release_all().await
        });
        let open = Open { shared: Arc::clone(&shared), closed: Some(closed) };
        Session { shared, keeper, open }
    }
}

impl Session {
    /// Writes a record, and keeps it alive. If the call is cancelled or its outcome is unknown, the write goes on in the
    /// background, and the record belongs to the session if it succeeds.
    ///
    /// # Errors
    /// As [`Client::write`]; `Refused` with the reason `FENCED` once the session is lost.
    pub async fn put(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        expect: Option<Expect>,
    ) -> Result<WriteResponse, ClientError> {
        let key = key.into();
        let put = Operation::put(key.clone(), value, Some(self.shared.ttl));
        self.write(key, expect.into_iter().fold(put, Operation::only_if).into()).await.map(Into::into)
    }

    /// `operation` creates or replaces the record `key`, with the session's TTL.
    pub(crate) async fn write(
        &self,
        key: Bytes,
        operation: v3::BatchOperation,
    ) -> Result<v3::WriteResponse, ClientError> {
        let Shared { client: Client { core, .. }, ttl, records, .. } = &*self.shared;
        let deadline = core.deadline();
        let turn = self.shared.turn("put", key, deadline).await?;
        if self.lease_left().is_zero() && !ttl.is_zero() {
            return Err(ClientError::fenced("put", "the session is lost; open another"));
        }
        self.shared.client.scope.check_lease("put")?;
        let is_new = !records.lock().contains_key(&turn.key);
        if is_new && records.lock().len() >= RECORDS_MAX {
            let problem = format!("a session has at most {RECORDS_MAX} records; open another");
            return Err(ClientError::refused("put", &Status::invalid_argument(problem)));
        }
        let loan = core.borrow_id_for("put", deadline, std::slice::from_ref(&operation)).await?;
        let (report, outcome) = oneshot::channel();
        tokio::spawn(turn.write(loan, deadline, operation, report));
        outcome.await.unwrap_or_else(|_| Err(ClientError::runtime_stopped("put", core.options.call_timeout)))
    }

    pub(crate) fn of_lock(&self) -> Arc<dyn LockSession> {
        Arc::<Shared>::clone(&self.shared)
    }

    /// Waits until no write of this key is in doubt, and returns the session's record.
    pub(crate) async fn settled(&self, key: &Bytes) -> Option<Kept> {
        let _ = self.shared.writing.subscribe().wait_for(|keys| !keys.contains(key)).await;
        self.shared.records.lock().get(key).copied()
    }

    /// Deletes one of the session's records.
    ///
    /// # Errors
    /// As [`Client::write`]. If the cluster has not answered, the delete goes on in the background.
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<(), ClientError> {
        let (key, core) = (Bytes::copy_from_slice(key.as_ref()), &self.shared.client.core);
        let turn = self.shared.turn("delete", key, core.deadline()).await?;
        let Some(kept) = self.shared.records.lock().remove(&turn.key) else { return Ok(()) };
        let deleted = tokio::spawn(async move {
            let turn = turn;
            renewals::release(&turn.shared.client.core, vec![kept.held(&turn.key)]).await
        });
        deleted
            .await
            .unwrap_or_else(|_| Err(ClientError::runtime_stopped("delete", core.options.call_timeout)))
    }

    /// For how long all records are certain to stay. Zero for good once the session is lost.
    #[must_use]
    pub fn lease_left(&self) -> Duration {
        self.shared.lease_left()
    }

    /// Returns once a record may have expired, somebody else has changed one, or the client's grant has passed on.
    pub async fn lost(&self) {
        let _ = self.shared.lost.subscribe().wait_for(|is_lost| *is_lost).await;
    }

    /// Deletes the records that nobody else has changed. That goes on even if this call is cancelled.
    ///
    /// # Errors
    /// As [`Client::write`]. If the cluster has not answered, that goes on for as long as the client has a handle.
    pub async fn close(self) -> Result<(), ClientError> {
        drop(self.open);
        let timeout = self.shared.client.core.options.call_timeout;
        self.keeper.await.unwrap_or_else(|_| Err(ClientError::runtime_stopped("close", timeout)))
    }
}

impl Turn {
    /// Reports the outcome by the deadline. If it is unknown then, repeats the write until it has one.
    async fn write(
        self,
        loan: Loan,
        deadline: Instant,
        operation: v3::BatchOperation,
        report: oneshot::Sender<Result<v3::WriteResponse, ClientError>>,
    ) {
        let (Client { core, scope, .. }, sent) = (&self.shared.client, lease_clock::now());
        let mut outcome = scope.write_as(core, "write", &loan, deadline, vec![operation.clone()]).await;
        let is_unknown = outcome.as_ref().is_err_and(ClientError::outcome_is_unknown);
        if let Ok(written) = &outcome {
            let is_late = self.shared.is_due(sent);
            self.keep(written, sent, deadline).await;
            if is_late && self.shared.has_ended() {
                let last = "it was applied, but the session has ended meanwhile; open another".to_owned();
                let timeout = core.options.call_timeout;
                outcome = Err(ClientError::DeadlineExceeded {
                    call: "put",
                    timeout,
                    attempts: 1,
                    in_doubt: true,
                    last,
                });
            }
        }
        // The caller may have stopped waiting for it.
        let _ = report.send(outcome);
        if is_unknown {
            self.settle(loan, operation, sent).await;
        }
    }

    /// An attempt at a lock replaces no record, so it outlasts its session as a release does. Any other put could
    /// replace a newer record, and is given up within a TTL of the session's end.
    async fn settle(&self, mut loan: Loan, operation: v3::BatchOperation, sent: Duration) {
        let Client { core, scope, .. } = &self.shared.client;
        let (is_lock, began) = (matches!(operation.operation, Some(Kind::Lock(_))), Instant::now());
        while !self.shared.has_ended() || !is_lock && began.elapsed() < self.shared.ttl {
            match scope.write_as(core, "write", &loan, core.deadline(), vec![operation.clone()]).await {
                Ok(written) => return self.keep(&written, sent, core.deadline()).await,
                Err(error) if error.may_pass() || error.is_about_credentials() => sleep(RETRY_PAUSE).await,
                Err(_) => return,
            }
        }
        if !is_lock {
            return;
        }
        // It must not keep other writes waiting.
        drop(loan.permit.take());
        let (scope, key, loan) = (scope.without_leases(), self.key.clone(), Arc::new(loan));
        core.release_in_background(move |core| {
            let (scope, key, operations) = (scope.clone(), key.clone(), vec![operation.clone()]);
            let loan = Arc::clone(&loan);
            async move {
                let written = scope.write_as(&core, "write", &loan, core.deadline(), operations).await?;
                let held = Held { key, revision: written.revision };
                renewals::send(&core, Action::Release, vec![held]).await.map(drop)
            }
        });
    }

    async fn keep(&self, written: &v3::WriteResponse, sent: Duration, deadline: Instant) {
        let (revision, token) = (written.revision.unwrap_or_default(), written.token);
        let mut kept = Kept { revision, token, renewed: sent };
        // Any attempt may have applied it. After a slow write, only a renewal shows that the record has not expired.
        if self.shared.is_due(sent) && !self.shared.has_ended() {
            let now = lease_clock::now();
            let lost = timeout_at(deadline, self.shared.send_renewal(vec![kept.held(&self.key)])).await;
            if matches!(lost, Ok(Ok(lost)) if lost.is_empty()) {
                kept.renewed = now;
            }
        }
        let mut records = self.shared.records.lock();
        if self.shared.is_released.load(Relaxed) {
            return renewals::release_in_background(&self.shared.client.core, vec![kept.held(&self.key)]);
        }
        // A renewal of the earlier revision came before this write.
        kept.renewed =
            records.get(&self.key).map_or(kept.renewed, |earlier| earlier.renewed.max(kept.renewed));
        records.insert(self.key.clone(), kept);
    }
}

impl LockSession for Shared {
    fn has_ended(&self) -> bool {
        self.lease_left().is_zero()
    }
}

impl Shared {
    async fn turn(
        self: &Arc<Self>,
        call: &'static str,
        key: Bytes,
        deadline: Instant,
    ) -> Result<Turn, ClientError> {
        while !self.writing.send_if_modified(|keys| keys.insert(key.clone())) {
            let mut writing = self.writing.subscribe();
            if timeout_at(deadline, writing.wait_for(|keys| !keys.contains(&key))).await.is_err() {
                let why = "the outcome of the session's last write of this key is still unknown";
                return Err(ClientError::never_sent(call, self.client.core.options.call_timeout, why));
            }
        }
        Ok(Turn { shared: Arc::clone(self), key })
    }

    fn lease_left(&self) -> Duration {
        let oldest = self.records.lock().values().map(|kept| kept.renewed).min();
        let age = oldest.map_or(Duration::ZERO, |renewed| lease_clock::now().saturating_sub(renewed));
        let left = self.ttl.saturating_sub(age);
        if left.is_zero() {
            self.lost.send_replace(true);
        }
        if *self.lost.borrow() { Duration::ZERO } else { left }
    }

    /// Returns once the session is lost. If a renewal is slow, a second one goes to another gateway (a hedged request).
    async fn keep_alive(&self) {
        let (due_at, mut in_flight) = (self.ttl / 3 * 2, FuturesUnordered::new());
        let gateways = &self.client.core.gateways;
        let mut route = gateways.first();
        while let (now, left) = (lease_clock::now(), self.lease_left())
            && !left.is_zero()
        {
            let pause = if in_flight.is_empty() { RETRY_PAUSE } else { self.ttl / 6 };
            let wait = left.saturating_sub(due_at).max(pause).min(left);
            tokio::select! {
                () = lease_clock::sleep_until(now.saturating_add(wait)) => {
                    if self.lease_left() <= due_at {
                        if !in_flight.is_empty() {
                            gateways.leave(route);
                        }
                        route = gateways.first();
                        in_flight.push(self.renew());
                    }
                }
                Some(()) = in_flight.next() => {}
            }
        }
    }

    /// The time from which all records may have expired.
    fn last_expiry(&self) -> Duration {
        let newest = self.records.lock().values().map(|kept| kept.renewed).max();
        newest.map_or(Duration::ZERO, |renewed| renewed.saturating_add(self.ttl))
    }

    /// Whether a record needs a renewal that was written or renewed then.
    fn is_due(&self, renewed: Duration) -> bool {
        lease_clock::now().saturating_sub(renewed) > self.ttl / 3
    }

    fn held(&self) -> Vec<Held> {
        self.records.lock().iter().map(|(key, kept)| kept.held(key)).collect()
    }

    /// Returns the records that are gone or have changed.
    async fn send_renewal(&self, records: Vec<Held>) -> Result<Vec<Held>, ClientError> {
        renewals::send(&self.client.core, Action::Renew(&self.client.scope), records).await
    }

    async fn renew(&self) {
        let (sent, asked) = (lease_clock::now(), self.held());
        let lost: BTreeSet<Bytes> = match self.send_renewal(asked.clone()).await {
            Ok(lost) => lost.into_iter().map(|held| held.key).collect(),
            Err(error) if error.is_fenced() => return self.lost.send_modify(|is_lost| *is_lost = true),
            Err(error) => return tracing::warn!(%error, "a session was not renewed"),
        };
        let mut records = self.records.lock();
        for Held { key, revision } in asked {
            let Some(kept) = records.get_mut(&key).filter(|kept| Some(kept.revision) == revision) else {
                continue;
            };
            if !lost.contains(&key) {
                kept.renewed = kept.renewed.max(sent);
            } else if !self.writing.borrow().contains(&key) {
                self.lost.send_replace(true);
            }
        }
    }

    async fn release_all(&self) -> Result<(), ClientError> {
        let (core, mut writing) = (&self.client.core, self.writing.subscribe());
        let is_settled = timeout_at(core.deadline(), writing.wait_for(BTreeSet::is_empty)).await.is_ok();
        {
            let _records = self.records.lock();
            self.is_released.store(true, Relaxed);
        }
        renewals::release(core, self.held()).await?;
        if is_settled {
            return Ok(());
        }
        let (timeout, last) = (core.options.call_timeout, "the outcome of a put is still unknown".to_owned());
        Err(ClientError::DeadlineExceeded { call: "close", timeout, attempts: 1, in_doubt: true, last })
    }
}
