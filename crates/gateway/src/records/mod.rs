//! Requests for records, in layers. Each uses only those before it:
//!
//! 1. The [`router`] knows the leaders, and `replay` decides what follows a failed attempt.
//! 2. [`writes`], [`reads`], `lists` and [`watches`] send requests to brokers.
//! 3. The [`service`] checks a request, and hands it to one of those.
//! 4. [`sessions`], `elections`, `cuts` and the request `stream` are built from the service.
//! 5. [`grpc`] serves all of them.

mod batch_routes;
mod cluster_identity;
pub(crate) mod colocations;
mod cuts;
mod elections;
mod exemptions;
pub(crate) mod grpc;
mod leader_changes;
mod lists;
pub(crate) mod misplaced;
pub(crate) mod reads;
pub(crate) mod repair;
mod replay;
mod request_ids;
pub(crate) mod restores;
pub(crate) mod router;
mod routing_source;
pub(crate) mod service;
pub(crate) mod sessions;
mod stream;
pub(crate) mod watches;
pub(crate) mod writes;
