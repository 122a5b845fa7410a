//! Sizes a page by how quickly its client has come back after the previous one. Pure.
//!
//! The page token carries that page's size and time, so neither clients nor gateways keep any state. A clock that
//! differs from that of the previous gateway changes only the size of a page.

use std::time::Duration;

use evenkeel_protocol::internal::v1::Page;
use evenkeel_protocol::pace;
use prost::Message;

/// What a record's revision and framing add on the wire.
const RECORD_OVERHEAD_BYTES: usize = 64;

/// A paced page that was sent.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct SentPage {
    #[prost(uint32, tag = "1")]
    bytes: u32,
    #[prost(uint64, tag = "2")]
    unix_ms: u64,
}

/// The limit of a paced page.
#[derive(Clone, Copy)]
pub(super) struct Pace {
    pub(super) bytes_max: usize,
    /// Whether the first record may exceed it.
    allows_large: bool,
}

impl Pace {
    /// `None` unless the value of [`pace::HEADER`] asks for a paced page.
    pub(super) fn of(header: &str, previous: Option<SentPage>, now_unix_ms: u64) -> Option<Self> {
        let bytes_max = match (header, previous) {
            (pace::START | pace::LARGE, _) => pace::BYTES_MIN,
            (pace::CONTINUE, Some(SentPage { bytes, unix_ms })) => {
                pace::next_bytes(bytes as usize, Duration::from_millis(now_unix_ms.abs_diff(unix_ms)))
            }
            _ => return None,
        };
        Some(Self { bytes_max, allows_large: header == pace::LARGE })
    }

    /// Drops the records that do not fit, which may be all.
    pub(super) fn cut(self, page: &mut Page, unix_ms: u64) -> SentPage {
        let mut count = 0;
        let mut bytes = 0;
        for size in page.records.iter().map(|record| record.encoded_len() + RECORD_OVERHEAD_BYTES) {
            if bytes + size > self.bytes_max && (count > 0 || !self.allows_large) {
                page.more = true;
                break;
            }
            count += 1;
            bytes += size;
        }
        page.records.truncate(count);
        SentPage { bytes: bytes as u32, unix_ms }
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::v2::Record;

    use super::*;

    #[test]
    fn a_page_has_what_fits_and_a_large_record_only_on_request() {
        let previous = Some(SentPage { bytes: 125_000, unix_ms: 5_000 });
        for (header, now_ms, value_bytes, expected) in [
            (pace::START, 5_000, 10_000, 6),
            (pace::CONTINUE, 6_000, 10_000, 12),
            (pace::CONTINUE, 5_001, 10_000, 20),
            (pace::CONTINUE, 0, 10_000, 6),
            (pace::CONTINUE, 6_000, 200_000, 0),
            (pace::LARGE, 6_000, 200_000, 1),
        ] {
            let record = Record { value: vec![0; value_bytes].into(), ..Record::default() };
            let mut page = Page { records: vec![record; 20], ..Page::default() };
            Pace::of(header, previous, now_ms).unwrap().cut(&mut page, now_ms);
            assert_eq!((page.records.len(), page.more), (expected, expected < 20), "{header} at {now_ms}");
        }
    }

    #[test]
    fn a_client_that_has_not_asked_gets_full_pages() {
        assert!(Pace::of("", Some(SentPage::default()), 0).is_none());
        assert!(Pace::of(pace::CONTINUE, None, 0).is_none());
    }
}
