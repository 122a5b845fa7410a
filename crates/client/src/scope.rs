//! The fence and the key locks that a derived client's calls carry.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use evenkeel_protocol::v1::{self, Fence, RaiseFenceRequest};
use evenkeel_protocol::v2;
use evenkeel_protocol::v3::batch_operation::Operation as Kind;
use evenkeel_protocol::v3::{self, BatchUpdate, Held};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Code;

use crate::call::Core;
use crate::connection::Link;
use crate::error::ClientError;
use crate::operation::Operation;
use crate::request_ids::Loan;
use crate::rpc::pools;

const LOCK_ENDED: &str = "the lock has expired or passed on; nothing was written";

/// Empty for a client that was not derived from a grant or a lock.
#[derive(Clone, Debug, Default)]
pub(crate) struct Scope {
    grant: Option<Arc<Grant>>,
    /// Set if the grant is a pool's lock.
    lease: Option<Arc<dyn Lease>>,
    locks: Vec<Held>,
    /// For those of the key locks that this process holds.
    sessions: Vec<Arc<dyn LockSession>>,
    /// The key locks under which this process runs. Unlike the others, they do not confine writes to their partitions.
    job_locks: Vec<Held>,
    /// The grants under which this process runs besides `grant`. A write has one fence, so these are checked before it.
    outer_fences: Vec<Fence>,
}

/// The lease of a pool's lock. Partitions learn of its end only from the next holder.
pub(crate) trait Lease: std::fmt::Debug + Send + Sync {
    fn has_ended(&self, grant: v1::Grant) -> bool;
}

/// The session of a key lock. Its record may outlast it, as after an outage.
pub(crate) trait LockSession: std::fmt::Debug + Send + Sync {
    fn has_ended(&self) -> bool;
}

#[derive(Debug)]
struct Grant {
    fence: Fence,
    /// The partitions where the fence has been raised. 0 stands for all, as in a list.
    raised: Mutex<Arc<BTreeSet<u32>>>,
}

impl Scope {
    /// A write has one fence, so this replaces any other.
    pub(crate) fn with_fence(self, fence: Fence) -> Self {
        Self { grant: Some(Arc::new(Grant { fence, raised: Mutex::default() })), lease: None, ..self }
    }

    pub(crate) fn with_lease(self, lease: Arc<dyn Lease>) -> Self {
        assert!(self.grant.is_some(), "a lease belongs to a grant");
        Self { lease: Some(lease), ..self }
    }

    pub(crate) fn with_session(mut self, session: Arc<dyn LockSession>) -> Self {
        self.sessions.push(session);
        assert!(self.sessions.len() <= self.locks.len(), "a session belongs to a key lock");
        self
    }

    /// For a write in doubt, which needs the same fence and checks, and must not keep the leases' client open.
    pub(crate) fn without_leases(&self) -> Self {
        Self { lease: None, sessions: Vec::new(), ..self.clone() }
    }

    /// Refuses a new write through a lock that has ended. A write in doubt must still be repeated.
    pub(crate) fn check_lease(&self, call: &'static str) -> Result<(), ClientError> {
        if self.sessions.iter().any(|session| session.has_ended()) {
            return Err(ClientError::fenced(call, LOCK_ENDED));
        }
        let (Some(grant), Some(lease)) = (&self.grant, &self.lease) else { return Ok(()) };
        let Fence { shard, token, .. } = grant.fence;
        if lease.has_ended(v1::Grant { shard, token }) {
            Err(ClientError::fenced(call, LOCK_ENDED))
        } else {
            Ok(())
        }
    }

    pub(crate) fn with_lock(mut self, lock: Held) -> Self {
        self.locks.push(lock);
        self
    }

    pub(crate) fn with_job_lock(mut self, lock: Held) -> Self {
        self.job_locks.push(lock);
        self
    }

    pub(crate) fn with_outer_fence(mut self, fence: Fence) -> Self {
        self.outer_fences.push(fence);
        self
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.grant.is_none()
            && self.locks.is_empty()
            && self.job_locks.is_empty()
            && self.outer_fences.is_empty()
    }

