//! The checkers of histories, and the layering of the workspace's modules.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test that cannot go on has failed")]

mod against_brute_force;
mod module_cycles;
mod register_histories;
mod watch_deliveries;
