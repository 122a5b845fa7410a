//! Request ids, so that a write applies once however often it is sent.
//!
//! The cluster remembers the last response per client id, so a client id may have only one request in flight
//! at a time. A lane is such an id with its running sequence. A call takes a lane, keeps it through all its
//! retries, and gives it back. There are as many lanes as calls have ever run at once, at most [`LANES_MAX`];
//! further callers wait, within their deadline. A call that is dropped half-way gives its lane back too: the
//! next request on it has a higher sequence, and at worst supersedes the abandoned one, whose outcome nobody
//! is waiting for.

use std::sync::Arc;

use evenkeel_protocol::v1::RequestId;
use parking_lot::Mutex;
use rand::RngExt;
use rand::rand_core::UnwrapErr;
use rand::rngs::SysRng;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Most calls of one client that may run at once.
pub(crate) const LANES_MAX: usize = 4096;

/// A random id from the kernel. Processes that were restored from one snapshot would draw the same numbers from a
/// generator in their own memory.
pub(crate) fn fresh_id() -> u64 {
    UnwrapErr(SysRng).random_range(1..=u64::MAX)
}

/// Every lane of a client.
#[derive(Debug)]
pub(crate) struct Lanes {
    /// The last request of each lane that is not in use.
    free: Mutex<Vec<RequestId>>,
    permits: Arc<Semaphore>,
}

impl Lanes {
    pub(crate) fn new(lanes_max: usize) -> Arc<Self> {
        let permits = Arc::new(Semaphore::new(lanes_max));
        Arc::new(Self { free: Mutex::new(Vec::new()), permits })
    }

    /// Takes a lane, waiting if all are in use, and advances it to its next request.
    pub(crate) async fn take(self: &Arc<Self>) -> LaneGuard {
        // The semaphore is never closed. If it were, running without a bound would be better than not
        // running.
        let permit = Arc::clone(&self.permits).acquire_owned().await.ok();
        let lane = self.free.lock().pop();
        let mut lane = lane.unwrap_or_else(|| RequestId { client_id: fresh_id(), sequence: 0 });
        lane.sequence += 1;
        LaneGuard { lane, lanes: Arc::clone(self), _permit: permit }
    }
}

/// A lane in use by one call.
#[derive(Debug)]
pub(crate) struct LaneGuard {
    lane: RequestId,
    lanes: Arc<Lanes>,
    _permit: Option<OwnedSemaphorePermit>,
}

impl LaneGuard {
    /// Changes to a client id that no copy of this process has. Otherwise each copy would get the outcome of the one
    /// whose write came first.
    pub(crate) fn refresh(&mut self) {
        self.lane = RequestId { client_id: fresh_id(), sequence: 1 };
    }

    pub(crate) fn request_id(&self) -> RequestId {
        self.lane
    }
}

impl Drop for LaneGuard {
    fn drop(&mut self) {
        self.lanes.free.lock().push(self.lane);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[tokio::test]
    async fn concurrent_calls_never_share_a_client_id() {
        let lanes = Lanes::new(8);
        let mut taken = Vec::new();
        for _ in 0..8 {
            taken.push(lanes.take().await);
        }
        let ids: HashSet<u64> = taken.iter().map(|t| t.request_id().client_id).collect();
        assert_eq!(ids.len(), 8);
        assert!(futures::FutureExt::now_or_never(lanes.take()).is_none(), "a ninth has to wait");
        taken.pop();
        assert!(futures::FutureExt::now_or_never(lanes.take()).is_some());
    }

    #[tokio::test]
    async fn a_lane_counts_its_requests() {
        let lanes = Lanes::new(1);
        let first = lanes.take().await.request_id();
        let second = lanes.take().await.request_id();
        assert_eq!(second, RequestId { sequence: first.sequence + 1, ..first });
    }
}
