//! Batches a partition's writes, and limits how many are in flight.
//!
//! While few writes are in flight, new ones go into the next round. Beyond that they wait until some complete,
//! and are then proposed together. So under load, openraft, the WAL and the network handle one message for
//! hundreds of writes. A full batch gains nothing by waiting, so several may be in flight.
//!
//! A transfer closes the gate and waits for all earlier proposals, which pauses clients. So it first
//! throttles the batcher until few writes and bytes are in flight. Meanwhile the partition runs at nearly its
//! usual rate.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

/// This many writes in flight drain quickly.
const FEW: usize = 64;
/// A batch is full with this many writes…
const BATCH_WRITES_MAX: usize = 512;
/// …or bytes; the last writes that came together may exceed both.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// Maximum full batches in flight.
const FULL_BATCHES_MAX: usize = 3;

/// How many writes there are, and how large.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Amount {
    pub count: usize,
    bytes: usize,
}

/// A queue of writes. Each `T` holds writes that arrived together. A task that adds writes or finishes a
/// batch tries to claim the next batch.
pub struct Batcher<T> {
    state: Mutex<State<T>>,
    /// Notified while throttled.
    few_in_flight: Notify,
}

struct State<T> {
    waiting: VecDeque<Waiting<T>>,
    /// How many writes those are.
    waiting_count: usize,
    in_flight: Amount,
    /// All writes received so far.
    received: u64,
    /// Whether a task has claimed the next batch.
    claimed: bool,
    throttled: bool,
}

struct Waiting<T> {
    writes: T,
    amount: Amount,
}

impl<T> State<T> {
    /// Bytes are limited only for a transfer, which waits for them. Otherwise more bytes in flight make
    /// better use of disks and network.
    fn accepts_more(&self) -> bool {
        let Amount { count, bytes } = self.in_flight;
        if self.throttled {
            return count < FEW && bytes < BATCH_BYTES_MAX;
        }
        let has_capacity = count <= (FULL_BATCHES_MAX - 1) * BATCH_WRITES_MAX
            && bytes <= (FULL_BATCHES_MAX - 1) * BATCH_BYTES_MAX;
        count < FEW || self.waiting_count >= BATCH_WRITES_MAX && has_capacity
    }

    fn are_few(&self) -> bool {
        self.in_flight.count <= FEW && self.in_flight.bytes <= BATCH_BYTES_MAX
    }
}

/// Keeps few writes in flight until it is dropped.
pub struct BatchLimitGuard<'a, T>(&'a Batcher<T>);

impl<T> Default for Batcher<T> {
    fn default() -> Self {
        let (waiting, in_flight) = (VecDeque::new(), Amount::default());
        let state =
            State { waiting, waiting_count: 0, in_flight, received: 0, claimed: false, throttled: false };
        Self { state: Mutex::new(state), few_in_flight: Notify::new() }
    }
}

impl<T> Batcher<T> {
    /// Queues `count` writes that arrived together.
    pub fn add(&self, writes: T, count: usize, bytes: usize) {
        let mut state = self.state.lock();
        state.received += count as u64;
        state.waiting_count += count;
        state.waiting.push_back(Waiting { writes, amount: Amount { count, bytes } });
    }

    /// All writes received so far.
    pub fn received(&self) -> u64 {
        self.state.lock().received
    }

    /// Claims the next batch if one may be proposed and it is unclaimed. The caller must then call
    /// [`Batcher::next`].
    pub fn claim(&self) -> bool {
        let mut state = self.state.lock();
        let open = !state.claimed && state.accepts_more() && !state.waiting.is_empty();
        state.claimed |= open;
        open
    }

    /// Whether the claimed batch gains by waiting for more writes: it is not full, and no transfer keeps it small.
    pub fn may_wait(&self) -> bool {
        let state = self.state.lock();
        let bytes = || state.waiting.iter().map(|waiting| waiting.amount.bytes).sum::<usize>();
        !state.throttled && state.waiting_count < BATCH_WRITES_MAX && bytes() < BATCH_BYTES_MAX
    }

