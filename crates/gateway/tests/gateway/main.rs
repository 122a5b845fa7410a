//! The whole gateway, in front of brokers that misbehave on demand.
//!
//! Tests run on paused time, over connections in memory. That clock advances only while every task waits, so a
//! loop that polls must sleep: use `until`. Tests of listeners use `Harness::on_sockets` and the real clock.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on should stop")]

mod backing_up;
mod balance;
mod changing_leaders;
mod changing_the_cluster;
mod cluster_over_http;
mod deploy;
mod discovery;
mod draining;
mod esc;
mod event_source;
mod fake_cluster;
mod fake_lists;
mod fake_watches;
mod following;
mod grpc_tools;
mod harness;
mod http_ports;
mod isolation;
mod limits;
mod network;
mod overload;
mod reading;
mod repairing;
mod request_streams;
mod rerouting;
mod rights;
mod run_limits;
mod run_ownership;
mod run_requests;
mod shared_watches;
mod stalled_targets;
mod streaming;
mod tokens;
mod topology_watching;
mod verifying;
mod watching;
mod watching_splits;
mod writing;
mod zeebe_metrics;
