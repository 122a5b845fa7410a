//! Connections through memory or over loopback. Paused time needs the first: while bytes are in a socket,
//! every task waits, and the clock jumps to the next timeout.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::Router;
use bytes::Bytes;
use evenkeel_protocol::Dialer;
use evenkeel_transport::Connection;
use futures::future::{Ready, ready};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use http::{Request, Response, Uri};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::{client, server};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_util::either::Either;
use tonic::codegen::Service;
use tonic::transport::server::{Connected, TcpIncoming};
use tonic::transport::{Channel, Endpoint};

/// Marks an address as one in memory. No socket is opened to it.
const MEMORY_HOST: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 2));
/// What a connection in memory holds in each direction.
const BUFFER_BYTES: usize = 256 << 10;

/// The listeners in memory of all tests, from port 1 on.
static LISTENERS: Mutex<Vec<mpsc::UnboundedSender<DuplexStream>>> = Mutex::new(Vec::new());

#[derive(Clone, Copy)]
pub enum Network {
    Memory,
    Loopback,
}

impl Network {
    /// A new address, and the connections to it.
    pub async fn listen(self) -> (SocketAddr, BoxStream<'static, io::Result<Accepted>>) {
        match self {
            Self::Memory => {
                let (sender, receiver) = mpsc::unbounded_channel();
                let mut listeners = LISTENERS.lock();
                listeners.push(sender);
                let address = SocketAddr::new(MEMORY_HOST, listeners.len().try_into().unwrap());
                let streams = UnboundedReceiverStream::new(receiver);
                (address, streams.map(|stream| Ok(Accepted::new(Either::Left(stream)))).boxed())
            }
            Self::Loopback => {
                let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
                let address = listener.local_addr().unwrap();
                let streams = TcpIncoming::from(listener);
                (address, streams.map_ok(|stream| Accepted::new(Either::Right(stream))).boxed())
            }
        }
    }
}

/// `None` if nobody listens there.
pub fn connect_in_memory(to: SocketAddr) -> Option<DuplexStream> {
    let index = to.port().checked_sub(1).filter(|_| to.ip() == MEMORY_HOST)?;
    let (client, server) = tokio::io::duplex(BUFFER_BYTES);
    LISTENERS.lock().get(usize::from(index))?.send(server).ok()?;
    Some(client)
}

/// Reaches only listeners in memory.
pub fn dialer() -> Dialer {
    Dialer::new(|endpoint| endpoint.connect_with_connector_lazy(MemoryConnector))
}

/// A gRPC connection, on either network.
pub fn channel(to: SocketAddr, change: impl FnOnce(Endpoint) -> Endpoint) -> Channel {
    let dialer = if to.ip() == MEMORY_HOST { dialer() } else { Dialer::network() };
    dialer.channel(change(Endpoint::from_shared(format!("http://{to}")).unwrap()))
}

/// Sends an HTTP request over a new connection, on either network.
pub async fn request(
    method: &str,
    to: SocketAddr,
    path: &str,
    headers: &[(&str, &str)],
    body: &'static str,
) -> Response<Incoming> {
    let stream = if to.ip() == MEMORY_HOST {
        Either::Left(connect_in_memory(to).unwrap())
    } else {
        Either::Right(TcpStream::connect(to).await.unwrap())
    };
    let (mut sender, connection) =
        client::conn::http1::handshake::<_, Full<Bytes>>(TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection);
    let request = Request::builder().method(method).uri(path).header("host", to.to_string());
    let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
    sender.send_request(request.body(body.into()).unwrap()).await.unwrap()
}

/// Serves routes in memory until the test ends.
pub async fn serve_http(routes: Router) -> SocketAddr {
    let (address, mut connections) = Network::Memory.listen().await;
    tokio::spawn(async move {
        while let Some(Ok(Accepted { stream, connection })) = connections.next().await {
            let routes = routes.clone();
            let service = service_fn(move |mut request: Request<Incoming>| {
                request.extensions_mut().insert(Arc::clone(&connection));
                routes.clone().call(request)
            });
            tokio::spawn(server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service));
        }
    });
    address
}

struct MemoryConnector;

impl Service<Uri> for MemoryConnector {
    type Response = TokioIo<DuplexStream>;
    type Error = io::Error;
    type Future = Ready<io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let stream = uri.authority().and_then(|to| connect_in_memory(to.as_str().parse().ok()?));
        ready(stream.map(TokioIo::new).ok_or_else(|| io::ErrorKind::ConnectionRefused.into()))
    }
}

/// The server's end of a connection. A gateway keeps its limits per connection in the [`Connection`].
pub struct Accepted {
    stream: Either<DuplexStream, TcpStream>,
    connection: Arc<Connection>,
}

impl Accepted {
    fn new(stream: Either<DuplexStream, TcpStream>) -> Self {
        Self { stream, connection: Arc::new(Connection::new(Some(SocketAddr::new(MEMORY_HOST, 0)), None)) }
    }
}

impl Connected for Accepted {
    type ConnectInfo = Arc<Connection>;

    fn connect_info(&self) -> Arc<Connection> {
        Arc::clone(&self.connection)
    }
}

impl AsyncRead for Accepted {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for Accepted {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
