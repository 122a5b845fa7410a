//! What a broker serves.
//!
//! [`grpc`] is the port for gateways ([`broker`]) and for other brokers ([`raft`], [`integrity`]).
//! Both use [`membership`].
//! [`monitoring`] is the HTTP port for metrics, health and exporters.

pub mod admission;
mod append_budget;
mod appends;
pub mod broker;
mod callers;
pub mod credentials;
pub mod cuts;
mod exporting;
mod get_responses;
mod gets;
pub mod grpc;
mod histories;
pub mod integrity;
mod lists;
pub mod membership;
pub mod monitoring;
mod newest_streams;
pub mod raft;
pub mod raft_service;
pub mod relay;
pub mod running;
mod snapshots;
pub mod traffic;
mod watch_stream;
mod watches;
pub mod writes;
