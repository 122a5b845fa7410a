//! What a leader does when it is deposed by a candidate that does not win.
//!
//! A candidate raises the term and stops responding to its leader. If it then dies, pauses or lags, the
//! partition has no leader, and all replicas wait for a lease that the old leader knows to be over. This
//! happens to transfer targets, which may hang half-way or act on TimeoutNow a second late. So the old
//! leader, which has the newest log, releases the others from its lease and campaigns.
//!
//! A target with a slow disk may have won already, but cannot announce it until its own vote is durable.
//! Campaigning would take the leadership back, so the target is probed first.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::{Epoch, NodeId};
use evenkeel_raft_storage::type_config::raft::{LogId, Vote};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::TransferLeaderRequest;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::replica::Replica;
use crate::replication::peers::Peers;
use crate::replication::wire;

/// A candidate that wins usually does so within this time, and is heard a round trip later. In total, a
/// nearby target that hangs pauses a partition's writes for less than 100 ms.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_millis(80);
/// The last part of that time, in which the candidate is probed. Most have won by then, and one that hangs
/// would not have responded earlier either.
const PROBE_TIMEOUT: Duration = Duration::from_millis(50);
/// How long a candidate that may still win gets for its disk. After a lease, others campaign.
pub const SLOW_SUCCESSOR_MAX: Duration = Duration::from_millis(400);
/// How long the old leader waits for the others to acknowledge the end of its lease.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(50);
/// How often to check whether a vote is on the disk.
const VOTE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Campaigns for a partition that this broker led in `epoch`, unless it gets a leader soon. A stopping broker
/// does so too, and then transfers the leadership.
pub async fn lead_again(replica: Arc<Replica>, peers: Peers, epoch: Epoch) {
    let mut metrics = replica.raft().metrics();
    let mut successor = std::pin::pin!(async {
        // Also ends when the replica stops.
        while metrics.borrow_watched().current_leader.is_none() && metrics.changed().await.is_ok() {}
    });
    loop {
        let round_trip = peers.get(candidate(&replica)).map_or(Duration::ZERO, |peer| peer.round_trip());
        // Under load, an election takes as long as a write does. A probe may have been lucky.
        let round_trip = round_trip.max(replica.write_latency()).max(replica.quorum_distance());
        if !stays_leaderless(successor.as_mut(), round_trip, || may_win(&replica, &peers)).await {
            return;
        }
        tokio::select! {
            biased;
            // A slow candidate has won after all. Campaigning now could take the leadership back.
            () = successor.as_mut() => return,
            _ = timeout(RELEASE_TIMEOUT + replica.longest_distance(), release_lease(&replica, &peers, epoch)) => {}
        }
        if !replica.is_voting() {
            break;
        }
        // A candidate is waiting for this replica's vote, for a few seconds at most. openraft would let this
        // replica campaign right after granting it, and so depose the leader that it has just elected.
        while replica.is_voting() {
            sleep(VOTE_POLL_INTERVAL).await;
        }
    }
    if !replica.is_electable() {
        return;
    }
    let partition = replica.partition();
    tracing::info!(%partition, %epoch, "nobody won the election that ended this leadership: campaigning again");
    replica.allow_campaigns(true);
    replica.campaign().await;
}