    pub(crate) fn fence(&self) -> Option<Fence> {
        self.grant.as_ref().map(|grant| grant.fence.clone())
    }

    /// `call` names the write in errors.
    pub(crate) async fn write(
        &self,
        core: &Core,
        call: &'static str,
        operations: Vec<v3::BatchOperation>,
    ) -> Result<v3::WriteResponse, ClientError> {
        let deadline = core.deadline();
        let loan = core.borrow_id_for(call, deadline, &operations).await?;
        self.check_lease(call)?;
        self.write_as(core, call, &loan, deadline, operations).await
    }

    /// Sends a write under a request id that the caller holds.
    pub(crate) async fn write_as(
        &self,
        core: &Core,
        call: &'static str,
        loan: &Loan,
        deadline: Instant,
        operations: Vec<v3::BatchOperation>,
    ) -> Result<v3::WriteResponse, ClientError> {
        if !self.outer_fences.is_empty() {
            let keys = operations.iter().filter_map(v3::BatchOperation::key).take(1).cloned().collect();
            Box::pin(self.check_outer_fences(core, keys)).await?;
        }
        let operations = self.guarded(operations);
        let request = v3::WriteRequest { operations, request_id: Some(loan.id), fence: self.fence() };
        let send = move |request: v3::WriteRequest| Box::pin(core.write_as(call, loan, deadline, request));
        // Only the gateway knows where keys are. It applies nothing of a batch that it refuses. So this tries all of the
        // job's locks in the batch, and then one at a time, once each has been found held.
        let all = &self.job_locks[..];
        let fewer = all.rchunks(1).filter(|_| all.len() > 1);
        for inside in std::iter::once(all).filter(|all| !all.is_empty()).chain(fewer).collect::<Vec<_>>() {
            let mut checked = request.clone();
            checked.operations.splice(..0, inside.iter().map(check));
            match send(checked).await {
                Err(error) if cannot_guard(&error, inside.len()) => {}
                outcome => return without_checks(call, outcome, self.locks.len() + inside.len()),
            }
            if inside.len() == all.len() {
                for lock in all {
                    check_alone(core, call, deadline, lock).await?;
                }
            }
        }
        without_checks(call, send(request).await, self.locks.len())
    }

    /// Fails if a grant or a key lock of the job has passed on.
    pub(crate) async fn check_job(&self, core: &Core) -> Result<(), ClientError> {
        self.raise(core, Vec::new(), Vec::new()).await?;
        self.check_outer_fences(core, Vec::new()).await?;
        for lock in &self.job_locks {
            check_alone(core, "check the lock", core.deadline(), lock).await?;
        }
        Ok(())
    }

