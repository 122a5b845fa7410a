//! Caps the memory of large responses that clients have not read. Each holds a permit until it is sent.
//!
//! A request's own permit is released once its response is ready. The response then waits in the connection
//! until the client reads it, so many clients on slow links could exhaust the memory. Small responses are
//! free: the limit on a connection's open requests bounds them.
//!
//! A live HTTP/2 connection can stay unread forever. So no connection holds more than it leaves to the
//! others: a client that fills the budget is refused, and the others go on.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
pub(crate) use evenkeel_server::http::MemoryPermit;
use evenkeel_transport::Connection;
use http_body_util::BodyExt;
use hyper::body::Frame;
use tonic::body::Body;
use tonic::{Request, Response};

use super::budget::{Budget, Permit, holding};
use crate::refusals::Refusal;

/// Responses up to this size are small: they fit the buffer that every response is encoded in.
const SMALL_BYTES_MAX: usize = 4 << 10;
/// Roughly what any other response takes besides its own bytes, together with its request.
const REQUEST_BYTES: usize = 8 << 10;

/// The budget for large responses; clones share it.
#[derive(Clone)]
pub(crate) struct ResponseBudget(pub(crate) Budget);

impl ResponseBudget {
    /// The permit that a response of this size has to hold; `None` if it is small. An HTTP/1 connection has
    /// only one response at a time and need not be named.
    pub(crate) fn try_acquire(
        &self,
        bytes: usize,
        connection: Option<Arc<Connection>>,
    ) -> Result<Option<MemoryPermit>, Refusal> {
        (bytes > SMALL_BYTES_MAX).then(|| self.acquire(bytes + REQUEST_BYTES, connection)).transpose()
    }

    /// A permit for exactly so many bytes.
    pub(crate) fn acquire(
        &self,
        bytes: usize,
        connection: Option<Arc<Connection>>,
    ) -> Result<MemoryPermit, Refusal> {
        let permit = self.0.acquire(bytes)?;
        let add = |connection: &Arc<Connection>| connection.unsent_bytes.fetch_add(bytes, Ordering::Relaxed);
        let held_before = connection.as_ref().map_or(0, add);
        let part = ResponsePermit { permit, connection };
        if held_before + bytes > self.0.available() {
            return Err(self.0.refuse().into());
        }
        Ok(Arc::new(part))
    }
}

/// A response's permit, counted towards its connection too.
struct ResponsePermit {
    permit: Permit,
    connection: Option<Arc<Connection>>,
}

impl Drop for ResponsePermit {
    fn drop(&mut self) {
        if let Some(connection) = &self.connection {
            connection.unsent_bytes.fetch_sub(self.permit.amount(), Ordering::Relaxed);
        }
    }
}

/// Ties the permit, if any, to these bytes.
pub(crate) fn with_permit_in_bytes(permit: Option<MemoryPermit>, bytes: Bytes) -> Bytes {
    match permit {
        Some(permit) => holding(permit, bytes),
        None => bytes,
    }
}

/// Puts the permit among the response's extensions, where [`hold_until_sent`] finds it.
pub(crate) fn with_permit<T>(mut response: Response<T>, permit: Option<MemoryPermit>) -> Response<T> {
    if let Some(permit) = permit {
        response.extensions_mut().insert(permit);
    }
    response
}

/// Moves the response's permit into its data, which holds it until it is sent: a connection is done with a
/// body long before its client has received it.
pub(crate) fn hold_until_sent(mut response: http::Response<Body>) -> http::Response<Body> {
    let Some(permit) = response.extensions_mut().remove::<MemoryPermit>() else { return response };
    let held = move |frame: Frame<Bytes>| frame.map_data(|data| holding(Arc::clone(&permit), data));
    response.map(|body| Body::new(body.map_frame(held)))
}

/// The connection over which a gRPC request came.
pub(crate) fn connection_of<T>(request: &Request<T>) -> Option<Arc<Connection>> {
    request.extensions().get().cloned()
}

#[cfg(test)]
mod tests {
    use http_body_util::Full;

    use super::*;

    const BUDGET_BYTES: usize = 256 << 20;
    /// As much as a connection may hold and still leave the same to others.
    const LARGEST: usize = BUDGET_BYTES / 2 - REQUEST_BYTES;

    fn connection() -> Option<Arc<Connection>> {
        Some(Arc::new(Connection::new(None, None)))
    }

    #[test]
    fn a_connection_holds_no_more_than_it_leaves() {
        for bytes in [SMALL_BYTES_MAX + 1, 64 << 10] {
            let responses = ResponseBudget(Budget::new(crate::limit::RESPONSE_BYTES, BUDGET_BYTES));
            let most = [2, 4, 8].map(|part| BUDGET_BYTES / part / (bytes + REQUEST_BYTES));
            let mut held = Vec::new();
            for most in most {
                let (connection, before) = (connection(), held.len());
                held.extend(std::iter::from_fn(|| responses.try_acquire(bytes, connection.clone()).ok()));
                assert!((most..=most + 2).contains(&(held.len() - before)));
            }
        }
    }

    #[tokio::test]
    async fn a_large_response_holds_its_permit_until_dropped() {
        let (responses, connection) =
            (ResponseBudget(Budget::new(crate::limit::RESPONSE_BYTES, BUDGET_BYTES)), connection());
        let acquire = |bytes| responses.try_acquire(bytes, connection.clone());
        let full = Some(Refusal::Full(responses.0.refuse()));
        let held = acquire(LARGEST).unwrap();
        let (_, (), extensions) = with_permit(Response::new(()), held).into_parts();
        let mut response = http::Response::new(Body::new(Full::from("large")));
        *response.extensions_mut() = extensions;
        let mut body = hold_until_sent(response).into_body();
        let data = body.frame().await.unwrap().unwrap().into_data().unwrap();
        assert!(body.frame().await.is_none());
        drop(body);
        let rest = data.slice(3..);
        assert_eq!(data, "large");
        drop(data);
        assert_eq!(acquire(SMALL_BYTES_MAX + 1).err(), full);
        assert!(acquire(SMALL_BYTES_MAX).unwrap().is_none(), "small responses need none");
        drop(rest);
        assert!(acquire(LARGEST).unwrap().is_some());
    }
}
