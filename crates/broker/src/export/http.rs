//! Exports to an HTTP endpoint: each batch is one POST of JSON Lines, `application/x-ndjson`.
//!
//! Any 2xx means that the receiver now has the batch; after anything else, or no answer in time, the batch
//! comes again. Redirects are not followed. A receiver recognises a repetition by partition, position and
//! change. Over https the receiver must have a certificate of an authority in `ca_file`, which is read again
//! after each failure. A user and password in the URL are sent the way curl sends them.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use evenkeel_transport::{ClientTlsError, Dialer, tls_problem};
use http::{HeaderValue, Request, StatusCode, Uri, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use percent_encoding::percent_decode_str;

use super::lines::Batch;
use crate::config::exporters::ExporterOptions;

const EXPORTER: &str = "evenkeel-exporter";
const PARTITION: &str = "evenkeel-partition";
const FIRST: &str = "evenkeel-first-position";
const LAST: &str = "evenkeel-last-position";
/// The limits for reading an answer's body, in size and time: beyond them the connection is closed instead.
const ANSWER_BYTES_MAX: usize = 64 << 10;
const ANSWER_END_TIMEOUT: Duration = Duration::from_millis(100);

/// Why a batch was not taken. Names the receiver as [`shown`] does.
#[derive(Debug, thiserror::Error)]
pub enum PostError {
    #[error("{receiver} answered {status}")]
    Refused { receiver: String, status: StatusCode },
    #[error("{receiver} cannot be reached: {problem}")]
    Unreachable { receiver: String, problem: String },
    #[error("{receiver} did not answer in {}", humantime::format_duration(*.waited))]
    Late { receiver: String, waited: Duration },
    #[error("the request cannot be made: {0}")]
    Malformed(#[from] http::Error),
}

impl PostError {
    /// Whether the receiver may well take a smaller batch.
    pub fn asks_for_less(&self) -> bool {
        matches!(self, Self::Late { .. } | Self::Refused { status: StatusCode::PAYLOAD_TOO_LARGE, .. })
    }
}

/// Where a URL leads, without the rest: its user, path or query may be all that it takes to post there.
fn shown(url: &Uri) -> String {
    let port = url.port().map(|port| format!(":{port}")).unwrap_or_default();
    format!("{}://{}{port}", url.scheme_str().unwrap_or_default(), url.host().unwrap_or_default())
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

/// The same place without a user and password: the client logs where its connections lead.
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
    let mut cause = error;
    while let Some(next) = cause.source() {
        cause = next;
    }
    cause.to_string()
}

/// The client for one endpoint. Keeps connections between batches, which all clones share.
#[derive(Clone, Debug)]
pub struct HttpExport {
    client: Client<Dialer, Full<Bytes>>,
    name: String,
    url: String,
    timeout: Duration,
}

impl HttpExport {
    /// Reads which authorities to trust.
    ///
    /// # Errors
    /// When `ca_file` cannot be used.
    pub fn new(options: &ExporterOptions) -> Result<Self, ClientTlsError> {
        let client = Client::builder(TokioExecutor::new()).build(options.dialer()?);
        let (name, url) = (options.name.clone(), options.url.clone());
        Ok(Self { client, name, url, timeout: options.request_timeout })
    }

    fn request(&self, batch: &Batch) -> Result<Request<Full<Bytes>>, http::Error> {
        let url: Uri = self.url.parse()?;
        let authorization = authorization(&url);
        let mut request = Request::post(without_user(url)?)
            .header(header::CONTENT_TYPE, "application/x-ndjson")
            .header(EXPORTER, &self.name)
            .header(PARTITION, batch.partition.0)
            .header(FIRST, batch.first.0)
            .header(LAST, batch.up_to.0)
            .body(Full::new(batch.lines.clone()))?;
        request.headers_mut().extend(authorization.map(|value| (header::AUTHORIZATION, value)));
        Ok(request)
    }

    pub async fn post(&self, batch: &Batch) -> Result<(), PostError> {
        let request = self.request(batch)?;
        let url = request.uri().clone();
        let receiver = || shown(&url);
        let response = tokio::time::timeout(self.timeout, self.client.request(request))
            .await
            .map_err(|_| PostError::Late { receiver: receiver(), waited: self.timeout })?
            .map_err(|error| PostError::Unreachable { receiver: receiver(), problem: innermost(&error) })?;
        let status = response.status();
        // Read to its end, so that the connection can serve the next batch. What the body says matters to
        // nobody, nor whether it ends: without a length it ends with the connection, which some receivers
        // leave open.
        let body = Limited::new(response.into_body(), ANSWER_BYTES_MAX).collect();
        let _ = tokio::time::timeout(ANSWER_END_TIMEOUT, body).await;
        if status.is_success() { Ok(()) } else { Err(PostError::Refused { receiver: receiver(), status }) }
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
        HttpExport::new(&toml::from_str(&options).unwrap()).unwrap()
    }

    fn batch() -> Batch {
        let (position, lines) = (Position(1), Bytes::from_static(b"{}\n"));
        Batch { partition: PartitionId(1), first: position, up_to: position, lines, count: 1 }
    }

    /// Answers one batch. Returns what came, and the connection, which is still open.
    async fn answer(listener: &TcpListener, answer: &str) -> (String, TcpStream) {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut request = Vec::new();
        while !request.ends_with(b"{}\n") {
            stream.read_buf(&mut request).await.unwrap();
        }
        stream.write_all(answer.as_bytes()).await.unwrap();
        (String::from_utf8(request).unwrap(), stream)
    }

    #[tokio::test]
    async fn a_batch_is_taken_though_the_answers_body_never_ends() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (export, batch) = (export_to(&format!("http://{}", listener.local_addr().unwrap())), batch());
        let answer = answer(&listener, "HTTP/1.1 200 OK\r\n\r\n");
        let (posted, _still_open) = tokio::join!(export.post(&batch), answer);
        posted.unwrap();
    }

    #[tokio::test]
    async fn the_user_in_a_url_is_sent_as_browsers_send_it() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        for (user, sent) in
            [("me:p%40ss@", Some("Basic bWU6cEBzcw==")), ("me@", Some("Basic bWU6")), ("", None)]
        {
            let (export, batch) = (export_to(&format!("http://{user}{address}/in")), batch());
            let answer = answer(&listener, "HTTP/1.1 204 No Content\r\n\r\n");
            let (posted, (request, _)) = tokio::join!(export.post(&batch), answer);
            posted.unwrap();
            let authorization = request.lines().find_map(|line| line.strip_prefix("authorization: "));
            assert_eq!(authorization, sent, "{request}");
            assert!(request.contains(&format!("host: {address}\r\n")), "{request}");
        }
    }

    #[test]
    fn what_the_client_may_log_names_no_password() {
        let request = export_to("http://me:s3cret@localhost:8000/in").request(&batch()).unwrap();
        let logged = format!("{request:?}");
        assert!(logged.contains("http://localhost:8000/in") && !logged.contains("s3cret"), "{logged}");
    }

    #[test]
    fn a_receiver_is_named_without_what_may_be_secret() {
        for (url, expected) in [
            ("https://user:secret@hooks.example.net/secret?token=secret", "https://hooks.example.net"),
            ("http://[::1]:8000/secret", "http://[::1]:8000"),
        ] {
            assert_eq!(shown(&url.parse().unwrap()), expected);
        }
    }
}
