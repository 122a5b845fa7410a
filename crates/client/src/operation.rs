//! The operations of [`Client::write`](crate::Client::write).

use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::v1::BatchDelete;
use evenkeel_protocol::v2::batch_operation::Operation as Kind;
use evenkeel_protocol::v2::{BatchIncrement, BatchKey, BatchOperation, BatchPut};
use evenkeel_protocol::v3;

use crate::expect::Expect;

/// One operation on one key.
#[derive(Clone, Debug)]
pub struct Operation(Kind);

pub(crate) fn millis(ttl: Option<Duration>) -> Option<u64> {
    ttl.map(|ttl| ttl.as_millis().try_into().unwrap_or(u64::MAX))
}

impl Operation {
    /// Replaces a record and its TTL, which is 1 second to 365 days. `None` makes it permanent.
    pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>, ttl: Option<Duration>) -> Self {
        Self(Kind::Put(BatchPut {
            key: key.into(),
            value: value.into(),
            precondition: None,
            ttl_ms: millis(ttl),
        }))
    }

    /// Deletes a record, if there is one.
    pub fn delete(key: impl Into<Bytes>) -> Self {
        Self(Kind::Delete(BatchDelete { key: key.into(), precondition: None }))
    }

    /// Makes a batch depend on a record that it does not write.
    pub fn check(key: impl Into<Bytes>, expect: impl Into<Expect>) -> Self {
        Self(Kind::Check(BatchKey { key: key.into(), precondition: None })).only_if(expect)
    }

    /// Restarts a record's TTL. Its condition fails if there is no record.
    pub fn touch(key: impl Into<Bytes>) -> Self {
        Self(Kind::Touch(BatchKey { key: key.into(), precondition: None }))
    }

    /// Adds to an `i64` in decimal text. No record counts as 0, and only then does `ttl` apply.
    pub fn increment(key: impl Into<Bytes>, by: i64, ttl: Option<Duration>) -> Self {
        Self(Kind::Increment(BatchIncrement {
            key: key.into(),
            by: Some(by),
            precondition: None,
            ttl_ms: millis(ttl),
        }))
    }

    /// Sets its condition.
    #[must_use]
    pub fn only_if(mut self, expect: impl Into<Expect>) -> Self {
        let (Kind::Put(BatchPut { precondition, .. })
        | Kind::Delete(BatchDelete { precondition, .. })
        | Kind::Check(BatchKey { precondition, .. })
        | Kind::Touch(BatchKey { precondition, .. })
        | Kind::Increment(BatchIncrement { precondition, .. })) = &mut self.0;
        *precondition = Some(expect.into().into());
        self
    }
}

impl From<Operation> for BatchOperation {
    fn from(operation: Operation) -> Self {
        operation.0.into()
    }
}

impl From<Operation> for v3::BatchOperation {
    fn from(operation: Operation) -> Self {
        BatchOperation::from(operation).into()
    }
}
