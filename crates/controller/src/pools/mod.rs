//! Pools: applications share out shards, and one member at a time owns each.
//!
//! Every gateway keeps a copy of all pools, and changes them by compare-and-set in the system group. The
//! modules, from the top:
//!
//! - `service`, `rebalance` and `restores` serve requests. `sweeper` acts when time has passed.
//! - `local_copy` keeps the copy and commits changes; `heartbeats` writes heartbeats. Each has one write in
//!   flight, however many members there are.
//! - `store` is the layout in the system group.
//! - The others are pure. `changes` lists every change.
//!
//! `docs/internals/pools.md` gives the safety argument.

mod changes;
mod fitness;
mod heartbeats;
mod interventions;
mod local_copy;
#[cfg(test)]
mod model_tests;
mod placement;
mod plan;
mod rebalance;
mod refused;
mod requests;
mod restores;
mod service;
mod state;
mod store;
mod sweeper;
#[cfg(test)]
mod tests;
mod timers;

pub use interventions::Intervention;
pub use refused::Refused;
pub use service::{PoolChanges, Pools};
pub use state::Restore;
