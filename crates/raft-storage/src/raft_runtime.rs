//! openraft's tokio runtime, with a correction to its timers that openraft's `Config` cannot express.
//!
//! Everything else, channels included, is [`TokioRuntime`]'s.

use std::time::Duration;

use openraft::OptionalSend;
use openraft::rt::{AsyncRuntime, Instant};
use openraft_rt_tokio::TokioRuntime;

/// A sleep shorter than this ends at once.
///
/// openraft sleeps for a microsecond before it reports an fsync that closely follows another. tokio would
/// round that up to a millisecond, and delay the commit by as much.
const SLEEP_MIN: Duration = Duration::from_micros(100);

/// The runtime of openraft's tasks.
#[derive(Debug)]
pub struct RaftRuntime(TokioRuntime);

impl AsyncRuntime for RaftRuntime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        let now = Self::Instant::now();
        // Only a deadline before the timer's current tick is ready when first polled.
        let past = now - Duration::from_secs(1);
        TokioRuntime::sleep_until(if deadline < now + SLEEP_MIN { past } else { deadline })
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        TokioRuntime::spawn(future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(join_error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        self.0.block_on(future)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_microsecond_sleep_ends_at_once() {
        let sleep = |duration| {
            let now = <RaftRuntime as AsyncRuntime>::Instant::now();
            Box::pin(RaftRuntime::sleep_until(now + duration))
        };
        assert!(futures::poll!(sleep(Duration::from_micros(1))).is_ready());
        assert!(futures::poll!(sleep(Duration::from_secs(5))).is_pending());
    }
}
