//! The request and response types of the HTTP API, declared once for the gateway, the controller and the CLI.
//!
//! Each module holds one resource. The gateway generates the schemas of its OpenAPI document from these
//! types, so their doc comments are written for users of the API.
//!
//! A client must be able to read the responses of older and newer gateways:
//!
//! - Responses may have unknown fields, and their enums are wrapped in [`Open`].
//! - A field that the previous release does not send, or that stored JSON may lack, is an `Option` or has a default.
//! - An `Option` is sent as `null`, unless its description says "Absent".
//!
//! Times are in RFC 3339, and durations in ISO 8601.

pub mod activity;
pub mod actuator;
pub mod audit;
pub mod batch;
pub mod brokers;
pub mod caller;
pub mod changes;
pub mod elections;
pub mod health;
pub mod load;
pub mod misplaced;
mod open;
pub mod ownership;
pub mod partitions;
pub mod pools;
pub mod problem;
pub mod rebalance;
pub mod records;
pub mod restart_risk;
pub mod topology;
pub mod traffic;
pub mod verify;
pub mod zeebe_cluster;

pub use open::Open;
