//! Everything the gateway serves over HTTP, on both ports. [`routes`] puts it together. What it shows and
//! starts is in the other folders, which know nothing about this one.

mod audit;
mod brokers;
mod cluster_json;
mod console;
mod entity_tags;
mod esc;
mod exporting;
mod grpc_problem;
mod health;
mod openapi;
mod openapi_page;
mod partitions;
mod rebalance;
mod records;
mod records_json;
mod restart_risk;
pub(crate) mod routes;
pub(crate) mod topology_stream;
pub(crate) mod trace_names;
mod verify;
mod watches;
