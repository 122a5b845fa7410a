//! Writes heartbeats. All that have queued go into one write, so that any number of members takes no more of
//! the system group than one busy operator.

use tokio::sync::{mpsc, oneshot};

use super::local_copy::{QUEUE_MAX, submit};
use super::refused::Refused;
use super::store::beat_key;
use crate::metric_definitions;
use crate::system_store::{Batch, Expect, SystemStore, SystemStoreError};

/// Most heartbeats in one write.
const BATCH_MAX: usize = 1_024;

struct Beat {
    key: String,
    /// Whether the member was still there.
    reply: oneshot::Sender<Result<bool, Refused>>,
}

/// Accepts heartbeats. Cheap to clone.
#[derive(Clone)]
pub(super) struct Heartbeats(mpsc::Sender<Beat>);

impl Heartbeats {
    /// The future does the work, and ends when every handle is dropped.
    pub(super) fn new(store: SystemStore) -> (Self, impl Future<Output = ()>) {
        let (queue, mut queued) = mpsc::channel(QUEUE_MAX);
        let writer = async move {
            let mut beats = Vec::new();
            while queued.recv_many(&mut beats, BATCH_MAX).await > 0 {
                write_all(&store, std::mem::take(&mut beats)).await;
            }
        };
        (Self(queue), writer)
    }

    /// Once this has succeeded, no gateway expires the member for its timeout.
    pub(super) async fn write(&self, pool: &str, id: &str) -> Result<(), Refused> {
        let is_there = submit(&self.0, |reply| Beat { key: beat_key(pool, id), reply }).await?;
        is_there.then_some(()).ok_or_else(|| Refused::gone(pool, id))
    }
}

/// A member that has gone fails the whole write, which is then repeated without it.
async fn write_all(store: &SystemStore, mut beats: Vec<Beat>) {
    beats.retain(|beat| !beat.reply.is_closed());
    while !beats.is_empty() {
        let written = write(store, &beats).await;
        let (replied, reply) = match written {
            Ok(()) => {
                metric_definitions::pool_heartbeats().increment(beats.len() as u64);
                (std::mem::take(&mut beats), Ok(true))
            }
            Err(SystemStoreError::Conflict { key, .. }) if beats.iter().any(|beat| beat.key == key) => {
                (beats.extract_if(.., |beat| beat.key == key).collect(), Ok(false))
            }
            Err(error) => (std::mem::take(&mut beats), Err(Refused::from(error))),
        };
        for beat in replied {
            let _ = beat.reply.send(reply.clone());
        }
    }
}

async fn write(store: &SystemStore, beats: &[Beat]) -> Result<(), SystemStoreError> {
    let mut batch = Batch::default();
    for beat in beats {
        batch.put(&beat.key, &(), Expect::Present)?;
    }
    store.commit(batch).await.map(drop)
}
