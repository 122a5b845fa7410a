//! Renews or deletes the records of a session, whatever their partitions. The cluster stores no session.

use std::collections::BTreeMap;

use evenkeel_protocol::PartitionId;
use evenkeel_protocol::v1::precondition::Condition;
use evenkeel_protocol::v1::{BatchDelete, Fence, Precondition};
use evenkeel_protocol::v2::BatchKey;
use evenkeel_protocol::v3::batch_operation::Operation;
use evenkeel_protocol::v3::{BatchOperation, Held, SessionRequest, SessionResponse};
use futures::{StreamExt, TryStreamExt, stream};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::router::Router;
use super::service::RecordsService;
use super::writes::Write;
use crate::admission::limits::SEVERAL_PARTITIONS;
use crate::links::limiter::Origin;
use crate::refusals::Refusal;
use crate::restore_gate::{Scope, is_of_mark};
use crate::rights::Rights;

const RECORDS_MAX: usize = 10_000;
const BATCH_MAX: usize = 500;
/// Enough that partitions without a leader rarely hold up the others.
const BATCHES_IN_FLIGHT_MAX: usize = 128;
/// The concurrency limit within a batch that is sent record by record.
const RECORDS_IN_FLIGHT_MAX: usize = 8;

/// What to do with each record that still has its revision.
#[derive(Clone, Copy)]
pub(crate) enum Action {
    Renew,
    Release,
}

/// An operation, and the index of its record in the request.
type Indexed = (u32, BatchOperation);

/// A missing revision makes a condition that is refused as incomplete.
pub(super) fn still_held(held: &Held) -> Option<Precondition> {
    Some(Precondition { condition: Some(Condition::RevisionEquals(held.revision.unwrap_or_default())) })
}

impl Action {
    fn on(self, held: Held) -> BatchOperation {
        let (precondition, key) = (still_held(&held), held.key);
        match self {
            Self::Renew => Operation::Touch(BatchKey { key, precondition }).into(),
            Self::Release => Operation::Delete(BatchDelete { key, precondition }).into(),
        }
    }
}

impl RecordsService {
    /// Tries every partition, even if another fails.
    pub(crate) async fn for_session(
        &self,
        rights: &Rights,
        action: Action,
        request: Request<SessionRequest>,
    ) -> Result<Response<SessionResponse>, Status> {
        self.count_bytes(rights, request.get_ref());
        self.check_fence(rights, request.get_ref().fence.as_ref()).await?;
        let deadline = self.deadline(&request);
        let request = request.into_inner();
        self.run_unary(None, async {
            let count = request.records.len();
            if count > RECORDS_MAX {
                let problem = format!(
                    "{count} records are named, at most {RECORDS_MAX} are allowed; split the request"
                );
                return Err(Refusal::invalid("TOO_MANY_OPERATIONS", "records", problem));
            }
            let request = self.router.wait_for_partitions(request, deadline).await?;
            let partition_of = self.router.partitioner(self.router.owners());
            let mut by_partition = BTreeMap::<PartitionId, Vec<Indexed>>::new();
            for (index, held) in (0..).zip(request.records) {
                let (partition, operation) = (partition_of(&held.key), action.on(held));
                self.limits.check_operation(&operation, format_args!("records[{index}]."))?;
                rights.check_batch(std::slice::from_ref(&operation))?;
                self.router.traffic.count_keys(partition, std::slice::from_ref(&operation));
                by_partition.entry(partition).or_default().push((index, operation));
            }
            let sender = Sender {
                router: &self.router,
                origin: rights.origin(),
                fence: request.fence.filter(|fence| !is_of_mark(fence)),
                deadline,
            };
            let mut batches = Vec::new();
            for (partition, records) in &by_partition {
                batches.extend(records.chunks(BATCH_MAX).map(|batch| sender.send(*partition, batch)));
            }
            let sent: Vec<_> = stream::iter(batches).buffer_unordered(BATCHES_IN_FLIGHT_MAX).collect().await;
            let mut lost = sent.into_iter().collect::<Result<Vec<_>, _>>()?.concat();
            lost.sort_unstable();
            Ok(SessionResponse { lost })
        })
        .await
    }
}

/// Sends the operations of one request.
struct Sender<'a> {
    router: &'a Router,
    origin: Origin,
    fence: Option<Fence>,
    deadline: Instant,
}

impl Sender<'_> {
    /// Returns the indexes of the lost records. A single lost record fails the whole batch, which is then sent
    /// again record by record.
    async fn send(&self, partition: PartitionId, batch: &[Indexed]) -> Result<Vec<u32>, Refusal> {
        if batch.len() > 1 {
            let operations = batch.iter().map(|(_, operation)| operation.clone()).collect();
            match self.write(partition, operations).await {
                Err(refusal) if refusal.is_lost_revision() => {}
                // A split or a new rule has just separated the keys. The next request groups them by their new
                // partitions.
                Err(Refusal::Invalid { reason: SEVERAL_PARTITIONS, .. }) => {}
                written => return written.map(|()| Vec::new()),
            }
        }
        let alone: Vec<_> = batch.iter().map(|record| self.send_alone(partition, record)).collect();
        let lost: Vec<_> = stream::iter(alone).buffer_unordered(RECORDS_IN_FLIGHT_MAX).try_collect().await?;
        Ok(lost.into_iter().flatten().collect())
    }

    /// Returns the record's index if it is lost.
    async fn send_alone(
        &self,
        partition: PartitionId,
        (index, operation): &Indexed,
    ) -> Result<Option<u32>, Refusal> {
        let partition = operation.key().map_or(partition, |key| self.router.partition_of(key));
        match self.write(partition, vec![operation.clone()]).await {
            Err(refusal) if refusal.is_lost_revision() => Ok(Some(*index)),
            written => written.map(|()| None),
        }
    }

    async fn write(&self, partition: PartitionId, operations: Vec<BatchOperation>) -> Result<(), Refusal> {
        // A renewal would keep a record that a lost write has replaced.
        self.router.restore_gate.admit(self.origin, Scope::Partition(partition), self.deadline).await?;
        let write = Write { fence: self.fence.clone(), ..Write::own(operations, self.deadline) };
        Box::pin(self.router.write(partition, write)).await.map(drop).map_err(Refusal::repeatable)
    }
}
