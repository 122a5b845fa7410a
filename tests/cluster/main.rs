//! Evenkeel as its users see it: real broker and gateway processes, real disks, real signals.
//!
//! Each module tells one story. `harness` starts clusters on their own ports and limits how many run at once.
//! Every wait is for a condition, with a deadline that reports what was last seen.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test that cannot go on has failed")]

mod automatic;
mod backing_up;
mod bad_configuration;
mod bad_targets;
mod commands;
mod compatibility;
mod connections;
mod cursors;
mod dev_cluster;
mod disagreement;
mod distance;
mod divergence;
mod documents;
mod draining;
mod failing_sync;
mod failover;
mod fixed_distribution;
mod formation;
mod full_disk;
mod harness;
mod http_errors;
mod identity;
mod importing;
mod leadership;
mod leases;
mod observing;
mod operating;
mod orderly_stop;
mod overload;
mod ownership;
mod plans;
mod rare_outcomes;
mod reaching;
mod readme;
mod rebalancing;
mod rebuilding;
mod records;
mod recovery;
mod request_ids;
mod restart_risk;
mod resting;
mod revisions;
mod run_outcomes;
mod run_takeover;
mod runs;
mod security;
mod streaming;
mod upgrading;
mod vanished_disk;
mod verifying;
mod watch_history;
mod watching;
