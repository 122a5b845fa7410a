//! Moves misplaced records to their homes, and drops those that a record there supersedes.
//!
//! A record is copied before it is deleted, and never replaces another. So every step may be interrupted and repeated.
//! A superseded record is deleted only by a second request, from a caller that has received its value.

use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::internal::v1::Command;
use evenkeel_protocol::v1::precondition::Condition;
use evenkeel_protocol::v1::{BatchDelete, Precondition};
use evenkeel_protocol::v2::{BatchPut, Record};
use evenkeel_protocol::v3::BatchOperation;
use evenkeel_protocol::v3::batch_operation::Operation;
use evenkeel_protocol::{PartitionId, TTL_MS};
use futures::{StreamExt, TryStreamExt, stream};
use tokio::time::{Instant, sleep};

use super::colocations::Colocations;
use super::misplaced::{Misplaced, Scan, TIMEOUT};
use super::reads::GetOptions;
use super::router::Router;
use super::writes::Write;
use crate::links::limiter::Origin;
use crate::refusals::Refusal;

/// A step that has found nothing for this long returns, so that its caller sees progress.
const SEARCH_MAX: Duration = Duration::from_secs(5);
/// How long deletes are retried.
const DELETE_MAX: Duration = Duration::from_secs(20);
const RETRY_PAUSE_MAX: Duration = Duration::from_millis(200);
const COPIES_IN_FLIGHT_MAX: usize = 16;

/// What one step has done.
#[derive(Default)]
pub(crate) struct Step {
    pub(crate) moved: Vec<Record>,
    /// Misplaced records whose key has a different record in its home. They have not been deleted.
    pub(crate) superseded: Vec<Record>,
    /// `None` after the last step.
    pub(crate) resume_after: Option<Bytes>,
}

/// One version of a record.
pub(crate) struct KeyVersion {
    pub(crate) key: Bytes,
    pub(crate) version: u64,
}

/// Moves the next misplaced records after a key.
pub(crate) async fn move_next(
    colocations: &Colocations,
    partition: PartitionId,
    after_key: Bytes,
) -> Result<Step, Refusal> {
    let mut scan =
        Scan::new(colocations, partition, colocations.agreed_rules().await?, after_key.clone()).await?;
    let (mut found, deadline) = (Vec::new(), Instant::now() + SEARCH_MAX);
    while let Some(reached) = scan.resume_after()
        && found.is_empty()
        && (Instant::now() < deadline || *reached == after_key)
    {
        found = scan.next_page().await?;
    }
    let mut step = Step { resume_after: scan.resume_after().cloned(), ..Step::default() };
    let copy = |misplaced: Misplaced| async move {
        let is_home = Box::pin(copy_home(&colocations.router, &misplaced)).await?;
        Ok::<_, Refusal>((misplaced.record, is_home))
    };
    let mut copies = stream::iter(found).map(copy).buffered(COPIES_IN_FLIGHT_MAX);
    while let Some((record, is_home)) = copies.try_next().await? {
        if is_home { step.moved.push(record) } else { step.superseded.push(record) }
    }
    let moved =
        step.moved.iter().map(|record| KeyVersion { key: record.key.clone(), version: record.version });
    delete(colocations, partition, moved.collect()).await?;
    Ok(step)
}

/// Deletes misplaced records, and returns how many still had these versions.
pub(crate) async fn drop_records(
    colocations: &Colocations,
    partition: PartitionId,
    records: Vec<KeyVersion>,
) -> Result<usize, Refusal> {
    let (rules, owners) = (colocations.agreed_rules().await?.rules, colocations.router.owners());
    if let Some(at) = records.iter().position(|record| owners.of_key(&rules, &record.key) == partition) {
        let field = format!("records[{at}].key");
        let problem = format!("{field} belongs to partition {partition}; name only misplaced records");
        return Err(Refusal::invalid("BAD_PARAMETER", field, problem));
    }
    delete(colocations, partition, records).await
}

