//! Checks a watch request, and merges one [`PartitionWatch`] per partition into a stream of changes.
//!
//! Nothing is buffered here: the client's connection polls this stream, which polls the brokers' streams, so
//! a slow client holds the brokers back through flow control.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::v2::WatchResponse;
use evenkeel_protocol::v3::WatchRequest;
use evenkeel_protocol::{ClusterUuid, Cursor, PartitionId, SYSTEM_GROUP};
use evenkeel_transport::Connection;
use futures::stream::{self, Stream, StreamExt};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use super::partition_watch::{Changes, PartitionWatch};
use super::router::{KnownRules, Router};
use super::routing_source;
use crate::refusals::Refusal;

/// A client that has received nothing about a partition for this long is sent its position again. Usually the
/// leader does that, a little earlier.
const SILENCE_MAX: Duration = Duration::from_millis(5_500);

/// Changes of keys with this prefix, for a watcher on this connection, in all partitions that have a start,
/// until `stopping`. `cluster` is the one that the starts belong to, if the client has named it.
pub(crate) fn changes(
    router: &Arc<Router>,
    prefix: &[u8],
    cluster: Option<ClusterUuid>,
    starts: Starts,
    connection: &Arc<Connection>,
    stopping: CancellationToken,
) -> impl Stream<Item = Result<Changes, Refusal>> + Send + use<> {
    // A slice would keep the whole request in memory for as long as the watch is open.
    let prefix = Bytes::copy_from_slice(prefix);
    let watches = starts.into_iter().map(|(partition, after)| {
        let watch = PartitionWatch::new(router, connection, partition, prefix.clone(), cluster, after);
        // Boxed, or the future would have space for it twice.
        let changes = stream::unfold(Some(Box::new(watch)), |watch| async {
            let mut watch = watch?;
            let item = watch.next().await;
            let goes_on = item.is_ok();
            Some((item, goes_on.then_some(watch)))
        });
        Box::pin(with_progress_notifications(Box::pin(changes)))
    });
    let stopped = stream::once(async { Err(Refusal::Stopping) });
    stream::select_all(watches).take_until(stopping.cancelled_owned()).chain(stopped)
}

/// Turns the watch of a key into one of its prefix in its partition. [`of_key`] filters the changes.
pub(super) async fn narrow_to_key(
    router: &Router,
    request: &mut WatchRequest,
    deadline: Instant,
) -> Result<(), Refusal> {
    if !request.prefix.is_empty() || !request.partition_ids.is_empty() {
        let problem = "a watch of one key takes no prefix and no partitions; give one or the other";
        return Err(Refusal::invalid("BAD_WATCH", "key", problem));
    }
    if matches!(router.rules(), KnownRules::Unknown) {
        routing_source::refresh(router, deadline).await?;
    }
    let partition = router.partition_of(&request.key);
    let resumes = !request.after.is_empty();
    request.after.retain(|after| after.partition_id == partition.0);
    if resumes && request.after.is_empty() {
        return Err(Refusal::KeyElsewhere { partition });
    }
    (request.prefix, request.partition_ids) = (request.key.clone(), vec![partition.0]);
    Ok(())
}

/// Leaves out the changes of longer keys. Fails once a new rule of co-location has moved the key.
pub(super) fn of_key(
    router: &Router,
    key: &[u8],
    (mut changes, permit): Changes,
) -> Result<Changes, Refusal> {
    let partition = router.partition_of(key);
    if partition.0 != changes.partition_id {
        return Err(Refusal::KeyElsewhere { partition });
    }
    changes.events.retain(|event| event.record.as_ref().is_some_and(|record| record.key == key));
    Ok((changes, permit))
}

/// Yields for each message of a watch of the system group, until that fails.
pub(crate) fn system_changes(router: &Arc<Router>, prefix: Bytes) -> impl Stream<Item = ()> + Send + use<> {
    let connection = Arc::new(Connection::new(None, None));
    let watch = PartitionWatch::new(router, &connection, SYSTEM_GROUP, prefix, None, None);
    stream::unfold(watch, |mut watch| async { watch.next().await.ok().map(|_| ((), watch)) })
}

/// Repeats a partition's last position while its next change waits for memory or for a leader. Clients then
/// know that the watch is alive, and those that do not read are detected.
fn with_progress_notifications(
    changes: impl Stream<Item = Result<Changes, Refusal>> + Send + Unpin,
) -> impl Stream<Item = Result<Changes, Refusal>> + Send {
    stream::unfold((changes, None), |(mut changes, mut position)| async move {
        loop {
            // The pending change keeps its place in the queue for memory.
            match timeout(SILENCE_MAX, changes.next()).await {
                Ok(next) => {
                    let next = next?;
                    if let Ok((response, _)) = &next {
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
        if after.position == Cursor::NOT_BEGUN {
            return Err(Refusal::NotBegun { partition: PartitionId(after.partition_id) });
        }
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

#[cfg(test)]
mod tests {
    use evenkeel_protocol::v1::PartitionPosition;
    use evenkeel_protocol::v2::WatchEvent;
    use evenkeel_server::http::{LargeMessage, MemoryPermit, with_permits};
    use prost::Message;
    use tokio::sync::watch as published;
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
        let router = Router::unreachable(&contacts(), topology);
        let came = Bytes::from(WatchRequest { prefix: "a".into(), ..request(&[1], &[]) }.encode_to_vec());
        let request = WatchRequest::decode(came.clone()).unwrap();
        let starts = starts(&request, 1).unwrap();
        let _open = changes(&router, &request.prefix, None, starts, &connection(), CancellationToken::new());
        drop(request);
        assert!(came.is_unique());
    }

    /// A large change with this permit, followed by another that waits for memory forever.
    fn one_large_change(permit: MemoryPermit) -> impl Stream<Item = Result<Changes, Refusal>> + Send + Unpin {
        let events = vec![WatchEvent::default()];
        let change = WatchResponse { partition_id: 1, events, position: 7, ..Default::default() };
        stream::iter([Ok((change, Some(permit)))]).chain(stream::pending())
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiting_watch_repeats_its_position() {
        let changes = with_progress_notifications(one_large_change(Arc::new(())));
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
        let changes = Box::pin(with_progress_notifications(one_large_change(permit)));
        let delivered = deliver(changes, message.unsent(), TIMEOUT).map(|item| item.map_err(Status::from));
        let mut response = with_permits(Response::new(Box::pin(delivered)), message);
        // The connection now has the change to send, and sends nothing of it.
        assert!(timeout(TIMEOUT, response.get_mut().next()).await.is_err());
        assert_eq!(held.strong_count(), 1);
        tokio::time::sleep(2 * SILENCE_MAX + 3 * TIMEOUT).await;
        assert_eq!(held.strong_count(), 0);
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
