//! Fair sharing of the limit on streamed writes in flight.
//!
//! Calls have a limit of their own and are refused at it; a stream gets backpressure instead. A stream with
//! nothing in flight is never full. So a blocked stream always has responses of its own to wake it, and
//! depends on no other stream. A stream below its share goes on even if the others have taken everything;
//! they come down to their shares as their writes complete.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

/// One part in this many of a budget is never taken by requests that wait for a leader.
pub(crate) const ALWAYS_FREE_SHARE: usize = 4;

/// Most writes that one stream may have in flight. What follows is not read until some complete.
pub(crate) const STREAM_WRITES_MAX: usize = 4_096;

/// What all streams together have in flight.
#[derive(Debug)]
pub(crate) struct StreamedWritesPool {
    writes_max: usize,
    writes: AtomicUsize,
    /// Streams that have at least one write in flight.
    busy: AtomicUsize,
}

/// What one stream has in flight. Released on drop.
#[derive(Debug)]
pub(crate) struct StreamShare {
    pool: Arc<StreamedWritesPool>,
    writes: usize,
}

impl StreamedWritesPool {
    /// `writes_max` is for all streams together. It is exceeded only by the shares of streams that begin when
    /// everything is taken.
    pub(crate) fn new(writes_max: usize) -> Arc<Self> {
        Arc::new(Self { writes_max, writes: AtomicUsize::new(0), busy: AtomicUsize::new(0) })
    }
}

impl StreamShare {
    pub(crate) fn new(pool: &Arc<StreamedWritesPool>) -> Self {
        Self { pool: Arc::clone(pool), writes: 0 }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.writes == 0
    }

    /// Whether the stream has to wait for responses before it takes another write.
    pub(crate) fn is_full(&self) -> bool {
        let is_taken = self.pool.writes.load(Relaxed) >= self.pool.writes_max;
        self.writes >= STREAM_WRITES_MAX || is_taken && self.writes >= self.share()
    }

    /// Whether so many of its writes wait for leaders that another one would leave too little of its share to
    /// partitions that have a leader.
    pub(crate) fn is_full_of_waiting(&self, waiting: usize) -> bool {
        let most = self.capacity();
        waiting >= most - most / ALWAYS_FREE_SHARE
    }

    /// What it may have as long as the other streams take no more.
    pub(crate) fn capacity(&self) -> usize {
        let free = self.pool.writes_max.saturating_sub(self.pool.writes.load(Relaxed));
        (self.writes + free).clamp(self.share(), STREAM_WRITES_MAX)
    }

    /// What it may have if all streams want more.
    pub(crate) fn share(&self) -> usize {
        (self.pool.writes_max / self.pool.busy.load(Relaxed).max(1)).clamp(1, STREAM_WRITES_MAX)
    }

    /// One more is in flight.
    pub(crate) fn begin(&mut self) {
        self.pool.busy.fetch_add(usize::from(self.is_idle()), Relaxed);
        self.pool.writes.fetch_add(1, Relaxed);
        self.writes += 1;
    }

    /// One of them has ended.
    pub(crate) fn end(&mut self) {
        self.release(1);
    }

    fn release(&mut self, writes: usize) {
        debug_assert!((1..=self.writes).contains(&writes), "only writes in flight can end");
        self.writes -= writes;
        self.pool.writes.fetch_sub(writes, Relaxed);
        self.pool.busy.fetch_sub(usize::from(self.is_idle()), Relaxed);
    }
}

impl Drop for StreamShare {
    fn drop(&mut self) {
        if !self.is_idle() {
            self.release(self.writes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes as much as it may, and returns how much it has then.
    fn fill(stream: &mut StreamShare) -> usize {
        while !stream.is_full() {
            stream.begin();
        }
        stream.writes
    }

    #[test]
    fn streams_converge_to_equal_shares() {
        let pool = StreamedWritesPool::new(12);
        let mut streams = [(); 3].map(|()| StreamShare::new(&pool));
        assert_eq!(streams.each_mut().map(fill), [12, 6, 4]);
        // Responses arrive, and all streams go on as far as they may.
        for _ in 0..12 {
            for stream in streams.iter_mut().filter(|stream| !stream.is_idle()) {
                stream.end();
                fill(stream);
            }
        }
        assert_eq!(streams.each_ref().map(|stream| stream.writes), [4, 4, 4]);
        let [first, second, mut third] = streams;
        drop((first, second));
        assert_eq!(fill(&mut third), 12);
        drop(third);
        assert_eq!((pool.writes.load(Relaxed), pool.busy.load(Relaxed)), (0, 0));
    }

    #[test]
    fn streams_that_write_little_take_nothing_from_one_that_writes_much() {
        let pool = StreamedWritesPool::new(100);
        let mut little = [(); 10].map(|()| StreamShare::new(&pool));
        little.iter_mut().for_each(StreamShare::begin);
        let mut much = StreamShare::new(&pool);
        assert!(!much.is_full_of_waiting(67) && much.is_full_of_waiting(68));
        assert_eq!(fill(&mut much), 90);
        assert!(!much.is_full_of_waiting(67) && much.is_full_of_waiting(68));
    }

    #[test]
    fn an_idle_stream_is_never_full() {
        let pool = StreamedWritesPool::new(2);
        let mut streams = [(); 9].map(|()| StreamShare::new(&pool));
        assert_eq!(streams.each_mut().map(fill), [2, 1, 1, 1, 1, 1, 1, 1, 1]);
    }

    #[test]
    fn writes_that_wait_for_a_leader_leave_some_of_the_share_to_others() {
        let pool = StreamedWritesPool::new(16);
        let mut streams = [(); 2].map(|()| StreamShare::new(&pool));
        assert!(!streams[0].is_full_of_waiting(11) && streams[0].is_full_of_waiting(12));
        fill(&mut streams[1]);
        streams[0].begin();
        assert!(!streams[0].is_full_of_waiting(5) && streams[0].is_full_of_waiting(6));
    }

    #[test]
    fn a_stream_has_a_bound_of_its_own() {
        let pool = StreamedWritesPool::new(3 * STREAM_WRITES_MAX);
        assert_eq!(fill(&mut StreamShare::new(&pool)), STREAM_WRITES_MAX);
    }
}