/// Copies a record to its home unless the key exists there. Returns whether the home has an equivalent record
/// afterwards, so that the misplaced one can be deleted.
async fn copy_home(router: &Router, Misplaced { record, home }: &Misplaced) -> Result<bool, Refusal> {
    let put = BatchPut {
        key: record.key.clone(),
        value: record.value.clone(),
        precondition: Some(Precondition { condition: Some(Condition::MustNotExist(true)) }),
        ttl_ms: remaining_ttl_ms(record),
    };
    let operations = vec![BatchOperation { operation: Some(Operation::Put(put)) }];
    match router.write(*home, Write::own(operations, Instant::now() + TIMEOUT)).await {
        Err(Refusal::PreconditionFailed { .. }) => {}
        written => return written.map(|_| true),
    }
    // An interrupted repair may have copied it.
    let (read_in, found) =
        router.get(&record.key, GetOptions::default(), Origin::Exempt, Instant::now() + TIMEOUT).await?;
    Ok(read_in == *home && found.record.is_some_and(|at_home| is_copy(&at_home, record)))
}

/// `None` for a permanent record. Pure.
fn remaining_ttl_ms(record: &Record) -> Option<u64> {
    (record.ttl_ms > 0).then(|| record.expires_in_ms.clamp(*TTL_MS.start(), *TTL_MS.end()))
}

/// Whether nothing is lost if only `at_home` stays. Pure.
fn is_copy(at_home: &Record, misplaced: &Record) -> bool {
    at_home.key == misplaced.key
        && at_home.value == misplaced.value
        && (at_home.ttl_ms == 0 || misplaced.ttl_ms > 0)
}

/// Deletes the records that still have these versions, and returns their number. It never reroutes, because that
/// would delete the records in their homes.
async fn delete(
    colocations: &Colocations,
    partition: PartitionId,
    mut records: Vec<KeyVersion>,
) -> Result<usize, Refusal> {
    let operation = |KeyVersion { key, version }: &KeyVersion| {
        let precondition = Some(Precondition { condition: Some(Condition::VersionEquals(*version)) });
        BatchOperation { operation: Some(Operation::Delete(BatchDelete { key: key.clone(), precondition })) }
    };
    let deadline = Instant::now() + DELETE_MAX;
    while !records.is_empty() {
        if Instant::now() >= deadline {
            let problem = format!(
                "partition {partition} took no delete within {DELETE_MAX:?}, because its rules or these records kept \
                 changing; stop other repairs, and repeat this one"
            );
            return Err(Refusal::Conflict { reason: "REPAIR_CONTENDED", problem });
        }
        let lane = colocations.router.lanes.take();
        let operations = records.iter().map(operation).collect();
        let command = Command { request_id: Some(lane.id()), operations, ..Command::default() };
        match Box::pin(colocations.send_exempt(partition, command)).await {
            Ok(()) => {
                lane.settle();
                break;
            }
            // It has expired, or another repair was faster.
            Err(Refusal::PreconditionFailed { operation, .. }) if (operation as usize) < records.len() => {
                records.remove(operation as usize);
            }
            Err(Refusal::Misrouted) => sleep(RETRY_PAUSE_MAX.mul_f64(rand::random())).await,
            Err(refusal) => return Err(refusal),
        }
    }
    Ok(records.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(key: &'static str, value: &'static str, ttl_ms: u64, expires_in_ms: u64) -> Record {
        Record { key: key.into(), value: value.into(), ttl_ms, expires_in_ms, ..Record::default() }
    }

    #[test]
    fn a_record_that_is_due_does_not_become_permanent() {
        let table = [(0, 0, None), (60_000, 42_000, Some(42_000)), (60_000, 0, Some(1_000))];
        for (ttl_ms, expires_in_ms, expected) in table {
            assert_eq!(remaining_ttl_ms(&record("k", "v", ttl_ms, expires_in_ms)), expected);
        }
    }

    #[test]
    fn a_copy_has_the_same_value_and_is_as_permanent() {
        let (permanent, expiring) = (record("k", "v", 0, 0), record("k", "v", 5_000, 0));
        assert!(
            is_copy(&permanent, &permanent)
                && is_copy(&expiring, &expiring)
                && is_copy(&permanent, &expiring)
        );
        for other in [expiring, record("k", "w", 0, 0), record("k2", "v", 0, 0)] {
            assert!(!is_copy(&other, &permanent), "{other:?}");
        }
    }
}
