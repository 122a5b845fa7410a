//! The write-ahead log (WAL) of a broker: all its Raft groups append to one stream of frames.
//!
//! # Layout
//!
//! The WAL is a directory of segments `<sequence, 20 digits>.log`, numbered without gaps. A segment is a
//! header (`segment`), a checkpoint (the state of every group when the segment began: vote, committed,
//! purged, range of entries), then batches (`batches`) of frames (`frame`) in the order in which they
//! were queued:
//!
//! ```text
//! segment = header checkpoint batch* zeros
//! header  = magic[8] version:u32 crc:u32 sequence:u64 salt:u64 first_batch:u64
//! batch   = a frame with the number, length and checksum of what follows; frame*
//! frame   = crc:u32 length:u32 magic:u8 kind:u8 flags:u16 group:u32 term:u64 node:u64 index:u64 payload[length]
//! ```
//!
//! Numbers are little-endian; `crc` is the CRC32C of the WAL's random salt and everything after the `crc`
//! field. The salt keeps a client's value from passing for a frame. A command's payload is written as
//! received.
//!
//! # Positions
//!
//! For every group `purged ≤ durable ≤ applied ≤ committed ≤ appended`. The WAL stores purged, committed (a
//! hint for restart, never ahead of the truth) and appended. Durable and applied belong to the state machine,
//! which lets the WAL purge only what is in its tables on disk. Flushed is what `committer` has reported.
//! It may lag behind applied, since an entry is committed once a majority has it, even without this replica:
//! after a crash the state may be ahead of the WAL (`state_ahead`).
//!
//! # Durability
//!
//! One committer takes everything queued, writes it with one call, syncs once and then completes every
//! caller. Meanwhile the next batch accumulates. Small batches go into preallocated space, so that most syncs
//! leave the file's length and blocks unchanged and the file system has only the data to write. A segment's
//! header and checkpoint are durable before its name is, and its name before its first frame. Appends,
//! truncations and most votes (`votes`) are reported when durable; purges and committed positions go with
//! the next batch. A batch that finds the disk full waits for space. Any other failed write, and any failed
//! sync, is fatal: nothing is retried.
//!
//! # Recovery
//!
//! An invalid batch with no later one anywhere is a torn write: it was never acknowledged, and the WAL
//! continues in its place. Anything else that is invalid is corruption and stops the start (`recovery`).
//! `damage` finds out which groups are affected; `copy` writes a new WAL without them.
//! `remains` reads every entry that is left, for a disk that has to be saved.
//!
//! # Space
//!
//! A segment is deleted, oldest first, once it holds no live entry. Since every segment begins with a
//! checkpoint, votes and positions never hold an old one back. Entries of slow or idle groups that do are
//! written again at the end of the WAL (`rewrite`). A group whose replica has left is dropped (`forget`).
//!
//! The location of each live entry is kept in memory, at some 100 bytes per entry. How many there are depends
//! on how far the callers purge.
//!
//! # Cost of an append
//!
//! Under load, one fdatasync is shared by every append that was queued during the previous one; a lone append
//! pays for its own. The payload is copied once, into the batch; readers share it from the cache without a
//! copy. There is one small allocation per call, none per entry. Checksums are computed before the one lock
//! is taken; under it, an append costs a copy and about 100 ns per entry.

pub(crate) mod batches;
mod checkpoint;
mod chunked;
mod committer;
mod copy;
mod damage;
mod entry_cache;
mod entry_codec;
mod entry_source;
mod error;
mod forget;
pub(crate) mod frame;
mod group_index;
mod group_log;
mod handle;
mod preallocation;
pub(crate) mod recovery;
pub(crate) mod remains;
mod rewrite;
pub(crate) mod segment;
mod shared;
mod state_ahead;
mod syncs;
pub(crate) mod unread;
mod vote_state;
mod votes;
mod wal_core;

#[cfg(test)]
mod tests;

pub use batches::last_write;
pub use copy::{CopyError, copy_without};
pub use damage::{Affected, affected_groups, is_intact};
pub use error::{OpenWalError, WalFailure, WalUnavailable};
pub use group_log::GroupLog;
pub use handle::Wal;
pub use shared::{CommitterDriver, WalOptions};
pub use syncs::{SLOW_SYNC, Syncs};
