//! Watches: merges one watch per partition, at its leader, into one stream of changes to the client.
//!
//! When a leader goes away, the partition's watch goes on at the next one, after the last delivered position,
//! so the client sees no gap and no change twice. Nothing is buffered here: the client's stream is polled by
//! its connection, and polls the brokers' streams in turn, so a slow client holds the brokers back through
//! HTTP/2 flow control.
//!
//! One large change may go to very many watchers at once. Its leader announces it and ends the stream. A new
//! stream is opened once there is room here, and the change holds that room until the client's connection has
//! it. Other messages are as large as the watch is allowed ([`WatchAllowance`]). So leaders hold no more than
//! gateways have room for.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use evenkeel_cluster::topology::{SeenLeader, SharedTopology};
use evenkeel_protocol::internal::v1::{BrokerWatchRequest, BrokerWatchResponse, broker_watch_response};
use evenkeel_protocol::v1::{WatchRequest, WatchResponse, watch_event};
use evenkeel_protocol::{ClusterUuid, NodeId, PartitionId, is_refusal};
use evenkeel_server::http::Share;
use evenkeel_transport::Connection;
use futures::stream::{self, Stream, StreamExt};
use tokio::sync::watch as published;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Streaming;

use super::cluster_identity::{check_cluster, set_revision};
use super::reads::call_setback;
use super::replay::{Next, Replay, Setback};
use super::writes::Router;
use crate::admission::watch_allowance::WatchAllowance;
use crate::links::broker_link::WatchConnection;
use crate::refusals::Refusal;

/// A watch ends if its partition could not be watched anywhere for this long. The client may resume it.
const UNWATCHABLE_MAX: Duration = Duration::from_secs(60);
/// It ends after this long if the client should try another gateway.
const CUT_OFF_MAX: Duration = Duration::from_secs(2);
/// A broker that has not accepted a watch within this time is asked again.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);
/// A client that has heard nothing about a partition for this long is sent its position again. Usually the
/// leader does that, a little earlier.
const SILENCE_MAX: Duration = Duration::from_millis(5_500);

/// Changes, and their share of the room for large ones.
type Told = (WatchResponse, Option<Share>);

/// Changes of keys with this prefix, for a watcher on this connection, in all partitions that have a start,
/// until `stopping`. `cluster` is the one that the starts belong to, if the client has named it.
pub(crate) fn changes(
    router: &Arc<Router>,
    prefix: &[u8],
    cluster: Option<ClusterUuid>,
    starts: Starts,
    connection: &Arc<Connection>,
    stopping: CancellationToken,
) -> impl Stream<Item = Result<Told, Refusal>> + Send + use<> {
    // A slice would keep the whole request in memory for as long as the watch is open.
    let prefix = Bytes::copy_from_slice(prefix);
    let watches = starts.into_iter().map(|(partition, after)| {
        let watch = PartitionWatch {
            router: Arc::clone(router),
            topology: router.topology.clone(),
            connection: Arc::clone(connection),
            partition,
            prefix: prefix.clone(),
            cluster,
            after,
            told: false,
            open: None,
            allowance: WatchAllowance::new(Arc::clone(&router.watch_messages), Instant::now()),
            next_bytes: 0,
            room: None,
            replay: Replay::default(),
        };
        let changes = stream::unfold(Some(watch), |watch| async {
            let mut watch = watch?;
            let item = watch.next().await;
            let goes_on = item.is_ok();
            Some((item, goes_on.then_some(watch)))
        });
        Box::pin(with_signs_of_life(Box::pin(changes)))
    });
    let stopped = stream::once(async { Err(Refusal::Stopping) });
    stream::select_all(watches).take_until(stopping.cancelled_owned()).chain(stopped)
}

/// A partition's changes, and its last position again while the next change waits for room or for a leader.
/// That way clients know that they are still watching, and those that take nothing are cut off.
fn with_signs_of_life(
    changes: impl Stream<Item = Result<Told, Refusal>> + Send + Unpin,
) -> impl Stream<Item = Result<Told, Refusal>> + Send {
    stream::unfold((changes, None), |(mut changes, mut position)| async move {
        loop {
            // A change that is being waited for keeps its place in the queue for room.
            match timeout(SILENCE_MAX, changes.next()).await {
                Ok(next) => {
                    let next = next?;
                    if let Ok((told, _)) = &next {
                        position = Some(WatchResponse {
                            events: Vec::new(),
                            cluster_uuid: told.cluster_uuid.clone(),
                            ..*told
                        });
                    }
                    return Some((next, (changes, position)));
                }
                Err(_) => {
                    if let Some(again) = position.clone() {
                        return Some((Ok((again, None)), (changes, position)));
                    }
                }
            }
        }
    })
}