    /// Takes the claimed batch, with as many queued writes as fit. Pass its amount to [`Batcher::complete`].
    pub fn next(&self) -> (Vec<T>, Amount) {
        let mut state = self.state.lock();
        state.claimed = false;
        let count_max = if state.throttled { FEW } else { BATCH_WRITES_MAX };
        let (mut batch, mut total) = (Vec::new(), Amount::default());
        while total.count < count_max
            && total.bytes < BATCH_BYTES_MAX
            && let Some(Waiting { writes, amount }) = state.waiting.pop_front()
        {
            total.count += amount.count;
            total.bytes += amount.bytes;
            batch.push(writes);
        }
        state.waiting_count -= total.count;
        state.in_flight.count += total.count;
        state.in_flight.bytes += total.bytes;
        (batch, total)
    }

    /// This much is no longer in flight.
    pub fn complete(&self, batch: Amount) {
        let mut state = self.state.lock();
        state.in_flight.count -= batch.count;
        state.in_flight.bytes -= batch.bytes;
        if state.throttled && state.are_few() {
            drop(state);
            self.few_in_flight.notify_waiters();
        }
    }

    /// Begins to throttle. Only one transfer at a time does so.
    pub fn throttle(&self) -> BatchLimitGuard<'_, T> {
        self.state.lock().throttled = true;
        BatchLimitGuard(self)
    }
}

impl<T> BatchLimitGuard<'_, T> {
    /// Returns when few writes are in flight, or after `timeout`.
    pub async fn few(&self, timeout: Duration) {
        let few = async {
            let mut few = std::pin::pin!(self.0.few_in_flight.notified());
            // No notification is missed from here on.
            few.as_mut().enable();
            if !self.0.state.lock().are_few() {
                few.await;
            }
        };
        // Closing the gate has its own timeout for the rest.
        let _ = tokio::time::timeout(timeout, few).await;
    }
}

