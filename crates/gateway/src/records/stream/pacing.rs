//! What a stream tells a client that has asked for progress: that the gateway lives, and how much to send.
//!
//! Without the first, a client could not tell a slow response from a lost one, and would send the request again. Without
//! the second, a client's backlog would arrive at once, to be refused and sent again.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep};

use super::partition_loads::Claim;
use crate::admission::request_bodies::PartialMessage;

/// The longest time without a message while the stream has a request, or a part of one.
pub(super) const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// Requests that begin within this time age together.
const COHORT_SPAN: Duration = Duration::from_millis(50);
/// A request that is in flight for longer waits for something that others may not need. It is above the latency that
/// the limiters allow a broker.
const RECENT_FOR: Duration = Duration::from_millis(300);

pub(super) struct Pacing {
    pub(super) window: Window,
    partial: PartialMessage,
    /// Since when the client has waited for a message. `None` while the stream is idle, which then needs no timer.
    owed_since: Option<Instant>,
    /// It may be set too early, because moving it for each message would cost more than a needless wake-up.
    timer: Pin<Box<Sleep>>,
}

impl Pacing {
    pub(super) fn new(partial: PartialMessage) -> Self {
        Self { window: Window::default(), partial, owed_since: None, timer: Box::pin(sleep(Duration::ZERO)) }
    }

    /// Whether to send a message although no response is ready. If not, the task is woken when one may be due.
    ///
    /// A gateway that `is_cut_off` shows no progress, so that the client takes its requests elsewhere if it can.
    pub(super) fn is_progress_due(&mut self, cx: &mut Context<'_>, is_cut_off: impl Fn() -> bool) -> bool {
        if self.window.in_flight == 0 && !self.partial.exists() {
            self.owed_since = None;
            return false;
        }
        let owed_since = self.owed_since.get_or_insert_with(Instant::now);
        while self.timer.as_mut().poll(cx).is_ready() {
            let now = Instant::now();
            if now >= *owed_since + PROGRESS_INTERVAL {
                if !is_cut_off() {
                    return true;
                }
                *owed_since = now;
            }
            self.timer.as_mut().reset(*owed_since + PROGRESS_INTERVAL);
        }
        false
    }

    /// Notes that a message is sent, and returns its window. See [`Window::size`] for the arguments.
    pub(super) fn send(&mut self, capacity: usize, parked: usize) -> u32 {
        self.owed_since = None;
        u32::try_from(self.window.size(capacity, parked, Instant::now())).unwrap_or(u32::MAX)
    }
}

/// How many unanswered requests a client should have.
///
/// Recent requests may take half of the stream's capacity, so a backlog stays in the client and is refused nowhere. The
/// others are added to that, so a partition without a leader or with a slow disk takes no room from the rest. If those
/// fill the stream, [the reserves](super::partition_loads) decide what is refused.
#[derive(Debug, Default)]
pub(super) struct Window {
    in_flight: usize,
    /// Oldest first.
    recent: VecDeque<Cohort>,
}

/// What is left in flight of the requests that began at about the same time.
#[derive(Debug)]
struct Cohort {
    began: Instant,
    requests: usize,
    units: usize,
}

impl Window {
    pub(super) fn begin(&mut self, claim: Claim) {
        self.in_flight += 1;
        match self.recent.back_mut().filter(|newest| claim.at < newest.began + COHORT_SPAN) {
            Some(newest) => {
                newest.requests += 1;
                newest.units += claim.units;
            }
            None => {
                self.age(claim.at);
                self.recent.push_back(Cohort { began: claim.at, requests: 1, units: claim.units });
            }
        }
    }

    pub(super) fn end(&mut self, claim: Claim) {
        self.in_flight -= 1;
        if let Some(cohort) = self.recent.iter_mut().rfind(|cohort| cohort.began <= claim.at) {
            cohort.requests -= 1;
            cohort.units -= claim.units;
        }
    }

    /// `capacity` is how many small requests the stream may have in flight. `parked` of its requests are known to wait
    /// for a leader, however recent they are.
    fn size(&mut self, capacity: usize, parked: usize, now: Instant) -> usize {
        self.age(now);
        let requests: usize = self.recent.iter().map(|cohort| cohort.requests).sum();
        let units: usize = self.recent.iter().map(|cohort| cohort.units).sum();
        // The next requests are probably as large as the recent ones.
        let room = capacity / 2 * requests.max(1) / units.max(1);
        (self.in_flight - requests).max(parked) + room.max(1)
    }

    fn age(&mut self, now: Instant) {
        while self.recent.pop_front_if(|oldest| now >= oldest.began + RECENT_FOR).is_some() {}
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::PartitionId;

    use super::*;

    const CAPACITY: usize = 4_096;

    fn begin(window: &mut Window, count: usize, bytes: usize, at: Instant) -> Claim {
        let claim = Claim::new(PartitionId(1), bytes, at);
        (0..count).for_each(|_| window.begin(claim));
        claim
    }

    #[test]
    fn only_recent_requests_take_room() {
        let (mut window, start) = (Window::default(), Instant::now());
        let slow = begin(&mut window, 1_000, 100, start);
        let recent = begin(&mut window, 500, 100, start + RECENT_FOR / 2);
        assert_eq!(window.size(CAPACITY, 0, recent.at), 2_048);
        assert_eq!(window.size(CAPACITY, 700, recent.at), 700 + 2_048);
        assert_eq!(window.size(CAPACITY, 700, start + RECENT_FOR), 1_000 + 2_048);
        window.end(slow);
        window.end(recent);
        assert_eq!(window.size(CAPACITY, 0, start + RECENT_FOR), 999 + 2_048);
        assert_eq!(window.size(CAPACITY, 0, start + 2 * RECENT_FOR), 999 + 499 + 2_048);
    }

    #[test]
    fn large_requests_get_a_smaller_window_but_never_none() {
        for (bytes, capacity, expected) in
            [(4 << 10, CAPACITY, 2_048), (1 << 20, CAPACITY, 8), (1 << 20, 1, 1)]
        {
            let mut window = Window::default();
            let claim = begin(&mut window, 3, bytes, Instant::now());
            assert_eq!(window.size(capacity, 0, claim.at), expected, "{bytes}, {capacity}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn progress_stops_while_the_gateway_is_cut_off() {
        let (partial, began) = (PartialMessage::default(), Instant::now());
        partial.set(true);
        let (mut pacing, mended) = (Pacing::new(partial), began + 10 * PROGRESS_INTERVAL);
        std::future::poll_fn(|cx| match pacing.is_progress_due(cx, || Instant::now() < mended) {
            true => std::task::Poll::Ready(()),
            false => std::task::Poll::Pending,
        })
        .await;
        assert!((mended..mended + PROGRESS_INTERVAL).contains(&Instant::now()));
    }
}
