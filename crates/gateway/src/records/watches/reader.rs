//! Reads one partition for one watcher: from the [feed](super::feed) that it shares, or else from the leader.
//!
//! A reader always begins at the leader, which alone knows the newest position and whether a given one is valid. It
//! moves to the feed once it has caught up, and back when it has missed an update. Reading from the leader takes much
//! more memory. If there is none to spare, the partitions of one watcher take turns, so no watcher waits for another.
//!
//! A gateway may have hundreds of thousands of readers, so all that they need only briefly is boxed.

use std::sync::Arc;

use evenkeel_protocol::ClusterUuid;
use evenkeel_protocol::internal::v1::SplitState;
use evenkeel_transport::Connection;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::timeout;

use super::feed::{Feed, Update, Updates};
use super::partition::{PartitionWatch, Report, UNWATCHABLE_MAX};
use crate::admission::budget::Permit;
use crate::admission::watch_allowance::{BYTES_MIN, size};
use crate::records::reads::is_readable;
use crate::records::replay::RetryReason;
use crate::refusals::Refusal;

pub(super) struct Reader {
    pub(super) feed: Arc<Feed>,
    pub(super) connection: Arc<Connection>,
    /// Shared by the watcher's partitions. The one that holds it may read from its leader without a permit.
    pub(super) turn: Arc<Mutex<()>>,
    /// The cluster that `after` belongs to.
    pub(super) cluster: Option<ClusterUuid>,
    /// Everything up to here has been delivered.
    pub(super) after: Option<u64>,
    pub(super) source: Source,
}

pub(super) enum Source {
    /// It has to open a watch at the leader. Both fields are as for a [`PartitionWatch`].
    Closed {
        has_reported: bool,
        awaits_keys: bool,
    },
    Leader(Box<OwnWatch>),
    /// With the split state that was reported last, and the update that follows that report.
    Feed(Updates, Option<Arc<SplitState>>, Option<Arc<Update>>),
}

const BEHIND: Source = Source::Closed { has_reported: true, awaits_keys: false };

/// A watch at the leader, with what covers its memory. That of a feed's only watcher needs neither.
pub(super) struct OwnWatch {
    watch: PartitionWatch,
    _permit: Option<Permit>,
    turn: Option<OwnedMutexGuard<()>>,
}

impl Reader {
    /// The next report. It must not be cancelled, and after an error the watch is over.
    pub(super) async fn next(&mut self) -> Result<Report, Refusal> {
        while let Source::Feed(updates, split, pending) = &mut self.source {
            let update = match pending.take() {
                Some(update) => update,
                None => match updates.recv().await {
                    Ok(update) => update.map_err(Arc::unwrap_or_clone)?,
                    // The next update's floor says whether the lost ones had events.
                    Err(RecvError::Lagged(_)) => continue,
                    Err(RecvError::Closed) => break,
                },
            };
            if self.after < Some(update.floor)
                || self.cluster != ClusterUuid::from_wire(&update.changes.cluster_uuid)
            {
                break;
            }
            // The watcher may be ahead of the feed. And progress is of no use if a newer update waits.
            if self.after > Some(update.changes.position)
                || update.changes.events.is_empty() && !updates.is_empty()
            {
                continue;
            }
            if let Some(state) = update.split.clone().filter(|_| *split != update.split) {
                *split = Some(Arc::clone(&state));
                *pending = Some(update);
                return Ok(Report::Split(self.feed.partition, Box::new(Arc::unwrap_or_clone(state))));
            }
            return Ok(Box::pin(self.copy(&update)).await);
        }
        let own = Box::pin(self.own_watch()).await?;
        Box::pin(self.next_from_leader(own)).await
    }

    /// The part of an update that is new to this watcher. Each connection encodes it anew, which takes memory.
    async fn copy(&mut self, Update { changes, .. }: &Update) -> Report {
        let bytes = size(changes);
        let memory = &self.feed.router.large_changes;
        let permit =
            if bytes > BYTES_MIN { memory.acquire(bytes as u64, &self.connection).await } else { None };
        let after = self.after.replace(changes.position);
        let mut changes = changes.clone();
        changes.events.retain(|event| event.record.as_ref().map(|record| record.position) > after);
        Report::Changes((changes, permit))
    }

    /// Takes the watch at the leader out of `source`, or waits for the memory of a new one.
    async fn own_watch(&mut self) -> Result<Box<OwnWatch>, Refusal> {
        let (has_reported, awaits_keys) = match std::mem::replace(&mut self.source, BEHIND) {
            Source::Leader(own) => return Ok(own),
            Source::Closed { has_reported, awaits_keys } => (has_reported, awaits_keys),
            Source::Feed(..) => (true, false),
        };
        let router = &self.feed.router;
        let partition = self.feed.partition;
        let mut _permit = None;
        let mut turn = None;
        // A waiting child would keep the turn for as long as its split takes.
        if self.is_shared() && !awaits_keys {
            _permit = router.watch_feeds.try_acquire_spare();
            if _permit.is_none() {
                Box::pin(self.wait_for_leader()).await?;
                turn = Some(Arc::clone(&self.turn).lock_owned().await);
            }
        }
        let prefix = self.feed.prefix.clone();
        let mut watch =
            PartitionWatch::new(router, &self.connection, partition, prefix, self.cluster, self.after);
        watch.has_reported = has_reported;
        watch.awaits_keys = awaits_keys;
        Ok(Box::new(OwnWatch { watch, _permit, turn }))
    }

    /// A partition without a leader must not keep the turn from the others.
    async fn wait_for_leader(&self) -> Result<(), Refusal> {
        let router = &self.feed.router;
        let partition = self.feed.partition;
        let mut changes = router.leader_changes.clone();
        let led = changes.wait_for(|()| is_readable(&router.topology.borrow(), partition, false));
        let unavailable = |_| Refusal::Unavailable { partition, last: RetryReason::NoLeader.label() };
        timeout(UNWATCHABLE_MAX, led).await.map(drop).map_err(unavailable)
    }

    async fn next_from_leader(&mut self, mut own: Box<OwnWatch>) -> Result<Report, Refusal> {
        let report = own.watch.next().await?;
        if let Report::Changes((changes, _)) = &report {
            self.after = Some(changes.position);
            self.cluster = ClusterUuid::from_wire(&changes.cluster_uuid);
            // Otherwise the watch awaits a child's keys or a large change, and a new one would not know that.
            if own.watch.is_open() || !changes.events.is_empty() {
                let updates = self.is_shared().then(|| self.feed.subscribe(changes.position)).flatten();
                if updates.is_some() || own.turn.is_some() {
                    self.source = updates.map_or(BEHIND, |updates| Source::Feed(updates, None, None));
                    return Ok(report);
                }
            }
        }
        self.source = Source::Leader(own);
        Ok(report)
    }

    fn is_shared(&self) -> bool {
        Arc::strong_count(&self.feed) > 1
    }
}
