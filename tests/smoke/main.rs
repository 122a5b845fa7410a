//! The process tests of a plain `cargo test`: rebalancing and failover, and the main path of each other feature.
//!
//! Further cases belong in the suites of `tests/e2e/main.rs`, so that this run stays short.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test that cannot go on has failed")]

mod automatic;
mod batches;
mod dashboard_json;
mod dev_cluster;
mod draining;
mod elections;
mod expiry;
mod failover;
mod http_records;
mod import;
mod installing;
mod metrics;
mod ownership;
mod pools;
mod readme;
mod rebalancing;
mod records;
mod restarting;
mod rights;
mod scaling;
mod settings_reference;
mod streaming;
mod traffic;
mod verify;
mod watching;
