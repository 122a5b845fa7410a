//! What the gateway serves to programs that are not ours: Zeebe's Python client, Camunda's SDK and a
//! validator of OpenAPI documents, all unmodified from PyPI, in front of real processes. Also our own Python,
//! Go and Java clients, the contract of all clients, and the examples.
//!
//! Tests that need Python and packages from PyPI run only with `--include-ignored`.

mod availability;
mod camunda_sdk;
mod conformance;
mod examples;
mod export_receivers;
mod exporting;
mod go;
mod holders;
mod java;
mod k6;
mod openapi;
mod python;
mod python_client;
mod python_servers;
mod rust_client;
mod shipped_proxies;
mod traces;
mod zeebe_client;
