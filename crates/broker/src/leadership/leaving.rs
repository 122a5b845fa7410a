//! Hands over every leadership before a broker stops.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::internal::v1::step_down_response::Result as StepDown;
use futures::future::join_all;
use tokio::sync::Semaphore;

use super::elector::Elector;
use super::handover::{Handover, Purpose};
use crate::clock;
use crate::replica::{RaftMetrics, Replica};
use crate::replicas::Replicas;
use crate::status::StatusHub;

/// Leaderships handed over at once when stopping, not counting those that are only waiting.
const DRAIN_CONCURRENCY: usize = 8;
/// A handover that takes longer is waiting for the successor to catch up, and lets others have their turn.
const TURN_MS_MAX: u64 = 100;
/// How often to check whether a handover is only waiting for a disk.
const VOTED_MS: u64 = 10;
/// A stopping broker leaves after this, whether everything is handed over or not.
const DRAIN_MS_MAX: u64 = 10_000;
/// How long it stays while an election is under way. It may yet win, or have to stand again for what it led
/// ([`crate::leadership::deposed`]).
const ELECTION_MS_MAX: u64 = 700;
/// The pause before partitions that could not be handed over are tried again.
const DRAIN_PAUSE: Duration = Duration::from_millis(100);

/// Hands every leadership to the best other replica, so that nobody has to wait for a lease to run out.
pub async fn hand_over_all(replicas: &Replicas, handover: &Handover, elector: &Elector, status: &StatusHub) {
    elector.retire();
    replicas.iter().for_each(|replica| replica.allow_campaigns(false));
    handover.leaving.cancel();
    status.set_draining();
    let every_leadership = async {
        let last_try = clock::now() + Duration::from_millis(DRAIN_MS_MAX / 2);
        let mut handed: BTreeMap<u32, pb::StepDownResponse> = BTreeMap::new();
        loop {
            join_all(replicas.iter().map(|replica| until_decided(replica))).await;
            // Whatever failed because a machine was busy is tried again once all others have had their turn:
            // a partition that is not handed over has no leader for a lease.
            let may_still = |replica: &&Arc<Replica>| {
                let answer = handed.get(&replica.partition.0);
                answer.is_none_or(|answer| may_pass(answer, replica) && clock::now() < last_try)
            };
            let led = replicas.iter().filter(|replica| replica.leads().is_some()).filter(may_still);
            let led: Vec<_> = led.cloned().collect();
            if led.is_empty() {
                return handed;
            }
            if led.iter().any(|replica| handed.contains_key(&replica.partition.0)) {
                tokio::time::sleep(DRAIN_PAUSE).await;
            }
            let turns = Semaphore::new(DRAIN_CONCURRENCY);
            let moves = led.iter().map(async |replica| {
                let turn = turns.acquire().await;
                let mut moved = std::pin::pin!(handover.step_down(replica, 0, Purpose::Shutdown));
                let answer = tokio::select! {
                    answer = moved.as_mut() => answer,
                    _ = tokio::time::timeout(Duration::from_millis(TURN_MS_MAX), has_voted(replica)) => {
                        drop(turn);
                        moved.await
                    }
                };
                (replica.partition.0, answer)
            });
            handed.extend(join_all(moves).await);
        }
    };
    let Ok(handed) = tokio::time::timeout(Duration::from_millis(DRAIN_MS_MAX), every_leadership).await else {
        tracing::warn!("handing over took longer than {DRAIN_MS_MAX} ms; leaving all the same");
        return;
    };
    let transferred = handed.values().filter(|r| r.result() == StepDown::Transferred).count();
    for (partition, response) in handed.iter().filter(|(_, r)| r.result() != StepDown::Transferred) {
        tracing::warn!(
            partition,
            result = response.result().as_str_name(),
            detail = response.detail,
            "not handed over"
        );
    }
    tracing::info!("handed over {transferred} of {} leaderships", handed.len());
}

/// Returns once this leader has voted for its successor. All that is left then is to wait until both have
/// saved their votes, and many handovers can wait for the same syncs.
async fn has_voted(replica: &Replica) {
    while replica.log.given_vote().is_none_or(|vote| vote.leader_id.node_id == replica.me.0) {
        tokio::time::sleep(Duration::from_millis(VOTED_MS)).await;
    }
}

/// Returns once no election is under way: either somebody else leads the partition, or this broker does and
/// others have answered it, so that it can hand over.
async fn until_decided(replica: &Replica) {
    // If nobody has ever voted, there is no election.
    let is_led = |metrics: &RaftMetrics| metrics.current_leader.is_some() || metrics.current_term == 0;
    let decided = async {
        let _ = replica.raft.wait(None).metrics(is_led, "somebody leads").await;
        replica.has_caught_up().await
    };
    let _ = tokio::time::timeout(Duration::from_millis(ELECTION_MS_MAX), decided).await;
}

/// Whether a partition that is still led here after such an answer may yet be handed over: it was too early
/// to try, or a replica that was tried, or that lacked too much, may only have had a stalled disk. Replicas
/// that are gone, or about to stop, stay so for longer.
fn may_pass(answer: &pb::StepDownResponse, replica: &Replica) -> bool {
    match answer.result() {
        StepDown::TransferInProgress | StepDown::LeaderInitializing | StepDown::NotLeader => true,
        StepDown::LagTooHigh => replica.is_another_fit(),
        _ => answer.to.is_some() && replica.is_another_fit(),
    }
}
