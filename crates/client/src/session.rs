//! [`Session`]: records that vanish when their process dies. The cluster stores no session.
//!
//! A renewal names each record's revision, so the session must learn the outcome of every put. A put therefore runs in
//! a task of its own, which repeats it until then, and the writes of one key run one at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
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
use crate::lanes::LaneGuard;
use crate::lease_clock;
use crate::operation::Operation;
use crate::renewals::{self, Action};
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
    /// Its receiver belongs to the renewing task, which drops it once the session has closed.
    kept: watch::Sender<()>,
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
        let ((kept, keeping), (closed, mut closing)) = (watch::channel(()), oneshot::channel());
        let shared = Arc::new(Shared {
            client: self.clone(),
            ttl,
            records: Mutex::default(),
            writing: watch::Sender::new(BTreeSet::new()),
            kept,
            lost: watch::Sender::new(false),
        });
        let session = Arc::clone(&shared);
        let keeper = tokio::spawn(async move {
            let _keeping = keeping;
            let _cleanup = tokio::select! {
                // The holder of a lost session may still be at work.
                () = session.keep_alive() => closing.await,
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
        let mut lane = core.lane("put", deadline).await?;
        let (report, outcome) = oneshot::channel();
        if matches!(operation.operation, Some(Kind::Lock(_))) {
            lane.refresh();
        }
        tokio::spawn(turn.write(lane, deadline, operation, report));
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
    /// As [`Client::write`]. The record then expires.
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<(), ClientError> {
        let (key, core) = (Bytes::copy_from_slice(key.as_ref()), &self.shared.client.core);
        let turn = self.shared.turn("delete", key, core.deadline()).await?;
        let Some(kept) = self.shared.records.lock().remove(&turn.key) else { return Ok(()) };
        let deleted = tokio::spawn(async move {
            let turn = turn;
            renewals::send(&turn.shared.client.core, Action::Release, vec![kept.held(&turn.key)])
                .await
                .map(drop)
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
    /// As [`Client::write`]. The records then expire.
    pub async fn close(self) -> Result<(), ClientError> {
        drop(self.open);
        let timeout = self.shared.client.core.options.call_timeout;
        self.keeper.await.unwrap_or_else(|_| Err(ClientError::runtime_stopped("close", timeout)))
    }
}

impl Turn {
    /// Reports the outcome by the deadline. If it is unknown then, goes on for as long as the session does.
    async fn write(
        self,
        lane: LaneGuard,
        deadline: Instant,
        operation: v3::BatchOperation,
        report: oneshot::Sender<Result<v3::WriteResponse, ClientError>>,
    ) {
        let (Client { core, scope, .. }, sent) = (&self.shared.client, lease_clock::now());
        let send =
            |deadline| scope.write_as(core, "write", lane.request_id(), deadline, vec![operation.clone()]);
        let outcome = send(deadline).await;
        if let Ok(written) = &outcome {
            self.keep(written, sent).await;
        }
        let is_unknown = outcome.as_ref().is_err_and(ClientError::outcome_is_unknown);
        // The caller may have stopped waiting for it.
        let _ = report.send(outcome);
        while is_unknown && !self.shared.kept.is_closed() {
            match send(core.deadline()).await {
                Ok(written) => return self.keep(&written, sent).await,
                Err(error) if error.may_pass() || error.is_about_credentials() => sleep(RETRY_PAUSE).await,
                Err(_) => return,
            }
        }
    }

    async fn keep(&self, written: &v3::WriteResponse, sent: Duration) {
        let (revision, token) = (written.revision.unwrap_or_default(), written.token);
        let mut kept = Kept { revision, token, renewed: sent };
        // Any attempt may have applied it. After a slow write, only a renewal shows that the record has not expired.
        let now = lease_clock::now();
        if now.saturating_sub(sent) > self.shared.ttl / 3 {
            let lost = self.shared.send_renewal(vec![kept.held(&self.key)]).await;
            if lost.is_ok_and(|lost| lost.is_empty()) {
                kept.renewed = now;
            }
        }
        let mut records = self.shared.records.lock();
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
        renewals::send(core, Action::Release, self.held()).await?;
        if is_settled {
            return Ok(());
        }
        let (timeout, last) = (core.options.call_timeout, "the outcome of a put is still unknown".to_owned());
        Err(ClientError::DeadlineExceeded { call: "close", timeout, attempts: 1, in_doubt: true, last })
    }
}
