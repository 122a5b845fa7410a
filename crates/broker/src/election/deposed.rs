//! What a leader does when another replica has ended its leadership but does not win.
//!
//! A replica that stands raises the term, and no longer answers its leader. If it is then dead, or paused, or
//! lacks entries, nobody leads, and everybody waits for the old leader's lease to run out, although that
//! leader knows that it is over. This happens with targets of transfers: one may hang half-way, or wake up a
//! second later and only then do what it was asked. So the old leader, which has the newest log, tells the
//! others that its lease is over and stands itself.
//!
//! A target whose disk is slow may have won already, but can tell nobody before its own vote is durable.
//! Standing against it would take back what it was given, so it is asked first.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::{Epoch, NodeId};
use evenkeel_raft_storage::types::raft::{LogId, Vote};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::TransferLeaderRequest;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::replica::Replica;
use crate::replication::peer::Peers;
use crate::replication::wire;

/// A candidate wins within this time or hardly ever, and is heard a round trip later. With what comes before
/// and after, a target nearby that hangs costs a partition less than 100 ms of its writes.
const SUCCESSOR_PATIENCE: Duration = Duration::from_millis(80);
/// The part of it that is kept for asking whether the candidate may yet win. Most have won by then and are
/// not asked, and one that hangs would not have answered earlier either.
const ANSWER_PATIENCE: Duration = Duration::from_millis(50);
/// A candidate that may yet win is waiting for its disk, and is left alone for this long. After a lease,
/// others stand.
pub const SLOW_SUCCESSOR_MAX: Duration = Duration::from_millis(400);
/// How long the old leader waits for others to hear that its lease is over.
const TOLD_PATIENCE: Duration = Duration::from_millis(50);
/// How often to check whether a vote is on the disk.
const VOTED_MS: u64 = 10;

/// Stands for a partition that this broker led in `epoch`, unless somebody leads it soon. Does so even while
/// the broker is stopping: it can hand over then.
pub async fn lead_again(replica: Arc<Replica>, peers: Peers, epoch: Epoch) {
    let mut metrics = replica.raft().metrics();
    let mut successor = std::pin::pin!(async {
        // Also ends when the replica stops.
        while metrics.borrow_watched().current_leader.is_none() && metrics.changed().await.is_ok() {}
    });
    loop {
        let round_trip = peers.get(candidate(&replica)).map_or(Duration::ZERO, |peer| peer.round_trip());
        if !is_left_alone(successor.as_mut(), round_trip, || may_win(&replica, &peers)).await {
            return;
        }
        tokio::select! {
            biased;
            // A candidate that was slow has won after all: standing now could take leadership back from it.
            () = successor.as_mut() => return,
            _ = timeout(TOLD_PATIENCE, tell_majority(&replica, &peers, epoch)) => {}
        }
        if !replica.is_voting() {
            break;
        }
        // Somebody stands again, and waits for this replica's vote, for some seconds at most. openraft would
        // let this replica stand right after giving it, and so depose the leader that it has just elected.
        while replica.is_voting() {
            sleep(Duration::from_millis(VOTED_MS)).await;
        }
    }
    let partition = replica.partition();
    tracing::info!(%partition, %epoch, "nobody won the election that ended this leadership: standing again");
    replica.allow_campaigns(true);
    replica.campaign().await;
}

/// Waits for a successor for as long as there may be one. Returns whether there is none.
async fn is_left_alone<MayWin: Future<Output = bool>>(
    mut successor: Pin<&mut impl Future<Output = ()>>,
    round_trip: Duration,
    may_win: impl Fn() -> MayWin,
) -> bool {
    let latest = Instant::now() + SLOW_SUCCESSOR_MAX + round_trip;
    loop {
        let until = latest.min(Instant::now() + SUCCESSOR_PATIENCE + round_trip);
        if timeout_at(until - ANSWER_PATIENCE - round_trip, successor.as_mut()).await.is_ok() {
            return false;
        }
        let (led, may_win) =
            tokio::join!(timeout_at(until, successor.as_mut()), timeout_at(until, may_win()));
        if led.is_ok() {
            return false;
        }
        if may_win != Ok(true) || until == latest {
            return true;
        }
    }
}

/// The replica that stands, as far as this one knows.
fn candidate(replica: &Replica) -> NodeId {
    NodeId(deposing_vote(replica).leader_id.node_id)
}

/// The vote that ended this replica's leadership.
fn deposing_vote(replica: &Replica) -> Vote {
    replica.raft().metrics().borrow_watched().vote
}

