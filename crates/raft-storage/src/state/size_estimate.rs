//! Estimates the size of a partition whose records an older release wrote without counting their bytes.

use super::layout::{Kind, PartitionRow, Scope};
use crate::lsm::database::StateView;

/// A sample ends at this many records or bytes: every partition is sampled when a broker first starts.
const SAMPLE_RECORDS_MAX: usize = 64;
const SAMPLE_BYTES_MAX: u64 = 256 << 10;

/// Extrapolates from the first records. Those that cannot be read are left for their readers to report.
pub(super) fn records_bytes(view: &dyn StateView, scope: Scope, row: &PartitionRow) -> u64 {
    let (mut count, mut bytes) = (0, 0);
    let records = view.range(&scope.prefix(Kind::Record), &scope.end(Kind::Record));
    for (key, stored) in records.take(SAMPLE_RECORDS_MAX).map_while(Result::ok) {
        count += 1;
        bytes += (key.len() - Scope::PREFIX_BYTES + stored.len()) as u64;
        if bytes >= SAMPLE_BYTES_MAX {
            break;
        }
    }
    bytes.saturating_mul(row.records_count).checked_div(count).unwrap_or_default()
}
