//! Evenkeel as its users see it: real broker and gateway processes, real disks, real signals.
//!
//! Each module covers one topic. `harness` starts clusters on their own ports and limits how many run at
//! once. Every wait is for a condition, with a deadline that reports what was last seen.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test that cannot go on has failed")]

mod advice;
mod automatic;
mod backup;
mod bad_configuration;
mod bad_targets;
mod bootstrap;
mod cluster_commands;
mod commands;
mod compatibility;
mod config_mismatch;
mod connections;
mod connectivity;
mod cursors;
mod dev_cluster;
mod divergence;
mod documents;
mod draining;
mod dry_runs;
mod failover;
mod fixed_distribution;
mod fsync_failures;
mod full_disk;
mod graceful_shutdown;
mod harness;
mod high_latency;
mod http_errors;
mod identity;
mod import;
mod joining;
mod leadership;
mod leases;
mod membership;
mod membership_api;
mod membership_faults;
mod membership_steps;
mod metrics;
mod operator_cli;
mod overload;
mod ownership;
mod pool_commands;
mod quiescence;
mod rare_outcomes;
mod readme;
mod rebalancing;
mod rebuilding;
mod record_commands;
mod records;
mod recovery;
mod request_ids;
mod restart_risk;
mod revisions;
mod run_outcomes;
mod run_takeover;
mod runs;
mod saved_settings;
mod security;
mod streaming;
mod upgrading;
mod vanished_disk;
mod verify;
mod watch_history;
mod watching;
