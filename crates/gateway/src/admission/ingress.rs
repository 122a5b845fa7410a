//! Makes gRPC connections take turns at the gateway's own CPU.
//!
//! HTTP/2 starts a task for every call that has arrived. A flood of calls would fill the runtime's queue, and delay
//! every other connection and the links to brokers. So a connection passes on only so many bytes, and then
//! queues at a gate for its next turn. One that starts a single call at a time never waits.
//!
//! While it waits, the rest is read ahead with the time of its arrival. A call's timeout is relative, so nothing else
//! would show that its caller has given up by now.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::transport::server::Connected;

use super::budget::{Budget, holding};
use crate::limit::REQUEST_BYTES;

/// What all connections together may read ahead. One takes at most as much as it leaves.
const READ_AHEAD_BYTES: usize = 16 << 20;
/// The unit of reading ahead.
const CHUNK_BYTES: usize = 16 << 10;
/// How many calls a turn should start. Fewer would cost rate, because those that start together share frames to brokers.
const TURN_CALLS: usize = 64;
/// A connection is behind if its bytes have waited for so long. Its turns should then start fewer calls.
const BEHIND_MS: u64 = 50;
const SHORT_TURN_CALLS: usize = 16;
const TURN_BYTES: std::ops::RangeInclusive<usize> = 1 << 10..=64 << 10;

/// What all connections of a gateway share.
#[derive(Clone)]
pub(crate) struct Turns {
    /// A permit for each thread of the runtime.
    gate: Arc<Semaphore>,
    read_ahead: Budget,
}

impl Turns {
    pub(crate) fn new() -> Self {
        let gate = Arc::new(Semaphore::new(Handle::current().metrics().num_workers()));
        Self { gate, read_ahead: Budget::new(REQUEST_BYTES, READ_AHEAD_BYTES) }
    }
}

/// When a call's header reached the gateway. It is among the call's extensions.
#[derive(Clone, Copy)]
pub(crate) struct Arrived(pub(crate) Instant);

/// What a connection shares with its calls. It is among their extensions.
#[derive(Default)]
pub(crate) struct Turn {
    calls: AtomicUsize,
    /// For how long the bytes that were passed on last had waited.
    waited_ms: AtomicU64,
}

impl Turn {
    pub(crate) fn begin_call(&self) -> Arrived {
        self.calls.fetch_add(1, Relaxed);
        Arrived(self.arrived_at())
    }

    #[cfg(test)]
    pub(crate) fn after_waiting(ms: u64) -> Arc<Self> {
        Arc::new(Self { waited_ms: ms.into(), ..Self::default() })
    }

    /// When the bytes that were passed on last had arrived.
    pub(crate) fn arrived_at(&self) -> Instant {
        let now = Instant::now();
        now.checked_sub(Duration::from_millis(self.waited_ms.load(Relaxed))).unwrap_or(now)
    }
}

/// The size of the turn after one of `allowed` bytes, of which `used` have started so many `calls`. It grows slowly,
/// because clients send headers and bodies in runs, so some turns of a flood start no call.
fn next_turn_bytes(allowed: usize, used: usize, calls: usize, is_behind: bool) -> usize {
    let wanted = if is_behind { SHORT_TURN_CALLS } else { TURN_CALLS };
    (used * wanted / calls.max(1)).min(2 * allowed).clamp(*TURN_BYTES.start(), *TURN_BYTES.end())
}

pub(crate) struct Ingress<IO> {
    io: IO,
    pub(crate) turn: Arc<Turn>,
    turns: Turns,
    /// How many bytes this turn may pass on, and has passed on.
    allowed: usize,
    used: usize,
    /// The task that ends the wait for the next turn. Yielding would not do: HTTP/2 reads again for each call that it
    /// accepts, without returning to the runtime.
    waiting: Option<JoinHandle<()>>,
    /// Whether everything that had arrived was passed on. The next bytes then begin a new turn.
    is_drained: bool,
    /// What was read ahead, and when. It precedes everything in `io`, and `failure`.
    ahead: VecDeque<(Instant, Bytes)>,
    ahead_bytes: usize,
    failure: Option<io::Error>,
    /// Tells when the server has finished with the connection. It is the last field, so that `io` closes first.
    _open: DropGuard,
}

impl<IO: AsyncRead + Unpin> Ingress<IO> {
    /// `closed` is cancelled when this is dropped.
    pub(crate) fn new(io: IO, turns: Turns, closed: CancellationToken) -> Self {
        Self {
            io,
            turn: Arc::default(),
            turns,
            allowed: *TURN_BYTES.start(),
            used: 0,
            waiting: None,
            is_drained: true,
            ahead: VecDeque::new(),
            ahead_bytes: 0,
            failure: None,
            _open: closed.drop_guard(),
        }
    }

    fn read_ahead(&mut self, cx: &mut Context<'_>) {
        let now = Instant::now();
        let mut chunk = [0; CHUNK_BYTES];
        let budget = &self.turns.read_ahead;
        while self.failure.is_none()
            && self.ahead_bytes < budget.available()
            && let Some(mut permit) = budget.try_acquire(CHUNK_BYTES)
        {
            let mut buffer = ReadBuf::new(&mut chunk);
            let Poll::Ready(read) = Pin::new(&mut self.io).poll_read(cx, &mut buffer) else { return };
            self.failure = read.err();
            let read = buffer.filled();
            if read.is_empty() {
                return;
            }
            permit.shrink_to(read.len());
            self.ahead_bytes += read.len();
            self.ahead.push_back((now, holding(permit, read.to_vec())));
        }
    }

    fn begin_turn(&mut self) {
        let calls = self.turn.calls.swap(0, Relaxed);
        let waited_ms = self.turn.waited_ms.load(Relaxed);
        self.allowed = next_turn_bytes(self.allowed, self.used, calls, waited_ms >= BEHIND_MS);
        self.used = 0;
    }

