//! The memory for large changes on their way to watchers. Each change holds a permit until it is sent.
//!
//! Changes queue for memory. A client may watch a lot and read slowly, holding its permits meanwhile. So, as
//! with large [responses](super::responses), no connection gets more than it leaves to others: the excess
//! waits outside the queue, where it blocks nobody.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use evenkeel_server::http::MemoryPermit;
use evenkeel_transport::Connection;
use tokio::sync::Semaphore;
use tokio::time::sleep;

/// How often a change outside the queue checks whether it may join.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) struct LargeChanges {
    /// One permit per byte.
    permits: Arc<Semaphore>,
    bytes_max: usize,
}

impl LargeChanges {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { permits: Arc::new(Semaphore::new(bytes_max)), bytes_max }
    }

    /// Waits for memory for a change to a watcher on this connection. A change larger than the whole budget
    /// is sent alone.
    pub(crate) async fn acquire(&self, bytes: u64, connection: &Arc<Connection>) -> Option<MemoryPermit> {
        let bytes = bytes.min(self.bytes_max as u64) as usize;
        // Nothing is free while others wait in the queue.
        let add = |held: usize| {
            let leaves_as_much = held + 2 * bytes <= self.permits.available_permits();
            (held == 0 || leaves_as_much).then_some(held + bytes)
        };
        while connection.changes_bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, add).is_err() {
            sleep(POLL_INTERVAL).await;
        }
        let usage = ConnectionUsage { bytes, connection: Arc::clone(connection) };
        let permit = Arc::clone(&self.permits).acquire_many_owned(bytes as u32).await.ok()?;
        Some(Arc::new((usage, permit)))
    }
}

/// Bytes that a connection holds or is queueing for.
struct ConnectionUsage {
    bytes: usize,
    connection: Arc<Connection>,
}

impl Drop for ConnectionUsage {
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
    async fn a_slow_connection_does_not_block_others() {
        let changes = LargeChanges::new(BYTES_MAX as usize);
        let (slow, quick) = (connection(), connection());
        let (mut on_their_way, mut waiting) = (Vec::new(), Vec::new());
        for _ in 0..2 * BYTES_MAX / CHANGE_BYTES {
            let mut next = Box::pin(changes.acquire(CHANGE_BYTES, &slow));
            match poll!(&mut next) {
                Poll::Ready(permits) => on_their_way.push(permits.unwrap()),
                Poll::Pending => waiting.push(next),
            }
        }
        assert_eq!(on_their_way.len() as u64, BYTES_MAX / CHANGE_BYTES / 2);
        let permits = changes.acquire(BYTES_MAX / 2, &quick).now_or_never();
        assert!(permits.flatten().is_some(), "as much as the other has");
        drop(on_their_way);
        for next in waiting {
            assert!(next.await.is_some());
        }
    }
}
