//! Streams a partition's changes to a gateway, for as long as this broker leads it.
//!
//! A write is read once for all its watchers ([`crate::change_feed`]). Each watch buffers a few messages. A
//! gateway that does not read them blocks its watch, not the partition.
//!
//! Most watches are idle, and cost the size of their futures. So large futures that end soon are boxed.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::internal::v1::broker_watch_response::Result as R;
use evenkeel_protocol::internal::v1::refused::Reason;
use evenkeel_protocol::{Position, has_bug, v2};
use evenkeel_raft_storage::{Changes, ChangesError, PartitionReader};
use evenkeel_server::http::{LargeMessage, MemoryPermit, with_permits};
use futures::StreamExt;
use futures::stream::BoxStream;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use tonic::{Response, Status};

use super::admission::readable;
use crate::change_feed::{ChangeFeeds, EVENT_BYTES, SplitStage, Subscription, detach, size};
use crate::registry::Registry;
use crate::replica::leader_scope::LeaderScope;
use crate::replica::{ReadRefusal, Replica, refused};

/// Messages of one watch in memory: one queued, one being encoded, one in flight.
const MESSAGES_MAX: usize = 3;
/// The budget for the messages of all watches, which may all lag at once. More watches get smaller messages.
const MESSAGES_BYTES_MAX: usize = 256 << 20;
const EVENTS_MAX: usize = 256;
const BYTES_MAX: usize = 1 << 20;
/// Smaller messages would cost more time than they save memory.
const BYTES_MIN: usize = 4 << 10;
/// An idle watcher gets the position at least this often, so that it can resume from there.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Where a watch's messages go. Its owner drops the watch once the gateway no longer listens.
pub trait Outlet: Sync {
    /// Waits until the watcher may be sent another message.
    fn ready(&self) -> impl Future<Output = ()> + Send;
    /// Waits for the same, and queues the message. If cancelled, it has queued nothing.
    fn send(&self, message: pb::BrokerWatchResponse) -> impl Future<Output = ()> + Send;
}

impl Outlet for mpsc::Sender<pb::BrokerWatchResponse> {
    async fn ready(&self) {
        let _ = self.reserve().await;
    }

    async fn send(&self, message: pb::BrokerWatchResponse) {
        if let Ok(slot) = self.reserve().await {
            slot.send(message);
        }
    }
}

/// The leader that serves a watch, or the watch's only message.
type Admitted = Result<(Arc<Replica>, LeaderScope), Box<R>>;

/// Confirms that this broker leads. It takes no read permit, because thousands may wait for the same new leader.
pub async fn admit(registry: &Registry, partition: u32) -> Admitted {
    let replica = readable(registry, partition, false, None).await.map_err(|refusal| match refusal {
        ReadRefusal::NotLeader(not_leader) => R::NotLeader(not_leader),
        ReadRefusal::Refused(refused) => R::Refused(refused),
    })?;
    let scope = replica.leader_scope().ok_or_else(|| R::NotLeader(replica.other_leader()))?;
    Ok((replica, scope))
}

/// Serves a watch that has a call of its own.
pub fn serve(
    feeds: Arc<ChangeFeeds>,
    admitted: Admitted,
    mut request: pb::BrokerWatchRequest,
) -> Response<BoxStream<'static, Result<pb::BrokerWatchResponse, Status>>> {
    // A large change is sent in chunks. It counts against the gateway's budget, not this broker's.
    let share = (request.room_bytes > 0).then(|| Arc::new(()) as MemoryPermit);
    let (tx, rx) = mpsc::channel(1);
    // A slice would keep the buffer in which the request came for as long as the watch is open.
    request.prefix = Bytes::copy_from_slice(&request.prefix);
    tokio::spawn(async move {
        tokio::select! {
            biased;
            () = tx.closed() => {}
            () = watch_partition(&admitted, &request, &feeds, &tx) => {}
        }
    });
    let messages = tokio_stream::wrappers::ReceiverStream::new(rx);
    let messages = messages.map(move |message| Ok((message, share.clone())));
    with_permits(Response::new(messages), LargeMessage::default()).map(StreamExt::boxed)
}

/// A watch that has begun.
struct Progress {
    subscription: Subscription,
    /// Up to here, the watcher has everything that it watches.
    after: u64,
    /// What the watcher knows about splits.
    stage: SplitStage,
}

