//! How requests for records are handled: [`service`] checks a request, and `writes`, `reads`, `list` or
//! `watch` has brokers carry it out. `replay` decides what follows a setback.

pub(crate) mod cluster_identity;
mod conditions;
mod list;
mod page_token;
pub(crate) mod reads;
mod replay;
mod request_ids;
pub(crate) mod service;
mod streamed_writes;
mod watch;
pub(crate) mod watch_delivery;
pub(crate) mod writes;
