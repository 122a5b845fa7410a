//! The client against gateways that misbehave on demand.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test that cannot go on has failed")]

mod auto_traits;
mod fake_gateway;
mod pipeline;
mod proxy;
mod retries;
mod shared_stream;
mod topology_watch;
