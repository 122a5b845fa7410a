//! Makes gRPC connections take turns at the gateway's own CPU.
//!
//! HTTP/2 starts a task for every call that has arrived. A flood of calls would fill the runtime's queue, and delay
//! every other connection, the links to brokers, and an embedded broker's Raft groups. So a connection passes on only so
//! many bytes before the tasks that are ready get to run.
//!
//! The rest is read ahead, with the time of its arrival. A call's timeout is relative, so nothing else would show that
//! its caller has given up by now.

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
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tonic::transport::server::Connected;

use super::budget::Budget;
use super::read_gate::{CALLS_PER_PASS, ReadGate};

/// What all connections together may read ahead. One takes at most as much as it leaves.
pub(crate) const READ_AHEAD_BYTES: usize = 16 << 20;
const CHUNK_BYTES: usize = 16 << 10;
/// A usual turn. It takes the requests of a few hundred callers together, so that they share frames to brokers.
const TURN_BYTES: usize = 64 << 10;
/// The turn of a connection that is behind by [`BEHIND`] after a turn with [`MANY_CALLS`].
const SHORT_TURN_BYTES: usize = 4 << 10;
/// Turns stay short for this long. Clients send headers and bodies in runs, so some turns of a flood start no call.
const SHORT_FOR: Duration = Duration::from_secs(1);
const BEHIND: Duration = Duration::from_millis(50);
const MANY_CALLS: usize = 8;
/// A connection has a backlog once it has started so many calls without ever being read to its end. Large requests need
/// many turns for that.
const BACKLOG_CALLS: usize = 16;
/// So many bytes take about as much CPU as a call.
const BYTES_PER_CALL: usize = 4 << 10;
/// Turns also become short if one has started so many calls, and the runtime then needs [`BEHIND`] for what is ready.
const TOO_MANY_CALLS: usize = 320;

/// When a call's header reached the gateway. It is among the call's extensions.
#[derive(Clone, Copy)]
pub(crate) struct Arrived {
    pub(crate) at: Instant,
    /// For how long it then waited for its connection's turn, if that was behind.
    pub(crate) waited: Option<Duration>,
    /// For how long its connection has had a backlog. That of a slow link has none, because the gateway keeps up.
    pub(crate) backlog_for: Duration,
}

/// What a connection shares with its calls. It is among their extensions.
#[derive(Default)]
pub(crate) struct Turn {
    calls: AtomicUsize,
    bytes: AtomicUsize,
    /// For how long the bytes that were passed on last had waited.
    waited_ms: AtomicU64,
    backlog_for_ms: AtomicU64,
}

impl Turn {
    pub(crate) fn begin_call(&self) -> Arrived {
        self.calls.fetch_add(1, Relaxed);
        let (now, waited) = (Instant::now(), self.waited());
        let backlog_for = Duration::from_millis(self.backlog_for_ms.load(Relaxed));
        Arrived { at: waited.and_then(|waited| now.checked_sub(waited)).unwrap_or(now), waited, backlog_for }
    }

    /// What this turn has caused, in calls. The writes of a stream show only in its bytes.
    fn work(&self) -> usize {
        self.calls.load(Relaxed) + self.bytes.load(Relaxed) / BYTES_PER_CALL
    }

    /// Returns the calls of the turn that has ended.
    fn restart(&self) -> usize {
        self.bytes.store(0, Relaxed);
        self.calls.swap(0, Relaxed)
    }

    #[cfg(test)]
    pub(crate) fn after_waiting(ms: u64) -> Arc<Self> {
        Arc::new(Self { waited_ms: ms.into(), ..Self::default() })
    }

    /// For how long the latest bytes have waited for the connection's turn, if that is behind.
    pub(crate) fn waited(&self) -> Option<Duration> {
        Some(Duration::from_millis(self.waited_ms.load(Relaxed))).filter(|waited| *waited >= BEHIND)
    }
}

pub(crate) struct Ingress<IO> {
    io: IO,
    pub(crate) turn: Arc<Turn>,
    /// How many more bytes this turn may pass on.
    left: usize,
    short_until: Option<Instant>,
    /// Since when it waits for its next turn, and the task that ends the wait. Yielding would not do: HTTP/2 reads
    /// again for each call that it accepts, without returning to the runtime.
    barrier: Option<(Instant, JoinHandle<()>)>,
    gate: ReadGate,
    /// Whether everything that has arrived was passed on. The next bytes then begin a new turn.
    is_drained: bool,
    /// When the first turn ended that left something unread, and the calls since. `None` while it is drained.
    undrained: Option<(Instant, usize)>,
    /// What was read ahead, and when. It precedes everything in `io`, and `failure`.
    ahead: VecDeque<(Instant, Bytes)>,
    ahead_bytes: usize,
    failure: Option<io::Error>,
    budget: Budget,
}

impl<IO: AsyncRead + Unpin> Ingress<IO> {
    pub(crate) fn new(io: IO, budget: Budget, gate: ReadGate) -> Self {
        let (turn, ahead) = Default::default();
        Self {
            io,
            turn,
            left: TURN_BYTES,
            short_until: None,
            barrier: None,
            gate,
            is_drained: true,
            undrained: None,
            ahead,
            ahead_bytes: 0,
            failure: None,
            budget,
        }
    }

