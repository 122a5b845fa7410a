//! What the operations of a batch have in common.

use std::ops::RangeInclusive;

use prost::bytes::Bytes;

use crate::v1::precondition::Condition;
use crate::v1::{BatchDelete, Precondition};
use crate::v2::batch_operation::Operation;
use crate::v2::{BatchIncrement, BatchKey, BatchOperation, BatchPut};
use crate::v3;
use crate::v3::batch_operation::Operation as V3;
use crate::v3::{BatchLock, BatchSetTtl, BatchUpdate};

/// From a second to 365 days.
pub const TTL_MS: RangeInclusive<u64> = 1_000..=365 * 86_400_000;

/// Limits the size of the records that one command's gets return. Replicas keep them for retries. The limit decides
/// a command's outcome, so it must be the same on all replicas.
pub const OUTCOME_RECORDS_BYTES_MAX: usize = 64 << 10;

const ABSENT: Precondition = Precondition { condition: Some(Condition::MustNotExist(true)) };

impl BatchOperation {
    fn target(&self) -> Option<(&Bytes, Option<&Precondition>)> {
        let (Operation::Put(BatchPut { key, precondition, .. })
        | Operation::Delete(BatchDelete { key, precondition })
        | Operation::Check(BatchKey { key, precondition })
        | Operation::Touch(BatchKey { key, precondition })
        | Operation::Increment(BatchIncrement { key, precondition, .. })) = self.operation.as_ref()?;
        Some((key, precondition.as_ref()))
    }

    /// `None` for an unknown operation.
    pub fn key(&self) -> Option<&Bytes> {
        Some(self.target()?.0)
    }

    /// Its condition, if it has one.
    pub fn precondition(&self) -> Option<&Precondition> {
        self.target()?.1
    }

    /// Empty unless it is a put.
    pub fn value(&self) -> &[u8] {
        if let Some(Operation::Put(put)) = &self.operation { &put.value } else { &[] }
    }

    /// The TTL that it sets.
    pub fn ttl_ms(&self) -> Option<u64> {
        match self.operation.as_ref()? {
            Operation::Put(put) => put.ttl_ms,
            Operation::Increment(increment) => increment.ttl_ms,
            Operation::Delete(_) | Operation::Check(_) | Operation::Touch(_) => None,
        }
    }

    /// Whether `evenkeel.v1` can say it.
    pub fn is_plain(&self) -> bool {
        matches!(self.operation, Some(Operation::Put(BatchPut { ttl_ms: None, .. }) | Operation::Delete(_)))
    }
}

impl From<Operation> for BatchOperation {
    fn from(operation: Operation) -> Self {
        Self { operation: Some(operation) }
    }
}

impl v3::BatchOperation {
    fn target(&self) -> Option<(&Bytes, Option<&Precondition>)> {
        Some(match self.operation.as_ref()? {
            V3::Put(BatchPut { key, precondition, .. })
            | V3::Delete(BatchDelete { key, precondition })
            | V3::Check(BatchKey { key, precondition })
            | V3::Touch(BatchKey { key, precondition })
            | V3::Get(BatchKey { key, precondition })
            | V3::Increment(BatchIncrement { key, precondition, .. })
            | V3::Update(BatchUpdate { key, precondition, .. })
            | V3::SetTtl(BatchSetTtl { key, precondition, .. }) => (key, precondition.as_ref()),
            V3::Lock(lock) => (&lock.key, Some(&ABSENT)),
        })
    }

    /// `None` for an unknown operation.
    pub fn key(&self) -> Option<&Bytes> {
        Some(self.target()?.0)
    }

    /// Its condition, if it has one.
    pub fn precondition(&self) -> Option<&Precondition> {
        self.target()?.1
    }

    /// Empty unless it carries a value.
    pub fn value(&self) -> &[u8] {
        match &self.operation {
            Some(
                V3::Put(BatchPut { value, .. })
                | V3::Update(BatchUpdate { value, .. })
                | V3::Lock(BatchLock { value, .. }),
            ) => value,
            _ => &[],
        }
    }

    /// The TTL that it sets.
    pub fn ttl_ms(&self) -> Option<u64> {
        match self.operation.as_ref()? {
            V3::Put(BatchPut { ttl_ms, .. })
            | V3::Increment(BatchIncrement { ttl_ms, .. })
            | V3::SetTtl(BatchSetTtl { ttl_ms, .. }) => *ttl_ms,
            V3::Lock(lock) => Some(lock.ttl_ms),
            V3::Delete(_) | V3::Check(_) | V3::Touch(_) | V3::Update(_) | V3::Get(_) => None,
        }
    }
}

impl From<V3> for v3::BatchOperation {
    fn from(operation: V3) -> Self {
        Self { operation: Some(operation) }
    }
}
