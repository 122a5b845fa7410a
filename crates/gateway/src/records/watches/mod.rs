//! Merges one [`Reader`] per partition into a stream of changes, as [`WatchOrder`] decides.
//!
//! Nothing is buffered here: the client's connection polls this stream, which polls the readers. So a slow client
//! falls behind the feeds that it shares, and then holds its own streams back through flow control.

pub(crate) mod delivery;
pub(super) mod feed;
mod order;
mod partition;
mod reader;
pub(super) mod request;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::v2::WatchResponse;
use evenkeel_protocol::{ClusterUuid, PartitionId, SYSTEM_GROUP};
use evenkeel_transport::Connection;
use futures::stream::{self, BoxStream, SelectAll, Stream, StreamExt};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use self::feed::Feeds;
use self::order::{FirstPosition, Scope, WatchOrder, has_begun, partition_among};
use self::partition::{Changes, PartitionWatch, Report};
use self::reader::{Reader, Source};
use self::request::{CheckedWatch, hash_of, wait_for_map};
use crate::admission::budget::Permit;
use crate::records::router::Router;
use crate::refusals::Refusal;

/// A client that has received nothing about a partition for this long is sent its position again. Usually the
/// leader does that, a little earlier.
const SILENCE_MAX: Duration = Duration::from_millis(5_500);

/// One client's watch.
pub(super) struct Watch {
    router: Arc<Router>,
    connection: Arc<Connection>,
    /// The prefix or the key.
    watched: Bytes,
    /// Set for the watch of a key.
    key_hash: Option<u64>,
    cluster: Option<ClusterUuid>,
    order: WatchOrder,
    /// Covers the partitions of `order`. `None` for a watch of the reserve, which no limit counts.
    permit: Option<Permit>,
    feeds: Feeds,
    turn: Arc<tokio::sync::Mutex<()>>,
    followed: SelectAll<BoxStream<'static, Result<Report, Refusal>>>,
    /// At most one message, an announcement for each child, and the end.
    unsent: VecDeque<Result<Changes, Refusal>>,
}

impl Watch {
    pub(super) fn open(
        router: &Arc<Router>,
        connection: Arc<Connection>,
        watched: &[u8],
        CheckedWatch { scope, starts, owners, cluster }: CheckedWatch,
        feeds: Feeds,
        permit: Option<Permit>,
    ) -> Result<Box<Self>, Refusal> {
        let (mut order, effects) =
            WatchOrder::begin(scope, &starts, &owners, |child| first_position(router, child))?;
        if matches!(scope, Scope::Key(_)) {
            let index = router.rules().declared().iter().position(|rule| rule.hashed_part(watched).is_some());
            order.key_rule = index.map(|index| index as u32);
        }
        let mut watch = Box::new(Self {
            router: Arc::clone(router),
            connection,
            // A slice would keep the whole request in memory for as long as the watch is open.
            watched: Bytes::copy_from_slice(watched),
            key_hash: if let Scope::Key(hash) = scope { Some(hash) } else { None },
            cluster,
            order,
            permit,
            feeds,
            turn: Arc::default(),
            followed: SelectAll::new(),
            unsent: VecDeque::new(),
        });
        watch.announce(effects.announce)?;
        for (partition, after) in effects.start {
            watch.follow(partition, after, owners.is_waiting(partition) && !after.is_some_and(has_begun))?;
        }
        Ok(watch)
    }

    /// The partitions that will send a first message.
    pub(super) fn partitions(&self) -> Vec<u32> {
        self.order.partitions().map(|partition| partition.0).collect()
    }

    /// The changes until an error, or until `stopping`.
    pub(super) fn changes(
        self: Box<Self>,
        stopping: CancellationToken,
    ) -> impl Stream<Item = Result<Changes, Refusal>> + Send {
        let changes = stream::try_unfold(self, |mut watch| async move {
            let next = watch.next().await;
            next.map(|changes| Some((changes, watch)))
        });
        let stopped = stream::once(async { Err(Refusal::Stopping) });
        changes.take_until(stopping.cancelled_owned()).chain(stopped)
    }

