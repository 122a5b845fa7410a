//! Wire types generated from `proto/`, and the identifiers that all crates share.
//!
//! There is no clock here, and no I/O except through a [`Dialer`]. `ids` has the newtypes, and `routing`
//! maps keys to partitions.

mod agent_prefix;
pub mod backoff;
mod cluster_uuid;
mod cluster_version;
mod cursor;
mod dialer;
mod fence;
mod ids;
#[doc(hidden)]
pub mod known_bugs;
mod metric_table;
mod operations;
pub mod pace;
mod revision;
mod routing;
mod split;
pub mod unclaimed;
mod v1_conversions;
mod v3_conversions;
pub mod wire_version;

pub use agent_prefix::{AgentPrefix, PrefixedChannel};
pub use backoff::Backoff;
pub use cluster_uuid::ClusterUuid;
pub use cluster_version::ClusterVersion;
pub use cursor::{Cursor, NotACursor};
pub use dialer::{Dialer, ReadVotes, could_not_connect, is_refusal, nobody_listens};
pub use fence::{
    CONFIRMS_OFFERS, NotAFence, POOL_NAME_BYTES_MAX, POOL_SHARDS_MAX, TOKEN_FLOOR_MAX, is_pool_name,
    is_pool_under, token_floor,
};
pub use ids::{Epoch, NodeId, PartitionId, Position, Priority, SYSTEM_GROUP, parse_broker};
pub use operations::{OUTCOME_RECORDS_BYTES_MAX, TTL_MS};
pub use revision::{NotARevision, Revision};
pub use routing::{hash_under, partition_of, partition_under};
pub use split::parent_of;

/// The public data and cluster interface, `evenkeel.v1`.
pub mod v1 {
    #![allow(clippy::all, missing_docs)]
    tonic::include_proto!("evenkeel.v1");
}

/// What the public interface has gained since release 0.3.0, `evenkeel.v2`.
pub mod v2 {
    #![allow(clippy::all, missing_docs)]
    tonic::include_proto!("evenkeel.v2");
    pub use crate::v1::watch_event;
}

/// What the public interface has gained since release 0.4.0, `evenkeel.v3`.
pub mod v3 {
    #![allow(clippy::all, missing_docs)]
    tonic::include_proto!("evenkeel.v3");
}

/// What brokers and gateways use among themselves, `evenkeel.internal.v1`.
pub mod internal {
    /// Version 1.
    pub mod v1 {
        #![allow(clippy::all, missing_docs)]
        tonic::include_proto!("evenkeel.internal.v1");
    }
}

/// The part of Zeebe's gateway protocol that reports the topology, `gateway_protocol`.
pub mod gateway_protocol {
    #![allow(clippy::all, missing_docs)]
    tonic::include_proto!("gateway_protocol");
}

/// Every service's descriptors, for gRPC reflection.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// Largest message that brokers and gateways accept from each other. Waiting messages are sent together, and
/// a response may contain a record that was written under other limits. A larger message breaks a stream that
/// many requests share.
pub const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// The largest HTTP/2 frame between servers. Reading a frame costs two system calls, and a frame of this size is still
/// sent in one piece.
pub const HTTP2_FRAME_BYTES_MAX: u32 = 60 << 10;

/// Largest encoded command that a broker accepts. A command travels to brokers, and between them, in one
/// message of at most [`MESSAGE_BYTES_MAX`], together with others that are waiting; one that did not fit
/// could never be replicated. The gateways' limits keep what clients may send far below this.
pub const COMMAND_BYTES_MAX: usize = 40 << 20;

/// Domain of the `google.rpc.ErrorInfo` in our errors.
pub const ERROR_DOMAIN: &str = "evenkeel";

/// The header of a backup's calls, for which a gateway has a reserve of watches and connections.
pub const BACKUP: &str = "evenkeel-backup";

/// The header of a restore's calls. Like those of a backup, they are served while the cluster lacks records.
pub const RESTORE: &str = "evenkeel-restore";

/// No pool can have this name. A fence with it has the id of a restore's mark as its token. It is no header, because a
/// restore sets its mark after its stream has opened.
pub const MARK_POOL: &str = "evenkeel/restore";

/// The header of a write stream whose client can do without it.
pub const OPTIONAL_STREAM: &str = "evenkeel-optional-stream";

/// The response header of a watch whose prefix lies within one co-located group: the id of the group's partition.
pub const PARTITION_OF_PREFIX: &str = "evenkeel-partition-of-prefix";

/// The response header of a watch in a cluster whose partitions were doubled: how many it began with.
pub const FIRST_PARTITIONS_COUNT: &str = "evenkeel-first-partitions-count";
