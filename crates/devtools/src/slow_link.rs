//! A TCP relay that stands in for a long or narrow link to a port of this machine.

use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

/// Returns the port that leads to `port`, with a delay of `way` in each direction. The relay ends with the runtime.
///
/// # Errors
/// If no port is free.
pub fn relay_to(port: u16, way: Duration, bytes_per_s: f64) -> io::Result<u16> {
    let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    listener.set_nonblocking(true)?;
    let (own, listener) = (listener.local_addr()?.port(), TcpListener::from_std(listener)?);
    tokio::spawn(async move {
        while let Ok((from, _)) = listener.accept().await {
            // A broker that is down refuses the connection.
            if let Ok(to) = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await
                && from.set_nodelay(true).and(to.set_nodelay(true)).is_ok()
            {
                let ((from_read, from_write), (to_read, to_write)) = (from.into_split(), to.into_split());
                tokio::spawn(carry(from_read, to_write, way, bytes_per_s));
                tokio::spawn(carry(to_read, from_write, way, bytes_per_s));
            }
        }
    });
    Ok(own)
}

/// How many pieces of a connection's data may be in flight.
const PIECES_MAX: usize = 4_096;

/// One direction of a connection. Every piece takes the same time, however many there are, for as long as the
/// link can carry them.
async fn carry(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, way: Duration, bytes_per_s: f64) {
    let (sent, mut arriving) = mpsc::channel(PIECES_MAX);
    let depart = async move {
        let mut piece = vec![0; 64 << 10];
        while let Ok(bytes @ 1..) = from.read(&mut piece).await
            && sent.send((Instant::now() + way, piece[..bytes].to_vec())).await.is_ok()
        {
            tokio::time::sleep(Duration::from_secs_f64(bytes as f64 / bytes_per_s)).await;
        }
        // The close takes as long, or it would overtake what the same process sent on other connections.
        sent.send((Instant::now() + way, Vec::new())).await.ok();
    };
    let arrive = async move {
        while let Some((at, piece)) = arriving.recv().await {
            sleep_until(at).await;
            if to.write_all(&piece).await.is_err() {
                return;
            }
        }
    };
    tokio::join!(depart, arrive);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_close_travels_no_faster_than_data() {
        let way = Duration::from_millis(200);
        let server = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let port = relay_to(server.local_addr().unwrap().port(), way, f64::INFINITY).unwrap();
        let mut caller = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await.unwrap();
        let accepted = server.accept().await.unwrap();
        let closed_at = Instant::now();
        drop(accepted);
        assert_eq!(caller.read(&mut [0]).await.unwrap(), 0);
        assert!(closed_at.elapsed() >= way);
    }
}
