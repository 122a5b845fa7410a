//! Reading and writing records.

pub mod colocate;
pub mod delete;
mod delete_prefix;
pub mod fence;
pub mod get;
pub mod import;
pub mod keys;
pub mod list;
pub mod operations;
mod pages;
pub mod put;
pub mod watch;