/// The partitions of a watch, and the position after which each begins.
type Starts = BTreeMap<PartitionId, Option<u64>>;

/// The cluster that a request's positions belong to, if it names one.
pub(crate) fn cluster_of(request: &WatchRequest) -> Result<Option<ClusterUuid>, Refusal> {
    match ClusterUuid::from_wire(&request.cluster_uuid) {
        None if !request.cluster_uuid.is_empty() => {
            let problem = "cluster_uuid is not a UUID; pass the one that a list or watch returned, or none";
            Err(Refusal::invalid("BAD_AFTER", "cluster_uuid", problem))
        }
        cluster => Ok(cluster),
    }
}

/// Which partitions to watch, and after which position.
pub(crate) fn starts(request: &WatchRequest, partitions_count: u32) -> Result<Starts, Refusal> {
    let asked: BTreeSet<u32> = if request.partition_ids.is_empty() {
        (1..=partitions_count).collect()
    } else {
        request.partition_ids.iter().copied().collect()
    };
    let named = asked.iter().copied().chain(request.after.iter().map(|after| after.partition_id));
    for partition in named {
        if partition == 0 || partition > partitions_count {
            return Err(Refusal::UnknownPartition { partition, partitions_count });
        }
    }
    let mut starts: Starts = asked.into_iter().map(|partition| (PartitionId(partition), None)).collect();
    for (index, after) in request.after.iter().enumerate() {
        let problem = match starts.get_mut(&PartitionId(after.partition_id)) {
            Some(start @ None) => {
                *start = Some(after.position);
                continue;
            }
            Some(Some(_)) => "is named twice in after; give one position",
            None => "is named in after but not in partition_ids; add it there",
        };
        let problem = format!("partition {} {problem}", after.partition_id);
        return Err(Refusal::invalid("BAD_AFTER", format!("after[{index}]"), problem));
    }
    Ok(starts)
}

struct OpenWatch {
    node: NodeId,
    /// The leader in the published view when it was opened. A hint may have been newer.
    seen: SeenLeader,
    changes: Streaming<BrokerWatchResponse>,
    /// Whether it has sent anything. A broker that does not lead accepts a watch too, and then ends it.
    served: bool,
    _connection: WatchConnection,
}

struct PartitionWatch {
    router: Arc<Router>,
    topology: published::Receiver<SharedTopology>,
    /// The client's connection.
    connection: Arc<Connection>,
    partition: PartitionId,
    prefix: Bytes,
    /// The cluster that `after` belongs to. `None` while it has no UUID.
    cluster: Option<ClusterUuid>,
    /// Everything up to here has been delivered.
    after: Option<u64>,
    /// Whether the client has been sent any position.
    told: bool,
    open: Option<OpenWatch>,
    allowance: WatchAllowance,
    /// The size of the next change if it is a large one that was announced, otherwise 0.
    next_bytes: u64,
    /// Room for that change.
    room: Option<Share>,
    replay: Replay,
}

impl PartitionWatch {
    /// The next changes, from as many leaders as it takes. After an error the watch is over.
    async fn next(&mut self) -> Result<Told, Refusal> {
        // Meaningless while the partition is being watched.
        let mut unwatched_since = Instant::now();
        loop {
            if self.next_bytes > 0 && self.room.is_none() {
                self.room = self.router.large_changes.room_for(self.next_bytes, &self.connection).await;
                unwatched_since = Instant::now();
            }
            self.stay_with_cluster().await?;
            let setback = match &mut self.open {
                None => match self.open().await {
                    Ok(open) => {
                        self.open = Some(open);
                        continue;
                    }
                    Err((asked, setback)) => {
                        self.pause_after(setback?, asked, unwatched_since).await?;
                        continue;
                    }
                },
                Some(open) => {
                    let node = open.node;
                    let replaced = replaced(&mut self.topology, self.partition, node, open.seen);
                    let received = tokio::select! {
                        biased;
                        received = open.changes.message() => received,
                        () = replaced => Ok(None),
                    };
                    let message = match received {
                        Ok(message) => message.unwrap_or_default(),
                        Err(status) => {
                            call_setback(&status)?;
                            BrokerWatchResponse::default()
                        }
                    };
                    match message.result {
                        Some(broker_watch_response::Result::Changes(changes)) => {
                            let goes_on = std::mem::replace(&mut open.served, true);
                            self.replay = Replay::default();
                            let room = self.make_room_after(&changes, message.next_bytes);
                            if let Some(fresh) = self.undelivered(changes, goes_on) {
                                return Ok((fresh, room));
                            }
                            continue;
                        }
                        Some(broker_watch_response::Result::OutOfRange(range)) => {
                            return Err(self.not_available(range.first_available_position));
                        }
                        Some(broker_watch_response::Result::NotLeader(not)) => {
                            (Setback::NotLeader { hint: not.leader.map(NodeId), term: not.term }, node)
                        }
                        Some(broker_watch_response::Result::Refused(_)) => (Setback::Stopped, node),
                        None => (Setback::Disconnected, node),
                    }
                }
            };
            if self.open.take().is_some_and(|open| open.served) {
                unwatched_since = Instant::now();
            }
            let (setback, node) = setback;
            self.pause_after(setback, Some(node), unwatched_since).await?;
        }
    }

