//! Plain HTTP requests to a gateway's or broker's ports.

use std::time::Duration;

use bytes::Bytes;
use evenkeel_client::{ClientTls, Token};
use evenkeel_server::traces::{TRACEPARENT, TraceContext};
use evenkeel_transport::{Dialer, is_loopback, tls_problem};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper_util::client::legacy::{Client, Error};
use hyper_util::rt::TokioExecutor;
use serde_json::Value;

use crate::failure::{EXIT_AUTH, Failure};
use crate::polling::with_timeout;

/// The default. A drain completes within 15 seconds.
const TIMEOUT: Duration = Duration::from_secs(20);
/// Metrics of 10,000 partitions fit.
const BODY_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The chunks of a body, or why the connection broke.
pub type BodyStream = BoxStream<'static, Result<Bytes, String>>;

#[derive(Debug)]
pub struct HttpResponse {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl HttpResponse {
    /// A header's text; `None` if it is missing or not text.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }
}

/// An HTTP client. Clones share its connection pool.
#[derive(Clone, Debug)]
pub struct Http {
    client: Client<Dialer, Full<Bytes>>,
    dialer: Dialer,
    token: Option<Token>,
    idempotency_key: Option<u128>,
    timeout: Duration,
    content_type: &'static str,
    encrypts: bool,
}

impl Default for Http {
    /// Plaintext and without credentials, for local clusters.
    fn default() -> Self {
        Self::with(None, None)
    }
}

impl Http {
    pub fn with(tls: Option<&ClientTls>, token: Option<Token>) -> Self {
        let dialer = tls.map(ClientTls::http).unwrap_or_default();
        Self {
            client: Client::builder(TokioExecutor::new()).build(dialer.clone()),
            dialer,
            token,
            idempotency_key: None,
            timeout: TIMEOUT,
            content_type: "application/json",
            encrypts: tls.is_some(),
        }
    }

    /// A client whose requests all carry one new `Idempotency-Key`, for repeating a request.
    #[must_use]
    pub fn with_idempotency_key(&self) -> Self {
        Self { idempotency_key: Some(rand::random()), ..self.clone() }
    }

    /// A client that waits this long for each response.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// The same, with another media type for its JSON bodies.
    pub fn with_content_type(self, content_type: &'static str) -> Self {
        Self { content_type, ..self }
    }

    pub async fn get(&self, url: &str) -> Result<HttpResponse, Failure> {
        self.send(&Method::GET, url, None).await
    }

    /// Sends a request, with a JSON body or none.
    pub async fn send(
        &self,
        method: &Method,
        url: &str,
        body: Option<&Value>,
    ) -> Result<HttpResponse, Failure> {
        let request = self.request(method, url, body)?;
        let exchange = async {
            let response = self.client.request(request).await;
            let response = response.map_err(|error| self.transport_failure(method, &error))?;
            whole(method, response).await
        };
        with_deadline(self.timeout, method, url, exchange).await
    }

    /// Sends a request without a body. Streams the body of a success, with no timeout; buffers any other
    /// response.
    pub async fn stream(
        &self,
        method: &Method,
        url: &str,
    ) -> Result<Result<BodyStream, HttpResponse>, Failure> {
        let request = self.request(method, url, None)?;
        let exchange = async {
            let response =
                self.client.request(request).await.map_err(|error| self.transport_failure(method, &error))?;
            if !response.status().is_success() {
                return whole(method, response).await.map(Err);
            }
            Ok(Ok(response.into_body().into_data_stream().map_err(|error| innermost(&error)).boxed()))
        };
        with_deadline(self.timeout, method, url, exchange).await
    }

    fn request(
        &self,
        method: &Method,
        url: &str,
        body: Option<&Value>,
    ) -> Result<Request<Full<Bytes>>, Failure> {
        let mut request = Request::builder().method(method).uri(url);
        if body.is_some() {
            request = request.header(header::CONTENT_TYPE, self.content_type);
        }
        if let Some(traceparent) = traceparent() {
            request = request.header(TRACEPARENT, traceparent.to_string());
        }
        let token = self.token.as_ref().map(Token::current_header);
        if let Some(mut authorization) =
            token.and_then(|token| HeaderValue::from_bytes(token.as_bytes()).ok())
        {
            // So that it is never logged.
            authorization.set_sensitive(true);
            request = request.header(header::AUTHORIZATION, authorization);
        }
        if let Some(key) = self.idempotency_key {
            request = request.header("idempotency-key", format!("{key:032x}"));
        }
        let body = body.map_or_else(Full::default, |body| Full::from(body.to_string()));
        let request = request.body(body).map_err(|error| {
            Failure::usage(format!("{url:?}: {error}; write a URL such as http://HOST:PORT"))
        })?;
        self.check(url, request.uri())?;
        Ok(request)
    }

