//! Watches one partition at its leader, across leader changes.
//!
//! When a leader goes away, the watch continues at the next one after the last delivered position, so the
//! client sees no gap and no duplicate.
//!
//! One large change may go to very many watchers at once. Its leader announces it and ends the stream. A new
//! stream is opened once the gateway has memory for it, and the change holds that permit until it is sent.
//! Other messages are as large as the [`WatchAllowance`]. So leaders hold no more than gateways have memory
//! for.
//!
//! Most watches are idle, and cost the size of their futures. So large futures that end soon are boxed.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use evenkeel_cluster::topology::SeenLeader;
use evenkeel_protocol::internal::v1::{
    BrokerWatchRequest, BrokerWatchResponse, Recovery, SplitState, broker_watch_response,
};
use evenkeel_protocol::v1::watch_event;
use evenkeel_protocol::v2::WatchResponse;
use evenkeel_protocol::{ClusterUuid, NodeId, PartitionId};
use evenkeel_server::http::MemoryPermit;
use evenkeel_transport::Connection;
use futures::{Stream, stream};
use tokio::time::{Instant, timeout};

use crate::admission::watch_allowance::WatchAllowance;
use crate::links::broker_watch::BrokerWatch;
use crate::records::cluster_identity::{check_cluster, set_revision};
use crate::records::reads::retry_reason_of_status;
use crate::records::replay::{Next, Replay, RetryReason};
use crate::records::router::Router;
use crate::refusals::Refusal;

/// A watch ends if its partition could not be watched anywhere for this long. The client may resume it.
pub(super) const UNWATCHABLE_MAX: Duration = Duration::from_secs(60);
/// It ends after this long if the client should try another gateway.
const CUT_OFF_MAX: Duration = Duration::from_secs(2);
/// A watch that has found no leader for this long begins at the last position that a replica has reported,
/// or with the next term. Writes that wait for the same leader may reach it first.
const LEADERLESS_START: Duration = Duration::from_secs(1);
/// A broker that has not accepted a watch within this time is asked again.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);

/// Changes, and their permit if they are large.
pub(super) type Changes = (WatchResponse, Option<MemoryPermit>);

/// What a partition's leaders send.
pub(super) enum Report {
    Changes(Changes),
    /// The partition's split state. It includes every seal up to the position of the changes that follow.
    Split(PartitionId, Box<SplitState>),
}

struct OpenWatch {
    node: NodeId,
    /// The leader in the published view when it was opened. A hint may have been newer.
    seen: SeenLeader,
    changes: BrokerWatch,
    /// Whether it has sent anything. A broker that does not lead accepts a watch too, and then ends it.
    served: bool,
}

pub(super) struct PartitionWatch {
    router: Arc<Router>,
    /// The client's connection.
    connection: Arc<Connection>,
    partition: PartitionId,
    prefix: Bytes,
    /// The cluster that `after` belongs to. `None` while it has no UUID.
    cluster: Option<ClusterUuid>,
    /// Everything up to here has been delivered.
    after: Option<u64>,
    /// Whether the client has been sent any position.
    pub(super) has_reported: bool,
    /// Whether the client named no position.
    is_new: bool,
    /// The partition is a waiting child, and is not asked before it serves. `after` is its first position.
    pub(super) awaits_keys: bool,
    open: Option<OpenWatch>,
    allowance: WatchAllowance,
    /// The size of the next change if it is a large one that was announced, otherwise 0.
    next_bytes: u64,
    /// The memory for that change.
    permit: Option<MemoryPermit>,
    replay: Replay,
}

impl PartitionWatch {
    pub(super) fn new(
        router: &Arc<Router>,
        connection: &Arc<Connection>,
        partition: PartitionId,
        prefix: Bytes,
        cluster: Option<ClusterUuid>,
        after: Option<u64>,
    ) -> Self {
        Self {
            router: Arc::clone(router),
            connection: Arc::clone(connection),
            partition,
            prefix,
            cluster,
            after,
            has_reported: false,
            is_new: after.is_none(),
            awaits_keys: false,
            open: None,
            allowance: WatchAllowance::new(&router.watch_messages, Instant::now()),
            next_bytes: 0,
            permit: None,
            replay: Replay::default(),
        }
    }

