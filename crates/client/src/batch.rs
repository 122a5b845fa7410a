//! [`Batch`]: operations that may also read, or change only a value or a TTL.

use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::v2::BatchKey;
use evenkeel_protocol::v3::batch_operation::Operation as Kind;
use evenkeel_protocol::v3::{BatchOperation, BatchSetTtl, BatchUpdate};

use crate::expect::Expect;
use crate::operation::{Operation, millis};

/// Operations on keys of one partition, for [`Client::apply`](crate::Client::apply). Each has one result.
///
/// ```
/// # use evenkeel_client::{Batch, Operation};
/// let batch = Batch::new().then(Operation::increment("orders/42/total", 4, None)).get("orders/42/address");
/// ```
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct Batch(pub(crate) Vec<BatchOperation>);

impl Batch {
    /// A batch without operations.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a put, a delete, a check, a touch or an increment.
    pub fn then(mut self, operation: Operation) -> Self {
        self.0.push(operation.into());
        self
    }

    /// Reads a record, as the operations before have left it. A batch of gets reads at one instant.
    pub fn get(self, key: impl Into<Bytes>) -> Self {
        self.with(Kind::Get(BatchKey { key: key.into(), precondition: None }))
    }

    /// Changes a record's value, and keeps its TTL and time of expiry. The record must exist, and be as expected.
    pub fn update(self, key: impl Into<Bytes>, value: impl Into<Bytes>, expect: Option<Expect>) -> Self {
        let precondition = expect.map(Into::into);
        self.with(Kind::Update(BatchUpdate { key: key.into(), value: value.into(), precondition }))
    }

    /// Replaces and restarts a record's TTL; `None` makes it permanent. The record must exist, and be as expected.
    pub fn set_ttl(self, key: impl Into<Bytes>, ttl: Option<Duration>, expect: Option<Expect>) -> Self {
        let precondition = expect.map(Into::into);
        self.with(Kind::SetTtl(BatchSetTtl { key: key.into(), precondition, ttl_ms: millis(ttl) }))
    }

    fn with(mut self, operation: Kind) -> Self {
        self.0.push(BatchOperation { operation: Some(operation) });
        self
    }
}

impl From<Vec<BatchOperation>> for Batch {
    fn from(operations: Vec<BatchOperation>) -> Self {
        Self(operations)
    }
}
