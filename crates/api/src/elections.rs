//! Key locks, elections and sessions: `/v2/elections` and `/v2/sessions`.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::records::Record;

/// A candidate for a key lock.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Campaign {
    pub key: Option<String>,
    /// In place of `key`.
    pub key_base64: Option<String>,
    /// What observers see; by default empty.
    pub value: Option<String>,
    /// In place of `value`.
    pub value_base64: Option<String>,
    /// 1 second to 365 days.
    pub ttl_ms: u64,
    /// How long to wait for the lock; by default not at all. The gateway waits at most a minute.
    pub wait_ms: Option<u32>,
}

/// The result of a campaign.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct CampaignResult {
    pub elected: bool,
    /// Names the lock for as long as it is held. Null unless elected.
    pub revision: Option<String>,
    /// Greater than the token of every earlier holder. Null unless elected.
    pub token: Option<u64>,
    /// The TTL began at least this long after the request was sent.
    pub waited_ms: u32,
}

/// A key lock, or a record of a session.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct HeldRecord {
    pub key: Option<String>,
    /// In place of `key`.
    pub key_base64: Option<String>,
    /// From the campaign, or the put.
    pub revision: String,
}

/// A leader's new value.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Proclamation {
    pub key: Option<String>,
    /// In place of `key`.
    pub key_base64: Option<String>,
    /// From the campaign.
    pub revision: String,
    pub value: Option<String>,
    /// In place of `value`.
    pub value_base64: Option<String>,
}

/// The response to a resignation.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Resigned {
    /// Whether this request freed the lock.
    pub was_held: bool,
}

/// Who holds a key lock.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Election {
    /// Null while there is none.
    pub leader: Option<Record>,
    /// Null without a leader.
    pub token: Option<u64>,
}

/// Records of any partitions.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SessionRecords {
    /// At most 10,000.
    pub records: Vec<HeldRecord>,
}

/// The response to a renewal or a release.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct SessionResult {
    /// The indexes of the records that are gone or have another revision. They were left alone.
    pub lost: Vec<u32>,
}
