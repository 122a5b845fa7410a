//! Bounds the bytes that a bulk job has in flight by what has been getting through.
//!
//! A call's deadline also runs while the call waits behind others on a slow link. So the job holds its records back here.

use std::sync::Arc;

use evenkeel_client::Client;
use evenkeel_protocol::pace;
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

/// More would not help over a long distance: gateways accept 512 KiB of a stream per round trip.
pub(crate) const BYTES_MAX: usize = 4 << 20;
/// Less than a page, because a small record may have to be compared with a large one in the cluster.
const BYTES_MIN: usize = 2 << 10;
/// Stands for the headers and the response of a record's calls.
const RECORD_OVERHEAD_BYTES: usize = 256;

/// The window of one job.
#[derive(Default)]
pub struct Window {
    /// Held by the record that is next, so that small ones cannot starve a large one.
    next: Mutex<()>,
    state: Arc<watch::Sender<State>>,
}

/// All in bytes.
#[derive(Default)]
struct State {
    /// 0 until a record is done.
    measured: usize,
    in_flight: usize,
    done: usize,
}

impl State {
    fn size(&self) -> usize {
        self.measured.clamp(BYTES_MIN, BYTES_MAX)
    }
}

/// A record's part of the window. Drop it when the record is done.
pub struct Permit {
    state: Arc<watch::Sender<State>>,
    bytes: usize,
    began: Instant,
    done_before: usize,
    /// Whether the record exceeds both the window and a page, and so goes alone.
    pub(crate) is_large: bool,
}

impl Window {
    /// Waits until a record of this size fits, or nothing else is in flight.
    pub async fn admit(&self, record_bytes: usize) -> Permit {
        let _next = self.next.lock().await;
        let bytes = record_bytes + RECORD_OVERHEAD_BYTES;
        let fits = |state: &State| state.in_flight == 0 || state.in_flight + bytes <= state.size();
        // This fails only without a sender.
        drop(self.state.subscribe().wait_for(fits).await);
        self.state.send_modify(|state| state.in_flight += bytes);
        let state = self.state.borrow();
        let done_before = state.done;
        let is_large = bytes > state.size().max(pace::BYTES_MIN);
        Permit { state: Arc::clone(&self.state), bytes, began: Instant::now(), done_before, is_large }
    }
}

impl Permit {
    /// The client for this record's calls.
    pub fn client(&self, usual: &Client) -> Client {
        if self.is_large { usual.for_large_record() } else { usual.clone() }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.state.send_modify(|state| {
            state.in_flight -= self.bytes;
            state.done += self.bytes;
            state.measured = pace::portion(state.done - self.done_before, self.began.elapsed());
        });
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::future::join_all;
    use tokio::time::sleep;

    use super::*;

    /// Sends records over a link with a round trip of 50 ms. Returns how long each took, and whether it was large.
    async fn send(count: usize, expected: usize, bytes: usize, mbit: u64) -> Vec<(Duration, bool)> {
        let (window, link) = (Window::default(), Mutex::new(()));
        let send_one = |_| async {
            let permit = window.admit(expected).await;
            let sending = link.lock().await;
            sleep(Duration::from_micros(8 * bytes as u64 / mbit)).await;
            drop(sending);
            sleep(Duration::from_millis(50)).await;
            (permit.began.elapsed(), permit.is_large)
        };
        join_all((0..count).map(send_one)).await
    }

    #[tokio::test(start_paused = true)]
    async fn a_link_stays_busy_and_no_record_waits_for_an_attempt_timeout() {
        for mbit in [1, 8, 80] {
            let began = Instant::now();
            let (longest, _) = send(2_000, 20_000, 20_000, mbit).await.into_iter().max().unwrap();
            assert!(longest < Duration::from_millis(1_500), "{longest:?} at {mbit} Mbit/s");
            assert!(began.elapsed() < Duration::from_millis(350_000 / mbit), "{:?}", began.elapsed());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_window_adapts_to_responses_that_are_much_larger_than_the_records() {
        let (longest, _) = send(500, 10, 20_000, 1).await.into_iter().max().unwrap();
        assert!(longest < Duration::from_secs(2), "{longest:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn records_count_as_large_until_the_link_has_proved_fast() {
        for (mbit, expected) in [(1, 5), (100, 1)] {
            let sent = send(5, 1 << 20, 1 << 20, mbit).await;
            assert_eq!(sent.iter().filter(|(_, is_large)| *is_large).count(), expected);
        }
    }
}
