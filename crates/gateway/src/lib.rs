//! The gateway of an Evenkeel cluster: stateless, in front of the brokers.
//!
//! Brokers push the topology to it. It routes each request to its partition's leader, parks and replays
//! writes while a partition changes leader, serves the topology over gRPC and HTTP, and runs the
//! [controller](evenkeel_controller). [`run`] is the whole process; [`Gateway`] splits it into binding and
//! serving.
//!
//! | Layer, top down | Job |
//! | --- | --- |
//! | `in_process`, `gateway`, `grpc_server`, `wiring` | Listeners, start and stop |
//! | `http`, `controller_adapter`, `verify` | The HTTP API, and the controller's access to the cluster |
//! | `credentials`, `traffic_reports` | Exchange revoked tokens, and counts of callers and keys, through the brokers |
//! | `activity` | The last hour, for the console |
//! | `backups`, `pools`, `records`, `topology` | The gRPC services, routing and replay |
//! | `restore_gate` | Refuses applications while records await a restore |
//! | `links` | Connections and streams to brokers |
//! | `reconnects`, `isolation`, `stale_readers` | Send clients away while the gateway is cut off |
//! | `request_counts`, `traffic` | Count each request once, and find the busiest callers and keys |
//! | `admission` | Budgets and request limits |
//! | `options`, `memory`, `refusals`, `limit` | Settings, the sizes of the budgets, errors, and the table of limits |

mod access;
mod activity;
mod admission;
mod backups;
mod balance;
pub mod batch_json;
mod clock;
mod control_plane;
mod controller_adapter;
mod credentials;
pub mod fuzz;
mod gateway;
mod grpc_errors;
mod grpc_server;
mod health;
mod http;
mod in_process;
mod isolation;
mod json_body;
mod latency;
mod limit;
mod links;
mod memory;
mod metric_definitions;
mod options;
mod outcomes;
mod pools;
mod progress;
mod reconnects;
mod records;
mod records_json;
#[cfg(test)]
mod reference;
mod reflection;
mod refusals;
mod request_counts;
mod restore_gate;
mod revocation;
mod rights;
mod stale_readers;
mod topology;
mod traffic;
mod traffic_reports;
mod verdict;
mod verify;
mod wiring;
mod zeebe_balance;

pub use evenkeel_controller::planner;
pub use gateway::{Addresses, Gateway, GatewayError, run, run_embedded};
pub use in_process::InProcess;
pub use metric_definitions::{RecorderError, install_recorder};
pub use options::{
    ClusterOptions, Contact, LimitOptions, Limits, NetworkOptions, Options, OptionsError, RebalanceOptions,
    RoutingOptions, WRITE_BYTES_MAX,
};