    async fn next(&mut self) -> Result<Changes, Refusal> {
        loop {
            if let Some(next) = self.unsent.pop_front() {
                return next;
            }
            // An idle watch keeps no buffer.
            self.unsent.shrink_to_fit();
            let count = match self.followed.next().await.unwrap_or(Err(Refusal::Stopping))? {
                Report::Changes(changes) => match self.advance(changes)? {
                    Some(changes) => return Ok(changes),
                    None => continue,
                },
                Report::Split(partition, state) => {
                    self.order.learn(partition, &state)?;
                    state.modulus() << u32::from(state.is_sealed())
                }
            };
            // Wait for the map that has the children's first positions.
            Box::pin(wait_for_map(&self.router, count)).await;
        }
    }

    /// Returns the message, unless it is queued behind announcements.
    fn advance(&mut self, (mut changes, permit): Changes) -> Result<Option<Changes>, Refusal> {
        self.cluster = self.cluster.or_else(|| ClusterUuid::from_wire(&changes.cluster_uuid));
        self.filter_by_key(&mut changes)?;
        let effects = self.order.advance(&mut changes, |child| first_position(&self.router, child))?;
        let mut message = Some((changes, permit));
        if !effects.announce.is_empty() || effects.leaves_parent {
            self.announce(effects.announce)?;
            self.unsent.extend(message.take_if(|_| !effects.is_first_message).map(Ok));
        }
        if effects.leaves_parent {
            self.followed.clear();
        }
        for (child, after) in effects.start {
            self.follow(child, after, false)?;
        }
        self.unsent.extend(effects.end.map(Err));
        Ok(message)
    }

    /// Leaves out the changes of longer keys. Fails once a new rule of co-location has moved the key.
    fn filter_by_key(&self, changes: &mut WatchResponse) -> Result<(), Refusal> {
        let Some(followed) = self.key_hash else { return Ok(()) };
        let count = self.router.topology.borrow().partitions_count;
        let partition = partition_among(hash_of(&self.router, &self.watched), count);
        if partition != partition_among(followed, count) {
            return Err(Refusal::KeyElsewhere { partition });
        }
        changes.events.retain(|event| event.record.as_ref().is_some_and(|record| record.key == self.watched));
        Ok(())
    }

    /// Also adapts the permit to the partitions that the watch has now.
    fn announce(&mut self, children: Vec<(PartitionId, u64)>) -> Result<(), Refusal> {
        for (PartitionId(partition_id), position) in children {
            let cluster_uuid = ClusterUuid::to_wire(self.cluster.or_else(|| self.router.cluster_uuid()));
            let announcement = WatchResponse { partition_id, events: Vec::new(), position, cluster_uuid };
            self.unsent.push_back(Ok((announcement, None)));
        }
        Ok(self.permit.as_mut().map_or(Ok(()), |permit| permit.resize(self.order.partitions().len()))?)
    }

    fn follow(
        &mut self,
        partition: PartitionId,
        after: Option<u64>,
        awaits_keys: bool,
    ) -> Result<(), Refusal> {
        // A watch with more partitions than the whole budget takes all of it.
        let is_counted = self.permit.is_some() && self.followed.len() < self.router.watch_feeds.capacity();
        let feed = self.feeds.get(&self.router, partition, self.watched.clone(), is_counted.into())?;
        let connection = Arc::clone(&self.connection);
        let turn = Arc::clone(&self.turn);
        let source = Source::Closed { has_reported: false, awaits_keys };
        // Boxed, or the future would have space for it twice.
        let reader = Box::new(Reader { feed, connection, turn, cluster: self.cluster, after, source });
        let reports =
            stream::try_unfold(reader, |mut reader| async { Ok(Some((reader.next().await?, reader))) });
        self.followed.push(with_progress_notifications(Box::pin(reports)).boxed());
        Ok(())
    }
}

/// Fails while this gateway's map lacks the child. The client then resumes, here or elsewhere.
fn first_position(router: &Router, child: PartitionId) -> Result<FirstPosition, Refusal> {
    let view = router.topology.borrow();
    let began =
        view.map.as_ref().and_then(|map| map.group(child)?.refounding.as_ref()).ok_or(Refusal::NoTopology)?;
    Ok(FirstPosition { position: began.first_index(), is_loss: began.is_loss() })
}

/// Yields for each message of a watch of the system group, until that fails.
pub(crate) fn system_changes(router: &Arc<Router>, prefix: Bytes) -> impl Stream<Item = ()> + Send + use<> {
    let connection = Arc::new(Connection::new(None, None));
    let watch = PartitionWatch::new(router, &connection, SYSTEM_GROUP, prefix, None, None);
    watch.reports().filter_map(|report| async { report.ok().map(drop) })
}