    fn poll_turn(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        // HTTP/2 starts the calls after it has read them, and then asks for more.
        if self.used >= self.allowed || self.is_drained && self.turn.calls.load(Relaxed) > 1 {
            let gate = &self.turns.gate;
            let turn = &self.turn;
            let waiting =
                self.waiting.get_or_insert_with(|| tokio::spawn(pay(Arc::clone(gate), Arc::clone(turn))));
            // The task is cancelled only when the runtime stops.
            if Pin::new(waiting).poll(cx).is_pending() {
                self.read_ahead(cx);
                return Poll::Pending;
            }
            self.waiting = None;
            self.is_drained = false;
            self.begin_turn();
        }
        Poll::Ready(())
    }
}

/// While other connections wait too, passes the gate once for every two calls of the last turn. So all get the same
/// number of calls, and one with a few waits only briefly.
async fn pay(gate: Arc<Semaphore>, turn: Arc<Turn>) {
    // By now the connection has started all calls of its turn.
    for _ in 0..(turn.calls.load(Relaxed) / 2).max(1) {
        let permit = gate.acquire().await;
        requeue().await;
        drop(permit);
        if gate.available_permits() > 0 {
            break;
        }
    }
}

/// Continues after the tasks that are ready now.
async fn requeue() {
    let mut is_queued = false;
    std::future::poll_fn(|cx| {
        if std::mem::replace(&mut is_queued, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

impl<IO: AsyncRead + Unpin> AsyncRead for Ingress<IO> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_turn(cx));
        let before = buffer.remaining();
        if let Some((arrived_at, chunk)) = this.ahead.front_mut() {
            let count = chunk.len().min(before).min(this.allowed - this.used);
            buffer.put_slice(&chunk.split_to(count));
            this.ahead_bytes -= count;
            this.turn.waited_ms.store(arrived_at.elapsed().as_millis() as u64, Relaxed);
            if chunk.is_empty() {
                this.ahead.pop_front();
            }
        } else if let Some(failure) = this.failure.take() {
            return Poll::Ready(Err(failure));
        } else if Pin::new(&mut this.io).poll_read(cx, buffer)?.is_pending() {
            this.is_drained = true;
            return Poll::Pending;
        } else {
            this.turn.waited_ms.store(0, Relaxed);
        }
        if std::mem::take(&mut this.is_drained) {
            this.begin_turn();
        }
        this.used += before - buffer.remaining();
        Poll::Ready(Ok(()))
    }
}

impl<IO: AsyncWrite + Unpin> AsyncWrite for Ingress<IO> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

impl<IO: Connected> Connected for Ingress<IO> {
    type ConnectInfo = IO::ConnectInfo;

    fn connect_info(&self) -> Self::ConnectInfo {
        self.io.connect_info()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    /// Reads one turn, in which every 64 bytes start a call. Returns its calls, and how long the last had waited.
    fn take_turn(ingress: &mut Ingress<impl AsyncRead + Unpin>, received: &mut Vec<u8>) -> (usize, Duration) {
        let (mut call, before) = ([0; 64], received.len());
        while let Some(Ok(count @ 1..)) = tokio::task::unconstrained(ingress.read(&mut call)).now_or_never() {
            received.extend_from_slice(&call[..count]);
        }
        let calls = (received.len() - before) / call.len();
        let waited = (0..calls).map(|_| ingress.turn.begin_call().0.elapsed()).max();
        // HTTP/2 asks for more once it has started them.
        assert!(!matches!(ingress.read(&mut call).now_or_never(), Some(Ok(1..))));
        (calls, waited.unwrap_or_default())
    }

    #[tokio::test(start_paused = true)]
    async fn a_backlog_of_calls_comes_in_short_turns_with_its_age() {
        let sent: Vec<u8> = (0..100_000u32).flat_map(u32::to_le_bytes).collect();
        // Less than the backlog, so that it is read ahead several times.
        let budget = Budget::new(REQUEST_BYTES, sent.len());
        let mut ingress = Ingress::new(
            &sent[..],
            Turns { read_ahead: budget.clone(), ..Turns::new() },
            CancellationToken::new(),
        );
        let (mut received, mut turns) = (Vec::new(), Vec::new());
        while received.len() < sent.len() {
            let (calls, waited) = take_turn(&mut ingress, &mut received);
            turns.push((calls, waited.as_millis()));
            assert!(budget.available() >= budget.capacity() / 3);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        assert_eq!(turns[1..4], [(32, 100), (SHORT_TURN_CALLS, 200), (SHORT_TURN_CALLS, 300)]);
        assert!(received == sent && budget.available() == budget.capacity());
    }

    #[tokio::test]
    async fn only_a_connection_with_several_calls_at_once_waits() {
        let (mut client, socket) = tokio::io::duplex(CHUNK_BYTES);
        let (mut ingress, mut started) =
            (Ingress::new(socket, Turns::new(), CancellationToken::new()), Vec::new());
        for calls in [1, 1, 2, 1] {
            client.write_all(&vec![0; 64 * calls]).await.unwrap();
            started.push(take_turn(&mut ingress, &mut Vec::new()).0);
        }
        assert_eq!(started, [1, 1, 2, 0]);
    }

    #[test]
    fn short_turns_follow_the_size_of_calls() {
        for (allowed, used, calls, next) in [
            (16_384, 16_384, 128, 2_048),
            (2_048, 2_048, 0, 4_096),
            (65_536, 65_536, 1, 65_536),
            (4_096, 0, 0, 1_024),
        ] {
            assert_eq!(next_turn_bytes(allowed, used, calls, true), next);
        }
    }
}
