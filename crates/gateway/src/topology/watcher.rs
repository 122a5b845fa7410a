//! One watcher of the topology: follows what is published, and queues the events.
//!
//! The queue is bounded. A watcher that does not read it blocks nobody, and misses nothing that still
//! matters: once the queue has capacity again, a snapshot replaces everything that did not fit.

use evenkeel_cluster::topology::SharedTopology;
use evenkeel_protocol::v1::TopologyEvent;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::events::{events, snapshot};
use crate::refusals::Refusal;

/// Most events that wait for one watcher. If every partition of a large cluster changes its leader, a
/// snapshot says that better.
pub(crate) const QUEUE_EVENTS_MAX: usize = 256;

/// An event, or the error that ends the stream.
pub(crate) type WatchItem = Result<TopologyEvent, Refusal>;

/// Follows `topology` until the watcher goes away, or until `stopping`.
pub(crate) async fn follow(
    mut topology: watch::Receiver<SharedTopology>,
    out: mpsc::Sender<WatchItem>,
    stopping: CancellationToken,
) {
    tokio::select! {
        () = send_events(&mut topology, &out) => {}
        () = stopping.cancelled() => {
            // If the queue is full, the end of the stream says as much.
            let _ = out.try_send(Err(Refusal::Stopping));
        }
    }
}

async fn send_events(topology: &mut watch::Receiver<SharedTopology>, out: &mpsc::Sender<WatchItem>) {
    let mut sent = topology.borrow_and_update().clone();
    if out.send(Ok(snapshot(&sent))).await.is_err() {
        return;
    }
    loop {
        tokio::select! {
            changed = topology.changed() => if changed.is_err() { return },
            () = out.closed() => return,
        }
        let seen = topology.borrow_and_update().clone();
        let news = events(&sent, &seen);
        sent = seen;
        match out.try_reserve_many(news.len()) {
            Ok(permits) => {
                for (permit, event) in permits.zip(news) {
                    permit.send(Ok(event));
                }
            }
            Err(mpsc::error::TrySendError::Closed(())) => return,
            Err(mpsc::error::TrySendError::Full(())) => {
                let Ok(permit) = out.reserve().await else { return };
                sent = topology.borrow_and_update().clone();
                permit.send(Ok(snapshot(&sent)));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use evenkeel_cluster::topology::{PartitionView, Topology};
    use evenkeel_protocol::v1::topology_event::Event;
    use evenkeel_protocol::{Epoch, NodeId, PartitionId};

    use super::*;

    fn led_in(term: u64) -> Topology {
        let node = NodeId(term % 3);
        let partition = PartitionView {
            id: PartitionId(1),
            leader: Some(node),
            epoch: Some(Epoch { term, node }),
            preferred_leader: None,
            replicas: Vec::new(),
            records: 0,
            leader_caught_up: true,
            ..PartitionView::unknown(0)
        };
        Topology { partitions_count: 1, partitions: vec![partition], ..Topology::default() }
    }

    fn term_of(sent: WatchItem) -> (bool, u64) {
        match sent.unwrap().event.unwrap() {
            Event::Snapshot(view) => (true, view.partitions[0].epoch.unwrap().term),
            Event::LeaderChanged(changed) => (false, changed.epoch.unwrap().term),
            Event::BrokerChanged(changed) => panic!("no broker changed: {changed:?}"),
        }
    }

    /// Lets the follower run until it waits for the next change.
    async fn settle() {
        for _ in 0..10 {
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn a_watcher_that_does_not_read_gets_what_was_queued_and_then_a_snapshot() {
        const QUEUE: usize = 4;
        let (publish, topology) = watch::channel(Arc::new(led_in(1)));
        let (out, mut sent) = mpsc::channel(QUEUE);
        let follower = tokio::spawn(follow(topology, out, CancellationToken::new()));
        for term in 2..=50 {
            settle().await;
            publish.send_replace(Arc::new(led_in(term)));
        }
        settle().await;
        let mut seen = Vec::new();
        while seen.last().is_none_or(|(_, term)| *term < 50) {
            seen.push(term_of(sent.recv().await.unwrap()));
        }
        assert_eq!(seen, [(true, 1), (false, 2), (false, 3), (false, 4), (true, 50)]);
        // And from there on, event by event again.
        publish.send_replace(Arc::new(led_in(51)));
        assert_eq!(term_of(sent.recv().await.unwrap()), (false, 51));
        drop(sent);
        follower.await.unwrap();
    }

    #[tokio::test]
    async fn overflowing_events_become_a_snapshot() {
        let two = |term| {
            let mut view = led_in(term);
            let second = PartitionView { id: PartitionId(2), ..view.partitions[0].clone() };
            view.partitions.push(second);
            Arc::new(view)
        };
        let (publish, topology) = watch::channel(two(1));
        let (out, mut sent) = mpsc::channel(1);
        tokio::spawn(follow(topology, out, CancellationToken::new()));
        assert_eq!(term_of(sent.recv().await.unwrap()), (true, 1));
        publish.send_replace(two(2));
        assert_eq!(term_of(sent.recv().await.unwrap()), (true, 2));
    }

    #[tokio::test]
    async fn a_stopping_gateway_ends_the_watch_with_an_error() {
        let (_publish, topology) = watch::channel(Arc::new(led_in(1)));
        let (out, mut sent) = mpsc::channel(2);
        let stopping = CancellationToken::new();
        tokio::spawn(follow(topology, out, stopping.clone()));
        assert_eq!(term_of(sent.recv().await.unwrap()), (true, 1));
        stopping.cancel();
        assert!(matches!(sent.recv().await, Some(Err(Refusal::Stopping))));
        assert!(sent.recv().await.is_none());
    }
}