    /// Whether it has a stream from a broker.
    pub(super) fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// All reports, up to the first error.
    pub(super) fn reports(self) -> impl Stream<Item = Result<Report, Refusal>> + Send {
        // Boxed, or the future would have space for it twice.
        stream::try_unfold(Box::new(self), |mut watch| async { Ok(Some((watch.next().await?, watch))) })
    }

    /// The next changes, from as many leaders as it takes. After an error the watch is over.
    pub(super) async fn next(&mut self) -> Result<Report, Refusal> {
        use broker_watch_response::Result as R;
        if self.awaits_keys {
            if let Some(first) = self.undelivered(WatchResponse::default(), false) {
                return Ok(Report::Changes((first, None)));
            }
            Box::pin(self.wait_for_keys()).await?;
        }
        // Meaningless while the partition is being watched.
        let mut unwatched_since = Instant::now();
        loop {
            if self.next_bytes > 0 && self.permit.is_none() {
                self.permit =
                    Box::pin(self.router.large_changes.acquire(self.next_bytes, &self.connection)).await;
                unwatched_since = Instant::now();
            }
            self.stay_with_cluster().await?;
            let Some(open) = &mut self.open else {
                match Box::pin(self.open()).await {
                    Ok(open) => self.open = Some(open),
                    Err((asked, reason)) => {
                        Box::pin(self.pause_after(reason?, asked, unwatched_since)).await?
                    }
                }
                continue;
            };
            let node = open.node;
            let message = open.receive(&self.router, self.partition).await?;
            let reason = match message.result {
                Some(R::Changes(changes)) => {
                    let goes_on = std::mem::replace(&mut open.served, true);
                    self.replay = Replay::default();
                    let permit = self.adjust_memory(&changes, message.next_bytes);
                    if let Some(fresh) = self.undelivered(changes, goes_on) {
                        return Ok(Report::Changes((fresh, permit)));
                    }
                    continue;
                }
                Some(R::Split(state)) => {
                    // The next message may start a child, so it counts even if it repeats a position.
                    open.served = true;
                    return Ok(Report::Split(self.partition, Box::new(state)));
                }
                Some(R::OutOfRange(range)) => {
                    return Err(self.not_available(range.first_available_position, range.recoveries));
                }
                Some(R::NotLeader(not)) => {
                    RetryReason::NotLeader { hint: not.leader.map(NodeId), term: not.term }
                }
                Some(R::Refused(_)) => RetryReason::Stopped,
                None => RetryReason::Disconnected,
            };
            if self.open.take().is_some_and(|open| open.served) {
                unwatched_since = Instant::now();
            }
            Box::pin(self.pause_after(reason, Some(node), unwatched_since)).await?;
        }
    }

    /// Waits until the child serves its keys. Like the wait for a change, it has no deadline and ends with the
    /// watch.
    async fn wait_for_keys(&mut self) -> Result<(), Refusal> {
        let (mut topology, child) = (self.router.topology.clone(), self.partition);
        topology.wait_for(|view| !view.owners().is_waiting(child)).await.map_err(|_| Refusal::Stopping)?;
        self.awaits_keys = false;
        Ok(())
    }

    /// Adopts the cluster's first UUID, and ends the watch if another cluster takes over the brokers'
    /// addresses.
    async fn stay_with_cluster(&mut self) -> Result<(), Refusal> {
        let Some(theirs) = self.cluster else {
            self.cluster = self.router.cluster_uuid();
            return Ok(());
        };
        check_cluster(&self.router.topology, theirs, Instant::now() + UNWATCHABLE_MAX).await
    }

    /// Prepares for what follows these changes, which may take a new stream. `next_bytes` is the size of a
    /// change that was announced with them, or 0. Returns their own permit if they are large.
    fn adjust_memory(&mut self, changes: &WatchResponse, next_bytes: u64) -> Option<MemoryPermit> {
        let now = Instant::now();
        let permit = self.permit.take_if(|_| !changes.events.is_empty());
        if permit.is_some() || next_bytes > 0 {
            // Its leader ends the stream with this message.
            let large_bytes = if self.allowance.grow_for(next_bytes, now) { 0 } else { next_bytes };
            (self.open, self.permit, self.next_bytes) = (None, None, large_bytes);
        } else if self.allowance.adapt_to(changes, now) {
            self.open = None;
        }
        permit
    }

