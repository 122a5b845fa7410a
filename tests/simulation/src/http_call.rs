//! Calls a gateway's HTTP routes in process.

use axum::Router;
use axum::body::{Body, to_bytes};
use bytes::Bytes;
use http::StatusCode;
use serde::de::DeserializeOwned;
use tower::ServiceExt;

const BODY_BYTES_MAX: usize = 1 << 20;

pub struct Answer {
    pub status: StatusCode,
    body: Bytes,
}

impl Answer {
    /// The body of a success.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, String> {
        if !self.status.is_success() {
            return Err(self.to_string());
        }
        serde_json::from_slice(&self.body).map_err(|error| format!("{error}: {self}"))
    }
}

impl std::fmt::Display for Answer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {}", self.status, String::from_utf8_lossy(&self.body))
    }
}

/// `json` is empty for a request without a body.
pub async fn call(routes: Router, method: &str, path: &str, json: Vec<u8>) -> Answer {
    let request =
        http::Request::builder().method(method).uri(path).header("content-type", "application/json");
    // No operator restores a partition that has recovered from a loss, and its records are to be checked.
    let request = request.header(evenkeel_protocol::RESTORE, 1);
    let request = request.body(Body::from(json)).expect("the simulation's methods and paths are valid");
    let Ok(response) = routes.oneshot(request).await;
    let status = response.status();
    Answer { status, body: to_bytes(response.into_body(), BODY_BYTES_MAX).await.unwrap_or_default() }
}
