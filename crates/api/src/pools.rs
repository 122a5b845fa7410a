//! Pools: `/v1/pools`. A rebalance responds with [`OwnershipRebalance`](crate::ownership::OwnershipRebalance).

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// One member's ownership of one shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Grant {
    /// From 0.
    pub shard: u32,
    /// Greater than that of every earlier grant in the cluster.
    pub token: u64,
}

/// A request to join a pool.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct JoinPool {
    /// Random, and never used again: 1 to 64 letters, digits, `-` or `_`.
    pub member_id: String,
    /// For people, such as a host name: 1 to 128 bytes.
    pub name: String,
    /// 0 to 4,096. Must equal the pool's.
    pub shards: u32,
    /// The member expires this long after its last heartbeat: 2,000 to 300,000. By default 10,000.
    pub timeout_ms: Option<u32>,
    /// Shown to whoever reads the pool, such as an address: at most 512 bytes.
    pub info: Option<String>,
    /// The pool is rebalanced automatically while it has a member that sets this.
    #[serde(default)]
    pub automatic: bool,
    /// The member always keeps a wait for its assignment open. A shard then becomes its own only with its next
    /// request, and goes to another member if that does not come.
    #[serde(default)]
    pub confirms_offers: bool,
}

/// A member's heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Heartbeat {
    /// Grants that the member has unloaded, whether it was asked to or not. A release is final for its token.
    pub released: Vec<Grant>,
    /// Grants that the member was asked to unload, and keeps.
    pub declined: Vec<Grant>,
    /// The member is asked for everything, given nothing, and removed once it owns nothing.
    pub leaving: bool,
}

/// What a member owns.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Assignment {
    /// Load these.
    pub keep: Vec<Grant>,
    /// Still owned: release or decline each.
    pub unload: Vec<Grant>,
    /// How often to send a heartbeat.
    pub heartbeat_ms: u32,
    /// Grows when the assignment changes. Ignore an assignment with a lower one than you have seen.
    pub revision: u64,
}

/// Every pool, in order of name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PoolList {
    pub pools: Vec<Pool>,
}

/// A pool, and who owns its shards.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Pool {
    pub name: String,
    pub shards: u32,
    /// Grows when a member or an owner changes.
    pub revision: u64,
    /// Whether it is rebalanced automatically.
    pub automatic: bool,
    /// How many shards have no owner.
    pub unowned: u32,
    /// In the order in which they joined.
    pub members: Vec<PoolMember>,
    /// The shards that no member has run for 15 s since their last failure.
    #[serde(default)]
    pub failing: Vec<FailingShard>,
}

/// A shard that members could not load.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FailingShard {
    pub shard: u32,
    /// In a row.
    pub failures: u32,
    /// The last member's name and its error. Empty beyond 32 shards.
    pub error: String,
}

/// A member's report that it could not load a shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct FailureReport {
    pub grant: Grant,
    /// For people. The first 200 characters are kept.
    pub error: String,
}

/// A request to move one shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MoveShard {
    pub shard: u32,
    /// The id of its next owner.
    pub to: String,
}

/// A process that has joined a pool.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct PoolMember {
    pub member_id: String,
    pub name: String,
    /// Empty if the member gave none.
    pub info: String,
    /// In order of shard.
    pub owns: Vec<Grant>,
    /// The shards among `owns` that it has been asked to unload.
    pub unloading: Vec<u32>,
    pub leaving: bool,
    pub timeout_ms: u32,
    /// `active`, or why it is given no shards: `evicted`, `leaving`, `silent`, `drained` or `failing`.
    #[serde(default)]
    pub state: String,
}

/// Where to raise a fence. If both lists are empty, in every partition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct RaiseFence {
    pub partition_ids: Vec<u32>,
    /// The partitions of these keys, too.
    pub keys: Vec<String>,
}

/// Where a fence is now raised.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct FenceRaised {
    pub partition_ids: Vec<u32>,
}
