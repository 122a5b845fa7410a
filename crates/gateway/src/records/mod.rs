//! Requests for records. [`service`] checks a request, and `writes`, `request_stream`, `reads`, `list` or
//! `watch` sends it to brokers through the [`router`]. `replay` decides what follows a failed attempt.
//! `sessions` and `elections` are built from these.

mod attempt;
pub(crate) mod batch_reads;
mod batch_routes;
pub(crate) mod cluster_identity;
pub(crate) mod colocations;
mod conditions;
mod cuts;
mod elections;
mod exemptions;
mod fences;
mod grpc_v1;
pub(crate) mod grpc_v2;
mod grpc_v3;
mod leader_changes;
mod list;
mod list_parts;
mod list_scope;
pub(crate) mod misplaced;
mod page_pace;
mod page_token;
mod partition_loads;
mod partition_watch;
pub(crate) mod reads;
pub(crate) mod repair;
mod replay;
mod request_ids;
mod request_stream;
pub(crate) mod router;
mod routing_source;
pub(crate) mod service;
pub(crate) mod sessions;
mod stream_inbox;
mod stream_load;
mod stream_outbox;
mod streamed_calls;
mod streamed_writes;
pub(crate) mod superseded;
pub(crate) mod watch;
pub(crate) mod watch_delivery;
mod watch_feed;
mod watch_order;
mod watch_reader;
mod watch_request;
pub(crate) mod writes;