    async fn open(&self) -> Result<OpenWatch, (Option<NodeId>, Result<RetryReason, Refusal>)> {
        let (target, seen) = self.router.target(&self.replay, self.partition);
        let Some((node, link)) = target.and_then(|node| Some((node, self.router.links.get(node)?))) else {
            return Err((target, Ok(RetryReason::NoLeader)));
        };
        let request = BrokerWatchRequest {
            partition_id: self.partition.0,
            prefix: self.prefix.clone(),
            after_position: self.after,
            room_bytes: self.next_bytes,
            message_bytes_max: self.allowance.bytes(),
            awaited_leader: self.is_new && !self.has_reported,
        };
        match timeout(OPEN_TIMEOUT, BrokerWatch::open(&link, request)).await {
            Ok(Ok(changes)) => Ok(OpenWatch { node, seen, changes, served: false }),
            Ok(Err(status)) => Err((target, retry_reason_of_status(&status))),
            Err(_) => Err((target, Ok(RetryReason::NoResponse))),
        }
    }

    async fn pause_after(
        &mut self,
        reason: RetryReason,
        asked: Option<NodeId>,
        unwatched_since: Instant,
    ) -> Result<(), Refusal> {
        if self.after.is_none() && unwatched_since.elapsed() >= LEADERLESS_START {
            let topology = self.router.topology.borrow();
            let replicas = topology.brokers.iter().filter_map(|broker| broker.replica(self.partition));
            self.after = replicas.map(|replica| replica.indices.applied).max().filter(|applied| *applied > 0);
        }
        let give_up_at = unwatched_since + UNWATCHABLE_MAX;
        let is_cut_off = unwatched_since.elapsed() >= CUT_OFF_MAX && self.may_be_cut_off();
        if Instant::now() >= give_up_at || is_cut_off {
            return Err(Refusal::Unavailable { partition: self.partition, last: reason.label() });
        }
        let (_, seen) = self.router.target(&self.replay, self.partition);
        if let Next::Wait(pause) = self.replay.after(reason, asked, rand::random()) {
            // Others can use the memory in the meantime. The change will be announced again.
            (self.permit, self.next_bytes) = (None, 0);
            self.router.wait_for_leader_change(self.partition, seen, pause, give_up_at).await;
        }
        Ok(())
    }

    /// Whether the client should try another gateway. This one would repeat the last position, as if nothing
    /// were written, while a leader that it does not reach may be taking writes. A client that has not been
    /// sent any position here waits: if there is no leader at all, watches must not move on all the time.
    fn may_be_cut_off(&self) -> bool {
        let topology = self.router.topology.borrow();
        self.has_reported
            && topology.group(self.partition).is_some_and(|group| group.may_have_unseen_leader())
    }

    /// Why there are no changes from the requested position on.
    fn not_available(&self, first_available_position: u64, recoveries: Vec<Recovery>) -> Refusal {
        let partition = self.partition;
        match self.after {
            // Changes after this position would have been kept, so it must be beyond the last one.
            Some(after) if after >= first_available_position => {
                Refusal::BeyondEnd { partition, after, first_available_position, recoveries }
            }
            _ => Refusal::OutOfRange { partition, first_available_position },
        }
    }

    /// The part of `changes` that the client has not had yet. `None` if a new leader begins with what the
    /// previous one sent last. Any other message without changes is a progress notification.
    fn undelivered(&mut self, mut changes: WatchResponse, goes_on: bool) -> Option<WatchResponse> {
        let after = self.after;
        if let Some(after) = after {
            changes.events.retain(|event| event.record.as_ref().is_some_and(|r| r.position > after));
            changes.position = changes.position.max(after);
        }
        let news =
            goes_on || !self.has_reported || !changes.events.is_empty() || after < Some(changes.position);
        self.after = Some(changes.position);
        self.has_reported = true;
        changes.partition_id = self.partition.0;
        self.cluster = self.cluster.or_else(|| self.router.cluster_uuid());
        changes.cluster_uuid = ClusterUuid::to_wire(self.cluster);
        let puts = changes.events.iter_mut().filter(|event| event.kind() == watch_event::Kind::Put);
        puts.filter_map(|put| put.record.as_mut()).for_each(|record| {
            set_revision(record, self.cluster);
            // Brokers leave it out if the change has started the TTL.
            if record.expires_in_ms == 0 {
                record.expires_in_ms = record.ttl_ms;
            }
        });
        news.then_some(changes)
    }
}

