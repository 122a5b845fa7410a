//! What two positions of a partition say about its history between them.
//!
//! After the loss of a majority, the survivor's log skips far ahead, so that no lost position is used again. After the
//! loss of all replicas, the partition begins a new era, which is a much larger step.

use evenkeel_protocol::internal::v1::Recovery;

/// A log skips into the second step of this size after its end. It is a month of entries at 100,000 a second, and fits
/// 256 times into an era.
pub const SKIP_STEP: u64 = 1 << 38;

/// Whether a log has skipped, or begun an era, between these positions.
pub fn has_skipped(earlier: u64, later: u64) -> bool {
    later / SKIP_STEP >= earlier / SKIP_STEP + 2
}

/// Where a log that has reached `position` continued after its `last` recovery. Release 0.5.0 records none, and
/// continues at the start of a step.
pub fn continued_at(position: u64, last: Option<Recovery>) -> u64 {
    last.map_or(0, |last| last.position).clamp(position - position % SKIP_STEP, position)
}