/// Waits for a successor for as long as there may be one. Returns whether there is none.
async fn stays_leaderless<MayWin: Future<Output = bool>>(
    mut successor: Pin<&mut impl Future<Output = ()>>,
    round_trip: Duration,
    may_win: impl Fn() -> MayWin,
) -> bool {
    let latest = Instant::now() + SLOW_SUCCESSOR_MAX + round_trip;
    loop {
        let until = latest.min(Instant::now() + SUCCESSOR_TIMEOUT + round_trip);
        if timeout_at(until - PROBE_TIMEOUT - round_trip, successor.as_mut()).await.is_ok() {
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

/// The candidate, as far as this replica knows.
fn candidate(replica: &Replica) -> NodeId {
    NodeId(deposing_vote(replica).leader_id.node_id)
}

/// The vote that ended this replica's leadership.
fn deposing_vote(replica: &Replica) -> Vote {
    replica.raft().metrics().borrow_watched().vote
}

/// Whether the candidate reports that it may win. It can respond while its own vote awaits fsync, when it
/// cannot announce a win yet.
async fn may_win(replica: &Replica, peers: &Peers) -> bool {
    let vote = deposing_vote(replica);
    let Some(peer) = peers.get(NodeId(vote.leader_id.node_id)) else { return false };
    let request = pb::ProbeRequest { group: replica.partition().0, groups: Vec::new() };
    let response = peer.client().probe(request).await;
    let last_log_id = replica.log().state().last_log_id;
    response.is_ok_and(|response| is_viable_candidate(&response.into_inner(), &vote, last_log_id))
}

/// Whether the replica that this vote is for is eligible, campaigns, and has all entries up to `last_log_id`.
fn is_viable_candidate(response: &pb::ProbeResponse, vote: &Vote, last_log_id: Option<LogId>) -> bool {
    // A leader that died during a transfer may restart with a vote that it never granted, for a replica that
    // never got TimeoutNow.
    let campaigns = response
        .vote
        .is_some_and(|own| own.node_id == vote.leader_id.node_id && own.term >= vote.leader_id.term);
    response.ready && campaigns && response.last_log_id.as_ref().map(wire::log_id_from_wire) >= last_log_id
}

/// Announces the end of the lease of `epoch`, until a majority knows it. The candidate does not count,
/// because it may have to keep its vote.
async fn release_lease(replica: &Replica, peers: &Peers, epoch: Epoch) {
    let (partition, me, candidate) = (replica.partition().0, replica.node().0, candidate(replica));
    let over = TransferLeaderRequest::new(Vote::new_committed(epoch.term, me), me, None);
    let over = wire::transfer_to_wire(partition, &over);
    let release = |node| {
        let (mut client, over) = (peers.get(node)?.client(), over.clone());
        Some(async move { (client.transfer_leader(over).await.is_ok() && node != candidate).then_some(node) })
    };
    let mut requests: FuturesUnordered<_> = replica.others().filter_map(release).collect();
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

    use evenkeel_raft_storage::type_config::raft::CommittedLeaderId;

    use super::*;

    const ROUND_TRIP: Duration = Duration::from_millis(1);

    /// Whether the old leader campaigns, and after how many milliseconds it decides. The candidate leads
    /// after `leads`, and reports until `hangs` that it may win.
    async fn scenario(leads: Option<u64>, hangs: u64) -> (bool, u128) {
        let began = Instant::now();
        let successor = std::pin::pin!(async {
            match leads {
                Some(ms) => sleep(Duration::from_millis(ms)).await,
                None => pending().await,
            }
        });
        let may_win = async || {
            sleep(ROUND_TRIP).await;
            if began.elapsed() < Duration::from_millis(hangs) { true } else { pending().await }
        };
        (stays_leaderless(successor, ROUND_TRIP, may_win).await, began.elapsed().as_millis())
    }

    #[tokio::test(start_paused = true)]
    async fn a_hung_candidate_times_out_sooner_than_a_slow_one() {
        let table = [
            (Some(2), 1_000, (false, 2), "it wins at once"),
            (None, 0, (true, 81), "it hangs from the beginning"),
            (None, 20, (true, 81), "it hangs a moment later"),
            (None, 100, (true, 162), "it hangs after it has responded"),
            (Some(200), 1_000, (false, 200), "its disk is slow"),
            (None, 1_000, (true, 401), "its disk hangs"),
        ];
        for (leads, hangs, expected, why) in table {
            assert_eq!(scenario(leads, hangs).await, expected, "{why}");
        }
    }

    #[test]
    fn only_a_ready_up_to_date_candidate_can_win() {
        let vote = Vote::new(7, 2);
        let log_id = |index| LogId::new(CommittedLeaderId { term: 6, node_id: 1 }, index);
        let table = [
            (Some((7, 2)), 40, true, true, "it waits for its disk"),
            (Some((8, 2)), 40, true, true, "it campaigns again"),
            (None, 40, true, false, "it has voted for nobody"),
            (Some((7, 1)), 40, true, false, "it voted for somebody else"),
            (Some((3, 2)), 40, true, false, "it campaigned long ago"),
            (Some((7, 2)), 39, true, false, "it lacks an entry"),
            (Some((7, 2)), 40, false, false, "its disk hangs"),
        ];
        for (own, last, ready, expected, why) in table {
            let response = pb::ProbeResponse {
                ready,
                last_log_id: Some(wire::log_id_to_wire(&log_id(last))),
                vote: own.map(|(term, node_id)| pb::RaftVote { term, node_id, committed: false }),
                ..Default::default()
            };
            assert_eq!(is_viable_candidate(&response, &vote, Some(log_id(40))), expected, "{why}");
        }
    }
}
