//! How many writes the streams of all clients may have under way, and how they share that number.
//!
//! Calls have a room of their own and are refused when it is full; a stream is held back instead. A stream
//! with nothing under way is never full. So one that is held back always has answers of its own to wait for,
//! which wake it: no stream depends on what another gives back. A stream that has less than its share goes on
//! even if the others have taken everything; they come down to their shares as their writes are answered.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

/// One part in this many of the room for requests is never taken by requests that wait for a leader.
pub(crate) const ALWAYS_FREE_SHARE: usize = 4;

/// Most writes that one stream may have under way. What follows is not read until some are answered.
pub(crate) const STREAM_WRITES_MAX: usize = 4_096;

/// What all streams together have under way.
#[derive(Debug)]
pub(crate) struct StreamedWritesRoom {
    writes_max: usize,
    writes: AtomicUsize,
    /// Streams that have at least one write under way.
    busy: AtomicUsize,
}

/// What one stream has under way. Given back on drop.
#[derive(Debug)]
pub(crate) struct StreamShare {
    room: Arc<StreamedWritesRoom>,
    writes: usize,
}

impl StreamedWritesRoom {
    /// `writes_max` is for all streams together. It is exceeded only by the shares of streams that begin when
    /// everything is taken.
    pub(crate) fn new(writes_max: usize) -> Arc<Self> {
        Arc::new(Self { writes_max, writes: AtomicUsize::new(0), busy: AtomicUsize::new(0) })
    }
}

impl StreamShare {
    pub(crate) fn new(room: &Arc<StreamedWritesRoom>) -> Self {
        Self { room: Arc::clone(room), writes: 0 }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.writes == 0
    }

    /// Whether the stream has to wait for answers before it takes another write.
    pub(crate) fn is_full(&self) -> bool {
        let is_taken = self.room.writes.load(Relaxed) >= self.room.writes_max;
        self.writes >= STREAM_WRITES_MAX || is_taken && self.writes >= self.share()
    }

    /// Whether so many of its writes wait for leaders that another one would leave too little of its share to
    /// partitions that have a leader.
    pub(crate) fn is_full_of_waiting(&self, waiting: usize) -> bool {
        let free = self.room.writes_max.saturating_sub(self.room.writes.load(Relaxed));
        let most = (self.writes + free).clamp(self.share(), STREAM_WRITES_MAX);
        waiting >= most - most / ALWAYS_FREE_SHARE
    }

    /// What it may have if all streams want more.
    fn share(&self) -> usize {
        (self.room.writes_max / self.room.busy.load(Relaxed).max(1)).clamp(1, STREAM_WRITES_MAX)
    }

    /// One more is under way.
    pub(crate) fn begin(&mut self) {
        self.room.busy.fetch_add(usize::from(self.is_idle()), Relaxed);
        self.room.writes.fetch_add(1, Relaxed);
        self.writes += 1;
    }

    /// One of them has ended.
    pub(crate) fn end(&mut self) {
        self.give_back(1);
    }

    fn give_back(&mut self, writes: usize) {
        self.writes -= writes;
        self.room.writes.fetch_sub(writes, Relaxed);
        self.room.busy.fetch_sub(usize::from(self.is_idle()), Relaxed);
    }
}

impl Drop for StreamShare {
    fn drop(&mut self) {
        if !self.is_idle() {
            self.give_back(self.writes);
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
    fn one_stream_may_have_everything_and_leaves_a_share_to_those_that_come_later() {
        let room = StreamedWritesRoom::new(12);
        let mut streams = [(); 3].map(|()| StreamShare::new(&room));
        assert_eq!(streams.each_mut().map(fill), [12, 6, 4]);
        // Answers arrive, and all streams go on as far as they may.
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
        assert_eq!((room.writes.load(Relaxed), room.busy.load(Relaxed)), (0, 0));
    }

    #[test]
    fn streams_that_write_little_take_nothing_from_one_that_writes_much() {
        let room = StreamedWritesRoom::new(100);
        let mut little = [(); 10].map(|()| StreamShare::new(&room));
        little.iter_mut().for_each(StreamShare::begin);
        let mut much = StreamShare::new(&room);
        assert!(!much.is_full_of_waiting(67) && much.is_full_of_waiting(68));
        assert_eq!(fill(&mut much), 90);
        assert!(!much.is_full_of_waiting(67) && much.is_full_of_waiting(68));
    }

    #[test]
    fn a_stream_without_a_write_under_way_is_never_held_back() {
        let room = StreamedWritesRoom::new(2);
        let mut streams = [(); 9].map(|()| StreamShare::new(&room));
        assert_eq!(streams.each_mut().map(fill), [2, 1, 1, 1, 1, 1, 1, 1, 1]);
    }

    #[test]
    fn writes_that_wait_for_a_leader_leave_some_of_the_share_to_others() {
        let room = StreamedWritesRoom::new(16);
        let mut streams = [(); 2].map(|()| StreamShare::new(&room));
        assert!(!streams[0].is_full_of_waiting(11) && streams[0].is_full_of_waiting(12));
        fill(&mut streams[1]);
        streams[0].begin();
        assert!(!streams[0].is_full_of_waiting(5) && streams[0].is_full_of_waiting(6));
    }

    #[test]
    fn a_stream_has_a_bound_of_its_own() {
        let room = StreamedWritesRoom::new(3 * STREAM_WRITES_MAX);
        assert_eq!(fill(&mut StreamShare::new(&room)), STREAM_WRITES_MAX);
    }
}
