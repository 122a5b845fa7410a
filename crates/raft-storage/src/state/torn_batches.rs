//! Finds batches whose keys share a partition by chance, so that a doubling can warn before it parts them. Pure.
//!
//! A partition need not know how many there are. Two hashes that are equal modulo N differ modulo 2N exactly if they
//! share no more low bits than N has trailing zeros. So it keeps the last batch of those that share the fewest.

use bytes::Bytes;
use evenkeel_protocol::hash_under;
use evenkeel_protocol::internal::v1::TornBatch;
use evenkeel_protocol::v2::Colocation;
use evenkeel_protocol::v3::BatchOperation;

/// What this batch replaces `known` with, if it does.
pub(super) fn find(
    operations: &[BatchOperation],
    rules: &[Colocation],
    position: u64,
    known: Option<&TornBatch>,
) -> Option<TornBatch> {
    let mut keys = operations.iter().filter_map(BatchOperation::key);
    let first = keys.next()?;
    let hash = hash_under(rules, first);
    let (shared_bits, other) =
        keys.map(|key| ((hash ^ hash_under(rules, key)).trailing_zeros(), key)).min()?;
    let shortened = |key: &Bytes| Bytes::copy_from_slice(&key[..key.len().min(TornBatch::KEY_BYTES_MAX)]);
    (shared_bits <= known.map_or(u32::BITS, |known| known.shared_bits)).then(|| TornBatch {
        position,
        keys: vec![shortened(first), shortened(other)],
        shared_bits,
    })
}
