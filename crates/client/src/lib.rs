//! The Rust client of an Evenkeel cluster.
//!
//! [`Client`] talks to one or more gateways and hides what a caller cannot act on: a gateway that went away,
//! a partition that changes its leader, a reply that got lost. Every write carries a request id and every
//! retry repeats it, so a write applies once however often it is sent (`request_ids`). Waiting is bounded: each
//! call has a deadline, each retry backs off (`attempts`). What remains is a typed [`ClientError`] that says
//! what failed and what to do about it.
//!
//! [`Client::join`] shares out work among processes, [`Client::lock`] gives it to one,
//! [`Client::campaign`] elects a leader, and [`Client::mirror`] keeps a local copy of records.
//!
//! ```no_run
//! # async fn example() -> Result<(), evenkeel_client::ClientError> {
//! use evenkeel_client::{Client, Condition};
//!
//! let client = Client::connect(["127.0.0.1:26500"]).await?;
//! let put = client.put("order-1", "paid", Some(Condition::MustNotExist)).await?;
//! println!("partition {}, version {}", put.partition_id, put.version);
//! if let Some(revision) = put.revision {
//!     // Fails if anybody has written or deleted the record since.
//!     client.put_if("order-1", "shipped", revision).await?;
//! }
//! # Ok(())
//! # }
//! ```

mod attempts;
mod backups;
mod batch;
mod call;
mod change_cursor;
mod choice;
mod client;
mod connection;
mod credentials;
mod error;
mod expect;
mod gateways;
mod health;
mod key_lock;
mod lane;
mod lease_clock;
mod mirror;
mod observer;
mod operation;
mod options;
mod pipeline;
mod pools;
mod records_v2;
mod records_v3;
mod releases;
mod renewals;
mod request_ids;
mod request_stream;
mod resumption;
mod rpc;
mod scope;
mod session;
mod shared_calls;
mod shared_stream;
mod silence;
mod state_stream;
mod streamable;
mod waits;
mod watch;
mod watch_topology;

pub use batch::Batch;
pub use call::CARRIED_BYTES_PER_S_MIN;
pub use change_cursor::ChangeCursor;
pub use client::{Client, ListQuery};
pub use credentials::{NotAToken, Token};
pub use error::{ClientError, Refusal};
pub use evenkeel_protocol::backoff::{BACKOFF_INITIAL, BACKOFF_MAX, Backoff};
pub use evenkeel_protocol::v1::{Fence, Grant};
pub use evenkeel_protocol::{ClusterUuid, Cursor, NotACursor, NotAFence, NotARevision, Revision, v1, v2, v3};
pub use evenkeel_transport::{ClientTls, ClientTlsError, UnreadableFile};
pub use expect::{Condition, Expect};
pub use key_lock::KeyLock;
pub use mirror::Mirror;
pub use observer::{Leader, Observer};
pub use operation::Operation;
pub use options::Options;
pub use pipeline::{Pipeline, Submitted};
pub use pools::membership::{self, Unload};
pub use pools::{FencedClient, JoinOptions, Lock, Member, PoolWatch};
pub use records_v3::RangeQuery;
pub use session::Session;
pub use watch::{Watch, WatchQuery};
pub use watch_topology::TopologyWatch;
