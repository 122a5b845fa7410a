//! What the operator's commands and the development tools share.
//!
//! [`client`] reaches a cluster, and [`rebalance`],
//! [`changes`] and [`import`] drive long operations. [`output`] prints the results, and a [`failure::Failure`]
//! ends a command with its exit code. [`polling`] waits for a cluster, [`atomic_file`] replaces a file, and
//! [`toml_text`] keeps the comments in one.

pub mod atomic_file;
pub mod backup_headroom;
pub mod changes;
pub mod client;
pub mod failure;
pub mod import;
pub mod output;
pub mod polling;
pub mod process;
pub mod prometheus_rules;
pub mod rebalance;
pub mod restart_risk;
pub mod status_table;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod toml_text;
pub mod window;

/// The gateway that is used if none is named.
pub const GATEWAY_DEFAULT: &str = "127.0.0.1:26500";
