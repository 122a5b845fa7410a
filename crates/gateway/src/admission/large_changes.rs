//! Room for large changes on their way to watchers. Each change holds its part until it has been sent.
//!
//! Changes queue for room. A client may watch a lot and take it slowly, and it keeps the room of what it is
//! taking. So no connection gets more than it leaves to others, as with large answers (`untaken.rs`):
//! anything beyond that waits outside the queue, where it holds nobody up.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use evenkeel_server::http::Share;
use evenkeel_transport::Connection;
use tokio::sync::Semaphore;
use tokio::time::sleep;

/// How often a change outside the queue checks whether it may join.
const LOOK_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) struct LargeChanges {
    /// One permit per byte.
    room: Arc<Semaphore>,
    bytes_max: usize,
}

impl LargeChanges {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { room: Arc::new(Semaphore::new(bytes_max)), bytes_max }
    }

    /// Room for a change of so many bytes to a watcher on this connection. A change larger than the whole
    /// room is sent alone.
    pub(crate) async fn room_for(&self, bytes: u64, connection: &Arc<Connection>) -> Option<Share> {
        let bytes = bytes.min(self.bytes_max as u64) as usize;
        // Nothing is free while others wait in the queue.
        let add = |held: usize| {
            let leaves_as_much = held + 2 * bytes <= self.room.available_permits();
            (held == 0 || leaves_as_much).then_some(held + bytes)
        };
        while connection.changes_bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add).is_err() {
            sleep(LOOK_INTERVAL).await;
        }
        let part = Part { bytes, connection: Arc::clone(connection) };
        let room = Arc::clone(&self.room).acquire_many_owned(bytes as u32).await.ok()?;
        Some(Arc::new((part, room)))
    }
}

/// What a connection has of the room, or is queueing for.
struct Part {
    bytes: usize,
    connection: Arc<Connection>,
}

impl Drop for Part {
    fn drop(&mut self) {
        self.connection.changes_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::task::Poll;

    use futures::{FutureExt, poll};

    use super::*;

    const BYTES_MAX: u64 = 16 << 20;
    const CHANGE_BYTES: u64 = 1 << 20;

    fn connection() -> Arc<Connection> {
        Arc::new(Connection::new(None, None))
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_that_does_not_take_its_changes_holds_up_none_of_anybody_else() {
        let changes = LargeChanges::new(BYTES_MAX as usize);
        let (slow, quick) = (connection(), connection());
        let (mut on_their_way, mut waiting) = (Vec::new(), Vec::new());
        for _ in 0..2 * BYTES_MAX / CHANGE_BYTES {
            let mut next = Box::pin(changes.room_for(CHANGE_BYTES, &slow));
            match poll!(&mut next) {
                Poll::Ready(room) => on_their_way.push(room.unwrap()),
                Poll::Pending => waiting.push(next),
            }
        }
        assert_eq!(on_their_way.len() as u64, BYTES_MAX / CHANGE_BYTES / 2);
        let room = changes.room_for(BYTES_MAX / 2, &quick).now_or_never();
        assert!(room.flatten().is_some(), "as much as the other has");
        drop(on_their_way);
        for next in waiting {
            assert!(next.await.is_some());
        }
    }
}
