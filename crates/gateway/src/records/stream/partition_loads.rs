//! What one stream has in flight for each partition.
//!
//! Requests that wait for a leader or a slow disk can fill a stream. So each partition has a reserve beyond the stream's
//! limits, which only its own requests can use up.

use evenkeel_protocol::PartitionId;
use foldhash::HashMap;
use tokio::time::Instant;

use super::load::STREAM_BYTES_MAX;
use crate::admission::stream_shares::{ALWAYS_FREE_SHARE, STREAM_WRITES_MAX};

/// A request counts once for each so many bytes that it has begun. One number then stands for both limits of a stream.
const UNIT_BYTES: usize = STREAM_BYTES_MAX / STREAM_WRITES_MAX;

/// What one request counts for.
#[derive(Clone, Copy, Debug)]
pub(super) struct Claim {
    partition: PartitionId,
    pub(super) bytes: usize,
    pub(super) units: usize,
    /// When the stream read it.
    pub(super) at: Instant,
}

impl Claim {
    pub(super) fn new(partition: PartitionId, request_bytes: usize, at: Instant) -> Self {
        Self { partition, bytes: request_bytes, units: request_bytes.div_ceil(UNIT_BYTES).max(1), at }
    }
}

#[derive(Debug, Default)]
pub(super) struct PartitionLoads(HashMap<PartitionId, usize>);

impl PartitionLoads {
    /// Whether a full stream still takes the request. The reserves of all partitions add a quarter to the stream's
    /// `share` of writes, but each has room for one small request.
    pub(super) fn fits_reserve(&self, claim: Claim, share: usize, partitions_count: u32) -> bool {
        let reserve = share / ALWAYS_FREE_SHARE / partitions_count.max(1) as usize;
        self.0.get(&claim.partition).unwrap_or(&0) + claim.units <= reserve.max(1)
    }

    /// Returns how many units the partition then has in flight.
    pub(super) fn begin(&mut self, claim: Claim) -> usize {
        let units = self.0.entry(claim.partition).or_default();
        *units += claim.units;
        *units
    }

    pub(super) fn end(&mut self, claim: Claim) {
        let units = self.0.entry(claim.partition).or_default();
        debug_assert!(*units >= claim.units, "only a request in flight can end");
        *units = units.saturating_sub(claim.units);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reserve_counts_requests_and_their_bytes() {
        // A share of writes, a request's size, and how many fit the reserve of one of 12 partitions.
        for (share, bytes, expected) in [(4_096, 100, 85), (4_096, 64 << 10, 5), (8, 100, 1), (8, 5_000, 0)] {
            let mut loads = PartitionLoads::default();
            let claim = Claim::new(PartitionId(1), bytes, Instant::now());
            loads.begin(Claim::new(PartitionId(2), STREAM_BYTES_MAX, Instant::now()));
            let admit = |_: &usize| loads.fits_reserve(claim, share, 12) && loads.begin(claim) > 0;
            assert_eq!((0..).take_while(admit).count(), expected, "{share}, {bytes}");
        }
    }
}
