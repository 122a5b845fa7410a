//! Batches and co-location: `/v2/batch` and `/v2/colocations`.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::records::Record;

/// Operations on keys of one partition. Each sees those before it, and all or none are applied.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Batch {
    pub operations: Vec<BatchOperation>,
}

/// One operation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub enum BatchOperation {
    /// Replaces the record and its TTL.
    Put(Operands),
    Delete(Operands),
    /// Only tests its condition.
    Check(Operands),
    /// Restarts the record's TTL. The record must exist.
    Touch(Operands),
    /// Adds to an int64 in decimal text. No record counts as 0.
    Increment(Operands),
    /// Changes the value, and keeps the TTL. The record must exist.
    Update(Operands),
    /// Replaces and restarts the TTL, and keeps the value. The record must exist.
    SetTtl(Operands),
    /// Returns the record.
    Get(Operands),
}

/// A key, at most one condition, and what the operation needs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Operands {
    pub key: Option<String>,
    /// In place of `key`.
    pub key_base64: Option<String>,
    /// For `put` and `update`.
    pub value: Option<String>,
    /// In place of `value`.
    pub value_base64: Option<String>,
    /// For `put`, `setTtl`, and an `increment` that creates the record: 1 second to 365 days.
    pub ttl_ms: Option<i64>,
    /// For `setTtl`, in place of `ttlMs`: removes the TTL.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub permanent: bool,
    /// For `increment`, which refuses null; by default 1.
    #[serde(default, deserialize_with = "not_null", skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<i64>)]
    pub by: Option<Option<i64>>,
    #[serde(default, deserialize_with = "not_null", skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub if_absent: Option<bool>,
    #[serde(default, deserialize_with = "not_null", skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub if_present: Option<bool>,
    #[serde(default, deserialize_with = "not_null", skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub if_version: Option<u64>,
    #[serde(default, deserialize_with = "not_null", skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub if_revision: Option<String>,
}

/// A revision that a program has failed to read must not turn its condition off.
fn not_null<'de, D: serde::Deserializer<'de>, T: Deserialize<'de>>(given: D) -> Result<Option<T>, D::Error> {
    T::deserialize(given).map(Some)
}

/// The response to a batch.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct BatchApplied {
    pub partition_id: u32,
    pub position: u64,
    /// Of every record that was written. Null for a batch of gets, and while the cluster has no UUID.
    #[schema(required)]
    pub revision: Option<String>,
    /// Greater than the partition's earlier tokens. Absent unless an operation has a TTL.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub token: Option<u64>,
    pub results: Vec<OperationResult>,
}

/// What one operation did.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct OperationResult {
    /// The record's version afterwards, or 0 if there is none.
    pub version: u64,
    pub existed: bool,
    /// The sum, as text because JSON numbers are not exact that far. Absent unless it was an increment.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub value: Option<String>,
    /// Absent unless it was a get of a record that exists.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub record: Option<Record>,
}

/// Keys share a partition if they agree in the prefix and in so many further parts between slashes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Colocation {
    pub prefix: String,
    /// 0 to 16. Absent in a request, it is 1.
    pub segments: Option<u32>,
}

/// All rules.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Colocations {
    pub colocations: Vec<Colocation>,
}
