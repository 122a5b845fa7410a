//! How much a bulk transfer sends at once: a page of a scan, or the writes that an import has in flight. Pure.

use std::time::Duration;

/// The header of a list whose client lets the gateway size the pages. It has one of the three values below.
pub const HEADER: &str = "evenkeel-pace";
/// Asks for at most [`BYTES_MIN`].
pub const START: &str = "start";
/// Asks for as much as [`next_bytes`] allows after the previous page, if that was paced.
pub const CONTINUE: &str = "continue";
/// Asks for the record that did not fit. The client allows it more time.
pub const LARGE: &str = "large";

/// Takes half a second at 1 Mbit/s. A client finds no gateway silent that soon.
pub const BYTES_MIN: usize = 64 << 10;
/// A client that has waited some time for one response waits three times as long, plus 0.6 s, before it finds the gateway
/// silent. A portion that grows by this factor, and takes at most a second, stays below that.
const GROWTH_MAX: f64 = 4.0;

/// What gets through in a second, after `bytes` got through in `took`.
#[must_use]
pub fn portion(bytes: usize, took: Duration) -> usize {
    (bytes as f64 * GROWTH_MAX.min(took.as_secs_f64().recip())) as usize
}

/// The size of the next page.
#[must_use]
pub fn next_bytes(bytes: usize, took: Duration) -> usize {
    BYTES_MIN.max(portion(bytes, took))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_portion_takes_a_second_and_grows_fourfold_at_most() {
        for (bytes, took_ms, expected) in [
            (100_000, 0, 400_000),
            (100_000, 500, 200_000),
            (1_000_000, 8_000, 125_000),
            (100_000, 60_000, BYTES_MIN),
            (0, 0, BYTES_MIN),
        ] {
            assert_eq!(next_bytes(bytes, Duration::from_millis(took_ms)), expected, "after {took_ms} ms");
        }
    }

    #[test]
    fn no_portion_on_a_steady_link_outlasts_the_probe_for_silence() {
        for mbit in 1..200 {
            let (mut bytes, mut last) = (BYTES_MIN, Duration::ZERO);
            for _ in 0..8 {
                let took = Duration::from_micros(8 * bytes as u64 / mbit);
                assert!(took < 3 * (Duration::from_millis(200) + last), "{took:?} at {mbit} Mbit/s");
                (bytes, last) = (next_bytes(bytes, took), took);
            }
        }
    }
}
