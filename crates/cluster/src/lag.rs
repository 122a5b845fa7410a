//! Decides whether a replica lags too far to become leader. The planner applies this rule, and leaders check
//! it again before a transfer, so that a plan and its run agree.
//!
//! The limit is in bytes, because bytes are what has to be sent before the write freeze; the number of
//! entries does not matter. The limit comes from whoever starts the transfer: a request's
//! `replicationLagThreshold`, or a stopping broker's `transfer.lag_bytes_max`.

/// The default lag limit of a rebalance request and of restart risk.
pub const REPLICATION_LAG_BYTES_MAX: u64 = 8 << 20;

/// What a replica's lag means for leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LagVerdict {
    /// It may lead once it has caught up.
    WithinLimit,
    /// It lags by more than the limit, or needs entries that the leader has purged.
    TooHigh,
    /// It has not responded to this leader yet, so its lag is unknown.
    NotReplicating,
}

/// Judges a replica's lag. `entries` is `None` if its leader knows no position of it. `bytes` is `None` if
/// unknown, which includes needing entries that the leader has purged.
#[must_use]
pub fn judge_lag(entries: Option<u64>, bytes: Option<u64>, bytes_max: u64) -> LagVerdict {
    match (entries, bytes) {
        (_, Some(bytes)) if bytes <= bytes_max => LagVerdict::WithinLimit,
        // If no entries are missing, no bytes are.
        (Some(0), None) => LagVerdict::WithinLimit,
        (_, Some(_)) | (Some(_), None) => LagVerdict::TooHigh,
        (None, None) => LagVerdict::NotReplicating,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_decide_and_entries_do_not() {
        let table = [
            ((Some(0), Some(0)), LagVerdict::WithinLimit),
            ((Some(1_000_000), Some(100)), LagVerdict::WithinLimit),
            ((Some(1), Some(101)), LagVerdict::TooHigh),
            ((Some(0), None), LagVerdict::WithinLimit),
            ((Some(1), None), LagVerdict::TooHigh),
            ((None, None), LagVerdict::NotReplicating),
            ((None, Some(100)), LagVerdict::WithinLimit),
            ((None, Some(101)), LagVerdict::TooHigh),
        ];
        for ((entries, bytes), expected) in table {
            assert_eq!(judge_lag(entries, bytes, 100), expected, "{entries:?} {bytes:?}");
        }
    }
}