    /// Adopts the cluster's first UUID, and ends the watch if another cluster takes over the brokers'
    /// addresses.
    async fn stay_with_cluster(&mut self) -> Result<(), Refusal> {
        let Some(theirs) = self.cluster else {
            self.cluster = self.router.cluster_uuid();
            return Ok(());
        };
        check_cluster(&self.topology, theirs, Instant::now() + UNWATCHABLE_MAX).await
    }

    /// Prepares for what follows these changes, which may take a new stream. `next_bytes` is the size of a
    /// change that was announced with them, or 0. Returns their own room if they are large.
    fn make_room_after(&mut self, changes: &WatchResponse, next_bytes: u64) -> Option<Share> {
        let now = Instant::now();
        let room = self.room.take_if(|_| !changes.events.is_empty());
        if room.is_some() || next_bytes > 0 {
            // Its leader ends the stream with this message.
            let large_bytes = if self.allowance.grow_for(next_bytes, now) { 0 } else { next_bytes };
            (self.open, self.room, self.next_bytes) = (None, None, large_bytes);
        } else if self.allowance.adapt_to(changes, now) {
            self.open = None;
        }
        room
    }

    async fn open(&self) -> Result<OpenWatch, (Option<NodeId>, Result<Setback, Refusal>)> {
        let (target, seen) = self.router.target(&self.replay, self.partition);
        let Some((node, link)) = target.and_then(|node| Some((node, self.router.links.get(node)?))) else {
            return Err((target, Ok(Setback::NoLeader)));
        };
        let request = BrokerWatchRequest {
            partition_id: self.partition.0,
            prefix: self.prefix.clone(),
            after_position: self.after,
            room_bytes: self.next_bytes,
            message_bytes_max: self.allowance.bytes(),
        };
        let connection = link.watch_connection();
        let mut client = (*connection).clone();
        match timeout(OPEN_TIMEOUT, client.watch(request)).await {
            Ok(Ok(response)) => {
                let changes = response.into_inner();
                Ok(OpenWatch { node, seen, changes, served: false, _connection: connection })
            }
            Ok(Err(status)) => {
                if is_refusal(&status) {
                    link.leave(&connection);
                }
                Err((target, call_setback(&status)))
            }
            Err(_) => Err((target, Ok(Setback::NoAnswer))),
        }
    }

    async fn pause_after(
        &mut self,
        setback: Setback,
        asked: Option<NodeId>,
        unwatched_since: Instant,
    ) -> Result<(), Refusal> {
        let give_up_at = unwatched_since + UNWATCHABLE_MAX;
        let is_cut_off = unwatched_since.elapsed() >= CUT_OFF_MAX && self.may_be_cut_off();
        if Instant::now() >= give_up_at || is_cut_off {
            return Err(Refusal::Unavailable { partition: self.partition, last: setback.reason() });
        }
        let (_, seen) = self.router.target(&self.replay, self.partition);
        if let Next::Wait(pause) = self.replay.after(setback, asked, rand::random()) {
            // Others can use the room in the meantime. The change will be announced again.
            (self.room, self.next_bytes) = (None, 0);
            self.router.wait_for_leader_change(self.partition, seen, pause, give_up_at).await;
        }
        Ok(())
    }

    /// Whether the client should try another gateway. This one would repeat the last position, as if nothing
    /// were written, while a leader that it does not reach may be taking writes. A client that has not been
    /// told any position here waits: if there is no leader at all, watches must not move on all the time.
    fn may_be_cut_off(&self) -> bool {
        let topology = self.topology.borrow();
        self.told && topology.group(self.partition).is_some_and(|group| group.may_have_unseen_leader())
    }

