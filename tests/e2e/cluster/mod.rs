//! Evenkeel as its users see it every day, on real processes: the commands, the APIs, settings, security,
//! rebalances, joining, the manual's examples, and what earlier releases stored.
//!
//! The gate runs this suite, so a test belongs here if it is quick and an ordinary change is likely to break it.
//! Slower subjects belong in `recovery` or `faults`.
//!
//! Each module covers one topic. The harness starts clusters on their own ports and limits how many run at
//! once. Every wait is for a condition, with a deadline that reports what was last seen.

pub mod backup;
mod bad_configuration;
mod balance;
mod cluster_commands;
mod commands;
mod compatibility;
mod cursors;
mod documents;
mod fixed_distribution;
mod graceful_shutdown;
mod harness;
mod http_errors;
mod import;
mod joining;
mod membership_api;
mod metrics;
mod operator_cli;
mod ownership;
mod record_commands;
mod revisions;
mod runs;
mod saved_settings;
mod security;
mod streaming;
mod upgrading;
mod zeebe_metrics;
