//! Identifies the caller before a request reaches its route. Refusals are 401 and 403 as
//! `application/problem+json`.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::{Extensions, Method, StatusCode, header};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use evenkeel_transport::{Admission, Caller, Connection, Denied, Guard, Need};
use serde_json::json;

/// What RFC 6750 requires in the response to a request without credentials, and to one with an unknown token.
const CHALLENGE: &str = "Bearer realm=\"evenkeel\"";
const CHALLENGE_INVALID: &str = "Bearer realm=\"evenkeel\", error=\"invalid_token\"";

/// Who sent a request, and from where, taken from its extensions. For logs of what was done.
#[must_use]
pub fn sender(extensions: &Extensions) -> (String, Option<SocketAddr>) {
    let caller = extensions.get::<Arc<Caller>>();
    let who = caller.map_or_else(|| "anonymous".to_owned(), |caller| caller.name.clone());
    (who, extensions.get::<Arc<Connection>>().and_then(|connection| connection.source))
}

/// Puts the routes behind the guard, if there is one. `need` returns what a request requires. Requests that
/// pass carry their [`Caller`] among their extensions.
pub(crate) fn guarded(routes: Router, guard: Option<Arc<Guard>>, need: fn(&Method, &str) -> Need) -> Router {
    let Some(guard) = guard else { return routes };
    routes.layer(from_fn(move |mut request: Request<Body>, next: Next| {
        let guard = Arc::clone(&guard);
        async move {
            let need = need(request.method(), request.uri().path());
            let connection = request.extensions().get::<Arc<Connection>>().cloned();
            match guard.admit(need, request.headers(), connection.as_deref()) {
                Ok(caller) => {
                    if let Some(caller) = caller {
                        request.extensions_mut().insert(caller);
                        let admission = Admission::new(&guard, need, request.headers(), connection);
                        request.extensions_mut().insert(admission);
                    }
                    next.run(request).await
                }
                Err(denied) => refusal(&denied, request.uri().path()),
            }
        }
    }))
}

fn refusal(denied: &Denied, path: &str) -> Response {
    let status = if denied.is_forbidden() { StatusCode::FORBIDDEN } else { StatusCode::UNAUTHORIZED };
    let problem = json!({
        "type": "about:blank",
        "title": status.canonical_reason().unwrap_or("Error"),
        "status": status.as_u16(),
        "detail": denied.to_string(),
        "instance": path,
        "reason": denied.reason(),
    });
    let content_type = (header::CONTENT_TYPE, "application/problem+json");
    let challenge = if matches!(denied, Denied::UnknownToken) { CHALLENGE_INVALID } else { CHALLENGE };
    let challenge = (status == StatusCode::UNAUTHORIZED).then_some([(header::WWW_AUTHENTICATE, challenge)]);
    (status, [content_type], challenge, problem.to_string()).into_response()
}
