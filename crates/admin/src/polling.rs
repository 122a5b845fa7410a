//! Timeouts and polling.

use std::ops::RangeBounds;
use std::time::Duration;

use futures::FutureExt;
use tokio::time::Instant;

use crate::failure::Failure;
use crate::output::note;

/// Default of `--for`.
pub const TIMEOUT_DEFAULT: &str = "5m";
/// Longest time that one command waits.
const TIMEOUT_MAX: Duration = Duration::from_secs(86_400);
/// Pause between two polls.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Shortest pause between two updates of `--watch`.
const INTERVAL_MIN: Duration = Duration::from_millis(100);
/// Timeout for the optional parts of a view. The resolver waits 5 s for a dead name server.
pub const EXTRAS_TIMEOUT: Duration = Duration::from_secs(7);

/// Parses a timeout.
pub fn parse_timeout(text: &str) -> Result<Duration, String> {
    parse_duration_in(text, Duration::from_millis(1)..=TIMEOUT_MAX, "1ms to 1day")
}

/// Parses a refresh interval.
pub fn parse_interval(text: &str) -> Result<Duration, String> {
    parse_duration_in(text, INTERVAL_MIN..=TIMEOUT_MAX, "100ms to 1day")
}

/// Applies a timeout to a request.
pub fn with_timeout<T>(
    timeout: Duration,
    asked: impl Future<Output = Result<T, Failure>>,
) -> impl Future<Output = Result<T, Failure>> {
    let late = move |_| Err(Failure::timed_out(format!("no response within {timeout:?}")));
    tokio::time::timeout(timeout, asked).map(move |ended| ended.unwrap_or_else(late))
}

/// Polls until `awaited` returns `None` or `timeout` expires; without a timeout, polls once. Retries
/// transient failures, and reports each change of state.
pub async fn poll_until<T>(
    timeout: Option<Duration>,
    ask: impl AsyncFn() -> Result<T, Failure>,
    awaited: impl Fn(&T) -> Option<String>,
) -> Result<T, Failure> {
    let began = Instant::now();
    let mut reported = String::new();
    loop {
        let response = ask().await;
        let state = match &response {
            Ok(found) => awaited(found).map(|what| format!("{what}; waiting")),
            Err(failure) => failure.is_transient().then(|| format!("{failure}; retrying")),
        };
        let has_time_left = timeout.is_some_and(|timeout| began.elapsed() < timeout);
        let Some(state) = state.filter(|_| has_time_left) else { return response };
        if state != reported {
            note(&state);
            reported = state;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Parses a flag's duration. The error for one outside `range` asks for `expected`.
pub fn parse_duration_in(
    text: &str,
    range: impl RangeBounds<Duration>,
    expected: &str,
) -> Result<Duration, String> {
    let duration = evenkeel_input::parse_duration(text).map_err(|error| error.to_string())?;
    if range.contains(&duration) { Ok(duration) } else { Err(format!("give {expected}")) }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::failure::{EXIT_UNREACHABLE, EXIT_USAGE};

    #[test]
    fn durations_are_bounded() {
        assert_eq!(parse_timeout("90s"), Ok(Duration::from_secs(90)));
        assert_eq!(parse_timeout("PT1M30S"), Ok(Duration::from_secs(90)));
        assert_eq!(parse_timeout("2days"), Err("give 1ms to 1day".to_owned()));
        assert_eq!(parse_interval("1ms"), Err("give 100ms to 1day".to_owned()));
        assert!(parse_timeout("soon").unwrap_err().contains("a duration such as 500ms"));
    }

    #[tokio::test(start_paused = true)]
    async fn extras_timeout_outlasts_a_slow_dns_lookup() {
        // As with a dead name server that is asked first.
        with_timeout(EXTRAS_TIMEOUT, tokio::time::sleep(Duration::from_secs(5)).map(Ok)).await.unwrap();
        let hangs = std::future::pending::<Result<(), Failure>>();
        let failure = with_timeout(EXTRAS_TIMEOUT, hangs).await.unwrap_err();
        assert_eq!(failure.message, "no response within 7s");
    }

    /// Polls a counter until it is 3; the first poll fails. Returns the outcome and the number of polls.
    async fn until_3(timeout: Option<Duration>, first: u8) -> (Result<u32, u8>, u32) {
        let asked = Cell::new(0);
        let ask = async || {
            asked.set(asked.get() + 1);
            if asked.get() == 1 { Err(Failure::new(first, "")) } else { Ok(asked.get()) }
        };
        let found =
            poll_until(timeout, ask, |number: &u32| (*number < 3).then(|| "not yet 3".to_owned())).await;
        (found.map_err(|failure| failure.code), asked.get())
    }

    #[tokio::test(start_paused = true)]
    async fn polls_until_done_timed_out_or_failed() {
        let minute = Some(Duration::from_secs(60));
        assert_eq!(until_3(minute, EXIT_UNREACHABLE).await, (Ok(3), 3));
        assert_eq!(until_3(minute, EXIT_USAGE).await, (Err(EXIT_USAGE), 1));
        assert_eq!(until_3(Some(POLL_INTERVAL), EXIT_UNREACHABLE).await, (Ok(2), 2));
        assert_eq!(until_3(None, EXIT_UNREACHABLE).await, (Err(EXIT_UNREACHABLE), 1));
    }
}