    /// Asks the partitions of these keys, or all. A grant of another cluster passes, and so does one of a pool that the
    /// caller may not use.
    async fn check_outer_fences(&self, core: &Core, keys: Vec<Bytes>) -> Result<(), ClientError> {
        for fence in &self.outer_fences {
            let request = RaiseFenceRequest {
                fence: Some(fence.clone()),
                partition_ids: Vec::new(),
                keys: keys.clone(),
            };
            if let Err(error) = raise_fence(core, request).await
                && !error.has_reason("BAD_FENCE")
                && !matches!(error.code(), Some(Code::NotFound | Code::PermissionDenied))
            {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Checks the locks first. A put to one of them changes only its value.
    fn guarded(&self, operations: Vec<v3::BatchOperation>) -> Vec<v3::BatchOperation> {
        let keep_locks = |operation: v3::BatchOperation| match operation.operation {
            Some(Kind::Put(v2::BatchPut { key, value, precondition, .. }))
                if self.locks.iter().any(|lock| lock.key == key) =>
            {
                v3::BatchOperation { operation: Some(Kind::Update(BatchUpdate { key, value, precondition })) }
            }
            operation => v3::BatchOperation { operation },
        };
        self.locks.iter().map(check).chain(operations.into_iter().map(keep_locks)).collect()
    }

    /// Reads a key once the fence is raised in its partition, which `read` returns with the record.
    pub(crate) async fn get<T, F>(
        &self,
        core: &Core,
        key: &Bytes,
        read: impl Fn() -> F,
    ) -> Result<T, ClientError>
    where
        F: Future<Output = Result<(u32, T), ClientError>>,
    {
        let Some(grant) = &self.grant else { return Ok(read().await?.1) };
        let before = Arc::clone(&grant.raised.lock());
        if !before.is_empty() {
            let (partition, found) = read().await?;
            if before.contains(&partition) || before.contains(&0) {
                return Ok(found);
            }
        }
        self.raise(core, Vec::new(), vec![key.clone()]).await?;
        Ok(read().await?.1)
    }

    /// Raises the fence where a list of this partition, or of all for 0, is going to read.
    pub(crate) async fn before_list(&self, core: &Core, partition: u32) -> Result<(), ClientError> {
        let is_raised = |grant: &Arc<Grant>| [0, partition].iter().any(|id| grant.raised.lock().contains(id));
        if self.grant.as_ref().is_none_or(is_raised) {
            return Ok(());
        }
        self.raise(core, (partition > 0).then_some(partition).into_iter().collect(), Vec::new()).await
    }

    /// Raises the fence in these partitions and in those of these keys, or in all if both are empty.
    pub(crate) async fn raise(
        &self,
        core: &Core,
        partition_ids: Vec<u32>,
        keys: Vec<Bytes>,
    ) -> Result<(), ClientError> {
        let Some(grant) = &self.grant else { return Ok(()) };
        let all = (partition_ids.is_empty() && keys.is_empty()).then_some(0);
        let request = RaiseFenceRequest { fence: self.fence(), partition_ids, keys };
        let response = raise_fence(core, request).await?;
        Arc::make_mut(&mut grant.raised.lock()).extend(response.partition_ids.into_iter().chain(all));
        Ok(())
    }
}

/// Fails if the lock has passed on. One that this caller cannot check here passes.
async fn check_alone(
    core: &Core,
    call: &'static str,
    deadline: Instant,
    lock: &Held,
) -> Result<(), ClientError> {
    let request = v3::WriteRequest { operations: vec![check(lock)], ..Default::default() };
    match Box::pin(core.read(call, deadline, request)).await {
        Err(error) if cannot_guard(&error, 1) => Ok(()),
        Err(error) if error.is_precondition_failed() => Err(ClientError::fenced(call, LOCK_ENDED)),
        checked => checked.map(drop),
    }
}

async fn raise_fence(core: &Core, request: RaiseFenceRequest) -> Result<v1::RaiseFenceResponse, ClientError> {
    let send = |link: Link, request| async move { pools(link.channel).raise_fence(request).await };
    Box::pin(core.call("raise_fence", request, send)).await
}

fn check(lock: &Held) -> v3::BatchOperation {
    Operation::check(lock.key.clone(), lock.revision.unwrap_or_default()).into()
}

/// Whether a batch may have been refused only because it begins with so many `checks` of locks: it then spans partitions
/// or is too large, the caller may not read a lock, or a lock is another cluster's.
fn cannot_guard(error: &ClientError, checks: usize) -> bool {
    let is_foreign = error.failed_operation().is_some_and(|index| index < checks)
        && error.refusal().is_some_and(|refusal| refusal.metadata.contains_key("cluster_uuid"));
    is_foreign
        || error.code() == Some(Code::PermissionDenied)
        || ["SEVERAL_PARTITIONS", "TOO_MANY_OPERATIONS", "BATCH_TOO_LARGE"]
            .iter()
            .any(|reason| error.has_reason(reason))
}

/// The outcome as the caller sees it, who knows nothing of the `checks` with which the batch began.
fn without_checks(
    call: &'static str,
    outcome: Result<v3::WriteResponse, ClientError>,
    checks: usize,
) -> Result<v3::WriteResponse, ClientError> {
    match outcome {
        Ok(mut written) => {
            written.results.drain(..checks.min(written.results.len()));
            Ok(written)
        }
        Err(error) if error.failed_operation().is_some_and(|index| index < checks) => {
            Err(ClientError::fenced(call, LOCK_ENDED))
        }
        Err(error) => Err(error.without_first_operations(checks)),
    }
}