    /// Why there are no changes from the requested position on.
    fn not_available(&self, first_available_position: u64) -> Refusal {
        let partition = self.partition;
        match self.after {
            // Changes after this position would have been kept, so it must be beyond the last one.
            Some(after) if after >= first_available_position => {
                Refusal::BeyondEnd { partition, after, first_available_position }
            }
            _ => Refusal::OutOfRange { partition, first_available_position },
        }
    }

    /// The part of `changes` that the client has not had yet. `None` if a new leader begins with what the
    /// previous one sent last. Any other message without news is a sign of life.
    fn undelivered(&mut self, mut changes: WatchResponse, goes_on: bool) -> Option<WatchResponse> {
        let after = self.after;
        if let Some(after) = after {
            changes.events.retain(|event| event.record.as_ref().is_some_and(|r| r.position > after));
            changes.position = changes.position.max(after);
        }
        let news = goes_on || !self.told || !changes.events.is_empty() || after < Some(changes.position);
        self.after = Some(changes.position);
        self.told = true;
        changes.partition_id = self.partition.0;
        self.cluster = self.cluster.or_else(|| self.router.cluster_uuid());
        changes.cluster_uuid = ClusterUuid::to_wire(self.cluster);
        let puts = changes.events.iter_mut().filter(|event| event.kind() == watch_event::Kind::Put);
        puts.filter_map(|put| put.record.as_mut()).for_each(|record| set_revision(record, self.cluster));
        news.then_some(changes)
    }
}

