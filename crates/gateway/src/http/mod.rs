//! The gateway's HTTP API, on the API port and the monitoring port.
//!
//! Each resource has a module with its handlers and a function `operations`, which pairs every handler with
//! its description. [`routes`] builds the routers and the OpenAPI document from these lists.
//!
//! To add a route:
//!
//! 1. Declare its request and response types in [`evenkeel_api`].
//! 2. Write the handler, and add it to `operations` in its module. List a new module in [`routes`]. A handler
//!    that can fail returns an [`api_error::ApiResult`].
//!
//! A `GET` requires the role `read` unless it says otherwise. Any other method must name its [`rules`].

mod activity;
mod actuator;
mod api_error;
mod audit;
mod batch;
mod brokers;
mod caller;
mod changes;
mod cluster_json;
mod console;
mod counted_as;
mod counts;
mod elections;
mod entity_tags;
mod errors;
mod esc;
mod event_streams;
mod exporting;
mod grpc_problem;
mod health;
mod map_json;
mod misplaced;
mod openapi;
mod openapi_page;
mod operation;
mod partitions;
mod pools;
mod pools_json;
mod query;
mod rebalance;
mod reconnects;
mod records;
pub(crate) mod reserve;
mod restart_risk;
mod routes;
mod rules;
mod state;
mod topology;
pub(crate) mod trace_names;
mod traffic;
mod verify;
mod watches;
mod zeebe_cluster;

pub(crate) use counts::count_request;
#[cfg(test)]
pub(crate) use grpc_problem::http_status;
#[cfg(test)]
pub(crate) use routes::DOCUMENT;
pub(crate) use routes::{api_routes, http_need, monitoring_routes};
pub(crate) use state::{HttpState, Permits};
