//! Which of a partition's writes go together, and how many are under way.
//!
//! A few writes are proposed as they come: nothing is gained by waiting. Once more than a few are under way,
//! others wait until some are answered, and then go as one proposal. So a partition behind full write streams
//! costs openraft, the log and the network one message for hundreds of writes, not for a few. Writes that
//! fill a batch gain nothing by waiting, so several full batches are under way at once.
//!
//! A transfer closes the gate and waits until everything proposed before is answered, and clients wait with
//! it. So before the freeze, batches are small until few writes and few bytes are under way; meanwhile the
//! partition works on at nearly its usual rate.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

/// This many writes under way drain in a moment.
const FEW: usize = 64;
/// A batch is full with this many writes…
const BATCH_WRITES_MAX: usize = 512;
/// …or bytes; the last writes that came together may exceed both.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// Full batches under way at once.
const FULL_BATCHES_MAX: usize = 3;

/// How many writes there are, and how large.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Amount {
    pub count: usize,
    bytes: usize,
}

/// Writes on their way in; each `T` holds some that came together. Whoever adds some, or has finished a
/// batch, tries to claim the next one.
pub struct Batcher<T> {
    state: Mutex<State<T>>,
    /// Notified while throttled.
    few_under_way: Notify,
}

struct State<T> {
    waiting: VecDeque<Waiting<T>>,
    /// How many writes those are.
    waiting_count: usize,
    under_way: Amount,
    /// How many writes have ever come.
    came: u64,
    /// Whether somebody is taking care of the next batch.
    claimed: bool,
    throttled: bool,
}

struct Waiting<T> {
    writes: T,
    amount: Amount,
}

impl<T> State<T> {
    /// Bytes matter only to a transfer that waits for what is under way: otherwise, the more there are, the
    /// better disks and network are used.
    fn takes_more(&self) -> bool {
        let Amount { count, bytes } = self.under_way;
        if self.throttled {
            return count < FEW && bytes < BATCH_BYTES_MAX;
        }
        let has_place = count <= (FULL_BATCHES_MAX - 1) * BATCH_WRITES_MAX
            && bytes <= (FULL_BATCHES_MAX - 1) * BATCH_BYTES_MAX;
        count < FEW || self.waiting_count >= BATCH_WRITES_MAX && has_place
    }

    fn are_few(&self) -> bool {
        self.under_way.count <= FEW && self.under_way.bytes <= BATCH_BYTES_MAX
    }
}

/// Keeps few writes under way until it is dropped.
pub struct Throttle<'a, T>(&'a Batcher<T>);

impl<T> Default for Batcher<T> {
    fn default() -> Self {
        let (waiting, under_way) = (VecDeque::new(), Amount::default());
        let state = State { waiting, waiting_count: 0, under_way, came: 0, claimed: false, throttled: false };
        Self { state: Mutex::new(state), few_under_way: Notify::new() }
    }
}

impl<T> Batcher<T> {
    /// Takes in writes that came together, `count` of them.
    pub fn add(&self, writes: T, count: usize, bytes: usize) {
        let mut state = self.state.lock();
        state.came += count as u64;
        state.waiting_count += count;
        state.waiting.push_back(Waiting { writes, amount: Amount { count, bytes } });
    }

    /// How many writes have come so far.
    pub fn received(&self) -> u64 {
        self.state.lock().came
    }

    /// Whether another batch may go and nobody is taking care of it yet. If so the caller has to, and calls
    /// [`Batcher::next`] when its turn has come.
    pub fn claim(&self) -> bool {
        let mut state = self.state.lock();
        let open = !state.claimed && state.takes_more() && !state.waiting.is_empty();
        state.claimed |= open;
        open
    }

    /// The batch that was claimed, with everything that fits of what has gathered since, and its amount,
    /// which [`Batcher::answered`] has to be told.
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
        state.under_way.count += total.count;
        state.under_way.bytes += total.bytes;
        (batch, total)
    }

    /// This much is no longer under way.
    pub fn answered(&self, batch: Amount) {
        let mut state = self.state.lock();
        state.under_way.count -= batch.count;
        state.under_way.bytes -= batch.bytes;
        if state.throttled && state.are_few() {
            drop(state);
            self.few_under_way.notify_waiters();
        }
    }

    /// Begins to throttle. Only one transfer at a time does so.
    pub fn throttle(&self) -> Throttle<'_, T> {
        self.state.lock().throttled = true;
        Throttle(self)
    }
}

impl<T> Throttle<'_, T> {
    /// Returns when few writes are under way, or after `patience`.
    pub async fn few(&self, patience: Duration) {
        let few = async {
            let mut few = std::pin::pin!(self.0.few_under_way.notified());
            // From here on nothing is missed.
            few.as_mut().enable();
            if !self.0.state.lock().are_few() {
                few.await;
            }
        };
        // Whoever closes the gate then finds out how long the rest takes.
        let _ = tokio::time::timeout(patience, few).await;
    }
}

