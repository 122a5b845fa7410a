//! Records: `/v2/records`.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::problem::Cause;

/// A record. Its key and value are text if they are UTF-8, and Base64 otherwise.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Record {
    /// Absent unless the key is UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub key: Option<String>,
    /// Absent if the key is UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false, content_encoding = "base64")]
    pub key_base64: Option<String>,
    pub partition_id: u32,
    /// The Raft log index of the write.
    pub position: u64,
    /// Identifies this write, and never repeats for a key. Null while the cluster has no UUID. Absent in a
    /// `delete` event.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub revision: Option<Option<String>>,
    /// Absent unless the value is UTF-8, with `keysOnly`, and in a `delete` event.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub value: Option<String>,
    /// Absent if the value is UTF-8, with `keysOnly`, and in a `delete` event.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false, content_encoding = "base64")]
    pub value_base64: Option<String>,
    /// 1 for a key's first write, and one more for each later write. Restarts after a delete.
    pub version: u64,
    /// Absent if the record is permanent.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub ttl_ms: Option<u64>,
    /// About how much of the TTL is left; in an event, was left at the change. Absent if the record is permanent.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub expires_in_ms: Option<u64>,
    /// Absent unless this is the `delete` event at the end of a TTL.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub expired: Option<bool>,
}

/// One page of a list.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct RecordPage {
    /// Null on the last page.
    #[schema(required)]
    pub next_page_token: Option<String>,
    /// Where the first page was read: send it as `Last-Event-ID` to watch from there. Null if a stale list
    /// has several pages, and on a later page whose token could not carry it.
    pub positions: Option<String>,
    pub records: Vec<Record>,
}

/// The response to a write.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Written {
    pub partition_id: u32,
    pub position: u64,
    /// Identifies this write, and never repeats for a key. Null while the cluster has no UUID.
    pub revision: Option<String>,
    pub version: u64,
    /// Greater than the partition's earlier tokens. Absent without a TTL.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub token: Option<u64>,
}

/// The response to a delete.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Deleted {
    pub existed: bool,
    pub partition_id: u32,
    pub position: u64,
}

/// The data of the `error` event that ends a watch.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct WatchError {
    pub detail: String,
    #[serde(flatten)]
    #[schema(inline)]
    pub cause: Cause,
}
