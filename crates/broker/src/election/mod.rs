//! Priority election: which replica campaigns, and when.
//!
//! [`schedule`] decides, and `elector` makes replicas campaign. `ticker` sends heartbeats and quiesces idle
//! partitions. `roles` reacts when a replica's role changes. `deposed` brings an old leader back when the
//! candidate that deposed it does not win. `drained` keeps a drained broker at the end of the order. `closed`
//! shortens the wait for a broker that has crashed.

pub(crate) mod closed;
pub(crate) mod deposed;
pub(crate) mod drained;
pub(crate) mod elector;
mod liveness;
mod reachability;
pub(crate) mod roles;
pub mod schedule;
pub(crate) mod ticker;
