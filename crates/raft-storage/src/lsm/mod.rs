//! The state database: an ordered map of bytes ([`database`]) on an LSM tree ([`tree_database`], lsm-tree).
//!
//! There is no journal: what is only in [`memtables`] is replayed from the WAL. [`table_writer`] turns sealed
//! memtables into L0 tables, [`compactor`] compacts them, and [`failure`] reports damage.

mod background_check;
mod blob_relocation;
mod compactor;
pub(crate) mod damaged_copy;
pub(crate) mod database;
mod deferred_drop;
pub(crate) mod failure;
pub(crate) mod file_check;
mod incremental_sync;
mod key_filter;
mod manifest;
mod memtables;
mod reservation;
#[cfg(test)]
mod sync_tests;
mod table_writer;
mod thread_writes;
mod throttle;
mod tree;
pub(crate) mod tree_database;
mod unfinished_files;

pub use database::Backlog;
pub use failure::Damage;
pub use file_check::DamagedFile;
