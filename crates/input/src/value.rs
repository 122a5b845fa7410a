//! Parses booleans, numbers, sizes, durations and names in their usual spellings.
//!
//! Surrounding whitespace is ignored. Each function also works as a value parser of clap.

use std::time::Duration;

use jiff::SpanRelativeTo;
use jiff::fmt::temporal::SpanParser;

/// What a value should have looked like, such as "true or false".
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected {0}")]
pub struct Expected(pub &'static str);

pub(crate) const BOOL: Expected = Expected("true or false");
pub(crate) const INTEGER: Expected = Expected("a whole number");
pub(crate) const SIZE: Expected = Expected("a size such as 1048576 or 64MiB");
pub(crate) const DURATION: Expected = Expected("a duration such as 500ms, 10s or PT10S");

/// `true`, `yes`, `on` or `1`, and their opposites, in any case.
///
/// # Errors
/// For any other word.
pub fn parse_bool(text: &str) -> Result<bool, Expected> {
    match text.trim().to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "1" => Ok(true),
        "false" | "no" | "off" | "0" => Ok(false),
        _ => Err(BOOL),
    }
}

/// A decimal number, whose digits underscores may group.
///
/// # Errors
/// For anything else.
pub fn parse_integer(text: &str) -> Result<i128, Expected> {
    text.trim().replace('_', "").parse().map_err(|_| INTEGER)
}

/// A number of bytes: `1048576`, `64MiB`, `64Mi` or `1.5 GB`. Units with an `i` are powers of 1,024, and the
/// others powers of 1,000.
///
/// # Errors
/// For an unknown unit, a fraction without one, or a size that is negative or does not fit 64 bits.
pub fn parse_size(text: &str) -> Result<u64, Expected> {
    let text = text.trim().replace('_', "").replace(char::is_whitespace, " ");
    // The parser would round it down to bytes, although the unit was probably forgotten.
    if text.contains('.') && !text.ends_with(char::is_alphabetic) {
        return Err(SIZE);
    }
    let size = text.parse::<bytesize::ByteSize>().map_err(|_| SIZE)?;
    // The parser saturates.
    Some(size.as_u64()).filter(|bytes| *bytes < u64::MAX).ok_or(SIZE)
}

/// A duration with units, such as `250ms` or `1m 30s`, or in ISO 8601, such as `PT1M30S`.
///
/// # Errors
/// For anything else, including ISO 8601's years and months, which have no fixed length.
pub fn parse_duration(text: &str) -> Result<Duration, Expected> {
    let text = text.trim();
    let duration =
        if text.starts_with(['P', 'p']) { iso_8601(text) } else { humantime::parse_duration(text).ok() };
    duration.ok_or(DURATION)
}

/// Whether two names differ only in case and word separators: `ROUND_ROBIN`, `round-robin`, `RoundRobin`.
pub fn same_name(one: &str, other: &str) -> bool {
    fn letters(name: &str) -> impl Iterator<Item = char> {
        name.trim().chars().filter(|c| !matches!(c, '-' | '_' | ' ')).map(|c| c.to_ascii_lowercase())
    }
    letters(one).eq(letters(other))
}

/// Only a span can have days and weeks. A day counts as 24 hours.
fn iso_8601(text: &str) -> Option<Duration> {
    let span = SpanParser::new().parse_span(text).ok()?;
    span.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?.try_into().ok()
}

/// For `#[serde(with = …)]`: reads a duration with [`parse_duration`], and writes it as `1m 30s`.
pub mod serde_duration {
    use std::time::Duration;

    use serde::de::{Error, Unexpected};
    use serde::{Deserialize, Deserializer, Serializer};

    /// Writes the duration as text.
    ///
    /// # Errors
    /// Those of the serializer.
    pub fn serialize<S: Serializer>(duration: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&humantime::format_duration(*duration))
    }

    /// Reads a duration from text.
    ///
    /// # Errors
    /// If the value is no text, or no duration.
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
        let text = String::deserialize(deserializer)?;
        super::parse_duration(&text)
            .map_err(|expected| Error::invalid_value(Unexpected::Str(&text), &expected.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn booleans_take_the_usual_words() {
        for (words, expected) in [
            (["True", "YES", "on", " 1\r"], Ok(true)),
            (["FALSE", "no", "Off", "0"], Ok(false)),
            (["", "2", "maybe", "tru"], Err(BOOL)),
        ] {
            assert_eq!(words.map(parse_bool), [expected; 4], "{words:?}");
        }
    }

    #[test]
    fn sizes_take_binary_and_decimal_units() {
        for text in ["67108864", "67_108_864", "64MiB", "64Mi", "64\u{a0}mib", "0.0625GiB", "65536KiB"] {
            assert_eq!(parse_size(text), Ok(64 << 20), "{text}");
        }
        assert_eq!(parse_size("64MB"), Ok(64_000_000));
        for text in ["", "MiB", "-1", "-1KiB", "64 megs", "1.5", "1e3", "99999999EiB"] {
            assert_eq!(parse_size(text), Err(SIZE), "{text}");
        }
    }

    #[test]
    fn durations_take_units_or_iso_8601() {
        let table = [
            ("10s", 10.0),
            ("1m 30s", 90.0),
            ("1.5s", 1.5),
            ("250ms\r", 0.25),
            ("PT10S", 10.0),
            ("PT0.5M", 30.0),
            ("PT1H2M3.5S", 3723.5),
            ("PT36H", 129_600.0),
            ("PT0S", 0.0),
            ("P1D", 86_400.0),
            ("P1DT1S", 86_401.0),
            ("P1W", 604_800.0),
            ("pt0,25s", 0.25),
        ];
        for (text, seconds) in table {
            assert_eq!(parse_duration(text), Ok(Duration::from_secs_f64(seconds)), "{text}");
        }
        for text in [
            "", "10", "P", "PT", "PT1", "PT1S2M", "P1M", "P1Y", "-PT1S", "PT-1S", "PT1e3S", "PT1.2.3S",
            "PTé1S",
        ] {
            assert_eq!(parse_duration(text), Err(DURATION), "{text}");
        }
    }

    #[test]
    fn names_ignore_case_and_separators() {
        assert!(
            ["ROUND_ROBIN", "RoundRobin", "round robin"].iter().all(|name| same_name(name, "round-robin"))
        );
        assert!(!same_name("round", "round-robin") && !same_name("", "fixed"));
    }
}
