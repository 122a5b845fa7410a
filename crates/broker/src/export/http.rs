//! Exports to an HTTP endpoint: each batch is one POST of JSON Lines, `application/x-ndjson`.
//!
//! Any 2xx acknowledges the batch. After another status or a timeout, the batch is sent again. Redirects are
//! not followed. A receiver detects duplicates by partition, position and change. Over https the receiver
//! needs a certificate from a CA in `ca_file`, which is reread after each failure. Credentials in the URL are
//! sent as basic authentication, and the headers from `token_file` and `headers_file` with every request.

use std::time::{Duration, SystemTime};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use evenkeel_transport::{Dialer, tls_problem};
use http::{HeaderMap, HeaderValue, Request, StatusCode, Uri, header};
use http_body_util::{BodyExt, Full};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use percent_encoding::percent_decode_str;

use super::lines::Batch;
use super::refusal::{Refusal, Secrets, origin};
use crate::config::exporters::ExporterOptions;

const EXPORTER: &str = "evenkeel-exporter";
const PARTITION: &str = "evenkeel-partition";
const FIRST: &str = "evenkeel-first-position";
const LAST: &str = "evenkeel-last-position";
/// Limits for reading a response's body. Beyond them the connection is closed.
const RESPONSE_BYTES_MAX: usize = 64 << 10;
const RESPONSE_BODY_TIMEOUT: Duration = Duration::from_millis(100);