    fn read_ahead(&mut self, cx: &mut Context<'_>) {
        let (now, mut chunk) = (Instant::now(), [0; CHUNK_BYTES]);
        while self.failure.is_none()
            && self.ahead_bytes < self.budget.available()
            && let Some(mut permit) = self.budget.try_acquire(CHUNK_BYTES)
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
            self.ahead.push_back((now, super::budget::holding(permit, read.to_vec())));
        }
    }

    fn turn_bytes(&mut self) -> usize {
        self.short_until.take_if(|until| *until <= Instant::now());
        if self.short_until.is_some() { SHORT_TURN_BYTES } else { TURN_BYTES }
    }

    /// Counts the calls of a turn that has left something unread. Returns whether there is a backlog.
    fn note_undrained(&mut self, calls: usize) -> bool {
        let (since, total) = self.undrained.get_or_insert_with(|| (Instant::now(), 0));
        *total += calls;
        let has_backlog = *total >= BACKLOG_CALLS && since.elapsed() >= BEHIND;
        if has_backlog {
            self.turn.backlog_for_ms.store(since.elapsed().as_millis() as u64, Relaxed);
        }
        has_backlog
    }

    fn poll_turn(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.left == 0 {
            let (since, barrier) = self.barrier.get_or_insert_with(|| {
                let (gate, turn) = (self.gate.clone(), Arc::clone(&self.turn));
                // By the time that it runs, the connection has started all calls of the turn.
                (Instant::now(), tokio::spawn(async move { gate.pay_for(turn.work()).await }))
            });
            // The task is cancelled only when the runtime stops.
            if Pin::new(barrier).poll(cx).is_pending() {
                if self.turn.work() >= CALLS_PER_PASS && self.gate.is_full() {
                    self.read_ahead(cx);
                }
                return Poll::Pending;
            }
            let calls = self.turn.restart();
            let has_many_calls = calls >= MANY_CALLS;
            let has_delayed_others = calls >= TOO_MANY_CALLS && since.elapsed() >= BEHIND;
            self.barrier = None;
            // Streams and a few large values are spared the copy.
            if !self.is_drained && (self.note_undrained(calls) || has_many_calls) {
                self.read_ahead(cx);
            }
            if has_delayed_others || has_many_calls && self.turn.waited().is_some() {
                self.short_until = Some(Instant::now() + SHORT_FOR);
            }
            self.left = self.turn_bytes();
        }
        Poll::Ready(())
    }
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
            let count = chunk.len().min(before).min(this.left);
            buffer.put_slice(&chunk.split_to(count));
            this.ahead_bytes -= count;
            this.turn.waited_ms.store(arrived_at.elapsed().as_millis() as u64, Relaxed);
            if chunk.is_empty() {
                this.ahead.pop_front();
            }
        } else if let Some(failure) = this.failure.take() {
            return Poll::Ready(Err(failure));
        } else if Pin::new(&mut this.io).poll_read(cx, buffer)?.is_pending() {
            // HTTP/2 starts the calls after it has read them, and then asks for more.
            (this.is_drained, this.undrained) = (true, None);
            this.turn.backlog_for_ms.store(0, Relaxed);
            this.left = if this.turn.work() < CALLS_PER_PASS { this.turn_bytes() } else { 0 };
            return Poll::Pending;
        } else {
            this.turn.waited_ms.store(0, Relaxed);
        }
        if std::mem::take(&mut this.is_drained) {
            this.turn.restart();
        }
        this.turn.bytes.fetch_add(before - buffer.remaining(), Relaxed);
        this.left = this.left.saturating_sub(before - buffer.remaining());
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
    use crate::limit::REQUEST_BYTES;

    #[tokio::test(start_paused = true)]
    async fn a_backlog_of_calls_comes_in_short_turns_with_its_age() {
        let sent: Vec<u8> = (0..100_000u32).flat_map(u32::to_le_bytes).collect();
        // Less than the backlog, so that it is read ahead several times.
        let budget = Budget::new(REQUEST_BYTES, sent.len());
        let (mut ingress, mut call) =
            (Ingress::new(&sent[..], budget.clone(), ReadGate::default()), [0; 256]);
        let (mut received, mut turns) = (Vec::new(), Vec::new());
        while received.len() < sent.len() {
            let (before, mut waited) = (received.len(), None);
            while let Some(Ok(count @ 1..)) = ingress.read(&mut call).now_or_never() {
                received.extend_from_slice(&call[..count]);
                waited = ingress.turn.begin_call().waited;
            }
            turns.push((received.len() - before, waited.map(|waited| waited.as_millis())));
            assert!(budget.available() >= budget.capacity() / 3);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        assert_eq!(
            turns[..4],
            [(TURN_BYTES, None), (TURN_BYTES, None), (TURN_BYTES, Some(100)), (SHORT_TURN_BYTES, Some(200))]
        );
        assert!(received == sent && budget.available() == budget.capacity());
    }

    #[tokio::test(start_paused = true)]
    async fn large_requests_have_a_backlog_only_if_they_arrive_faster_than_they_are_read() {
        for (bytes_per_turn, has_backlog) in [(TURN_BYTES / 2, false), (TURN_BYTES * 2, true)] {
            let (mut client, socket) = tokio::io::duplex(READ_AHEAD_BYTES);
            let mut ingress =
                Ingress::new(socket, Budget::new(REQUEST_BYTES, READ_AHEAD_BYTES), ReadGate::default());
            for _ in 0..2 * BACKLOG_CALLS {
                client.write_all(&vec![0; bytes_per_turn]).await.unwrap();
                while ingress.read(&mut [0; CHUNK_BYTES]).now_or_never().is_some() {}
                ingress.turn.begin_call();
                tokio::time::sleep(BEHIND).await;
            }
            let Arrived { waited, backlog_for, .. } = ingress.turn.begin_call();
            assert_eq!((waited.is_some(), !backlog_for.is_zero()), (has_backlog, has_backlog));
        }
    }
}
