//! The whole gateway over real sockets, in front of brokers that misbehave on demand.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on should stop")]

mod changing_leaders;
mod changing_the_cluster;
mod cluster_over_http;
mod deploy;
mod discovery;
mod draining;
mod esc;
mod event_source;
mod fake_cluster;
mod following;
mod grpc_tools;
mod harness;
mod http_ports;
mod reading;
mod rights;
mod run_ownership;
mod streaming;
mod topology_watching;
mod verifying;
mod watching;
mod writing;
