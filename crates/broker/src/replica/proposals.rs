//! Writes of gateways on their way through a partition: gathered, proposed together, and each answered to its
//! gateway.

use std::collections::VecDeque;
use std::sync::Arc;

use evenkeel_protocol::SYSTEM_GROUP;
use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::internal::v1::refused::Reason;
use evenkeel_raft_storage::Command;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use super::proposal_permits::ProposalPermits;
use super::spans::LeaderSpans;
use super::writes::unknown_outcome;
use super::{Replica, WriteResponse, refused};
use crate::clock;

/// The answer to writes that a leader had to give up.
const ABANDONED: &str =
    "no majority of the partition's replicas takes what its leader sends; the write may still take effect";

/// Writes of one partition that came in one frame.
pub struct Writes {
    /// The tags by which the gateway knows those that are not answered.
    pub tags: VecDeque<u64>,
    pub commands: Vec<Command>,
    /// Where the answers go.
    pub results: mpsc::Sender<pb::WriteResult>,
    /// Held until all are answered.
    pub permits: Option<[OwnedSemaphorePermit; 2]>,
}

/// Proposes them as soon as their turn has come.
pub fn propose(replica: Arc<Replica>, turns: &Arc<ProposalPermits>, arrived: Writes) {
    let bytes = arrived.commands.iter().map(|command| command.0.len()).sum();
    let count = arrived.tags.len();
    replica.batcher.add(arrived, count, bytes);
    propose_next(replica, turns.clone());
}

/// Takes care of the partition's next batch, if one may go and nobody else does; and once that is answered,
/// of whatever has gathered.
fn propose_next(replica: Arc<Replica>, turns: Arc<ProposalPermits>) {
    if !replica.batcher.claim() {
        return;
    }
    let made = clock::now();
    tokio::spawn(async move {
        turns.began_after(clock::now() - made);
        // What the cluster remembers about itself is small, and waits for nobody.
        if replica.partition() == SYSTEM_GROUP {
            propose_batch(&replica, &turns).await;
        } else {
            turns.next().await.take(propose_batch(&replica, &turns)).await;
        }
        propose_next(replica, turns);
    });
}

/// Proposes the batch that was claimed.
async fn propose_batch(replica: &Arc<Replica>, turns: &Arc<ProposalPermits>) {
    let (mut arrived, batch) = replica.batcher.next();
    // What did not fit into the batch need not wait until it is answered.
    propose_next(replica.clone(), turns.clone());
    let mut commands = Vec::with_capacity(batch.count);
    arrived.iter_mut().for_each(|arrived| commands.append(&mut arrived.commands));
    let spans = LeaderSpans::begin(replica.partition().0, &mut commands);
    let mut proposed = Proposed::new(arrived, spans);
    if replica.is_stalled() && !replica.must_step_down() {
        // Nothing is added to what this leader cannot get rid of.
        proposed.answer_rest(|| stuck(replica));
    } else {
        // Boxed: these are kilobytes, which would be copied into each future around them.
        let write = Box::pin(replica.write(commands, |answer| proposed.answer(answer)));
        // Given up once it gets nowhere: until a majority takes them, these writes take up the room of all
        // partitions.
        tokio::select! {
            biased;
            () = write => {}
            () = replica.until_stalled() => {}
        }
        proposed.answer_rest(|| unknown_outcome(ABANDONED));
    }
    replica.batcher.answered(batch);
}

/// The answer of a leader that commits nothing. It blames a full disk only if too few followers have room:
/// otherwise they catch up, and a write can wait for them as it would for a leader.
fn stuck(replica: &Replica) -> WriteResponse {
    match replica.full_follower() {
        Some(full) => {
            let detail = format!(
                "no majority of its replicas takes anything, and the disk of broker {full} is full; make room \
                 on it or give it a larger one"
            );
            WriteResponse::Refused(refused(Reason::DiskFull, detail))
        }
        None => WriteResponse::NotLeader(replica.unknown_leader()),
    }
}

