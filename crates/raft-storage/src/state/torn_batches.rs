//! Finds batches whose keys share a partition by chance, so that a doubling can warn before it parts them. Pure.
//!
//! A partition need not know how many there are. Two hashes that are equal modulo N differ modulo 2N exactly if they
//! share no more low bits than N has trailing zeros. So the number of shared bits says which doubling parts a batch,
//! and a partition keeps the last batch for each number. The stored form is the one with the fewest bits, which holds
//! the others.

use bytes::Bytes;
use evenkeel_protocol::hash_under;
use evenkeel_protocol::internal::v1::TornBatch;
use evenkeel_protocol::v2::Colocation;
use evenkeel_protocol::v3::BatchOperation;

/// For how many doublings a partition keeps a batch. Every apply batch writes them again.
const KEPT_MAX: usize = 6;

/// Finds the two keys of this batch that the earliest doubling would separate. `None` if no doubling separates any.
pub(super) fn find(operations: &[BatchOperation], rules: &[Colocation], position: u64) -> Option<TornBatch> {
    let mut keys = operations.iter().filter_map(BatchOperation::key);
    let first = keys.next()?;
    let hash = hash_under(rules, first);
    let (shared_bits, other) =
        keys.map(|key| ((hash ^ hash_under(rules, key)).trailing_zeros(), key)).min()?;
    let shortened = |key: &Bytes| Bytes::copy_from_slice(&key[..key.len().min(TornBatch::KEY_BYTES_MAX)]);
    (shared_bits <= u32::BITS).then(|| TornBatch {
        position,
        keys: vec![shortened(first), shortened(other)],
        shared_bits,
        later: Vec::new(),
    })
}

/// Adds a batch to the stored ones, replacing the one with the same `shared_bits`. The result is sorted by
/// `shared_bits`.
pub(super) fn remember(stored: Option<TornBatch>, new: TornBatch) -> Option<TornBatch> {
    let mut batches: Vec<_> = unpack(stored).filter(|batch| batch.shared_bits != new.shared_bits).collect();
    batches.push(new);
    batches.sort_by_key(|batch| batch.shared_bits);
    pack(batches.into_iter().take(KEPT_MAX))
}

/// Drops the batches whose keys have parted, now that there are so many partitions.
///
/// A parent also keeps those whose keys have all moved to its child. The plan of the next doubling asks both.
pub(super) fn after_split(stored: Option<TornBatch>, partitions: u32) -> Option<TornBatch> {
    pack(unpack(stored).filter(|batch| batch.shared_bits >= partitions.trailing_zeros()))
}

/// Among the batches at or after `position`, the one that the earliest doubling would separate.
pub(super) fn first_since(stored: Option<TornBatch>, position: u64) -> Option<TornBatch> {
    unpack(stored).find(|batch| batch.position >= position)
}

fn unpack(mut stored: Option<TornBatch>) -> impl Iterator<Item = TornBatch> {
    let later = stored.as_mut().map(|first| std::mem::take(&mut first.later));
    stored.into_iter().chain(later.into_iter().flatten())
}

fn pack(mut batches: impl Iterator<Item = TornBatch>) -> Option<TornBatch> {
    let first = batches.next()?;
    Some(TornBatch { later: batches.collect(), ..first })
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::partition_of;
    use evenkeel_protocol::v2::BatchKey;
    use evenkeel_protocol::v3::batch_operation::Operation;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// The truth comes from routing each key before and after the doubling.
        #[test]
        fn each_doubling_finds_the_last_batch_that_it_parts(
            batches in prop::collection::vec(prop::collection::vec("[a-z]{2}", 2..4), 1..12),
            retained_from in 0..6u64,
        ) {
            let check = |key: &String| BatchOperation {
                operation: Some(Operation::Check(BatchKey { key: key.clone().into(), precondition: None })),
            };
            let found = (0..).zip(&batches).filter_map(|(position, keys)| {
                find(&keys.iter().map(check).collect::<Vec<_>>(), &[], position)
            });
            let mut stored = found.fold(None, remember);
            for count in [1u32, 2, 4, 8] {
                let works = |keys: &[String], count| {
                    keys.iter().all(|key| partition_of(key.as_bytes(), count) == partition_of(keys[0].as_bytes(), count))
                };
                let parted = batches.iter().rposition(|keys| works(keys, count) && !works(keys, 2 * count));
                let reported = first_since(stored.clone(), retained_from)
                    .filter(|batch| batch.shared_bits == count.trailing_zeros());
                prop_assert_eq!(
                    reported.map(|batch| batch.position),
                    parted.map(|at| at as u64).filter(|at| *at >= retained_from)
                );
                stored = after_split(stored, 2 * count);
            }
        }
    }
}
