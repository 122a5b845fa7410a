//! Makes the gRPC clients of an isolated gateway connect again, so that a load balancer can send them elsewhere.
//!
//! tonic sends GOAWAY only to all connections of a server, when that gets no more connections. So the port has
//! *generations* of servers. Only the newest gets connections, and the others finish their calls.

use std::pin::pin;
use std::time::Duration;

use futures::channel::mpsc;
use futures::{SinkExt, Stream, StreamExt};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::isolation::Isolation;

/// A client that comes back, because its load balancer has not noticed yet, is asked again this much later.
const INTERVAL_MIN: Duration = Duration::from_secs(4);
/// If no gateway is better off, all clients come back. This keeps them to 100 connections a second on average.
const INTERVAL_PER_CONNECTION: Duration = Duration::from_millis(10);

/// How long a generation lasts at least, if so many clients have connected to it during the isolation.
fn interval(returned: u32) -> Duration {
    INTERVAL_MIN.max(INTERVAL_PER_CONNECTION * returned)
}

/// Serves until the connections end, and then until all servers have.
pub(crate) async fn in_generations<C, E, F>(
    connections: impl Stream<Item = C>,
    isolation: Isolation,
    serve: impl Fn(mpsc::Receiver<C>) -> F,
) -> Result<(), E>
where
    F: Future<Output = Result<(), E>> + Send + 'static,
    E: Send + 'static,
{
    let mut servers = JoinSet::new();
    // The listener closes at the end of this block, before the calls have finished.
    {
        let mut connections = pin!(connections);
        'accepting: loop {
            let (mut newest, accepted) = mpsc::channel(0);
            servers.spawn(serve(accepted));
            let (began, mut returned) = (Instant::now(), 0_u32);
            loop {
                let (earliest, isolated) = (began + interval(returned), isolation.clone().begun());
                tokio::select! {
                    connection = connections.next() => {
                        let Some(connection) = connection else { break 'accepting };
                        returned = returned.saturating_add(isolation.lasts().into());
                        if newest.send(connection).await.is_err() {
                            break 'accepting;
                        }
                    }
                    Some(ended) = servers.join_next() => ended.unwrap_or(Ok(()))?,
                    () = async { sleep_until(earliest).await; isolated.await } => break,
                }
            }
        }
    }
    servers.join_all().await.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_clients_are_asked_less_often() {
        assert_eq!([0, 400, 1_000, 10_000].map(|returned| interval(returned).as_secs()), [4, 4, 10, 100]);
    }
}
