//! How much of leaders' entries openraft is given at a time, by all replicas of this broker together.
//!
//! A broker that was away lacks something of every partition, and is sent it faster than its disk takes it.
//! openraft keeps what it is given until the log has taken it, and a replica whose openraft waits for the log
//! neither votes nor answers heartbeats. So openraft is given only what the log takes at once. The rest waits
//! here, first come, first served, and is thrown away as soon as nobody awaits the answers any more: the
//! connection broke or the leader gave up, and the same will be sent again.
//!
//! So, however often that happens, a broker holds no more than [`APPENDING_BYTES_MAX`] and what the others
//! have under way on their newest connections: one request for each replica, and 32 MiB from each broker
//! (`replication/progress.rs`).
//!
//! Nobody waits for ever: openraft answers whatever it was given once the disk has it, and does not depend on
//! other partitions for that.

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
/// Requests that openraft may have, and the room that they take.
pub type Admitted<S> = (S, Arc<RoomTaken>);
/// The room that each request takes, in their order. It is to be dropped when the request is answered.
type RoomTaken = Mutex<VecDeque<OwnedSemaphorePermit>>;

/// With this much queued, the log makes whoever appends wait.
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
    room: AppendBudget,
    taken: Weak<RoomTaken>,
}

impl AppendBudget {
    /// Makes the requests of one stream wait for room, until nobody awaits their answers: then `abandoned`
    /// ends.
    pub fn admit(
        &self,
        requests: mpsc::Receiver<Box<Request>>,
        abandoned: oneshot::Receiver<Infallible>,
    ) -> Admitted<impl Stream<Item = Request> + Send + use<>> {
        let room_taken = Arc::<RoomTaken>::default();
        let taken = Arc::downgrade(&room_taken);
        let waiting = Waiting { requests, abandoned, room: self.clone(), taken };
        // Boxed: it is passed from one future to the next, and each of those has room for it.
        (Box::pin(futures::stream::unfold(waiting, Waiting::next)), room_taken)
    }
}

impl Waiting {
    async fn next(mut self) -> Option<(Request, Self)> {
        let request = self.requests.recv().await?;
        let room = tokio::select! {
            // What has come and need not wait is taken, even from a leader that has died since.
            biased;
            room = self.room.0.clone().acquire_many_owned(room_for(&request)) => room.ok()?,
            _ = &mut self.abandoned => return None,
        };
        // If nobody reads the answers, the stream has been given up.
        if let Some(taken) = self.taken.upgrade() {
            taken.lock().push_back(room);
        }
        Some((*request, self))
    }
}

/// A request without a command needs no room: that is how a new leader begins. One that is larger than all of
/// it fills it.
fn room_for(request: &Request) -> u32 {
    let bytes = request.entries.iter().map(|entry| match &entry.payload {
        EntryPayload::Normal(Command(bytes)) => bytes.len(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    });
    bytes.sum::<usize>().min(APPENDING_BYTES_MAX) as u32
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use evenkeel_raft_storage::types::raft::{CommittedLeaderId, Entry, LogId, Vote};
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

    /// A leader that awaits answers.
    type Sender = (mpsc::Sender<Box<Request>>, oneshot::Sender<Infallible>);

    fn sender(
        room: &AppendBudget,
        sizes: &[usize],
    ) -> (Sender, Admitted<impl Stream<Item = Request> + use<>>) {
        let (requests, waiting) = mpsc::channel(8);
        for (index, bytes) in (1..).zip(sizes) {
            requests.try_send(request(index, *bytes)).unwrap();
        }
        let (awaits_answers, abandoned) = oneshot::channel();
        ((requests, awaits_answers), room.admit(waiting, abandoned))
    }

    #[tokio::test]
    async fn openraft_gets_the_next_request_when_there_is_room_whoever_sent_it() {
        let room = AppendBudget::default();
        let (_one, (first, taken)) = sender(&room, &[2 * APPENDING_BYTES_MAX, 1]);
        let (_other, (second, _taken)) = sender(&room, &[1]);
        let (_new_leader, (third, _)) = sender(&room, &[0]);
        let (mut first, mut second, mut third) = (pin!(first), pin!(second), pin!(third));
        assert!(first.next().now_or_never().is_some(), "the largest fits when it is alone");
        assert!(first.next().now_or_never().is_none());
        assert!(second.next().now_or_never().is_none());
        assert!(third.next().now_or_never().is_some(), "elections go on");
        drop(taken.lock().pop_front().unwrap());
        assert!(first.next().now_or_never().is_some() && second.next().now_or_never().is_some());
    }

    #[tokio::test]
    async fn what_waits_is_thrown_away_when_nobody_awaits_the_answers() {
        let room = AppendBudget::default();
        let (_sender, (first, taken)) = sender(&room, &[APPENDING_BYTES_MAX]);
        let mut first = pin!(first);
        assert!(first.next().now_or_never().is_some());
        for _ in 0..3 {
            let (sender, (again, _taken)) = sender(&room, &[1, 1]);
            let mut again = pin!(again);
            assert!(again.next().now_or_never().is_none());
            drop(sender);
            assert!(again.next().now_or_never().unwrap().is_none());
        }
        drop(taken);
        let (sender, (last, _taken)) = sender(&room, &[1]);
        drop(sender);
        assert!(pin!(last).next().now_or_never().unwrap().is_some(), "it need not wait");
    }
}
