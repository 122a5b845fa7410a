//! Who leads a partition, and how that changes.
//!
//! - Elections: [`election`] decides when a replica stands, and [`elector`] makes it stand. [`pulse`] shows
//!   that leaders are alive, and lets them fall silent when [`resting`] says so.
//! - Planned changes: [`step_down`] chooses the next leader, [`transfer`] decides each step, [`handover`]
//!   takes it. [`drained`] and [`leaving`] hand over everything that a broker leads; [`deposed`] is the old
//!   leader's way back if a target did not win.
//! - [`tenure`]: what a broker does only while it leads.

pub(crate) mod deposed;
pub(crate) mod drained;
pub mod election;
pub(crate) mod elector;
pub(crate) mod handover;
pub(crate) mod leaving;
pub(crate) mod pulse;
pub(crate) mod resting;
#[cfg(test)]
mod slow_disk_tests;
pub mod step_down;
pub(crate) mod tenure;
pub mod transfer;
