//! The values of `--partition` that name several partitions.

use std::ops::RangeInclusive;

use evenkeel_broker::PARTITIONS_MAX;

/// Parses `7` or `0-3`.
pub fn partitions(text: &str) -> Result<RangeInclusive<u32>, String> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let range = first.trim().parse().ok().zip(last.trim().parse().ok()).map(|(first, last)| first..=last);
    range
        .filter(|range: &RangeInclusive<u32>| !range.is_empty() && *range.end() <= PARTITIONS_MAX)
        .ok_or_else(|| format!("write a partition from 0 to {PARTITIONS_MAX}, or a range such as 0-3"))
}
