//! [`Session`]: records that vanish when their process dies. The cluster stores no session.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::v1::{Fence, Revision};
use evenkeel_protocol::v2::WriteResponse;
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use crate::client::Client;
use crate::error::ClientError;
use crate::expect::Expect;
use crate::operation::Operation;

const RECORDS_MAX: usize = 10_000;
const BATCH_MAX: usize = 500;
const BATCHES_IN_FLIGHT_MAX: usize = 16;
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Touches its records every third of its TTL; see [`Client::session`]. Dropping it closes it in the background.
#[derive(Debug)]
pub struct Session {
    shared: Arc<Shared>,
    keeper: JoinHandle<Result<(), ClientError>>,
    closed: watch::Sender<()>,
}

#[derive(Debug)]
struct Shared {
    client: Client,
    /// Of its puts.
    fence: Option<Fence>,
    ttl: Duration,
    held: Mutex<BTreeMap<Bytes, Held>>,
    lost: watch::Sender<bool>,
}

#[derive(Debug)]
struct Held {
    partition: u32,
    revision: Revision,
    /// When the last successful write or touch was sent.
    renewed: Instant,
    /// Each put in flight has a clone. A touch may fail meanwhile, since the revision is about to change.
    writers: Arc<()>,
}

impl Client {
    /// Opens a session, whose records expire `ttl` after this process has died. Must be called inside a tokio runtime.
    #[must_use]
    pub fn session(&self, ttl: Duration) -> Session {
        self.fenced_session(ttl, None)
    }

    pub(crate) fn fenced_session(&self, ttl: Duration, fence: Option<Fence>) -> Session {
        let shared = Arc::new(Shared {
            client: self.clone(),
            fence,
            ttl,
            held: Mutex::default(),
            lost: watch::Sender::new(false),
        });
        let (kept, (closed, mut closing)) = (Arc::clone(&shared), watch::channel(()));
        let keeper = tokio::spawn(async move {
            tokio::select! {
                () = kept.keep_alive() => {}
                _ = closing.changed() => {}
            }
            // The holder of a lost session may still be at work.
            let _ = closing.changed().await;
            kept.for_all(Operation::delete).await
        });
        Session { shared, keeper, closed }
    }
}

impl Session {
    /// Writes a record, and keeps it alive.
    ///
    /// # Errors
    /// As [`Client::write`]; `Refused` with the reason `FENCED` once the session is lost.
    pub async fn put(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        expect: Option<Expect>,
    ) -> Result<WriteResponse, ClientError> {
        let (key, sent, Shared { client, fence, ttl, held, .. }) =
            (key.into(), Instant::now(), &*self.shared);
        if self.lease_left().is_zero() && !ttl.is_zero() {
            return Err(ClientError::fenced("put", "the session is lost; open another"));
        }
        let writers = held.lock().get(&key).map(|held| Arc::clone(&held.writers));
        if writers.is_none() && held.lock().len() >= RECORDS_MAX {
            return Err(ClientError::refused(
                "put",
                &Status::invalid_argument(format!(
                    "a session has at most {RECORDS_MAX} records; open another"
                )),
            ));
        }
        let put = expect.into_iter().fold(Operation::put(key.clone(), value, Some(*ttl)), Operation::only_if);
        let written = client.write_fenced(vec![put.into()], fence.clone()).await?;
        let mut held = held.lock();
        if held.get(&key).is_none_or(|known| known.revision.position < written.position) {
            held.insert(
                key,
                Held {
                    partition: written.partition_id,
                    revision: written.revision.unwrap_or_default(),
                    renewed: sent,
                    writers: writers.unwrap_or_default(),
                },
            );
        }
        Ok(written)
    }

    /// Deletes one of the session's records.
    ///
    /// # Errors
    /// As [`Client::write`]. The record then expires.
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<(), ClientError> {
        let removed = self.shared.held.lock().remove_entry(key.as_ref());
        self.shared
            .send(removed.map(|(key, held)| (key, held.revision)).into_iter().collect(), Operation::delete)
            .await
    }

    /// For how long all records are certain to stay. Zero for good once the session is lost.
    #[must_use]
    pub fn lease_left(&self) -> Duration {
        self.shared.lease_left()
    }

    /// Returns once a record may have expired, or somebody else has changed one.
    pub async fn lost(&self) {
        let _ = self.shared.lost.subscribe().wait_for(|is_lost| *is_lost).await;
    }

    /// Deletes the records that nobody else has changed.
    ///
    /// # Errors
    /// As [`Client::write`]. The records then expire.
    pub async fn close(self) -> Result<(), ClientError> {
        drop(self.closed);
        self.keeper.await.unwrap_or_else(|_| {
            Err(ClientError::refused("close", &Status::cancelled("the runtime has stopped")))
        })
    }
}

impl Shared {
    fn lease_left(&self) -> Duration {
        let oldest = self.held.lock().values().map(|held| held.renewed).min();
        let left = self.ttl.saturating_sub(oldest.map_or(Duration::ZERO, |renewed| renewed.elapsed()));
        if left.is_zero() {
            self.lost.send_replace(true);
        }
        if *self.lost.borrow() { Duration::ZERO } else { left }
    }

    /// Returns once the session is lost.
    async fn keep_alive(&self) {
        while !self.lease_left().is_zero() {
            sleep(self.lease_left().saturating_sub(self.ttl / 3 * 2).max(RETRY_PAUSE)).await;
            if let Ok(Err(error)) = timeout(self.lease_left(), self.for_all(Operation::touch)).await
                && !error.may_pass()
            {
                tracing::warn!(%error, "a session cannot be kept alive");
                self.lost.send_replace(true);
            }
        }
    }

    async fn for_all(&self, operation: fn(Bytes) -> Operation) -> Result<(), ClientError> {
        let mut partitions = BTreeMap::<u32, Vec<_>>::new();
        for (key, held) in &*self.held.lock() {
            partitions.entry(held.partition).or_default().push((key.clone(), held.revision));
        }
        let batches: Vec<_> =
            partitions.values().flat_map(|records| records.chunks(BATCH_MAX)).map(<[_]>::to_vec).collect();
        let results: Vec<_> = stream::iter(batches)
            .map(|batch| self.send(batch, operation))
            .buffer_unordered(BATCHES_IN_FLIGHT_MAX)
            .collect()
            .await;
        results.into_iter().collect()
    }

    /// Leaves out the records that have changed.
    async fn send(
        &self,
        mut batch: Vec<(Bytes, Revision)>,
        operation: fn(Bytes) -> Operation,
    ) -> Result<(), ClientError> {
        while !batch.is_empty() {
            let sent = Instant::now();
            let operations: Vec<_> =
                batch.iter().map(|(key, revision)| operation(key.clone()).only_if(*revision)).collect();
            let written = self.client.write(operations).await;
            let mut held = self.held.lock();
            let Err(error) = written else {
                for (key, _) in batch {
                    held.entry(key).and_modify(|held| held.renewed = held.renewed.max(sent));
                }
                break;
            };
            let (key, revision) =
                batch.swap_remove(error.failed_operation().filter(|at| *at < batch.len()).ok_or(error)?);
            if held
                .get(&key)
                .is_some_and(|held| held.revision == revision && Arc::strong_count(&held.writers) == 1)
            {
                self.lost.send_replace(true);
            }
        }
        Ok(())
    }
}