/// Returns once a broker other than `node` has come to lead since `seen`. An isolated old leader would never
/// say so.
async fn replaced(
    topology: &mut published::Receiver<SharedTopology>,
    partition: PartitionId,
    node: NodeId,
    seen: SeenLeader,
) {
    let other_leads =
        topology.wait_for(|view| view.partition(partition).is_some_and(|p| p.is_led_by_other(node, seen)));
    if other_leads.await.is_err() {
        std::future::pending::<()>().await;
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_cluster::topology::{ReplicaView, Topology};
    use evenkeel_protocol::v1::{Health, PartitionPosition, Role, WatchEvent};
    use evenkeel_server::http::{LargeMessage, sharing};
    use prost::Message;
    use tonic::{Response, Status};

    use super::*;
    use crate::records::reads::tests::{contacts, led_by};
    use crate::records::watch_delivery::deliver;

    fn request(partition_ids: &[u32], after: &[(u32, u64)]) -> WatchRequest {
        WatchRequest {
            prefix: Bytes::new(),
            partition_ids: partition_ids.to_vec(),
            after: after
                .iter()
                .map(|&(partition_id, position)| PartitionPosition { partition_id, position })
                .collect(),
            ..Default::default()
        }
    }

    fn connection() -> Arc<Connection> {
        Arc::new(Connection::new(None, None))
    }

    #[tokio::test]
    async fn an_open_watch_does_not_keep_the_request_that_it_came_in() {
        let (_publish, topology) = published::channel(led_by(0));
        let router = Router::out_of_reach(&contacts(), topology);
        let came = Bytes::from(WatchRequest { prefix: "a".into(), ..request(&[1], &[]) }.encode_to_vec());
        let request = WatchRequest::decode(came.clone()).unwrap();
        let starts = starts(&request, 1).unwrap();
        let _open = changes(&router, &request.prefix, None, starts, &connection(), CancellationToken::new());
        drop(request);
        assert!(came.is_unique());
    }

    /// A large change with this share, followed by another that waits for room for ever.
    fn one_large_change(share: Share) -> impl Stream<Item = Result<Told, Refusal>> + Send + Unpin {
        let events = vec![WatchEvent::default()];
        let change = WatchResponse { partition_id: 1, events, position: 7, ..Default::default() };
        stream::iter([Ok((change, Some(share)))]).chain(stream::pending())
    }

    #[tokio::test(start_paused = true)]
    async fn whoever_waits_for_a_change_is_told_the_position_again_and_again() {
        let changes = with_signs_of_life(one_large_change(Arc::new(())));
        let begun = Instant::now();
        let told: Vec<_> = changes.take(3).map(|told| told.unwrap().0).collect().await;
        assert_eq!(told.iter().map(|told| told.events.len()).collect::<Vec<_>>(), [1, 0, 0]);
        assert!(told.iter().all(|told| (told.partition_id, told.position) == (1, 7)), "{told:?}");
        assert!(begun.elapsed() < Duration::from_secs(12));
    }

    #[tokio::test(start_paused = true)]
    async fn a_watcher_that_hangs_gives_its_room_back_though_its_next_change_waits_for_room() {
        const PATIENCE: Duration = Duration::from_secs(1);
        let share = Arc::new(());
        let held = Arc::downgrade(&share);
        let message = LargeMessage::default();
        let changes = Box::pin(with_signs_of_life(one_large_change(share)));
        let delivered = deliver(changes, message.unsent(), PATIENCE).map(|item| item.map_err(Status::from));
        let mut answer = sharing(Response::new(Box::pin(delivered)), message);
        // The connection now has the change to send, and sends nothing of it.
        assert!(timeout(PATIENCE, answer.get_mut().next()).await.is_err());
        assert_eq!(held.strong_count(), 1);
        tokio::time::sleep(2 * SILENCE_MAX + 3 * PATIENCE).await;
        assert_eq!(held.strong_count(), 0);
    }

    /// A watch that has to find the partition's next leader.
    fn interrupted(router: &Arc<Router>) -> PartitionWatch {
        PartitionWatch {
            router: Arc::clone(router),
            topology: router.topology.clone(),
            connection: connection(),
            partition: PartitionId(1),
            prefix: Bytes::new(),
            cluster: None,
            after: Some(7),
            told: true,
            open: None,
            allowance: WatchAllowance::new(Arc::clone(&router.watch_messages), Instant::now()),
            next_bytes: 0,
            room: None,
            replay: Replay::default(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_watch_that_would_seem_quiet_ends_early_where_another_gateway_may_reach_a_leader() {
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
        for (view, told, patience) in table {
            let (_publish, topology) = published::channel(Arc::clone(view));
            let router = Router::out_of_reach(&contacts(), topology);
            let mut watch = PartitionWatch { told, ..interrupted(&router) };
            let begun = Instant::now();
            assert!(matches!(watch.next().await, Err(Refusal::Unavailable { .. })));
            assert_eq!(begun.elapsed().as_secs(), patience.as_secs(), "{told} {view:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_watch_that_waited_for_room_looks_for_a_leader_as_long_as_any_other() {
        let (_publish, topology) = published::channel(led_by(0));
        let router = Router::out_of_reach(&contacts(), topology);
        let taken = router.large_changes.room_for(u64::MAX, &connection()).await;
        let mut watch = PartitionWatch { next_bytes: 1, ..interrupted(&router) };
        let ended = tokio::spawn(async move { watch.next().await.err() });
        tokio::time::sleep(2 * UNWATCHABLE_MAX).await;
        drop(taken);
        let has_room = Instant::now();
        assert!(matches!(ended.await.unwrap(), Some(Refusal::Unavailable { .. })));
        assert!(has_room.elapsed() >= UNWATCHABLE_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn a_watch_adopts_the_first_uuid_and_ends_at_another() {
        let (theirs, ours) = (ClusterUuid::random(), ClusterUuid::random());
        let view = |cluster_uuid| Arc::new(Topology { cluster_uuid, ..Topology::clone(&led_by(2)) });
        let (publish, topology) = published::channel(view(None));
        let router = Router::out_of_reach(&contacts(), topology);
        let mut watch = interrupted(&router);
        let ended = tokio::spawn(async move { watch.next().await.err() });
        for uuid in [theirs, ours] {
            tokio::time::sleep(CUT_OFF_MAX).await;
            publish.send_replace(view(Some(uuid)));
        }
        assert_eq!(ended.await.unwrap(), Some(Refusal::ForeignCursor { theirs, ours: Some(ours) }));
    }

    #[test]
    fn a_watch_covers_what_was_asked_for_and_refuses_contradictions() {
        let all = starts(&request(&[], &[(2, 7)]), 3).unwrap();
        let expected = [(PartitionId(1), None), (PartitionId(2), Some(7)), (PartitionId(3), None)];
        assert_eq!(all.into_iter().collect::<Vec<_>>(), expected);
        assert!(matches!(
            starts(&request(&[4], &[]), 3),
            Err(Refusal::UnknownPartition { partition: 4, partitions_count: 3 })
        ));
        for bad in [request(&[1], &[(2, 7)]), request(&[], &[(1, 1), (1, 2)])] {
            assert!(matches!(starts(&bad, 3), Err(Refusal::Invalid { reason: "BAD_AFTER", .. })));
        }
    }
}
