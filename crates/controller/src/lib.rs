//! The control plane of an Evenkeel cluster: it decides which broker leads each partition, and moves leaders.
//!
//! Every gateway runs a [`Controller`]. Controllers keep no state of their own and coordinate through the
//! system group. The modules are layers, from the top:
//!
//! - [`triggers`] start runs: automatic rebalancing, drains, and Cisco ESC's ownership API.
//! - [`runs`] stores, executes, cancels and takes over runs. At most one is active in the cluster.
//! - `steps` are what a run does to one partition.
//! - [`planner`] is a pure function from the cluster's state and a policy to a plan.
//! - [`audit`] and [`system_store`] keep records in the system group.
//! - [`cluster`] has the traits through which all of them reach the brokers.
//!
//! `docs/internals/controller.md` gives the safety arguments.

pub mod audit;
pub mod clock;
pub mod cluster;
mod controller;
mod jobs;
mod leader_poll;
mod leader_reports;
mod metric_definitions;
mod pause_gauge;
pub mod planner;
mod run_settings;
pub mod runs;
mod steps;
pub mod system_store;
pub mod triggers;

pub use controller::{Controller, register_metrics};
pub use metric_definitions::HISTOGRAM_BUCKETS;
