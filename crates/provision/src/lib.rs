//! Sets up and changes clusters on machines.
//!
//! The [`folder`] of [`init`] describes a cluster, and each machine's `bundle` is derived from it. [`install`] brings a
//! `machine` up to its bundle, and a [`rollout`], the command `deploy`, does that for all of them over ssh. The
//! [`ca`] and the [`token_file`] also serve clusters that have no folder.

pub mod broker;
mod bundle;
pub mod ca;
pub mod certificates;
mod command;
mod context;
mod error;
mod files;
pub mod folder;
mod git;
mod history;
pub mod init;
pub mod install;
mod inventory;
mod machine;
mod probe;
mod prometheus;
pub mod rollout;
mod serving;
mod settings_file;
pub mod shipped;
mod ssh_alias;
mod start_over;
pub mod token_file;
pub mod uninstall;

pub use error::Error;
