//! The client's one rule for overload: after a refusal, a timeout or a late response, halve the bytes in flight.
//!
//! A refused request has still been sent, and an overloaded gateway may not even read the excess in time. A request that
//! waits here costs the cluster nothing, and has certainly not been applied.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// What an attempt counts for besides its request.
const ATTEMPT_BYTES: usize = 1 << 10;
/// A client with no more than this in flight is not the cause of an overload.
const BUDGET_MIN: usize = 64 << 10;
/// A success adds one part in this many of its count to the budget.
const GROWTH_SHARE: usize = 8;
/// Calls that wait for a leader hold their bytes, and must not delay others for long.
const LIFTED_AFTER: Duration = Duration::from_secs(10);

/// When a request that begins to wait in the client `now` is too late to be sent. It keeps the rest for its attempts.
pub(crate) fn too_late(now: Instant, deadline: Instant) -> Instant {
    now + deadline.saturating_duration_since(now) / 2
}

/// What is in flight, and how much may be. Pure.
#[derive(Debug, Default)]
struct Window {
    attempts: usize,
    bytes: usize,
    /// When it was last halved, and the budget now.
    halved: Option<(Instant, usize)>,
}

impl Window {
    fn budget(&self, now: Instant) -> usize {
        self.halved.filter(|(at, _)| now < *at + LIFTED_AFTER).map_or(usize::MAX, |(_, budget)| budget)
    }

    /// For an attempt that is still in flight. Those of one round trip halve it only once.
    fn overloaded(&mut self, began: Instant, now: Instant) {
        if self.bytes > BUDGET_MIN && self.halved.is_none_or(|(at, _)| began >= at) {
            self.halved = Some((now, BUDGET_MIN.max(self.bytes.min(self.budget(now)) / 2)));
        }
    }

    fn succeeded(&mut self, bytes: usize) {
        if let Some((_, budget)) = &mut self.halved {
            *budget = budget.saturating_add(bytes / GROWTH_SHARE);
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Budget {
    window: Mutex<Window>,
    /// Held by the first attempt that waits. The others get it in the order in which they ask.
    queue: tokio::sync::Mutex<()>,
    freed: Notify,
}

/// Counts one attempt until it is dropped.
pub(crate) struct Permit<'a> {
    budget: &'a Budget,
    bytes: usize,
    began: Instant,
    /// How many other attempts were in flight then.
    pub(crate) others: usize,
}

impl Budget {
    /// Waits until less than the budget is in flight.
    pub(crate) async fn acquire(&self, request_bytes: usize) -> Permit<'_> {
        let _first = self.queue.lock().await;
        loop {
            if let Some(permit) = self.try_acquire(request_bytes + ATTEMPT_BYTES) {
                return permit;
            }
            self.freed.notified().await;
        }
    }

    fn try_acquire(&self, bytes: usize) -> Option<Permit<'_>> {
        let (mut window, began) = (self.window.lock(), Instant::now());
        (window.bytes < window.budget(began)).then(|| {
            window.bytes += bytes;
            window.attempts += 1;
            Permit { budget: self, bytes, began, others: window.attempts - 1 }
        })
    }
}

impl Permit<'_> {
    pub(crate) fn succeeded(self) {
        self.budget.window.lock().succeeded(self.bytes);
    }

    /// The attempt was refused for overload, has timed out, or has succeeded [`too_late`].
    pub(crate) fn overloaded(self) {
        self.budget.window.lock().overloaded(self.began, Instant::now());
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        let mut window = self.budget.window.lock();
        window.bytes -= self.bytes;
        window.attempts -= 1;
        self.budget.freed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::time::advance;

    use super::*;

    /// Begins small attempts until one would have to wait.
    fn fill(budget: &Budget, most: usize) -> Vec<Permit<'_>> {
        let acquire = || tokio::task::unconstrained(budget.acquire(0)).now_or_never();
        std::iter::from_fn(acquire).take(most).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn each_round_of_refusals_halves_the_budget_down_to_its_floor() {
        let (budget, mut rounds) = (Budget::default(), Vec::new());
        for _ in 0..5 {
            let round = fill(&budget, 400);
            rounds.push(round.len());
            advance(Duration::from_millis(1)).await;
            round.into_iter().for_each(Permit::overloaded);
        }
        assert_eq!(rounds, [400, 200, 100, 64, 64]);
        fill(&budget, 400).into_iter().for_each(Permit::succeeded);
        assert_eq!(fill(&budget, 400).len(), 72);
        advance(LIFTED_AFTER).await;
        assert_eq!(fill(&budget, 400).len(), 400);
    }

    #[tokio::test(start_paused = true)]
    async fn a_light_client_gets_no_budget() {
        let budget = Budget::default();
        fill(&budget, 64).into_iter().for_each(Permit::overloaded);
        assert_eq!(fill(&budget, 400).len(), 400);
    }

    #[tokio::test(start_paused = true)]
    async fn an_attempt_that_waits_begins_when_another_ends() {
        let budget = Budget::default();
        budget.acquire(1 << 20).await.overloaded();
        let large = budget.acquire(1 << 20).await;
        let mut waiting = std::pin::pin!(budget.acquire(0));
        assert!(futures::poll!(&mut waiting).is_pending());
        drop(large);
        assert_eq!(waiting.await.others, 0);
    }
}
