//! Divides a batch of only touches whose keys a split has parted. Sessions of release 0.4.0 renew their records by the
//! partitions in which they wrote them, and a refusal would lose them.
//!
//! The parts are not atomic: if a condition fails, the records of other parts may have been renewed. A retry that
//! spans the split renews them again.

use std::collections::BTreeMap;

use evenkeel_protocol::PartitionId;
use evenkeel_protocol::internal::v1::outcome::Applied;
use evenkeel_protocol::v1::RequestId;
use evenkeel_protocol::v3::BatchOperation;
use evenkeel_protocol::v3::batch_operation::Operation;
use futures::{StreamExt, stream};
use prost::Message;
use tokio::time::Instant;

use super::batch_routes;
use super::router::Router;
use super::writes::Write;
use crate::admission::limits::SEVERAL_PARTITIONS;
use crate::refusals::Refusal;

const PARTS_IN_FLIGHT_MAX: usize = 16;

type Written = Result<(PartitionId, Applied), Refusal>;

/// Whether a batch consists of two or more touches and nothing else.
pub(super) fn is_divisible(operations: &[BatchOperation]) -> bool {
    operations.len() > 1
        && operations.iter().all(|given| matches!(given.operation, Some(Operation::Touch(_))))
}

/// As [`Router::write`]. A divided batch reports the partition and position of its first operation.
pub(super) async fn write(router: &Router, partition: PartitionId, batch: Write) -> Written {
    if !router.owners().has_grown() {
        // Avoid copying the batch in a cluster that has never doubled. If a split completes while it is in flight,
        // the client's retry is divided.
        let written = router.write(partition, batch).await;
        return if is_parted(&written) { Err(Refusal::Misrouted) } else { written };
    }
    let _copy = router.call_bytes.acquire(batch.operations.iter().map(Message::encoded_len).sum())?;
    let mut unsent: Vec<usize> = (0..batch.operations.len()).collect();
    if has_one_owner(router, &batch) {
        let whole = router.write(partition, part(&batch, &unsent, batch.request_id)).await;
        if !is_parted(&whole) {
            return whole;
        }
    }
    let in_doubt = match batch.request_id {
        Some(id) => Refusal::OutcomeUnknown { partition, id, id_given: true },
        None => Refusal::ReadTimedOut { partition },
    };
    let mut parts = Vec::new();
    // A part is divided again if the next split parts it.
    while !unsent.is_empty() {
        if Instant::now() >= batch.deadline {
            return Err(in_doubt);
        }
        for (indexes, written) in send_parts(router, &batch, std::mem::take(&mut unsent)).await {
            if is_parted(&written) { unsent.extend(indexes) } else { parts.push((indexes, written)) }
        }
    }
    join(parts, in_doubt)
}

fn has_one_owner(router: &Router, batch: &Write) -> bool {
    let keys = batch.operations.iter().filter_map(BatchOperation::key);
    batch_routes::owner(&router.owners(), router.rules().declared(), keys).is_ok()
}

fn is_parted(written: &Written) -> bool {
    matches!(written, Err(Refusal::Invalid { reason: SEVERAL_PARTITIONS, .. }))
}

fn part(batch: &Write, indexes: &[usize], request_id: Option<RequestId>) -> Write {
    let operations = indexes.iter().map(|at| batch.operations[*at].clone()).collect();
    Write {
        operations,
        request_id,
        fence: batch.fence.clone(),
        origin: batch.origin,
        deadline: batch.deadline,
    }
}

/// Sends these operations of the batch to their owners.
async fn send_parts(router: &Router, batch: &Write, indexes: Vec<usize>) -> Vec<(Vec<usize>, Written)> {
    let (owners, rules) = (router.owners(), router.rules());
    let mut by_owner = BTreeMap::<PartitionId, Vec<usize>>::new();
    for at in indexes {
        let key = batch.operations[at].key().map_or(&[][..], |key| &key[..]);
        by_owner.entry(owners.of_key(rules.declared(), key)).or_default().push(at);
    }
    let send = |(owner, indexes): (PartitionId, Vec<usize>)| {
        let id = batch.request_id.map(|id| part_id(id, owner, owners.doublings(owner)));
        let written = Box::pin(router.write(owner, part(batch, &indexes, id)));
        async move { (indexes, written.await) }
    };
    stream::iter(by_owner).map(send).buffer_unordered(PARTS_IN_FLIGHT_MAX).collect().await
}

/// Derives the request id of one part. It is deterministic, so that a retry through any gateway is deduplicated.
/// The batch's own id cannot be used, because the partition would see it reused for different operations. Pure.
fn part_id(of_batch: RequestId, owner: PartitionId, doublings: u32) -> RequestId {
    let salt = ((u64::from(owner.0) << 32) | u64::from(doublings)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    RequestId { client_id: of_batch.client_id ^ salt, ..of_batch }
}

/// The outcome of the batch, from those of its parts. Pure.
fn join(mut parts: Vec<(Vec<usize>, Written)>, in_doubt: Refusal) -> Written {
    parts.sort_by_key(|(indexes, _)| indexes.first().copied());
    let (mut results, mut failures, mut first) = (BTreeMap::new(), BTreeMap::new(), None);
    for (indexes, written) in parts {
        match written {
            Ok((partition, applied)) => {
                first = first.or(Some((partition, applied.position)));
                results.extend(indexes.into_iter().zip(applied.results));
            }
            Err(mut refusal) => match &mut refusal {
                Refusal::PreconditionFailed { operation, .. }
                | Refusal::RevisionDiffers { operation, .. }
                | Refusal::ForeignRevision { operation, .. } => {
                    let at = indexes.get(*operation as usize).map_or(u32::MAX, |at| *at as u32);
                    *operation = at;
                    failures.insert(at, refusal);
                }
                Refusal::Fenced { .. } | Refusal::Superseded { .. } | Refusal::RequestIdReused => {
                    return Err(refusal);
                }
                // Any other refusal tells the client that nothing was written, but another part may have been.
                _ => _ = failures.insert(u32::MAX, in_doubt.clone()),
            },
        }
    }
    if let Some((_, refusal)) = failures.pop_first() {
        return Err(refusal);
    }
    let (partition, position) = first.ok_or(in_doubt)?;
    Ok((partition, Applied { position, results: results.into_values().collect(), ..Applied::default() }))
}
