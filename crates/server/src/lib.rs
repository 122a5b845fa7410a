//! What brokers and gateways share as server processes. Nothing here knows about records or Raft.
//!
//! | Module | Job |
//! | --- | --- |
//! | [`http`] | Bounded listeners for gRPC and HTTP/1, request checks, error and health responses |
//! | [`supervision`] | Startup and liveness, for probes and systemd |
//! | [`process_metrics`] | CPU, memory and file descriptors from `/proc`, and the memory limit |
//! | [`embedded_gateway`], [`recorders`] | The monitoring port and the metrics of a process that runs both |
//! | [`log_queue`] | Log lines that wait for their reader |
//! | [`traces`] | W3C trace context, and OpenTelemetry spans with the feature `otlp` |
//!
//! TLS and authentication come from [`evenkeel_transport`].

pub mod descriptors;
pub mod embedded_gateway;
pub mod http;
pub mod log_queue;
pub mod process_metrics;
pub mod recorders;
pub mod supervision;
pub mod traces;
