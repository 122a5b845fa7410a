//! What the operator's commands and the development tools share.
//!
//! [`client`] reaches a cluster, [`topology`] and [`health`] interpret what it reports, and [`rebalance`],
//! [`changes`] and [`import`] drive long operations. [`output`] prints the results, and a [`failure::Failure`]
//! ends a command with its exit code.

pub mod changes;
pub mod client;
pub mod failure;
pub mod health;
pub mod import;
pub mod output;
pub mod process;
pub mod rebalance;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod topology;

/// The gateway that is used if none is named.
const GATEWAY_DEFAULT: &str = "127.0.0.1:26500";
