//! The comparison of a partition's replicas: `/cluster/v2/partitions/{id}/verify`.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::Open;
use crate::misplaced::MisplacedRecords;

/// One line of the response.
#[derive(Clone, Debug, PartialEq, Serialize, ToSchema)]
#[serde(untagged)]
pub enum VerifyEvent {
    Progress(VerifyProgress),
    Result(VerifyResult),
}

/// A [`VerifyEvent`] as a client reads it: a malformed event is an error, and an unknown one is not.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(tag = "event", rename_all = "lowercase")]
pub enum VerifyLine {
    Progress(VerifyProgress),
    Result(VerifyResult),
    /// An event of a newer gateway.
    #[serde(other)]
    Unknown,
}

/// How far the hashing has got, summed over the replicas.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct VerifyProgress {
    #[serde(default)]
    #[schema(inline, required)]
    pub event: ProgressTag,
    pub partition_id: u32,
    pub records_hashed: u64,
    pub records_total: u64,
    /// Records read in search of misplaced ones, which follows the hashing.
    #[serde(default)]
    pub records_scanned: u64,
}

/// Marks a progress line.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum ProgressTag {
    #[default]
    Progress,
}

/// Whether the replicas of a partition hold the same records.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct VerifyResult {
    #[serde(default)]
    #[schema(inline, required)]
    pub event: ResultTag,
    pub partition_id: u32,
    #[schema(value_type = Verdict)]
    pub verdict: Open<Verdict>,
    /// The log position that was compared.
    pub position: Option<u64>,
    pub replicas: Vec<VerifiedReplica>,
    /// Brokers with equal records, the largest group first.
    #[serde(default)]
    pub groups: Vec<Vec<u64>>,
    /// Brokers whose replicas this request took out of service.
    pub quarantined: Vec<u64>,
    /// Null if the partition was not searched for them.
    pub misplaced: Option<MisplacedRecords>,
    /// For people, each with its remedy.
    pub problems: Vec<String>,
}

/// Marks the result line.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum ResultTag {
    #[default]
    Result,
}

/// The outcome of a comparison.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum Verdict {
    /// Every replica was hashed, and all agree.
    Consistent,
    /// The hashed replicas agree, but some were not hashed, or the search for misplaced records failed.
    #[default]
    Incomplete,
    /// A majority of the replica set agrees, and some replicas differ from it.
    Diverged,
    /// Replicas differ, and no majority agrees.
    Disputed,
    /// All replicas agree, and hold records that belong to other partitions.
    Misplaced,
}

/// The hash of one replica, or why there is none.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct VerifiedReplica {
    pub node_id: u64,
    pub records: Option<u64>,
    pub hash: Option<String>,
    #[schema(value_type = Option<NotVerified>)]
    pub not_verified: Option<Open<NotVerified>>,
}

/// Why a replica has no comparable hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum NotVerified {
    Unreachable,
    Quarantined,
    NoMarker,
    OtherPosition,
    Failed,
}