impl OpenWatch {
    /// The next message. It is empty if the stream has ended or another broker leads, which an isolated old
    /// leader would never report.
    async fn receive(
        &mut self,
        router: &Router,
        partition: PartitionId,
    ) -> Result<BrokerWatchResponse, Refusal> {
        let replaced = async {
            let mut changes = router.leader_changes.clone();
            let is_replaced = |(): &()| {
                let view = router.topology.borrow();
                view.partition(partition).is_some_and(|view| view.is_led_by_other(self.node, self.seen))
            };
            changes.wait_for(is_replaced).await.is_ok()
        };
        let received = tokio::select! {
            biased;
            received = self.changes.message() => received,
            true = replaced => Ok(None),
        };
        match received {
            Ok(message) => Ok(message.unwrap_or_default()),
            Err(status) => retry_reason_of_status(&status).map(|_| BrokerWatchResponse::default()),
        }
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_cluster::topology::{ReplicaView, Topology};
    use evenkeel_protocol::v1::{Health, Role};
    use tokio::sync::watch as published;

    use super::*;
    use crate::records::reads::tests::{contacts, led_by};

    fn connection() -> Arc<Connection> {
        Arc::new(Connection::new(None, None))
    }

    /// A watch that has to find the partition's next leader.
    fn interrupted(router: &Arc<Router>) -> PartitionWatch {
        let watch = PartitionWatch::new(router, &connection(), PartitionId(1), Bytes::new(), None, Some(7));
        PartitionWatch { has_reported: true, ..watch }
    }

    #[tokio::test(start_paused = true)]
    async fn a_watch_ends_early_if_a_leader_may_be_unseen() {
        let leaderless = led_by(2);
        let but = |change: fn(&mut ReplicaView)| {
            let mut view = Topology::clone(&leaderless);
            change(&mut view.brokers[1].replicas[0]);
            Arc::new(view)
        };
        let followed = but(|replica| replica.health = Health::Healthy);
        let without_majority = but(|replica| replica.role = Role::Inactive);
        let table = [
            (&followed, true, CUT_OFF_MAX),
            (&without_majority, true, CUT_OFF_MAX),
            (&leaderless, true, UNWATCHABLE_MAX),
            (&without_majority, false, UNWATCHABLE_MAX),
        ];
        for (view, has_reported, expected) in table {
            let (_publish, topology) = published::channel(Arc::clone(view));
            let router = Router::unreachable(&contacts(), topology);
            let mut watch = PartitionWatch { has_reported, ..interrupted(&router) };
            let begun = Instant::now();
            assert!(matches!(watch.next().await, Err(Refusal::Unavailable { .. })));
            assert_eq!(begun.elapsed().as_secs(), expected.as_secs(), "{has_reported} {view:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_for_memory_does_not_count_as_unwatched() {
        let (_publish, topology) = published::channel(led_by(0));
        let router = Router::unreachable(&contacts(), topology);
        let taken = router.large_changes.acquire(u64::MAX, &connection()).await;
        let mut watch = PartitionWatch { next_bytes: 1, ..interrupted(&router) };
        let ended = tokio::spawn(async move { watch.next().await.err() });
        tokio::time::sleep(2 * UNWATCHABLE_MAX).await;
        drop(taken);
        let acquired_at = Instant::now();
        assert!(matches!(ended.await.unwrap(), Some(Refusal::Unavailable { .. })));
        assert!(acquired_at.elapsed() >= UNWATCHABLE_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn a_watch_adopts_the_first_uuid_and_ends_at_another() {
        let (theirs, ours) = (ClusterUuid::random(), ClusterUuid::random());
        let view = |cluster_uuid| Arc::new(Topology { cluster_uuid, ..Topology::clone(&led_by(2)) });
        let (publish, topology) = published::channel(view(None));
        let router = Router::unreachable(&contacts(), topology);
        let mut watch = interrupted(&router);
        let ended = tokio::spawn(async move { watch.next().await.err() });
        for uuid in [theirs, ours] {
            tokio::time::sleep(CUT_OFF_MAX).await;
            publish.send_replace(view(Some(uuid)));
        }
        assert_eq!(ended.await.unwrap(), Some(Refusal::ForeignCursor { theirs, ours: Some(ours) }));
    }
}
