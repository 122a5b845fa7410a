//! The gateway of an Evenkeel cluster: stateless, in front of the brokers.
//!
//! Brokers push the topology to it. It sends each request to its partition's leader, parks and
//! replays writes while a partition changes leader, shows the cluster over gRPC and HTTP, and runs
//! the [controller](evenkeel_controller). [`run`] is the whole process; [`Gateway`] splits it into binding and serving.

mod access;
mod admission;
pub mod bad_input;
mod clock;
mod control_plane;
mod controller_adapter;
mod gateway;
mod health;
mod http;
pub mod links;
mod memory;
mod metric_definitions;
mod options;
mod records;
mod refusals;
mod topology;
mod verify;
mod wiring;

pub use evenkeel_controller::planner;
pub use gateway::{Addresses, Gateway, GatewayError, run};
pub use metric_definitions::{RecorderError, install_recorder};
pub use options::{
    ClusterOptions, Contact, LimitOptions, Limits, NetworkOptions, Options, OptionsError, RoutingOptions,
};
pub use wiring::InProcess;
