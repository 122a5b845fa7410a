//! How to reach a cluster: connection options, contexts, and clients of its HTTP ports.

pub mod address;
mod changes_api;
pub mod cluster_api;
pub mod connection;
pub mod contexts;
mod errors;
pub mod http;
pub mod metrics_text;
mod pools_api;
pub mod ports;
pub mod verify_api;
