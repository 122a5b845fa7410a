//! Ends an inbound peer stream when its sender opens a newer one.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use evenkeel_protocol::NodeId;
use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, DropGuard};

/// The newest stream of each kind from each broker. A broken stream may be noticed long after the next one
/// has opened, so the next one ends it.
#[derive(Clone, Default)]
pub struct NewestStreams {
    begun: Arc<AtomicU64>,
    newest: Arc<Mutex<HashMap<(NodeId, StreamKind), Newest>>>,
}

struct Newest {
    number: StreamNumber,
    /// Dropped when a newer stream replaces it.
    _replaced: DropGuard,
}

/// Numbers streams in the order of opening. A dead stream's messages can arrive after the next one's first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamNumber(u64);

/// What a peer stream carries.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub enum StreamKind {
    Entries,
    NodeHeartbeats,
}

/// Is cancelled when the other broker opens another stream of the same kind.
pub struct Replaced(CancellationToken);

impl NewestStreams {
    pub fn begin(&self) -> StreamNumber {
        StreamNumber(self.begun.fetch_add(1, Ordering::Relaxed))
    }

    /// Registers a stream once its sender and kind are known.
    pub fn register(&self, number: StreamNumber, broker: NodeId, kind: StreamKind) -> Replaced {
        let replaced = CancellationToken::new();
        let _replaced = replaced.clone().drop_guard();
        let mut newest = self.newest.lock();
        if newest.get(&(broker, kind)).is_none_or(|newest| newest.number < number) {
            newest.insert((broker, kind), Newest { number, _replaced });
        }
        Replaced(replaced)
    }
}

impl Replaced {
    pub fn is_newest(&self) -> bool {
        !self.0.is_cancelled()
    }

    pub async fn wait(&self) {
        self.0.cancelled().await;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_new_stream_replaces_only_its_own_kind_and_sender() {
        let newest = NewestStreams::default();
        let [first, second] = [newest.begin(), newest.begin()];
        let register = |number, broker, kind| newest.register(number, NodeId(broker), kind);
        let (cut, only) =
            (register(first, 1, StreamKind::NodeHeartbeats), register(first, 2, StreamKind::NodeHeartbeats));
        let entries = register(first, 1, StreamKind::Entries);
        assert!(cut.is_newest() && only.is_newest());
        let next = register(second, 1, StreamKind::NodeHeartbeats);
        assert!(!cut.is_newest() && next.is_newest() && only.is_newest() && entries.is_newest());
    }

    #[tokio::test]
    async fn a_replaced_stream_can_be_checked_and_then_awaited() {
        let newest = NewestStreams::default();
        let [dead, next] = [newest.begin(), newest.begin()];
        let _next = newest.register(next, NodeId(1), StreamKind::NodeHeartbeats);
        let late = newest.register(dead, NodeId(1), StreamKind::NodeHeartbeats);
        assert!(!late.is_newest());
        assert_eq!(late.wait().now_or_never(), Some(()));
        assert!(!late.is_newest());
    }

    #[test]
    fn a_late_message_on_a_dead_stream_does_not_end_the_next() {
        let newest = NewestStreams::default();
        let [dead, next] = [newest.begin(), newest.begin()];
        let next = newest.register(next, NodeId(1), StreamKind::Entries);
        let late = newest.register(dead, NodeId(1), StreamKind::Entries);
        assert!(next.is_newest() && !late.is_newest());
    }
}
