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

/// When a request that begins to wait at `from` is too late to go on. It keeps half of its time for what follows, and
/// refusing it costs far less than serving it. Every queue of a gateway or a client has this rule.
pub(crate) fn too_late(from: Instant, deadline: Instant) -> Instant {
    from + deadline.saturating_duration_since(from) / 2
}

/// Refuses a call that has waited for its connection's turn until it is [`too_late`], unless it is a renewal.
pub(crate) fn check_wait<B>(request: &http::Request<B>, most: Duration) -> Result<(), Refusal> {
    let Some(&Arrived(at)) = request.extensions().get() else { return Ok(()) };
    let deadline = at + grpc_timeout(request.headers()).unwrap_or(most).min(most);
    if Instant::now() > too_late(at, deadline) && !request.uri().path().ends_with("/Renew") {
        Err(Refusal::GatewayOverloaded)
    } else {
        Ok(())
    }
}

/// When a request must end, and at the latest `most` from now. The caller's timeout counts from the call's header: under
/// overload, a large body arrives seconds later.
pub(crate) fn deadline<T>(request: &Request<T>, most: Duration) -> Instant {
    let now = Instant::now();
    let spent = request.extensions().get().map_or(Duration::ZERO, |Arrived(at)| now - *at);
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
            request.extensions_mut().insert(Arrived(Instant::now()));
            tokio::time::advance(Duration::from_millis(1_500)).await;
            let left = deadline(&request, Duration::from_secs(10)) - Instant::now();
            assert_eq!(left, Duration::from_millis(left_ms), "{header}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_that_has_waited_for_half_of_its_time_is_refused_unless_it_renews() {
        for (path, waited_ms, is_refused) in
            [("/Put", 1_000, false), ("/Put", 1_001, true), ("/Renew", 1_900, false)]
        {
            let arrived = Arrived(Instant::now());
            let request =
                http::Request::post(path).header("grpc-timeout", "2S").extension(arrived).body(()).unwrap();
            tokio::time::advance(Duration::from_millis(waited_ms)).await;
            assert_eq!(
                check_wait(&request, Duration::from_secs(10)).is_err(),
                is_refused,
                "{path}, {waited_ms} ms"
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
