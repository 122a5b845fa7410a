//! What the operations of a batch have in common.

use std::ops::RangeInclusive;

use prost::bytes::Bytes;

use crate::v1::{BatchDelete, Precondition};
use crate::v2::batch_operation::Operation;
use crate::v2::{BatchIncrement, BatchKey, BatchOperation, BatchPut};

/// From a second to 365 days.
pub const TTL_MS: RangeInclusive<u64> = 1_000..=365 * 86_400_000;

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
