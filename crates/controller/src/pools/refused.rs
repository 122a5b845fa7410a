//! Why a request about a pool was refused.

use tonic::Code;

use crate::system_store::SystemStoreError;

/// A refusal. Nothing has changed, unless the system group was unavailable. The names of pools and the ids of
/// members in it are valid ones, so they need no escaping.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    /// A field of the request is wrong in itself.
    #[error("{problem}")]
    Invalid { reason: &'static str, field: &'static str, problem: String },
    #[error(
        "there is no pool {pool}; `evenkeel pools list` shows the pools, and the first member creates one"
    )]
    UnknownPool { pool: String },
    #[error(
        "member {member} is not in pool {pool}: it has expired, left or never joined; unload everything, then join \
         with a new id"
    )]
    MemberGone { pool: String, member: String },
    #[error(
        "pool {pool} has no member {member}; `evenkeel pools describe {pool} --output wide` shows the ids"
    )]
    UnknownMember { pool: String, member: String },
    #[error("the shards would go to no active member of pool {pool}; start or undrain one")]
    NoTaker { pool: String },
    #[error(
        "member {member} has joined pool {pool} with other fields, or is leaving; join with a new, random id"
    )]
    MemberIdInUse { pool: String, member: String },
    #[error(
        "pool {pool} has {shards} shards, not {asked}; join with {shards}, or stop its members and delete the pool"
    )]
    ShardsDiffer { pool: String, shards: u32, asked: u32 },
    #[error("another member holds shard {shard} with token {token}; name only grants of your own assignment")]
    NotOwner { shard: u32, token: u64 },
    #[error("the cluster has {limit} pools, the most that it may; delete one with `evenkeel pools delete`")]
    TooManyPools { limit: usize },
    #[error(
        "all pools together have {limit} members, the most that they may; stop some, or wait until they expire"
    )]
    TooManyMembers { limit: usize },
    #[error(
        "all pools together may have {limit} shards, and {free} are left; ask for fewer, or delete a pool"
    )]
    TooManyShards { limit: u32, free: u32 },
    #[error("pool {pool} still has members ({members}); stop them, or wait until they expire")]
    NotEmpty { pool: String, members: usize },
    #[error("ownership is paused; resume it with PUT /ESCManager/internal/ownership/resume")]
    Paused,
    #[error("a rebalance of pool {pool} is running; retry when it has finished, which takes at most 30 s")]
    Active { pool: String },
    #[error(
        "a transfer of ownership due to a failover is in progress: member {member} of pool {pool} is leaving or has \
         missed heartbeats; retry when it has gone"
    )]
    Failover { pool: String, member: String },
    #[error("less than two healthy ESC nodes: pool {pool} has {members}; start another member")]
    TooFewMembers { pool: String, members: usize },
    #[error("too many requests about pools are waiting for the system group; retry later")]
    Busy,
    #[error("the gateway is stopping; connect to another one or wait for it to return")]
    Stopping,
    #[error(transparent)]
    Store(#[from] SystemStoreError),
}

impl Refused {
    pub(super) fn invalid(reason: &'static str, field: &'static str, problem: impl Into<String>) -> Self {
        Self::Invalid { reason, field, problem: problem.into() }
    }

    pub(super) fn gone(pool: &str, member: &str) -> Self {
        Self::MemberGone { pool: pool.to_owned(), member: member.to_owned() }
    }

    /// The gRPC code, and the stable name of the error.
    pub fn code_and_reason(&self) -> (Code, &'static str) {
        match self {
            Self::Invalid { reason, .. } => (Code::InvalidArgument, reason),
            Self::UnknownPool { .. } => (Code::NotFound, "UNKNOWN_POOL"),
            Self::UnknownMember { .. } => (Code::NotFound, "UNKNOWN_MEMBER"),
            Self::NoTaker { .. } => (Code::FailedPrecondition, "TOO_FEW_MEMBERS"),
            Self::MemberGone { .. } => (Code::NotFound, "MEMBER_GONE"),
            Self::MemberIdInUse { .. } => (Code::FailedPrecondition, "MEMBER_ID_IN_USE"),
            Self::ShardsDiffer { .. } => (Code::FailedPrecondition, "SHARDS_DIFFER"),
            Self::NotOwner { .. } => (Code::FailedPrecondition, "NOT_OWNER"),
            Self::TooManyPools { .. } => (Code::FailedPrecondition, "TOO_MANY_POOLS"),
            Self::TooManyMembers { .. } => (Code::FailedPrecondition, "TOO_MANY_MEMBERS"),
            Self::TooManyShards { .. } => (Code::FailedPrecondition, "TOO_MANY_SHARDS"),
            Self::NotEmpty { .. } => (Code::FailedPrecondition, "POOL_NOT_EMPTY"),
            Self::Paused => (Code::FailedPrecondition, "PAUSED"),
            Self::Active { .. } => (Code::FailedPrecondition, "ACTIVE"),
            Self::Failover { .. } => (Code::FailedPrecondition, "FAILOVER_IN_PROGRESS"),
            Self::TooFewMembers { .. } => (Code::FailedPrecondition, "TOO_FEW_MEMBERS"),
            Self::Busy => (Code::ResourceExhausted, "POOLS_BUSY"),
            Self::Stopping => (Code::Unavailable, "STOPPING"),
            Self::Store(_) => (Code::Unavailable, "SYSTEM_GROUP_UNAVAILABLE"),
        }
    }
}
