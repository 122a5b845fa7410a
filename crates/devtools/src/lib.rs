//! The development subcommands of the `evenkeel` binary: [`dev`] runs a local cluster, [`demo`] takes one
//! through a failover, a rebalance and a new broker, and [`mod@bench`] measures one.
//!
//! A local cluster consists of child processes of the current executable, so these work only from that
//! binary. Each `run` boxes its future, so that it is compiled in this crate.

pub mod bench;
pub mod demo;
pub mod dev;
mod load;
mod local_cluster;
pub mod slow_link;