impl<T> Drop for Throttle<'_, T> {
    fn drop(&mut self) {
        self.0.state.lock().throttled = false;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    const PATIENCE: Duration = Duration::from_millis(500);

    /// Adds writes one by one.
    fn add(inflow: &Batcher<usize>, writes: std::ops::Range<usize>) {
        writes.for_each(|write| inflow.add(write, 1, 100));
    }

    /// The next batch, if one may go.
    fn next(inflow: &Batcher<usize>) -> Option<(Vec<usize>, usize)> {
        inflow.claim().then(|| inflow.next()).map(|(batch, amount)| (batch, amount.count))
    }

    /// Answers `count` writes of the size that [`add`] gives them.
    fn answered(inflow: &Batcher<usize>, count: usize) {
        inflow.answered(Amount { count, bytes: count * 100 });
    }

    #[test]
    fn few_writes_go_as_they_come_and_others_wait_to_go_together() {
        let inflow = Batcher::default();
        for write in 0..FEW {
            add(&inflow, write..write + 1);
            assert_eq!(next(&inflow), Some((vec![write], 1)));
        }
        add(&inflow, FEW..FEW + 100);
        assert_eq!(next(&inflow), None);
        answered(&inflow, 1);
        assert_eq!(next(&inflow), Some(((FEW..FEW + 100).collect(), 100)));
        assert_eq!(next(&inflow), None);
        answered(&inflow, FEW - 1 + 100);
        assert_eq!((next(&inflow), inflow.state.lock().under_way), (None, Amount::default()));
    }

    #[test]
    fn full_batches_wait_for_no_answers_until_some_are_under_way() {
        let inflow = Batcher::default();
        add(&inflow, 0..(FULL_BATCHES_MAX + 2) * BATCH_WRITES_MAX - 1);
        let batches = std::iter::from_fn(|| next(&inflow)).map(|(_, count)| count);
        assert_eq!(batches.collect::<Vec<_>>(), [BATCH_WRITES_MAX; FULL_BATCHES_MAX]);
        answered(&inflow, BATCH_WRITES_MAX);
        assert_eq!(next(&inflow).map(|(_, count)| count), Some(BATCH_WRITES_MAX));
        answered(&inflow, BATCH_WRITES_MAX);
        assert_eq!(next(&inflow), None, "what is left may gather more");
    }

    #[test]
    fn what_comes_before_a_batch_has_its_turn_goes_along() {
        let inflow = Batcher::default();
        add(&inflow, 0..1);
        assert!(inflow.claim());
        add(&inflow, 1..4);
        assert!(!inflow.claim(), "somebody sees to it already");
        assert_eq!(inflow.next().0, [0, 1, 2, 3]);
        assert!(!inflow.claim(), "nothing waits");
    }

    #[test]
    fn a_batch_is_bounded_by_writes_and_bytes() {
        let inflow = Batcher::default();
        add(&inflow, 0..BATCH_WRITES_MAX + 1);
        assert_eq!(next(&inflow).map(|(_, count)| count), Some(BATCH_WRITES_MAX));
        answered(&inflow, BATCH_WRITES_MAX);
        inflow.add(1_000, 1, BATCH_BYTES_MAX);
        inflow.add(1_001, 1, BATCH_BYTES_MAX);
        assert_eq!(next(&inflow), Some((vec![BATCH_WRITES_MAX, 1_000], 2)));
        assert_eq!(next(&inflow), Some((vec![1_001], 1)));
    }

    #[tokio::test]
    async fn while_throttled_batches_are_small_until_few_writes_are_under_way() {
        let inflow = Batcher::default();
        add(&inflow, 0..BATCH_WRITES_MAX);
        assert_eq!(next(&inflow).map(|(_, count)| count), Some(BATCH_WRITES_MAX));
        add(&inflow, 0..BATCH_WRITES_MAX);
        let throttle = inflow.throttle();
        let mut few = std::pin::pin!(throttle.few(PATIENCE));
        assert!(few.as_mut().now_or_never().is_none());
        answered(&inflow, BATCH_WRITES_MAX);
        assert_eq!(next(&inflow).map(|(_, count)| count), Some(FEW));
        assert!(few.as_mut().now_or_never().is_some());
        answered(&inflow, FEW);
        assert_eq!(next(&inflow).map(|(_, count)| count), Some(FEW));
    }

    #[tokio::test]
    async fn while_throttled_large_writes_go_one_after_the_other() {
        let inflow = Batcher::default();
        (0..4).for_each(|write| inflow.add(write, 1, 2 * BATCH_BYTES_MAX));
        let under_way = [0, 1].map(|_| inflow.claim().then(|| inflow.next().1).unwrap());
        let throttle = inflow.throttle();
        let mut few = std::pin::pin!(throttle.few(PATIENCE));
        for batch in under_way {
            assert_eq!((next(&inflow), few.as_mut().now_or_never()), (None, None));
            inflow.answered(batch);
        }
        assert_eq!(next(&inflow), Some((vec![2], 1)));
        assert!(few.as_mut().now_or_never().is_some(), "there were none for a moment");
        assert_eq!(next(&inflow), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_transfer_waits_no_longer_than_its_patience() {
        let inflow = Batcher::default();
        add(&inflow, 0..2 * FEW);
        let under_way = next(&inflow);
        let throttle = inflow.throttle();
        let began = tokio::time::Instant::now();
        throttle.few(PATIENCE).await;
        assert_eq!(began.elapsed(), PATIENCE);
        drop((throttle, under_way));
    }
}
