//! Limits the bytes of leaders' entries that openraft holds, over all replicas of this broker.
//!
//! A broker that was down lags in every partition, and receives entries faster than its disk can write them.
//! openraft holds them until the WAL accepts them, and meanwhile neither votes nor responds to heartbeats. So
//! openraft gets only what the WAL accepts at once. The rest waits here in arrival order. It is dropped when
//! the connection breaks or the leader abandons the stream, because it will be sent again.
//!
//! So a broker holds at most [`APPENDING_BYTES_MAX`], plus what peers have in flight on their newest
//! connections: one request per replica, and 32 MiB per broker ([`crate::replication`]).
//!
//! This cannot deadlock: openraft completes a request once it is on disk, regardless of other partitions.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::{Arc, Weak};

use evenkeel_raft_storage::{Command, TypeConfig};
use futures::Stream;
use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

pub type Request = AppendEntriesRequest<TypeConfig>;
/// The admitted requests, and their permits.
pub type Admitted<S> = (S, Arc<Permits>);
/// One permit per request, in order. Drop each when its request completes.
type Permits = Mutex<VecDeque<OwnedSemaphorePermit>>;

/// With this much queued, the WAL blocks appends.
const APPENDING_BYTES_MAX: usize = 16 << 20;

/// Has a permit for each byte. Cheap handle.
#[derive(Clone)]
pub struct AppendBudget(Arc<Semaphore>);

impl Default for AppendBudget {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(APPENDING_BYTES_MAX)))
    }
}

/// Requests of one replication stream.
struct Waiting {
    requests: mpsc::Receiver<Box<Request>>,
    abandoned: oneshot::Receiver<Infallible>,
    budget: AppendBudget,
    taken: Weak<Permits>,
}

impl AppendBudget {
    /// Makes the requests of one stream wait for permits, until `abandoned` ends.
    pub fn admit(
        &self,
        requests: mpsc::Receiver<Box<Request>>,
        abandoned: oneshot::Receiver<Infallible>,
    ) -> Admitted<impl Stream<Item = Request> + Send + use<>> {
        let permits = Arc::<Permits>::default();
        let taken = Arc::downgrade(&permits);
        let waiting = Waiting { requests, abandoned, budget: self.clone(), taken };
        // Boxed, or each future that it passes through would reserve space for it.
        (Box::pin(futures::stream::unfold(waiting, Waiting::next)), permits)
    }
}

impl Waiting {
    async fn next(mut self) -> Option<(Request, Self)> {
        let request = self.requests.recv().await?;
        let permit = tokio::select! {
            // A request that need not wait is admitted, even if its leader has died since.
            biased;
            permit = self.budget.0.clone().acquire_many_owned(cost_of(&request)) => permit.ok()?,
            _ = &mut self.abandoned => return None,
        };
        // If nobody reads the responses, the stream was abandoned.
        if let Some(taken) = self.taken.upgrade() {
            taken.lock().push_back(permit);
        }
        Some((*request, self))
    }
}

/// A request without a command, such as a new leader's first, is free. One that exceeds the budget takes all
/// of it.
fn cost_of(request: &Request) -> u32 {
    let bytes = request.entries.iter().map(|entry| match &entry.payload {
        EntryPayload::Normal(Command(bytes)) => bytes.len(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    });
    bytes.sum::<usize>().min(APPENDING_BYTES_MAX) as u32
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use evenkeel_raft_storage::type_config::raft::{CommittedLeaderId, Entry, LogId, Vote};
    use futures::{FutureExt, StreamExt};
    use openraft::vote::RaftLeaderId;

    use super::*;

    /// With one entry, a command of `bytes` bytes.
    fn request(index: u64, bytes: usize) -> Box<Request> {
        let payload = match bytes {
            0 => EntryPayload::Blank,
            _ => EntryPayload::Normal(Command(vec![0; bytes].into())),
        };
        let log_id = LogId::new(CommittedLeaderId::new(1, 1), index);
        let (vote, entries) = (Vote::new_committed(1, 1), vec![Entry { log_id, payload }]);
        Box::new(Request { vote, prev_log_id: None, entries, leader_commit: None })
    }

    /// A leader that awaits responses.
    type Sender = (mpsc::Sender<Box<Request>>, oneshot::Sender<Infallible>);

    fn sender(
        budget: &AppendBudget,
        sizes: &[usize],
    ) -> (Sender, Admitted<impl Stream<Item = Request> + use<>>) {
        let (requests, waiting) = mpsc::channel(8);
        for (index, bytes) in (1..).zip(sizes) {
            requests.try_send(request(index, *bytes)).unwrap();
        }
        let (cancel_on_drop, abandoned) = oneshot::channel();
        ((requests, cancel_on_drop), budget.admit(waiting, abandoned))
    }

    #[tokio::test]
    async fn requests_of_all_streams_share_the_budget() {
        let budget = AppendBudget::default();
        let (_one, (first, taken)) = sender(&budget, &[2 * APPENDING_BYTES_MAX, 1]);
        let (_other, (second, _taken)) = sender(&budget, &[1]);
        let (_new_leader, (third, _)) = sender(&budget, &[0]);
        let (mut first, mut second, mut third) = (pin!(first), pin!(second), pin!(third));
        assert!(first.next().now_or_never().is_some(), "the largest fits when it is alone");
        assert!(first.next().now_or_never().is_none());
        assert!(second.next().now_or_never().is_none());
        assert!(third.next().now_or_never().is_some(), "elections go on");
        drop(taken.lock().pop_front().unwrap());
        assert!(first.next().now_or_never().is_some() && second.next().now_or_never().is_some());
    }

    #[tokio::test]
    async fn waiting_requests_are_dropped_with_their_stream() {
        let budget = AppendBudget::default();
        let (_sender, (first, taken)) = sender(&budget, &[APPENDING_BYTES_MAX]);
        let mut first = pin!(first);
        assert!(first.next().now_or_never().is_some());
        for _ in 0..3 {
            let (sender, (again, _taken)) = sender(&budget, &[1, 1]);
            let mut again = pin!(again);
            assert!(again.next().now_or_never().is_none());
            drop(sender);
            assert!(again.next().now_or_never().unwrap().is_none());
        }
        drop(taken);
        let (sender, (last, _taken)) = sender(&budget, &[1]);
        drop(sender);
        assert!(pin!(last).next().now_or_never().unwrap().is_some(), "it need not wait");
    }
}