    fn transport_failure(&self, method: &Method, error: &Error) -> Failure {
        // A client whose certificate is rejected may only see the connection close.
        match tls_problem(error).or_else(|| self.dialer.refusal()) {
            Some(problem) if problem.is_about_trust => Failure::new(EXIT_AUTH, problem.sentence),
            Some(problem) => Failure::unreachable(problem.sentence),
            None if error.is_connect() => Failure::unreachable(innermost(error)),
            None => connection_lost(method, innermost(error)),
        }
    }

    fn check(&self, url: &str, uri: &Uri) -> Result<(), Failure> {
        let is_encrypted = uri.scheme_str() == Some("https");
        if is_encrypted && !self.encrypts {
            return Err(Failure::usage(format!(
                "{url}: https needs a trusted CA: give its certificate with --ca"
            )));
        }
        if self.token.is_some() && !is_encrypted && !uri.host().is_some_and(is_loopback) {
            return Err(Failure::usage(format!(
                "{url}: the token would be sent unencrypted to another machine: write https:// and give --ca"
            )));
        }
        Ok(())
    }
}

/// The trace that this command is part of, from OpenTelemetry's `TRACEPARENT` variable.
pub fn traceparent() -> Option<TraceContext> {
    TraceContext::parse(&std::env::var("TRACEPARENT").ok()?)
}

async fn whole<B>(method: &Method, response: Response<B>) -> Result<HttpResponse, Failure>
where
    B: BodyExt<Error: std::error::Error + Send + Sync + 'static>,
{
    let (head, body) = response.into_parts();
    let body = Limited::new(body, BODY_BYTES_MAX).collect().await;
    let body = body.map_err(|error| connection_lost(method, error.to_string()))?;
    Ok(HttpResponse { status: head.status, headers: head.headers, body: body.to_bytes() })
}

/// Applies the timeout, and names the request in any failure.
async fn with_deadline<T>(
    timeout: Duration,
    method: &Method,
    url: &str,
    exchange: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    with_timeout(timeout, exchange).await.map_err(|failure| failure.context(format!("{method} {url}")))
}

/// The connection closed before the response arrived. A mutating request may still have been applied.
fn connection_lost(method: &Method, detail: String) -> Failure {
    if method.is_safe() { Failure::unreachable(detail) } else { Failure::timed_out(detail) }
}

/// The innermost cause: "Connection refused" rather than "client error (Connect)".
fn innermost(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(next) = cause.source() {
        cause = next;
    }
    cause.to_string()
}

/// `base` and `path` with exactly one slash in between.
pub fn join(base: &str, path: &str) -> String {
    format!("{}/{}", base.trim_end_matches('/'), path.trim_start_matches('/'))
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn a_path_is_joined_with_one_slash() {
        for base in ["http://a:1/", "http://a:1"] {
            assert_eq!(join(base, "/cluster/v2/rebalance/3"), "http://a:1/cluster/v2/rebalance/3");
        }
    }

    #[tokio::test]
    async fn lost_response_to_a_change_is_in_doubt() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        // It reads a request, then ends the connection.
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let _ = stream.read(&mut [0; 4_096]).await;
            }
        });
        for (method, code) in [(Method::GET, 3), (Method::PUT, 5)] {
            let failure = Http::default().send(&method, &url, None).await.unwrap_err();
            assert_eq!(failure.code, code, "{failure}");
        }
    }

    #[tokio::test]
    async fn closed_port_is_unreachable() {
        let port = crate::process::free_ports::free_ports(1).unwrap()[0];
        let failure = Http::default().get(&format!("http://127.0.0.1:{port}/metrics")).await.unwrap_err();
        assert_eq!(failure.code, crate::failure::EXIT_UNREACHABLE);
        assert!(failure.message.contains("Connection refused"), "{failure}");
        assert_eq!(failure.next_command(), Some("evenkeel doctor"));
        assert_eq!(Http::default().get("::nonsense").await.unwrap_err().code, 2);
    }
}
