//! What brokers and gateways share as server processes.

pub mod http;
pub mod process_metrics;
pub mod supervision;
pub mod traces;
