//! How much of a caller's timeout a request may use in the gateway.

use std::time::Duration;

use tokio::time::Instant;
use tonic::Request;
use tonic::metadata::MetadataMap;

use super::ingress::Arrived;
use crate::refusals::Refusal;

/// Reserved from a caller's deadline for the way back, so that it gets our response and not its own timeout.
const DEADLINE_MARGIN_MAX: Duration = Duration::from_millis(50);

/// How much of a caller's timeout a request may use here, for its response to arrive in time.
pub(crate) fn less_margin(given: Duration) -> Duration {
    given - DEADLINE_MARGIN_MAX.min(given / 10)
}

/// Whether to refuse a request that spends so long behind others of its connection. That costs far less than serving it,
/// so the connection catches up.
pub(crate) fn waits_too_long(wait: Duration, timeout: Duration) -> bool {
    wait > timeout / 4
}

/// Refuses a call that [`waits_too_long`], unless it is a renewal. `body_time` is what the bodies of earlier calls take
/// to arrive. It counts only while the gateway is the cause.
pub(crate) fn check_wait<B>(
    request: &http::Request<B>,
    body_time: Duration,
    most: Duration,
) -> Result<(), Refusal> {
    let Some(Arrived { waited, backlog_for, .. }) = request.extensions().get() else { return Ok(()) };
    let wait = waited.unwrap_or_default() + body_time.min(*backlog_for);
    if wait.is_zero() {
        return Ok(());
    }
    let is_late = waits_too_long(wait, grpc_timeout(request.headers()).unwrap_or(most).min(most));
    if is_late && !request.uri().path().ends_with("/Renew") {
        Err(Refusal::GatewayOverloaded)
    } else {
        Ok(())
    }
}

/// When a request must end, and at the latest `most` from now. The caller's timeout counts from the call's header: under
/// overload, a large body arrives seconds later.
pub(crate) fn deadline<T>(request: &Request<T>, most: Duration) -> Instant {
    let now = Instant::now();
    let spent = request.extensions().get().map_or(Duration::ZERO, |Arrived { at, .. }| now - *at);
    now + time_allowed(request.metadata(), most + spent).saturating_sub(spent)
}

/// The caller's `grpc-timeout` minus a margin, or `most` if that is shorter.
pub(crate) fn time_allowed(metadata: &MetadataMap, most: Duration) -> Duration {
    grpc_timeout(metadata.as_ref()).map_or(most, |given| less_margin(given).min(most))
}

pub(crate) fn grpc_timeout(headers: &http::HeaderMap) -> Option<Duration> {
    parse_grpc_timeout(headers.get("grpc-timeout")?.to_str().ok()?)
}

/// `8S`, `200m`, …: up to eight digits and a unit, as the gRPC protocol over HTTP/2 defines.
fn parse_grpc_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.len() > 8 {
        return None;
    }
    let amount: u64 = digits.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(amount * 3600),
        "M" => Duration::from_secs(amount * 60),
        "S" => Duration::from_secs(amount),
        "m" => Duration::from_millis(amount),
        "u" => Duration::from_micros(amount),
        "n" => Duration::from_nanos(amount),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_time_that_a_body_takes_counts_against_the_callers_timeout() {
        for (header, left_ms) in [("2S", 450), ("1S", 0), ("1H", 10_000)] {
            let mut request = Request::new(());
            request.metadata_mut().insert("grpc-timeout", header.parse().unwrap());
            request.extensions_mut().insert(Arrived {
                at: Instant::now(),
                waited: None,
                backlog_for: Duration::ZERO,
            });
            tokio::time::advance(Duration::from_millis(1_500)).await;
            let left = deadline(&request, Duration::from_secs(10)) - Instant::now();
            assert_eq!(left, Duration::from_millis(left_ms), "{header}");
        }
    }

    #[test]
    fn slow_bodies_refuse_a_call_only_behind_a_backlog() {
        let ms = Duration::from_millis;
        for (path, body_ms, backlog_ms, is_refused) in [
            ("/Put", 300, 9_000, false),
            ("/Put", 450, 9_000, true),
            ("/Put", 1_900, 0, false),
            ("/Renew", 450, 9_000, false),
        ] {
            let arrived = Arrived { at: Instant::now(), waited: Some(ms(100)), backlog_for: ms(backlog_ms) };
            let request =
                http::Request::post(path).header("grpc-timeout", "2S").extension(arrived).body(()).unwrap();
            assert_eq!(
                check_wait(&request, ms(body_ms), ms(10_000)).is_err(),
                is_refused,
                "{path}, {body_ms} ms"
            );
        }
    }

    #[test]
    fn the_shorter_of_the_callers_deadline_and_the_park_timeout_counts() {
        let table = [
            (None, 10_000),
            (Some("2S"), 1_950),
            (Some("100m"), 90),
            (Some("1H"), 10_000),
            (Some("soon"), 10_000),
            (Some("S"), 10_000),
            (Some(""), 10_000),
        ];
        for (header, expected_ms) in table {
            let mut metadata = MetadataMap::new();
            if let Some(header) = header {
                metadata.insert("grpc-timeout", header.parse().unwrap());
            }
            let allowed = time_allowed(&metadata, Duration::from_secs(10));
            assert_eq!(allowed, Duration::from_millis(expected_ms), "{header:?}");
        }
    }
}
