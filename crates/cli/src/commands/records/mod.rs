//! Reading and writing records.

pub mod delete;
mod delete_prefix;
pub mod fence;
pub mod get;
pub mod import;
mod keys;
pub mod list;
mod pages;
pub mod put;
pub mod watch;
