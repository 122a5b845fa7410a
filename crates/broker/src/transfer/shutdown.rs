//! Transfers every leadership before a broker stops, so that no partition waits for a lease to expire.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use evenkeel_protocol::PartitionId;
use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::internal::v1::step_down_response::Result as Code;
use futures::future::join_all;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use super::step_down::{Purpose, Transfers};
use crate::clock;
use crate::election::elector::Elector;
use crate::registry::Registry;
use crate::replica::{RaftMetrics, Replica};
use crate::status::StatusHub;

/// Transfers at once, not counting those that only wait.
const CONCURRENCY: usize = 8;
/// A transfer that takes longer is waiting for its target to catch up, and returns its permit.
const PERMIT_TIME_MAX: Duration = Duration::from_millis(100);
const VOTE_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The broker stops after this, whatever it still leads. Retries end after half of it.
const TIMEOUT: Duration = Duration::from_secs(10);
/// How long it stays for a running election. It may win, or have to campaign again ([`crate::election::deposed`]).
const ELECTION_TIMEOUT: Duration = Duration::from_millis(700);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Stops campaigning, and transfers every leadership to the best other replica.
pub async fn transfer_all(registry: &Registry, transfers: &Transfers, elector: &Elector, status: &StatusHub) {
    elector.begin_stopping();
    registry.iter().for_each(|replica| replica.allow_campaigns(false));
    transfers.begin_stopping();
    status.set_stopping();
    let Ok(responses) = timeout(TIMEOUT, transfer_in_rounds(registry, transfers)).await else {
        tracing::warn!("transferring leaderships took longer than {TIMEOUT:?}; stopping anyway");
        return;
    };
    let transferred = responses.values().filter(|response| response.result() == Code::Transferred).count();
    for (partition, response) in
        responses.iter().filter(|(_, response)| response.result() != Code::Transferred)
    {
        let result = response.result().as_str_name();
        tracing::warn!(partition = partition.0, result, detail = response.detail, "not handed over");
    }
    tracing::info!("handed over {transferred} of {} leaderships", responses.len());
}

/// Returns the last response for each partition. A transfer that failed because a machine was busy is retried
/// after all others.
async fn transfer_in_rounds(
    registry: &Registry,
    transfers: &Transfers,
) -> BTreeMap<PartitionId, pb::StepDownResponse> {
    let retry_until = clock::now() + TIMEOUT / 2;
    let mut responses = BTreeMap::new();
    loop {
        join_all(registry.iter().map(await_leader)).await;
        let is_due = |replica: &Arc<Replica>| {
            let last = responses.get(&replica.partition());
            replica.leads().is_some()
                && last.is_none_or(|last| is_retryable(last, replica) && clock::now() < retry_until)
        };
        let due: Vec<_> = registry.iter().filter(is_due).collect();
        if due.is_empty() {
            return responses;
        }
        if due.iter().any(|replica| responses.contains_key(&replica.partition())) {
            sleep(RETRY_INTERVAL).await;
        }
        let permits = Semaphore::new(CONCURRENCY);
        responses
            .extend(join_all(due.iter().map(|replica| transfer_one(replica, transfers, &permits))).await);
    }
}

async fn transfer_one(
    replica: &Replica,
    transfers: &Transfers,
    permits: &Semaphore,
) -> (PartitionId, pb::StepDownResponse) {
    let permit = permits.acquire().await;
    let mut transfer = std::pin::pin!(transfers.step_down(replica, 0, Purpose::Evacuate));
    let response = tokio::select! {
        response = transfer.as_mut() => response,
        _ = timeout(PERMIT_TIME_MAX, has_voted(replica)) => {
            drop(permit);
            transfer.await
        }
    };
    (replica.partition(), response)
}

/// Returns once this leader has voted for its successor. Only fsyncs remain, and many transfers can share them.
async fn has_voted(replica: &Replica) {
    while replica.log().given_vote().is_none_or(|vote| vote.leader_id.node_id == replica.node().0) {
        sleep(VOTE_POLL_INTERVAL).await;
    }
}

/// Returns once no election is running: another replica leads, or this one does and can transfer.
async fn await_leader(replica: Arc<Replica>) {
    // In term 0 nobody has voted, so there is no election.
    let is_led = |metrics: &RaftMetrics| metrics.current_leader.is_some() || metrics.current_term == 0;
    let decided = async {
        let _ = replica.raft().wait(None).metrics(is_led, "a replica leads").await;
        replica.has_caught_up().await
    };
    let _ = timeout(ELECTION_TIMEOUT, decided).await;
}

/// Whether another try may succeed: the first came too early, or its target may only have had a stalled disk.
/// Brokers that are down or stopping stay so for longer.
fn is_retryable(response: &pb::StepDownResponse, replica: &Replica) -> bool {
    match response.result() {
        Code::TransferInProgress | Code::LeaderInitializing | Code::NotLeader => true,
        Code::LagTooHigh => replica.is_another_eligible(),
        _ => response.to.is_some() && replica.is_another_eligible(),
    }
}
