//! Rebalance runs. A run is stored in the system group, so any gateway can show it, cancel it, or take it
//! over. At most one is active in the cluster.
//!
//! In the order of a run's life:
//!
//! 1. `request` parses what is wanted, and `plan` decides which partitions take part.
//! 2. `start` creates the run in the `store`, in the form that `model` defines.
//! 3. Its `owner` spawns an `executor`, which writes the journal and gives each step to the `step_runner`.
//! 4. If the owner dies, `takeover` continues the run on another gateway.
//!
//! [`Rebalancer`] is the entry point. `response` and `events` present runs to the HTTP API, and `progress` to
//! Prometheus.

mod catch_up;
mod debounce;
mod events;
mod executor;
mod limiter;
mod model;
mod owner;
mod plan;
mod progress;
mod rebalancer;
mod request;
mod response;
mod start;
mod step_runner;
mod store;
mod takeover;

pub use events::{NoEvents, RunEvent, RunEvents};
pub use rebalancer::Rebalancer;
pub use request::{BadRequest, RebalanceRequest};
pub use start::{Accepted, NotStarted};

pub use crate::balance::RefusedBecause;
pub use crate::run_settings::{RunLimits, RunSettings};
