//! What one request stream has in flight, and when it has to stop reading.

use std::sync::Arc;

use crate::admission::budget::Budget;
use crate::admission::stream_shares::{ALWAYS_FREE_SHARE, StreamShare, StreamedWritesPool};

/// Most bytes of commands that one stream has in flight at once. The last one may exceed it.
pub(super) const STREAM_BYTES_MAX: usize = 16 << 20;
/// A stream may have this much whatever others have: the budget's reserve is enough for every stream.
pub(super) const STREAM_BYTES_MIN: usize = 32 << 10;

/// The writes and bytes that one stream has in flight, including those that are being replayed.
pub(super) struct StreamLoad {
    /// Bytes of the commands of all streams.
    budget: Budget,
    share: StreamShare,
    bytes: usize,
    /// The part that is being replayed.
    waiting: usize,
    waiting_bytes: usize,
}

impl StreamLoad {
    pub(super) fn new(writes: &Arc<StreamedWritesPool>, budget: Budget) -> Self {
        Self { budget, share: StreamShare::new(writes), bytes: 0, waiting: 0, waiting_bytes: 0 }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// How many writes the stream may have in flight if all streams want more.
    pub(super) fn share(&self) -> usize {
        self.share.share()
    }

    /// How many writes the stream may have in flight now.
    pub(super) fn capacity(&self) -> usize {
        self.share.capacity()
    }

    pub(super) fn is_idle(&self) -> bool {
        self.share.is_idle()
    }

    pub(super) fn begin(&mut self, bytes: usize) {
        self.share.begin();
        self.bytes += bytes;
    }

    pub(super) fn end(&mut self, bytes: usize) {
        self.share.end();
        self.bytes -= bytes;
        debug_assert!(self.waiting_bytes <= self.bytes, "a write stops waiting before it ends");
    }

    pub(super) fn begin_waiting(&mut self, bytes: usize) {
        self.waiting += 1;
        self.waiting_bytes += bytes;
    }

    pub(super) fn end_waiting(&mut self, bytes: usize) {
        self.waiting -= 1;
        self.waiting_bytes -= bytes;
    }

    /// Whether the next write has to wait for responses. A stream may have as many bytes as are left to
    /// others, so that all streams end up with the same.
    pub(super) fn is_full(&self, next_bytes: impl FnOnce() -> usize) -> bool {
        let has_its_part = self.bytes >= self.bytes_left().clamp(1, STREAM_BYTES_MAX);
        self.share.is_full() || has_its_part && self.bytes + next_bytes() > STREAM_BYTES_MIN
    }

    /// Whether the next write does not fit and cannot wait either: no response would ever wake an idle
    /// stream.
    pub(super) fn must_refuse(&self, next_bytes: impl FnOnce() -> usize) -> bool {
        self.is_idle() && self.bytes_left() == 0 && next_bytes() > STREAM_BYTES_MIN
    }

    /// Whether another write that waits for a leader would leave too little to partitions that have one.
    pub(super) fn is_full_of_waiting(&self) -> bool {
        let is_large = self.waiting_bytes >= STREAM_BYTES_MAX - STREAM_BYTES_MAX / ALWAYS_FREE_SHARE;
        is_large || self.share.is_full_of_waiting(self.waiting)
    }

    /// Bytes that streams may still take, apart from the reserve.
    fn bytes_left(&self) -> usize {
        self.budget.available().saturating_sub(self.budget.capacity() / ALWAYS_FREE_SHARE)
    }
}