/// Sends a partition's changes for as long as this broker leads it.
pub async fn watch_partition(
    admitted: &Admitted,
    request: &pb::BrokerWatchRequest,
    watches: &Arc<ChangeFeeds>,
    out: &impl Outlet,
) {
    let (replica, scope) = match admitted {
        Ok(leader) => leader,
        Err(refusal) => return out.send(message(R::clone(refusal))).await,
    };
    if request.after_position > Some(0) && has_bug!(DeafWatch) {
        return scope.ended().await;
    }
    let mut progress = None;
    let last = tokio::select! {
        biased;
        () = scope.ended() => Some(R::NotLeader(replica.other_leader())),
        last = send_changes(replica, request, watches, out, &mut progress) => last,
    };
    if matches!(last, Some(R::NotLeader(_)))
        && let Some(Progress { subscription, after, mut stage }) = progress
    {
        // The next leader may keep no changes from before, if it got a snapshot lately.
        let position = subscription.complete_up_to(after);
        report_split(replica, position, &mut stage, out).await;
        out.send(changes(replica, Vec::new(), position)).await;
    }
    if let Some(result) = last {
        out.send(message(result)).await;
    }
}

/// Sends the state of splits, if it is news to a watcher that is about to reach `position`. Returns whether it was.
async fn report_split(replica: &Replica, position: u64, known: &mut SplitStage, out: &impl Outlet) -> bool {
    let state = replica.reader().split();
    let stage = SplitStage::at(position, &state);
    if stage == *known {
        return false;
    }
    Box::pin(out.send(message(R::Split(Arc::unwrap_or_clone(state))))).await;
    *known = stage;
    true
}

fn changes(replica: &Replica, events: Vec<v2::WatchEvent>, position: u64) -> pb::BrokerWatchResponse {
    let changes =
        v2::WatchResponse { partition_id: replica.partition().0, events, position, ..Default::default() };
    message(R::Changes(changes))
}

fn message(result: R) -> pb::BrokerWatchResponse {
    pb::BrokerWatchResponse { result: Some(result), next_bytes: 0 }
}

/// Events, and bytes of keys and values, that a message may have while this many watches are open. `allowed`
/// is the gateway's bound for the whole message, or 0.
fn message_limits(watches: usize, allowed: u64) -> (usize, usize) {
    let share = MESSAGES_BYTES_MAX / MESSAGES_MAX / watches.max(1);
    let allowed = usize::try_from(allowed).ok().filter(|allowed| *allowed > 0).unwrap_or(usize::MAX);
    let bytes = share.min(allowed / 2).clamp(BYTES_MIN, BYTES_MAX);
    (EVENTS_MAX.min(bytes / EVENT_BYTES), bytes)
}

/// The position after which a watch starts, or the refusal.
#[expect(clippy::result_large_err, reason = "the refusal is the message that the watcher gets")]
async fn begins_after(replica: &Replica, request: &pb::BrokerWatchRequest) -> Result<u64, R> {
    let requested = request.after_position;
    let applied = replica.reader().applied();
    let is_beyond_end = |after: u64| after > *applied.borrow();
    // A new leader would mistake unapplied entries for new changes, or for positions that never existed.
    if (request.awaited_leader || requested.is_none_or(is_beyond_end)) && !replica.has_caught_up().await {
        return Err(R::NotLeader(replica.other_leader()));
    }
    // Any position that a watcher has received is applied by now. A watch beyond the end would stay silent
    // until the partition reached it.
    if requested.is_some_and(is_beyond_end) {
        let first_available = replica.reader().first_available_position();
        return Err(changes_error(replica, ChangesError::OutOfRange { first_available }));
    }
    if replica.reader().split().is_waiting() {
        let problem = format!("partition {} waits for its parent's keys; retry", replica.partition());
        return Err(R::Refused(refused(Reason::UnknownPartition, problem)));
    }
    let applied = *applied.borrow();
    Ok(match requested.map(|after| replica.resume_after(after)) {
        Some(estimate) if request.awaited_leader => start_of_term(replica, estimate, applied),
        after => after.unwrap_or(applied),
    })
}

/// The entry with which the leader of `high` began, or `low` if that is later.
fn start_of_term(replica: &Replica, mut low: u64, mut high: u64) -> u64 {
    let leader = |index| replica.log().log_id(index).map(|id| id.leader_id);
    while low < high {
        let middle = low.midpoint(high);
        if leader(middle) == leader(high) { high = middle } else { low = middle + 1 }
    }
    low
}

