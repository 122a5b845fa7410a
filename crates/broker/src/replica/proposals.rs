//! Proposes gateways' writes in batches, and sends each response to its gateway.

use std::collections::VecDeque;
use std::sync::Arc;

use evenkeel_protocol::SYSTEM_GROUP;
use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::internal::v1::refused::Reason;
use evenkeel_raft_storage::Command;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use super::rounds::Rounds;
use super::spans::LeaderSpans;
use super::writes::unknown_outcome;
use super::{Replica, WriteResponse, refused};

/// The error for writes that a stalled leader abandons.
const ABANDONED: &str = "no majority of the partition's replicas accepts entries from its leader; the write may still take effect";

/// A write, and the tag by which its gateway knows it.
pub struct TaggedWrite {
    pub tag: u64,
    pub command: Command,
}

/// The bytes of their commands.
pub fn bytes_of<'a>(writes: impl IntoIterator<Item = &'a TaggedWrite>) -> usize {
    writes.into_iter().map(|write| write.command.0.len()).sum()
}

/// Writes of one partition that came in one frame.
pub struct Writes {
    /// Those that have no response yet.
    pub unanswered: VecDeque<TaggedWrite>,
    /// Receives the responses.
    pub results: mpsc::Sender<pb::WriteResult>,
    /// Held until all responses are sent.
    pub permits: Option<[OwnedSemaphorePermit; 2]>,
}

/// Queues the writes for the partition's next batch.
pub fn propose(replica: Arc<Replica>, rounds: &Rounds, arrived: Writes) {
    let (count, bytes) = (arrived.unanswered.len(), bytes_of(&arrived.unanswered));
    replica.note_client();
    replica.batcher.add(arrived, count, bytes);
    propose_next(&replica, rounds);
}

/// Proposes the partition's next batch if it can be claimed, and repeats when that batch completes.
fn propose_next(replica: &Arc<Replica>, rounds: &Rounds) {
    if !replica.batcher.claim() {
        return;
    }
    let batch = Box::pin(propose_batch(replica.clone(), rounds.clone()));
    // Pools and locks depend on the system group, and its writes are few. A delayed batch must not hold up a round.
    if replica.partition() == SYSTEM_GROUP
        || !replica.splitting.delay().is_zero()
        || !replica.batcher.may_wait()
    {
        tokio::spawn(batch);
    } else {
        rounds.add(batch);
    }
}

/// Proposes the batch that was claimed.
async fn propose_batch(replica: Arc<Replica>, rounds: Rounds) {
    let delay = replica.splitting.delay();
    if !delay.is_zero() {
        tokio::time::sleep(delay).await;
    }
    let (mut arrived, batch) = replica.batcher.next();
    // Writes that did not fit need not wait for this batch.
    propose_next(&replica, &rounds);
    let mut commands = Vec::with_capacity(batch.count);
    let writes = arrived.iter_mut().flat_map(|arrived| &mut arrived.unanswered);
    commands.extend(writes.map(|write| Command(std::mem::take(&mut write.command.0))));
    let bytes = commands.iter().map(|command| command.0.len()).sum();
    let spans = LeaderSpans::begin(replica.partition().0, &mut commands);
    let mut proposed = Proposed::new(arrived, spans);
    if replica.is_stalled() && !replica.must_step_down() {
        // Add nothing to a log that this leader cannot commit.
        proposed.respond_to_rest(|| stuck(&replica));
    } else {
        // Boxed: these are kilobytes, which would be copied into each future around them.
        let write = Box::pin(replica.write(commands, |response| proposed.respond(response)));
        // Abandon the writes if the leader stalls. Until they commit, they use the budget of all partitions.
        tokio::select! {
            biased;
            () = write => {}
            () = replica.until_stalled() => {}
        }
        proposed.respond_to_rest(|| unknown_outcome(ABANDONED));
    }
    if proposed.applied > 0 {
        replica.served.add_writes(proposed.applied, bytes);
    }
    replica.batcher.complete(batch);
    propose_next(&replica, &rounds);
}

/// The response of a stalled leader. It blames a full disk only if too few followers have space. Otherwise
/// they are catching up, and the write can wait as it would for a leader.
fn stuck(replica: &Replica) -> WriteResponse {
    match replica.full_follower() {
        Some(full) => {
            let detail = format!(
                "no majority of its replicas accepts entries, and the disk of broker {full} is full; free up space \
                 or enlarge the disk"
            );
            WriteResponse::Refused(refused(Reason::DiskFull, detail))
        }
        None => WriteResponse::NotLeader(replica.unknown_leader()),
    }
}

