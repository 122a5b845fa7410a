//! gRPC over simulated streams: the dialer and the listener that the processes are given.

use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use evenkeel_protocol::Dialer;
use futures::Stream;
use futures::task::AtomicWaker;
use http::Uri;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::server::Connected;
use turmoil::net::{TcpListener, TcpStream};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Connects to hosts of the simulation by name.
pub fn dialer() -> Dialer {
    Dialer::new(|endpoint| {
        // The endpoint's own limit says only that time is up, not that nobody accepted the connection.
        let patience = endpoint.get_connect_timeout().unwrap_or(CONNECT_TIMEOUT);
        endpoint.connect_with_connector_lazy(tower::service_fn(move |uri: Uri| {
            Box::pin(async move {
                let host = uri.host().unwrap_or_default().to_owned();
                let connecting = TcpStream::connect((host, uri.port_u16().unwrap_or(80)));
                let stream = tokio::time::timeout(patience, connecting).await??;
                Ok::<_, io::Error>(TokioIo::new(Resettable::new(stream)))
            })
        }))
    })
}

/// Accepts connections on a port of this host.
pub async fn listen(port: u16) -> io::Result<impl Stream<Item = io::Result<Resettable>> + Send + 'static> {
    let listener = TcpListener::bind(("0.0.0.0", port)).await?;
    Ok(futures::stream::unfold(listener, |listener| async move {
        let accepted = listener.accept().await.map(|(stream, _)| Resettable::new(stream));
        Some((accepted, listener))
    }))
}

/// One end of a connection.
pub struct Resettable(TcpStream, Arc<End>);

struct End {
    /// Its own host, and the other.
    hosts: [Option<IpAddr>; 2],
    is_reset: AtomicBool,
    reader: AtomicWaker,
}

static ENDS: Mutex<Vec<Weak<End>>> = Mutex::new(Vec::new());

/// Resets the connections between two hosts as a proxy can: only the first notices.
pub fn reset(at: IpAddr, to: IpAddr) {
    for end in ENDS.lock().iter().filter_map(Weak::upgrade).filter(|end| end.hosts == [Some(at), Some(to)]) {
        end.is_reset.store(true, Ordering::Relaxed);
        end.reader.wake();
    }
}

impl Resettable {
    fn new(stream: TcpStream) -> Self {
        let hosts = [stream.local_addr(), stream.peer_addr()].map(|address| Some(address.ok()?.ip()));
        let end = Arc::new(End { hosts, is_reset: AtomicBool::new(false), reader: AtomicWaker::new() });
        let mut ends = ENDS.lock();
        ends.retain(|end| end.strong_count() > 0);
        ends.push(Arc::downgrade(&end));
        Self(stream, end)
    }
}

impl Connected for Resettable {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}

impl AsyncRead for Resettable {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.1.reader.register(context.waker());
        if self.1.is_reset.load(Ordering::Relaxed) {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        Pin::new(&mut self.0).poll_read(context, buffer)
    }
}

impl AsyncWrite for Resettable {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}