/// The response for changes that cannot be read.
fn changes_error(replica: &Replica, error: ChangesError) -> R {
    match error {
        ChangesError::OutOfRange { first_available } => {
            let recoveries = replica.reader().recoveries();
            R::OutOfRange(pb::OutOfRange { first_available_position: first_available.0, recoveries })
        }
        ChangesError::Io(error) => R::Refused(refused(Reason::Storage, error.to_string())),
    }
}

/// Sends changes, and returns the watch's last message if there is one.
async fn send_changes(
    replica: &Replica,
    request: &pb::BrokerWatchRequest,
    watches: &Arc<ChangeFeeds>,
    out: &impl Outlet,
    progress: &mut Option<Progress>,
) -> Option<R> {
    let after = match Box::pin(begins_after(replica, request)).await {
        Ok(after) => after,
        Err(refusal) => return Some(refusal),
    };
    let subscription = watches.subscribe(replica.partition().0, replica.reader(), request.prefix.clone());
    let Progress { subscription, after, stage } =
        progress.insert(Progress { subscription, after, stage: SplitStage::default() });
    // The first message says where the watch begins, even if nothing has changed yet.
    let (mut reported, mut report_at) = (*after, Instant::now());
    // Changes of one write stay together, and may take more than a usual message.
    let budget = request.room_bytes;
    loop {
        // Wait before reading, so that a lagging watcher holds only what is in flight.
        out.ready().await;
        // Each open watch holds a reference; the service, the exporters and shared streams count as a few more.
        let (events_max, bytes_max) = message_limits(Arc::strong_count(watches), request.message_bytes_max);
        // What events take besides their keys and values may be as much again.
        let fitting = move |changes: Changes| match size(&changes.events) as u64 {
            bytes if bytes <= budget.max(2 * bytes_max as u64) => Ok(changes),
            bytes => Err(bytes),
        };
        let next = match subscription.cached(*after, events_max, bytes_max) {
            Ok(changes) => Ok(fitting(changes)),
            Err(after) => {
                let prefix = subscription.prefix().clone();
                let read = move |reader: &PartitionReader| {
                    let changes = reader.changes(Position(after), &prefix, events_max, bytes_max)?;
                    // Changes that do not fit are dropped here, where few are read at once.
                    Ok(fitting(changes).map(|mut changes| {
                        detach(&mut changes.events);
                        changes
                    }))
                };
                Box::pin(watches.permits.read(replica.reader(), read)).await?
            }
        };
        let next = match next {
            Ok(Ok(changes)) => changes,
            Ok(Err(next_bytes)) => {
                report_split(replica, *after, stage, out).await;
                let position = changes(replica, Vec::new(), *after);
                Box::pin(out.send(pb::BrokerWatchResponse { next_bytes, ..position })).await;
                return None;
            }
            Err(error) => return Some(changes_error(replica, error)),
        };
        let up_to = next.up_to.0.max(*after);
        // A watcher resumes after the last position that it received. That position must still be retained,
        // even if no change matched.
        let kept = up_to.saturating_sub(replica.reader().first_available_position().0);
        let is_old = Instant::now() >= report_at || up_to - reported > kept / 2;
        if next.events.is_empty() && is_old && replica.is_cut_off() {
            // A progress message would claim that nothing was written, but another leader may be accepting
            // writes.
            *after = up_to;
            return Some(R::NotLeader(replica.unknown_leader()));
        }
        let has_split = report_split(replica, up_to, stage, out).await;
        if has_split || !next.events.is_empty() || is_old {
            (reported, report_at) = (up_to, Instant::now() + PROGRESS_INTERVAL);
            // The gateway has no budget for more, and a stream's buffers stay as large as its largest
            // message.
            let is_last = budget > 0 && !next.events.is_empty();
            out.send(changes(replica, next.events, up_to)).await;
            if is_last {
                return None;
            }
        }
        *after = up_to;
        if subscription.is_behind(up_to) {
            continue;
        }
        tokio::select! {
            () = subscription.woken() => {}
            () = sleep_until(report_at) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_shrink_as_watches_are_added() {
        let table =
            [(1, (256, 1 << 20)), (1_000, (256, 89_478)), (10_000, (69, 8_947)), (100_000, (32, 4_096))];
        for (watches, limits) in table {
            assert_eq!(message_limits(watches, 0), limits, "{watches} watches");
        }
    }

    #[test]
    fn messages_respect_the_gateways_limit() {
        assert_eq!(message_limits(1, 8 << 10), (32, 4 << 10));
        assert_eq!(message_limits(1, 256 << 10), (256, 128 << 10));
        assert_eq!(message_limits(10_000, 256 << 10), message_limits(10_000, 0));
    }
}
