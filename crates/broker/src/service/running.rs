//! What the routes of the monitoring port share.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use axum::http::{StatusCode, Uri};
use axum::response::Response;
use evenkeel_server::http::problem;

use crate::export::exporter::Exporting;
use crate::membership::bootstrap::Bootstrap;
use crate::status::StatusHub;

/// What the routes need from a running broker.
#[derive(Clone)]
pub struct Running {
    pub status: StatusHub,
    pub exporting: Exporting,
    pub bootstrap: Bootstrap,
    /// False while a new cluster is about to get its UUID and version.
    pub handshake_settled: Arc<AtomicBool>,
}

/// The response to a request that needs running replicas.
pub fn starting(uri: &Uri) -> Response {
    let detail = "the broker is still replaying its WAL; retry when /actuator/health/startup is UP";
    problem(StatusCode::SERVICE_UNAVAILABLE, uri, detail.to_owned())
}
