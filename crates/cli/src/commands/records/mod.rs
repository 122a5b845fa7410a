//! Reading and writing records.

pub mod backup;
mod backup_file;
pub mod delete;
pub mod get;
pub mod import;
pub mod list;
pub mod put;
pub mod restore;
pub mod watch;