/// Why a batch was not accepted. Names the receiver by its [`origin`].
#[derive(Debug, thiserror::Error)]
pub enum PostError {
    #[error("{receiver} responded with {refusal}")]
    Refused { receiver: String, refusal: Refusal },
    #[error("{receiver} cannot be reached: {problem}")]
    Unreachable { receiver: String, problem: String },
    #[error("{receiver} did not respond in {}", humantime::format_duration(*.waited))]
    Late { receiver: String, waited: Duration },
    #[error("the request cannot be made: {0}")]
    Malformed(#[from] http::Error),
}

impl PostError {
    /// Whether the receiver may accept a smaller batch.
    pub fn asks_for_less(&self) -> bool {
        match self {
            Self::Refused { refusal, .. } => refusal.status == StatusCode::PAYLOAD_TOO_LARGE,
            other => matches!(other, Self::Late { .. }),
        }
    }
}

/// The user and password that a URL names before its host, for HTTP's basic authentication.
fn authorization(url: &Uri) -> Option<HeaderValue> {
    let (user, _) = url.authority()?.as_str().rsplit_once('@')?;
    let (name, password) = user.split_once(':').unwrap_or((user, ""));
    let mut given: Vec<u8> = percent_decode_str(name).collect();
    given.push(b':');
    given.extend(percent_decode_str(password));
    let mut value = HeaderValue::try_from(format!("Basic {}", STANDARD.encode(given))).ok()?;
    value.set_sensitive(true);
    Some(value)
}

/// The URL without credentials, because the HTTP client logs it.
fn without_user(url: Uri) -> Result<Uri, http::Error> {
    let mut parts = url.into_parts();
    if let Some((_, host)) = parts.authority.as_ref().and_then(|named| named.as_str().rsplit_once('@')) {
        parts.authority = Some(host.parse()?);
    }
    Ok(Uri::from_parts(parts)?)
}

/// "Connection refused" rather than "client error (Connect)", and what is wrong with a certificate.
fn innermost(error: &(dyn std::error::Error + 'static)) -> String {
    if let Some(problem) = tls_problem(error) {
        return problem.sentence;
    }
    std::iter::successors(error.source(), |cause| (*cause).source()).last().unwrap_or(error).to_string()
}

/// The client for one endpoint. Keeps connections between batches, which all clones share.
#[derive(Clone, Debug)]
pub struct HttpExport {
    client: Client<Dialer, Full<Bytes>>,
    name: String,
    url: String,
    /// From `token_file` and `headers_file`.
    headers: HeaderMap,
    timeout: Duration,
}

impl HttpExport {
    /// `dialer` and `headers` come from the files that `options` names.
    pub fn new(options: &ExporterOptions, dialer: Dialer, headers: HeaderMap) -> Self {
        let client = Client::builder(TokioExecutor::new()).build(dialer);
        let (name, url) = (options.name.clone(), options.url.clone());
        Self { client, name, url, headers, timeout: options.request_timeout }
    }

    /// The configured headers, and the credentials in the URL.
    fn secret_headers(&self, url: &Uri) -> HeaderMap {
        let mut headers = self.headers.clone();
        headers.extend(authorization(url).map(|value| (header::AUTHORIZATION, value)));
        headers
    }

    fn request(&self, url: &Uri, batch: &Batch) -> Result<Request<Full<Bytes>>, http::Error> {
        let mut request = Request::post(without_user(url.clone())?)
            .header(header::CONTENT_TYPE, "application/x-ndjson")
            .header(EXPORTER, &self.name)
            .header(PARTITION, batch.partition.0)
            .header(FIRST, batch.first.0)
            .header(LAST, batch.up_to.0)
            .body(Full::new(batch.lines.clone()))?;
        request.headers_mut().extend(self.secret_headers(url));
        Ok(request)
    }

    pub async fn post(&self, batch: &Batch) -> Result<(), PostError> {
        let url: Uri = self.url.parse().map_err(http::Error::from)?;
        let request = self.request(&url, batch)?;
        let receiver = || origin(&url);
        let response = tokio::time::timeout(self.timeout, self.client.request(request))
            .await
            .map_err(|_| PostError::Late { receiver: receiver(), waited: self.timeout })?
            .map_err(|error| PostError::Unreachable { receiver: receiver(), problem: innermost(&error) })?;
        let (head, mut rest) = response.into_parts();
        // Drain the body so that the connection can be reused. It need not end: without a length it ends with
        // the connection, which some receivers leave open.
        let mut body = Vec::new();
        let drain = async {
            while body.len() < RESPONSE_BYTES_MAX
                && let Some(Ok(frame)) = rest.frame().await
            {
                body.extend_from_slice(&frame.into_data().unwrap_or_default());
            }
        };
        let _ = tokio::time::timeout(RESPONSE_BODY_TIMEOUT, drain).await;
        if head.status.is_success() {
            return Ok(());
        }
        let secrets = Secrets::of(&url, &self.secret_headers(&url));
        let refusal = Refusal::new(&head, &body, &secrets, SystemTime::now());
        Err(PostError::Refused { receiver: receiver(), refusal })
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::{PartitionId, Position};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    fn export_to(url: &str) -> HttpExport {
        let options = format!("name = \"a\"\nkind = \"http\"\nurl = \"{url}\"");
        HttpExport::new(&toml::from_str(&options).unwrap(), Dialer::plain(), HeaderMap::new())
    }

    fn batch() -> Batch {
        let (position, lines) = (Position(1), Bytes::from_static(b"{}\n"));
        Batch { partition: PartitionId(1), first: position, up_to: position, lines, count: 1 }
    }

    /// Responds to one batch. Returns the request, and the connection, which is still open.
    async fn respond(listener: &TcpListener, respond: &str) -> (String, TcpStream) {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut request = Vec::new();
        while !request.ends_with(b"{}\n") {
            stream.read_buf(&mut request).await.unwrap();
        }
        stream.write_all(respond.as_bytes()).await.unwrap();
        (String::from_utf8(request).unwrap(), stream)
    }

    #[tokio::test]
    async fn a_batch_is_accepted_although_the_body_never_ends() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (export, batch) = (export_to(&format!("http://{}", listener.local_addr().unwrap())), batch());
        let respond = respond(&listener, "HTTP/1.1 200 OK\r\n\r\n");
        let (posted, _still_open) = tokio::join!(export.post(&batch), respond);
        posted.unwrap();
    }

    #[tokio::test]
    async fn url_credentials_are_sent_as_basic_auth() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        for (user, sent) in
            [("me:p%40ss@", Some("Basic bWU6cEBzcw==")), ("me@", Some("Basic bWU6")), ("", None)]
        {
            let (export, batch) = (export_to(&format!("http://{user}{address}/in")), batch());
            let respond = respond(&listener, "HTTP/1.1 204 No Content\r\n\r\n");
            let (posted, (request, _)) = tokio::join!(export.post(&batch), respond);
            posted.unwrap();
            let authorization = request.lines().find_map(|line| line.strip_prefix("authorization: "));
            assert_eq!(authorization, sent, "{request}");
            assert!(request.contains(&format!("host: {address}\r\n")), "{request}");
        }
    }

    #[test]
    fn the_request_uri_has_no_password() {
        let url = "http://me:s3cret@localhost:8000/in";
        let request = export_to(url).request(&Uri::from_static(url), &batch()).unwrap();
        let logged = format!("{request:?}");
        assert!(logged.contains("http://localhost:8000/in") && !logged.contains("s3cret"), "{logged}");
    }
}