/// Writes that were proposed together and wait for their answers.
struct Proposed {
    arrived: VecDeque<Writes>,
    /// Answers to the first of those, as far as its gateway had no room for them.
    late: Vec<pb::WriteResult>,
    /// How many writes are answered.
    number: usize,
    spans: LeaderSpans,
}

impl Proposed {
    fn new(arrived: Vec<Writes>, spans: LeaderSpans) -> Self {
        Self { arrived: arrived.into(), late: Vec::new(), number: 0, spans }
    }

    /// Tells the gateway of the next write its outcome.
    fn answer(&mut self, answer: WriteResponse) {
        let Some(Writes { tags, results, .. }) = self.arrived.front_mut() else { return };
        self.spans.answered(self.number, &answer);
        self.number += 1;
        let result = tags.pop_front().map(|tag| pb::WriteResult { tag, result: Some(answer) });
        // A gateway that is gone asks again elsewhere.
        if let Some(result) = result
            && let Err(TrySendError::Full(result)) = results.try_send(result)
        {
            self.late.push(result);
        }
        if tags.is_empty()
            && let Some(Writes { results, permits, .. }) = self.arrived.pop_front()
            && !self.late.is_empty()
        {
            // A gateway that takes no answers holds up nobody else, and its writes keep their room until it
            // does.
            tokio::spawn(deliver_late(std::mem::take(&mut self.late), results, permits));
        }
    }

    fn answer_rest(&mut self, answer: impl Fn() -> WriteResponse) {
        while !self.arrived.is_empty() {
            self.answer(answer());
        }
    }
}

async fn deliver_late(
    late: Vec<pb::WriteResult>,
    results: mpsc::Sender<pb::WriteResult>,
    _room: Option<[OwnedSemaphorePermit; 2]>,
) {
    for result in late {
        if results.send(result).await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::Semaphore;

    use super::*;

    fn arrived(tags: std::ops::Range<u64>, results_max: usize) -> (Writes, mpsc::Receiver<pb::WriteResult>) {
        let (results, told) = mpsc::channel(results_max);
        (Writes { tags: tags.collect(), commands: Vec::new(), results, permits: None }, told)
    }

    fn proposed(arrived: Vec<Writes>) -> Proposed {
        Proposed::new(arrived, LeaderSpans::begin(1, &mut []))
    }

    #[tokio::test]
    async fn writes_that_were_given_up_are_answered_and_give_their_room_back() {
        let room = Arc::new(Semaphore::new(3));
        let (mut given_up, mut told) = arrived(0..3, 8);
        let permits = [3, 0].map(|count| room.clone().try_acquire_many_owned(count).unwrap());
        given_up.permits = Some(permits);
        let mut proposed = proposed(vec![given_up]);
        proposed.answer(WriteResponse::Outcome(pb::Outcome::default()));
        proposed.answer_rest(|| unknown_outcome(ABANDONED));
        let mut refused = Vec::new();
        while let Some(result) = told.recv().await {
            refused.push(match result.result.unwrap() {
                pb::write_result::Result::Refused(refused) => Some(refused.reason()),
                _ => None,
            });
        }
        let unknown = Some(pb::refused::Reason::UnknownOutcome);
        assert_eq!((refused, room.available_permits()), (vec![None, unknown, unknown], 3));
    }

    #[tokio::test]
    async fn a_gateway_that_takes_no_answers_holds_up_nobody_else_and_gets_them_later() {
        let (stuck, mut told_stuck) = arrived(0..5, 1);
        let (other, mut told_other) = arrived(5..8, 8);
        let mut proposed = proposed(vec![stuck, other]);
        (0..8).for_each(|_| proposed.answer(WriteResponse::Refused(pb::Refused::default())));
        assert_eq!((proposed.number, proposed.arrived.len()), (8, 0));
        let tags = async |told: &mut mpsc::Receiver<pb::WriteResult>| {
            let mut tags = Vec::new();
            while let Some(result) = told.recv().await {
                tags.push(result.tag);
            }
            tags
        };
        assert_eq!(tags(&mut told_other).await, [5, 6, 7]);
        assert_eq!(tags(&mut told_stuck).await, [0, 1, 2, 3, 4]);
    }
}
