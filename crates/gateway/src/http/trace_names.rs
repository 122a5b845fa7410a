//! What gRPC calls are called in traces. Probes and reflection are left out.

use axum::http::{Extensions, Method, Uri};

/// A gRPC call, named according to OpenTelemetry's conventions: `package.Service/Method`. Writes on a stream
/// are traced individually.
pub(crate) fn grpc(_: &Method, uri: &Uri, _: &Extensions) -> Option<String> {
    let call = uri.path().trim_start_matches('/');
    let is_ours = call.starts_with("evenkeel.v") || call.starts_with("gateway_protocol.");
    (is_ours && uri.path() != crate::access::REQUEST_STREAM).then(|| call.to_owned())
}