impl<T> Drop for BatchLimitGuard<'_, T> {
    fn drop(&mut self) {
        self.0.state.lock().throttled = false;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(500);

    /// Adds writes one by one.
    fn add(batcher: &Batcher<usize>, writes: std::ops::Range<usize>) {
        writes.for_each(|write| batcher.add(write, 1, 100));
    }

    /// The next batch, if one may go.
    fn next(batcher: &Batcher<usize>) -> Option<(Vec<usize>, usize)> {
        batcher.claim().then(|| batcher.next()).map(|(batch, amount)| (batch, amount.count))
    }

    /// Completes `count` writes of the size that [`add`] gives them.
    fn complete(batcher: &Batcher<usize>, count: usize) {
        batcher.complete(Amount { count, bytes: count * 100 });
    }

    #[test]
    fn writes_are_batched_once_more_than_a_few_are_in_flight() {
        let batcher = Batcher::default();
        for write in 0..FEW {
            add(&batcher, write..write + 1);
            assert_eq!(next(&batcher), Some((vec![write], 1)));
        }
        add(&batcher, FEW..FEW + 100);
        assert_eq!(next(&batcher), None);
        complete(&batcher, 1);
        assert_eq!(next(&batcher), Some(((FEW..FEW + 100).collect(), 100)));
        assert_eq!(next(&batcher), None);
        complete(&batcher, FEW - 1 + 100);
        assert_eq!((next(&batcher), batcher.state.lock().in_flight), (None, Amount::default()));
    }

    #[test]
    fn several_full_batches_may_be_in_flight() {
        let batcher = Batcher::default();
        add(&batcher, 0..(FULL_BATCHES_MAX + 2) * BATCH_WRITES_MAX - 1);
        let batches = std::iter::from_fn(|| next(&batcher)).map(|(_, count)| count);
        assert_eq!(batches.collect::<Vec<_>>(), [BATCH_WRITES_MAX; FULL_BATCHES_MAX]);
        complete(&batcher, BATCH_WRITES_MAX);
        assert_eq!(next(&batcher).map(|(_, count)| count), Some(BATCH_WRITES_MAX));
        complete(&batcher, BATCH_WRITES_MAX);
        assert_eq!(next(&batcher), None, "the remainder waits for more writes");
    }

    #[test]
    fn a_claimed_batch_includes_later_writes() {
        let batcher = Batcher::default();
        add(&batcher, 0..1);
        assert!(batcher.claim());
        add(&batcher, 1..4);
        assert!(!batcher.claim(), "already claimed");
        assert_eq!(batcher.next().0, [0, 1, 2, 3]);
        assert!(!batcher.claim(), "nothing waits");
    }

    #[test]
    fn only_a_batch_that_can_grow_waits() {
        for (count, bytes, may_wait) in
            [(1, 1, true), (BATCH_WRITES_MAX, 1, false), (1, BATCH_BYTES_MAX, false)]
        {
            let batcher = Batcher::default();
            batcher.add((), count, bytes);
            assert_eq!(batcher.may_wait(), may_wait, "{count} {bytes}");
            let _throttle = batcher.throttle();
            assert!(!batcher.may_wait());
        }
    }

    #[test]
    fn a_batch_is_bounded_by_writes_and_bytes() {
        let batcher = Batcher::default();
        add(&batcher, 0..BATCH_WRITES_MAX + 1);
        assert_eq!(next(&batcher).map(|(_, count)| count), Some(BATCH_WRITES_MAX));
        complete(&batcher, BATCH_WRITES_MAX);
        batcher.add(1_000, 1, BATCH_BYTES_MAX);
        batcher.add(1_001, 1, BATCH_BYTES_MAX);
        assert_eq!(next(&batcher), Some((vec![BATCH_WRITES_MAX, 1_000], 2)));
        assert_eq!(next(&batcher), Some((vec![1_001], 1)));
    }

    #[tokio::test]
    async fn throttling_keeps_batches_small() {
        let batcher = Batcher::default();
        add(&batcher, 0..BATCH_WRITES_MAX);
        assert_eq!(next(&batcher).map(|(_, count)| count), Some(BATCH_WRITES_MAX));
        add(&batcher, 0..BATCH_WRITES_MAX);
        let throttle = batcher.throttle();
        let mut few = std::pin::pin!(throttle.few(TIMEOUT));
        assert!(few.as_mut().now_or_never().is_none());
        complete(&batcher, BATCH_WRITES_MAX);
        assert_eq!(next(&batcher).map(|(_, count)| count), Some(FEW));
        assert!(few.as_mut().now_or_never().is_some());
        complete(&batcher, FEW);
        assert_eq!(next(&batcher).map(|(_, count)| count), Some(FEW));
    }

    #[tokio::test]
    async fn throttling_sends_large_writes_one_at_a_time() {
        let batcher = Batcher::default();
        (0..4).for_each(|write| batcher.add(write, 1, 2 * BATCH_BYTES_MAX));
        let in_flight = [0, 1].map(|_| batcher.claim().then(|| batcher.next().1).unwrap());
        let throttle = batcher.throttle();
        let mut few = std::pin::pin!(throttle.few(TIMEOUT));
        for batch in in_flight {
            assert_eq!((next(&batcher), few.as_mut().now_or_never()), (None, None));
            batcher.complete(batch);
        }
        assert_eq!(next(&batcher), Some((vec![2], 1)));
        assert!(few.as_mut().now_or_never().is_some(), "there were none for a moment");
        assert_eq!(next(&batcher), None);
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_for_few_writes_times_out() {
        let batcher = Batcher::default();
        add(&batcher, 0..2 * FEW);
        let in_flight = next(&batcher);
        let throttle = batcher.throttle();
        let began = tokio::time::Instant::now();
        throttle.few(TIMEOUT).await;
        assert_eq!(began.elapsed(), TIMEOUT);
        drop((throttle, in_flight));
    }
}
