//! Records in a partition that their keys are not routed to: `/cluster/v2/partitions/{id}/misplaced`.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::records::Record;

/// The records of a partition whose keys belong to other partitions. No get finds them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct MisplacedRecords {
    pub count: u64,
    /// The first few, without their values.
    pub examples: Vec<Record>,
}

/// Where a repair continues.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct MoveMisplacedRequest {
    /// The `nextPageToken` of the previous response; null to begin.
    pub page_token: Option<String>,
}

/// One step of a repair.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct MovedMisplaced {
    /// Records that are now in their own partitions. As they were before, without their values.
    pub moved: Vec<Record>,
    /// Records whose own partitions have the key with another value. They stay until they are dropped.
    pub superseded: Vec<Record>,
    /// Null after the last step.
    #[schema(required)]
    pub next_page_token: Option<String>,
}

/// The misplaced records to delete.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct DropMisplacedRequest {
    /// The `superseded` records of one step.
    pub records: Vec<MisplacedVersion>,
}

/// A version of a misplaced record. It has `key` or `keyBase64`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct MisplacedVersion {
    pub key: Option<String>,
    #[schema(content_encoding = "base64")]
    pub key_base64: Option<String>,
    pub version: u64,
}

/// The response to a drop.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct DroppedMisplaced {
    /// Does not count records that were gone, or had another version.
    pub dropped: u64,
}
