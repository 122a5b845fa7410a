//! Finds out that a gateway's machine has fallen silent, long before an attempt times out.
//!
//! A late response proves nothing: the call may wait for a leader, and the gateway may be distant or overloaded. A gateway
//! is silent only if it also leaves a health check unanswered, while a new connection leads to one that serves.

use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};

/// Each of the three steps of a probe takes this long, plus the connection's response time.
const STEP_MIN: Duration = Duration::from_millis(200);
/// The response time of a connection that has had no response.
const FIRST_RESPONSE_TIME: Duration = Duration::from_millis(100);

/// What is known of the gateway behind one connection.
#[derive(Debug)]
pub(crate) struct Liveness {
    state: Mutex<State>,
    /// When it was last found silent. The attempt that probes holds the lock, and the others wait for its result.
    silent_at: tokio::sync::Mutex<Option<Instant>>,
}

#[derive(Clone, Copy, Debug)]
struct State {
    /// Silence counts from here. It only grows, and is in the future while a large request may be on its way.
    heard_at: Instant,
    step: Duration,
}

impl Liveness {
    pub(crate) fn new() -> Self {
        let state = State { heard_at: Instant::now(), step: STEP_MIN + FIRST_RESPONSE_TIME };
        Self { state: Mutex::new(state), silent_at: tokio::sync::Mutex::default() }
    }

    pub(crate) fn heard(&self, at: Instant) {
        let mut state = self.state.lock();
        state.heard_at = state.heard_at.max(at);
    }

    pub(crate) fn succeeded_after(&self, took: Duration) {
        self.state.lock().step = STEP_MIN + took;
    }

    /// Returns once the gateway is silent, for an attempt that begins now. `check` ends with any result of a health check
    /// on this connection. `find_other` opens a connection to a gateway that serves, which only the attempt that has probed gets.
    pub(crate) async fn until_silent<T>(
        &self,
        check: impl Fn() -> BoxFuture<'static, ()>,
        find_other: impl Fn() -> BoxFuture<'static, Option<T>>,
    ) -> Option<T> {
        let began = Instant::now();
        loop {
            let State { heard_at, step } = *self.state.lock();
            sleep_until(heard_at.max(began) + step).await;
            let mut silent_at = self.silent_at.lock().await;
            if *silent_at > Some(began) {
                return None;
            }
            let is_unheard = || self.state.lock().heard_at == heard_at;
            if !is_unheard() {
                continue;
            }
            let other = async {
                sleep(step).await;
                let other = find_other().await?;
                // After a stall of this process or of its network, both gateways respond at about the same time.
                sleep(step).await;
                is_unheard().then_some(other)
            };
            tokio::select! {
                biased;
                () = check() => self.heard(Instant::now()),
                Some(other) = other => {
                    *silent_at = Some(Instant::now());
                    return Some(other);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::time::timeout;

    use super::*;

    const NEVER: u64 = 1_000_000;

    const fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    /// After how many milliseconds an attempt is given up, if within 2 s, when health checks take so long.
    async fn given_up(liveness: &Liveness, own_ms: u64, other_ms: u64) -> Option<u128> {
        let began = Instant::now();
        let other = || sleep(ms(other_ms)).map(Some).boxed();
        let silent = liveness.until_silent(|| sleep(ms(own_ms)).boxed(), other);
        timeout(ms(2_000), silent).await.ok().map(|_| began.elapsed().as_millis())
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_gateway_that_is_silent_alone_is_given_up() {
        for (case, last_ms, own_ms, other_ms, expected) in [
            ("silent", Some(0), NEVER, 10, Some(610)),
            ("silent from the start", None, NEVER, 10, Some(910)),
            ("silent and distant", Some(100), NEVER, 10, Some(910)),
            ("slow", Some(0), 10, 10, None),
            ("distant", Some(500), 500, 10, None),
            ("as distant as the other", None, 1_500, 1_500, None),
            ("overloaded", Some(600), 1_500, 10, None),
            ("stalled with the other", Some(0), 1_100, 800, None),
            ("silent like the other", Some(0), NEVER, NEVER, None),
        ] {
            let liveness = Liveness::new();
            if let Some(last_ms) = last_ms {
                liveness.succeeded_after(ms(last_ms));
            }
            assert_eq!(given_up(&liveness, own_ms, other_ms).await, expected, "{case}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn silence_counts_from_the_last_response() {
        let liveness = Liveness::new();
        liveness.succeeded_after(Duration::ZERO);
        let responses = async {
            for _ in 0..10 {
                sleep(ms(100)).await;
                liveness.heard(Instant::now());
            }
        };
        assert_eq!(tokio::join!(given_up(&liveness, NEVER, 0), responses).0, Some(1_600));
    }

    #[tokio::test(start_paused = true)]
    async fn one_probe_ends_all_attempts_that_wait() {
        let liveness = Liveness::new();
        liveness.succeeded_after(Duration::ZERO);
        let later = async {
            sleep(ms(300)).await;
            given_up(&liveness, NEVER, NEVER).await
        };
        assert_eq!(tokio::join!(given_up(&liveness, NEVER, 0), later), (Some(600), Some(300)));
    }
}
