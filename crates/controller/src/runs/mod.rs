//! Rebalance runs.

mod events;
mod executor;
pub(crate) mod journal;
pub(crate) mod limiter;
pub(crate) mod model;
pub(crate) mod plan;
mod rebalancer;
pub(crate) mod request;
mod settling;
mod start;
mod store;
mod takeover;

pub use events::{NoEvents, RunEvent, RunEvents};
pub use model::{BalanceJson, PartitionRunJson, RunHead, RunJson};
pub use plan::RefusedBecause;
pub use rebalancer::Rebalancer;
pub use request::{BadRequest, RebalanceRequest, RunSettings};
pub use start::{Accepted, NotStarted};