/// Repeats a partition's last position while its next change waits for memory or for a leader. Clients then
/// know that the watch is alive, and those that do not read are detected.
fn with_progress_notifications(
    changes: impl Stream<Item = Result<Report, Refusal>> + Send + Unpin,
) -> impl Stream<Item = Result<Report, Refusal>> + Send {
    stream::unfold((changes, None), |(mut changes, mut position)| async move {
        loop {
            // The pending change keeps its place in the queue for memory.
            match timeout(SILENCE_MAX, changes.next()).await {
                Ok(next) => {
                    let next = next?;
                    if let Ok(Report::Changes((response, _))) = &next {
                        position = Some(WatchResponse {
                            events: Vec::new(),
                            cluster_uuid: response.cluster_uuid.clone(),
                            ..*response
                        });
                    }
                    return Some((next, (changes, position)));
                }
                Err(_) => {
                    if let Some(again) = position.clone() {
                        return Some((Ok(Report::Changes((again, None))), (changes, position)));
                    }
                }
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::v2::WatchEvent;
    use evenkeel_protocol::v3::WatchRequest;
    use evenkeel_server::http::{LargeMessage, MemoryPermit, with_permits};
    use prost::Message;
    use tokio::sync::watch as published;
    use tokio::time::Instant;
    use tonic::{Response, Status};

    use super::*;
    use crate::records::reads::tests::{contacts, led_by};
    use crate::records::watches::delivery::deliver;

    fn connection() -> Arc<Connection> {
        Arc::new(Connection::new(None, None))
    }

    #[tokio::test]
    async fn an_open_watch_does_not_keep_the_request_that_it_came_in() {
        let (_publish, topology) = published::channel(led_by(0));
        let router = Router::unreachable(&contacts(), topology);
        let came =
            Bytes::from(WatchRequest { prefix: "a".into(), ..WatchRequest::default() }.encode_to_vec());
        let request = WatchRequest::decode(came.clone()).unwrap();
        let starts = [(PartitionId(1), None)].into();
        let checked = CheckedWatch { scope: Scope::All, starts, owners: router.owners(), cluster: None };
        let _open =
            Watch::open(&router, connection(), &request.prefix, checked, Feeds::default(), None).unwrap();
        drop(request);
        assert!(came.is_unique());
    }

    /// A large change with this permit, followed by another that waits for memory forever.
    fn one_large_change(permit: MemoryPermit) -> impl Stream<Item = Result<Changes, Refusal>> + Send {
        let events = vec![WatchEvent::default()];
        let change = WatchResponse { partition_id: 1, events, position: 7, ..Default::default() };
        let reports = stream::iter([Ok(Report::Changes((change, Some(permit))))]).chain(stream::pending());
        with_progress_notifications(reports).map(|report| match report? {
            Report::Changes(changes) => Ok(changes),
            Report::Split(..) => panic!("no state was sent"),
        })
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiting_watch_repeats_its_position() {
        let changes = one_large_change(Arc::new(()));
        let begun = Instant::now();
        let response: Vec<_> = changes.take(3).map(|response| response.unwrap().0).collect().await;
        assert_eq!(response.iter().map(|response| response.events.len()).collect::<Vec<_>>(), [1, 0, 0]);
        assert!(
            response.iter().all(|response| (response.partition_id, response.position) == (1, 7)),
            "{response:?}"
        );
        assert!(begun.elapsed() < Duration::from_secs(12));
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_watcher_releases_its_permit() {
        const TIMEOUT: Duration = Duration::from_secs(1);
        let permit = Arc::new(());
        let held = Arc::downgrade(&permit);
        let message = LargeMessage::default();
        let changes = Box::pin(one_large_change(permit));
        let delivered = deliver(changes, message.unsent(), TIMEOUT).map(|item| item.map_err(Status::from));
        let mut response = with_permits(Response::new(Box::pin(delivered)), message);
        // The connection now has the change to send, and sends nothing of it.
        assert!(timeout(TIMEOUT, response.get_mut().next()).await.is_err());
        assert_eq!(held.strong_count(), 1);
        tokio::time::sleep(2 * SILENCE_MAX + 3 * TIMEOUT).await;
        assert_eq!(held.strong_count(), 0);
    }
}