/// Writes that were proposed together and await their outcomes.
struct Proposed {
    arrived: VecDeque<Writes>,
    /// Responses to the first of those that did not fit into its gateway's channel.
    late: Vec<pb::WriteResult>,
    /// How many writes have a response.
    number: usize,
    /// How many of them were applied.
    applied: usize,
    spans: LeaderSpans,
}

impl Proposed {
    fn new(arrived: Vec<Writes>, spans: LeaderSpans) -> Self {
        Self { arrived: arrived.into(), late: Vec::new(), number: 0, applied: 0, spans }
    }

    /// Sends the next write's outcome to its gateway.
    fn respond(&mut self, response: WriteResponse) {
        let Some(Writes { unanswered, results, .. }) = self.arrived.front_mut() else { return };
        self.spans.end(self.number, &response);
        self.number += 1;
        self.applied += usize::from(matches!(response, WriteResponse::Outcome(_)));
        let result = unanswered
            .pop_front()
            .map(|TaggedWrite { tag, .. }| pb::WriteResult { tag, result: Some(response) });
        // A gateway that has disconnected retries elsewhere.
        if let Some(result) = result
            && let Err(TrySendError::Full(result)) = results.try_send(result)
        {
            self.late.push(result);
        }
        if unanswered.is_empty()
            && let Some(Writes { results, permits, .. }) = self.arrived.pop_front()
            && !self.late.is_empty()
        {
            // A gateway that reads no responses blocks no other, and its writes keep their permits until it
            // reads.
            tokio::spawn(deliver_late(std::mem::take(&mut self.late), results, permits));
        }
    }

    fn respond_to_rest(&mut self, response: impl Fn() -> WriteResponse) {
        while !self.arrived.is_empty() {
            self.respond(response());
        }
    }
}

async fn deliver_late(
    late: Vec<pb::WriteResult>,
    results: mpsc::Sender<pb::WriteResult>,
    _permits: Option<[OwnedSemaphorePermit; 2]>,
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
        let (results, responses) = mpsc::channel(results_max);
        (
            Writes {
                unanswered: tags
                    .map(|tag| TaggedWrite { tag, command: Command(Default::default()) })
                    .collect(),
                results,
                permits: None,
            },
            responses,
        )
    }

    fn proposed(arrived: Vec<Writes>) -> Proposed {
        Proposed::new(arrived, LeaderSpans::begin(1, &mut []))
    }

    #[tokio::test]
    async fn abandoned_writes_get_a_response_and_release_their_permits() {
        let budget = Arc::new(Semaphore::new(3));
        let (mut abandoned, mut responses) = arrived(0..3, 8);
        let permits = [3, 0].map(|count| budget.clone().try_acquire_many_owned(count).unwrap());
        abandoned.permits = Some(permits);
        let mut proposed = proposed(vec![abandoned]);
        proposed.respond(WriteResponse::Outcome(pb::Outcome::default()));
        proposed.respond_to_rest(|| unknown_outcome(ABANDONED));
        let mut refused = Vec::new();
        while let Some(result) = responses.recv().await {
            refused.push(match result.result.unwrap() {
                pb::write_result::Result::Refused(refused) => Some(refused.reason()),
                _ => None,
            });
        }
        let unknown = Some(pb::refused::Reason::UnknownOutcome);
        assert_eq!((refused, budget.available_permits()), (vec![None, unknown, unknown], 3));
    }

    #[tokio::test]
    async fn a_slow_gateway_blocks_no_other_and_gets_its_responses_later() {
        let (stuck, mut stuck_responses) = arrived(0..5, 1);
        let (other, mut other_responses) = arrived(5..8, 8);
        let mut proposed = proposed(vec![stuck, other]);
        (0..8).for_each(|_| proposed.respond(WriteResponse::Refused(pb::Refused::default())));
        assert_eq!((proposed.number, proposed.arrived.len()), (8, 0));
        let tags = async |responses: &mut mpsc::Receiver<pb::WriteResult>| {
            let mut tags = Vec::new();
            while let Some(result) = responses.recv().await {
                tags.push(result.tag);
            }
            tags
        };
        assert_eq!(tags(&mut other_responses).await, [5, 6, 7]);
        assert_eq!(tags(&mut stuck_responses).await, [0, 1, 2, 3, 4]);
    }
}