/// Whether the candidate answers that it may win. It can do so even while its own vote is on the way to its
/// disk, when it cannot tell anybody yet that it has won.
async fn may_win(replica: &Replica, peers: &Peers) -> bool {
    let vote = deposing_vote(replica);
    let Some(peer) = peers.get(NodeId(vote.leader_id.node_id)) else { return false };
    let request = pb::ProbeRequest { group: replica.partition().0, groups: Vec::new() };
    let answer = peer.client().probe(request).await;
    let last_log_id = replica.log().state().last_log_id;
    answer.is_ok_and(|answer| stands_and_lacks_nothing(&answer.into_inner(), &vote, last_log_id))
}

/// Whether the replica that this vote is for can lead, stands, and has all entries up to `last_log_id`.
fn stands_and_lacks_nothing(answer: &pb::ProbeResponse, vote: &Vote, last_log_id: Option<LogId>) -> bool {
    // A leader that died while handing over may come back with a vote that it never gave, for a replica that
    // was never asked to stand.
    let stands = answer
        .vote
        .is_some_and(|own| own.node_id == vote.leader_id.node_id && own.term >= vote.leader_id.term);
    answer.ready && stands && answer.last_log_id.as_ref().map(wire::log_id_from_wire) >= last_log_id
}

/// Tells the others that the lease of `epoch` is over, until enough of them know it to elect this replica
/// without the one that stood, which may have to keep its vote.
async fn tell_majority(replica: &Replica, peers: &Peers, epoch: Epoch) {
    let (partition, me, candidate) = (replica.partition().0, replica.node().0, candidate(replica));
    let over = TransferLeaderRequest::new(Vote::new_committed(epoch.term, me), me, None);
    let over = wire::transfer_to_wire(partition, &over);
    let tell = |node| {
        let mut client = peers.get(node)?.client();
        Some(async move { (client.transfer_leader(over).await.is_ok() && node != candidate).then_some(node) })
    };
    let mut requests: FuturesUnordered<_> = replica.others().filter_map(tell).collect();
    let mut informed = vec![replica.node()];
    while !replica.replica_set().quorum().is_met(|node| informed.contains(&node))
        && let Some(node) = requests.next().await
    {
        informed.extend(node);
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use evenkeel_raft_storage::types::raft::CommittedLeaderId;

    use super::*;

    const ROUND_TRIP: Duration = Duration::from_millis(1);

    /// Whether the old leader stands, and after how many milliseconds it knows. The candidate leads after
    /// `leads`, and says until `hangs` that it may win.
    async fn story(leads: Option<u64>, hangs: u64) -> (bool, u128) {
        let began = Instant::now();
        let successor = std::pin::pin!(async {
            match leads {
                Some(ms) => sleep(Duration::from_millis(ms)).await,
                None => pending().await,
            }
        });
        let may_win = async || {
            sleep(ROUND_TRIP).await;
            match began.elapsed() < Duration::from_millis(hangs) {
                true => true,
                false => pending().await,
            }
        };
        (is_left_alone(successor, ROUND_TRIP, may_win).await, began.elapsed().as_millis())
    }

    #[tokio::test(start_paused = true)]
    async fn a_candidate_that_hangs_is_given_up_soon_and_one_that_answers_gets_time_for_its_disk() {
        let table = [
            (Some(2), 1_000, (false, 2), "it wins at once"),
            (None, 0, (true, 81), "it hangs from the beginning"),
            (None, 20, (true, 81), "it hangs a moment later"),
            (None, 100, (true, 162), "it hangs after it has answered"),
            (Some(200), 1_000, (false, 200), "its disk is slow"),
            (None, 1_000, (true, 401), "its disk hangs"),
        ];
        for (leads, hangs, expected, why) in table {
            assert_eq!(story(leads, hangs).await, expected, "{why}");
        }
    }

    #[test]
    fn who_does_not_stand_cannot_win_nor_can_who_lacks_something_or_is_unable() {
        let vote = Vote::new(7, 2);
        let log_id = |index| LogId::new(CommittedLeaderId { term: 6, node_id: 1 }, index);
        let table = [
            (Some((7, 2)), 40, true, true, "it waits for its disk"),
            (Some((8, 2)), 40, true, true, "it stands again"),
            (None, 40, true, false, "it has voted for nobody"),
            (Some((7, 1)), 40, true, false, "it voted for somebody else"),
            (Some((3, 2)), 40, true, false, "it stood long ago"),
            (Some((7, 2)), 39, true, false, "it lacks an entry"),
            (Some((7, 2)), 40, false, false, "its disk hangs"),
        ];
        for (own, last, ready, expected, why) in table {
            let answer = pb::ProbeResponse {
                ready,
                last_log_id: Some(wire::log_id_to_wire(&log_id(last))),
                vote: own.map(|(term, node_id)| pb::RaftVote { term, node_id, committed: false }),
                ..Default::default()
            };
            assert_eq!(stands_and_lacks_nothing(&answer, &vote, Some(log_id(40))), expected, "{why}");
        }
    }
}
