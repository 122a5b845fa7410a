//! The listeners of brokers and gateways.
//!
//! [`Connections`] accepts a bounded number of connections, for gRPC and for [`serve`]. That HTTP/1 server
//! adds to `axum::serve` timeouts for headers and bodies, and a graceful shutdown. A request passes these
//! checks:
//!
//! 1. `cross_site` rejects what other sites make a browser send.
//! 2. `guarded` authenticates the caller.
//! 3. `bodies` reads the body, within limits of size, time and memory.
//! 4. [`with_intent_check`] refuses dry runs and partial writes that the route would ignore.
//!
//! [`with_errors`] gives errors one format, [`Health`] renders health reports, and [`in_chunks`] sends the
//! large messages of gRPC streams.

mod bodies;
mod chunks;
mod connections;
mod cross_site;
mod guarded;
mod health;
mod intent;
mod problem;
mod query;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::middleware::from_fn_with_state;
use axum::response::Response;
use evenkeel_transport::{Acceptor, Guard, Link, Need, Security};
use futures::TryFutureExt;
use hyper::body::Incoming;
use hyper::header::{CONNECTION, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::graceful::{GracefulShutdown, Watcher};
use tokio::net::TcpListener;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::timeout;
use tower::ServiceExt;

pub use bodies::{BODY_BYTES_MAX, LONG_BODIES_BYTES_MAX};
pub use chunks::{LargeMessage, MemoryPermit, Unsent, WithPermits, in_chunks, with_permits};
pub use connections::{Bound, Connections, PrefaceInTime, Socket, bind, listen};
pub use cross_site::HostNames;
use cross_site::{HostCheck, Site};
pub use guarded::sender;
pub use health::{Health, actuator_links};
pub use intent::{IntentPolicy, RouteInput, Unsupported, with_intent_check};
pub use problem::{Shape, problem, problem_with_cause, with_errors};
pub use query::switch;

/// How long a new connection may take to send the headers of its first request.
const FIRST_REQUEST_WAIT_MAX: Duration = Duration::from_secs(10);
/// How long a connection may take to send the next request. Proxies reuse connections for up to a minute, and
/// may lose a request if the server closes a connection first.
const NEXT_REQUEST_WAIT_MAX: Duration = Duration::from_secs(75);
/// The limit of a monitoring port.
const CONNECTIONS_MAX: usize = 1_024;
/// Requests with longer headers are refused. A connection can hold this much before its caller is known. The
/// longest headers of any use resume a watch of some thousand partitions.
pub const HEADER_BYTES_MAX: usize = 128 << 10;

/// Serves until `stopping`, and then until every connection has finished its request. `names` are the names
/// by which callers may address this port. `need` returns what a request requires if callers are
/// authenticated. Long bodies may take `bodies_bytes_max` together. Requests carry their
/// [`evenkeel_transport::Connection`] among their extensions, and their [`evenkeel_transport::Caller`] if it
/// is known.
pub async fn serve(
    listener: TcpListener,
    names: HostNames,
    security: Security,
    need: fn(&Method, &str) -> Need,
    bodies_bytes_max: usize,
    routes: Router,
    stopping: impl Future<Output = ()>,
) {
    let is_loopback = listener.local_addr().is_ok_and(|address| address.ip().is_loopback());
    let routes = behind_checks(routes, bodies_bytes_max, security.guard(), need, is_loopback, names);
    let respond = move |request| routes.clone().oneshot(request);
    let connections = Connections::new(listener, CONNECTIONS_MAX).shared();
    serve_checked(connections, security.http(), || respond.clone(), Duration::ZERO, stopping).await;
}

/// Like [`serve`]. `responder` gives each connection a function that passes its requests to routes that are
/// [`behind_checks`], and that is dropped with the connection.
///
/// A request that is sent while the server closes its connection is lost, and the sender cannot tell whether it took
/// effect. So after `stopping`, each connection ends with a response that announces the end. Only one that stays idle
/// for `linger` is closed without that.
pub async fn serve_checked<R, F>(
    mut connections: Connections,
    acceptor: Acceptor,
    responder: impl Fn() -> R,
    linger: Duration,
    stopping: impl Future<Output = ()>,
) where
    R: Fn(Request<Incoming>) -> F + Send + 'static,
    F: Future<Output = Result<Response, Infallible>> + Send + 'static,
{
    let mut stopping = std::pin::pin!(stopping);
    let graceful = GracefulShutdown::new();
    let closing = watch::Sender::new(false);
    loop {
        let socket = tokio::select! {
            biased;
            () = &mut stopping => break,
            socket = connections.accept() => socket,
        };
        let watcher = graceful.watcher();
        let acceptor = acceptor.clone();
        let respond = responder();
        let closing = closing.subscribe();
        let source = socket.source.ip();
        let task = tokio::spawn(async move {
            // Refusals have been logged by the acceptor.
            if let Ok(link) = socket.admit(&acceptor).await {
                serve_connection(link, respond, watcher, &closing).await;
            }
        });
        connections.served_by(source, task.abort_handle());
    }
    closing.send_replace(true);
    drop(connections);
    // Each connection holds a receiver.
    let _ = timeout(linger, closing.closed()).await;
    graceful.shutdown().await;
}

/// The checks in front of the routes. The body comes last, so that it is read only for authorized callers.
pub fn behind_checks(
    routes: Router,
    bodies_bytes_max: usize,
    guard: Option<Arc<Guard>>,
    need: fn(&Method, &str) -> Need,
    is_loopback: bool,
    names: HostNames,
) -> Router {
    let check = match guard {
        Some(_) => HostCheck::Nobody,
        None if is_loopback || names.are_given() => HostCheck::Everybody,
        None => HostCheck::Browsers,
    };
    let site = Arc::new(Site { names, check, need });
    let read =
        routes.layer(from_fn_with_state(Arc::new(Semaphore::new(bodies_bytes_max)), bodies::read_in_time));
    guarded::guarded(read, guard, need).layer(from_fn_with_state(site, cross_site::reject_cross_site))
}

async fn serve_connection<F: Future<Output = Result<Response, Infallible>>>(
    link: Link,
    respond: impl Fn(Request<Incoming>) -> F,
    watcher: Watcher,
    closing: &watch::Receiver<bool>,
) {
    let known = Arc::clone(link.connection());
    let asked = Arc::new(Notify::new());
    let first = Arc::clone(&asked);
    let response = service_fn(move |mut request: Request<Incoming>| {
        asked.notify_one();
        request.extensions_mut().insert(Arc::clone(&known));
        respond(request).map_ok(move |mut response| {
            if *closing.borrow() {
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            response
        })
    });
    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .max_buf_size(HEADER_BYTES_MAX)
        .header_read_timeout(NEXT_REQUEST_WAIT_MAX)
        .serve_connection(TokioIo::new(link), response);
    let mut served = std::pin::pin!(watcher.watch(served));
    let ended = tokio::select! {
        ended = &mut served => ended,
        first = timeout(FIRST_REQUEST_WAIT_MAX, first.notified()) => match first {
            Ok(()) => served.await,
            Err(_) => return tracing::debug!("an HTTP connection without a request is dropped"),
        },
    };
    if let Err(error) = ended {
        tracing::debug!("HTTP connection: {error}");
    }
}

#[cfg(test)]
mod tests {
    use axum::body::{Body, Bytes};
    use evenkeel_transport::Role;
    use futures::FutureExt;
    use http::StatusCode;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;

    use super::*;

    fn port(guard: Option<Arc<Guard>>) -> Router {
        port_called(HostNames::default(), guard)
    }

    fn port_called(names: HostNames, guard: Option<Arc<Guard>>) -> Router {
        let routes = Router::new().fallback(async || StatusCode::OK);
        behind_checks(routes, LONG_BODIES_BYTES_MAX, guard, |_, _| Need::Role(Role::Read), false, names)
    }

    #[tokio::test]
    async fn an_open_port_enforces_configured_host_names() {
        let names = HostNames::new("0.0.0.0", &["gateway".to_owned()]).unwrap();
        let port = port_called(names, None);
        let table = [
            ("evil.example.net:8080", StatusCode::FORBIDDEN),
            ("gateway:9600", StatusCode::OK),
            ("127.0.0.1:8080", StatusCode::OK),
            ("10.1.2.3:9600", StatusCode::OK),
        ];
        for (host, status) in table {
            let request = Request::get("/").header("host", host).body(Body::empty()).unwrap();
            assert_eq!(port.clone().oneshot(request).await.unwrap().status(), status, "{host}");
        }
    }

    #[tokio::test]
    async fn an_open_port_without_host_names_checks_those_of_browsers() {
        let ask = async |host: &str, agent: &str| {
            let request = Request::get("/").header("host", host).header("user-agent", agent);
            port(None).oneshot(request.body(Body::empty()).unwrap()).await.unwrap()
        };
        assert_eq!(ask("other.example", "Mozilla/5.0").await.status(), StatusCode::FORBIDDEN);
        assert_eq!(ask("other.example", "curl/8.5.0").await.status(), StatusCode::OK);
        assert_eq!(
            ask("gateway", "Mozilla/5.0").await.headers()["cross-origin-resource-policy"],
            "same-origin"
        );
    }

    #[test]
    fn denial_does_not_wait_for_the_body() {
        let never = futures::stream::pending::<Result<Bytes, Infallible>>();
        let request = Request::post("/").body(Body::from_stream(never)).unwrap();
        let response = port(Some(Arc::default())).oneshot(request).now_or_never().unwrap().unwrap();
        assert_eq!(response.status(), StatusCode::UNAUTHORIZED);
    }

    #[tokio::test]
    async fn stalled_long_bodies_do_not_block_short_ones() {
        let port = port(None);
        let put = |body| Box::pin(port.clone().oneshot(Request::put("/").body(body).unwrap()));
        let never = || Body::from_stream(futures::stream::pending::<Result<Bytes, Infallible>>());
        let mut unread: Vec<_> = (0..LONG_BODIES_BYTES_MAX >> 21).map(|_| put(never())).collect();
        assert!(unread.iter_mut().all(|request| request.now_or_never().is_none()));
        let mut long = put(Body::from(vec![0; 1 << 20]));
        assert!((&mut long).now_or_never().is_none(), "the budget is used up");
        assert_eq!(put(Body::from("short")).await.unwrap().status(), StatusCode::OK);
        drop(unread);
        assert_eq!(long.await.unwrap().status(), StatusCode::OK);
    }

    #[tokio::test]
    async fn a_header_that_does_not_end_is_refused_while_it_is_short() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let routes = Router::new().fallback(async || StatusCode::OK);
        let need = |_: &_, _: &str| Need::Nothing;
        let ever = std::future::pending();
        tokio::spawn(serve(
            listener,
            HostNames::default(),
            Security::off(),
            need,
            BODY_BYTES_MAX,
            routes,
            ever,
        ));
        for (bytes, end, status) in [(HEADER_BYTES_MAX / 2, "\r\n\r\n", "200"), (HEADER_BYTES_MAX, "", "431")]
        {
            let mut header = "GET / HTTP/1.1\r\nHost: localhost\r\nLong: ".to_owned();
            header.extend(std::iter::repeat_n('x', bytes - header.len()));
            header.push_str(end);
            let mut stream = TcpStream::connect(address).await.unwrap();
            stream.write_all(header.as_bytes()).await.unwrap();
            let mut response = [0; 12];
            stream.read_exact(&mut response).await.unwrap();
            assert_eq!(response, format!("HTTP/1.1 {status}").as_bytes());
        }
    }

    #[tokio::test]
    async fn a_stopping_server_announces_the_end_of_each_connection() {
        const REQUEST: &[u8] = b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n";
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (stop, stopping) = tokio::sync::oneshot::channel::<()>();
        let linger = Duration::from_secs(3_600);
        let respond = |request| port(None).oneshot(request);
        let served = serve_checked(
            Connections::new(listener, 64),
            Acceptor::plain(),
            move || respond,
            linger,
            stopping.map(drop),
        );
        let served = tokio::spawn(served);
        let unused = TcpStream::connect(address).await.unwrap();
        let mut used = TcpStream::connect(address).await.unwrap();
        used.write_all(REQUEST).await.unwrap();
        let mut first = Vec::new();
        while !first.ends_with(b"\r\n\r\n") {
            first.push(used.read_u8().await.unwrap());
        }
        assert!(!String::from_utf8(first).unwrap().contains("connection: close"));

        drop(stop);
        while TcpStream::connect(address).await.is_ok() {}
        for mut connection in [used, unused] {
            connection.write_all(REQUEST).await.unwrap();
            let mut last = String::new();
            connection.read_to_string(&mut last).await.unwrap();
            assert!(last.starts_with("HTTP/1.1 200") && last.contains("connection: close"), "{last}");
        }
        timeout(Duration::from_secs(60), served).await.expect("no connection is left to wait for").unwrap();
    }

    #[tokio::test]
    async fn read_requests_have_a_small_body_limit() {
        const LITTLE: usize = 4 << 10;
        let table = [
            (Method::GET, LITTLE, StatusCode::OK),
            (Method::GET, LITTLE + 1, StatusCode::PAYLOAD_TOO_LARGE),
            (Method::PUT, LITTLE + 1, StatusCode::OK),
            (Method::PUT, (2 << 20) + 1, StatusCode::PAYLOAD_TOO_LARGE),
        ];
        for (method, bytes, status) in table {
            let request = Request::builder().method(&method).body(Body::from(vec![0; bytes])).unwrap();
            assert_eq!(port(None).oneshot(request).await.unwrap().status(), status, "{method} {bytes}");
        }
    }
}
