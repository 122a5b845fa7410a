//! The control plane of an Evenkeel cluster: it decides which brokers hold and lead each partition, and moves
//! replicas and leaders.
//!
//! Every gateway runs a [`Controller`]. Controllers keep no state of their own and coordinate through the
//! system group. The modules are layers, from the top:
//!
//! - [`pools`] share out the work of applications.
//! - [`triggers`] start runs and changes: automatic rebalancing, drains, self-healing, and Cisco ESC's ownership
//!   API. `upkeep` keeps the cluster map true.
//! - [`changes`] stores, executes, cancels and takes over changes of membership. At most one is active.
//! - `moves` brings each group's members to what the map wants, and `maps` stores the map.
//! - [`runs`] stores, executes, cancels and takes over runs. At most one is active in the cluster.
//! - `jobs` has what runs and changes share: an owner, its heartbeats, and takeover.
//! - `steps` are what a run does to one partition.
//! - [`balance`] asks the planner whether the cluster is balanced.
//! - [`planner`] is a pure function from the cluster's state and a policy to a plan.
//! - [`audit`], [`backups`], [`lost_writes`] and [`system_store`] keep records in the system group.
//! - [`cluster`] has the traits through which all of them reach the brokers.
//!
//! `docs/internals/controller.md` gives the safety arguments.

pub mod audit;
pub mod backups;
pub mod balance;
pub mod changes;
pub mod clock;
pub mod cluster;
mod controller;
#[cfg(test)]
mod fake_cluster;
mod jobs;
mod leader_poll;
mod leader_reports;
pub mod lost_writes;
mod maps;
mod metric_definitions;
mod moves;
pub mod operations;
mod pause_gauge;
pub mod planner;
pub mod pools;
mod run_settings;
pub mod runs;
mod steps;
pub mod system_store;
pub mod triggers;
mod upkeep;

pub use controller::{Controller, register_metrics};
pub use metric_definitions::BUCKETS as HISTOGRAM_BUCKETS;
