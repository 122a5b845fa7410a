//! Routes a batch whose keys a doubling may have put in different partitions. Pure.

use bytes::Bytes;
use evenkeel_cluster::Owners;
use evenkeel_protocol::v2::Colocation;
use evenkeel_protocol::v3::BatchOperation;
use evenkeel_protocol::{PartitionId, hash_under};

use crate::admission::limits::{SEVERAL_PARTITIONS, several_partitions};
use crate::options::Limits;
use crate::refusals::Refusal;

/// As [`Limits::check_batch`]. If it `admits_parted`, a batch that a split has parted gets its [`common_ancestor`].
pub(super) fn check(
    limits: &Limits,
    owners: &Owners,
    rules: &[Colocation],
    operations: &[BatchOperation],
    admits_parted: bool,
) -> Result<PartitionId, Refusal> {
    match limits.check_batch(operations, |key| owners.of_key(rules, key)) {
        Err(parted @ Refusal::Invalid { reason: SEVERAL_PARTITIONS, .. }) if admits_parted => {
            let ancestor = common_ancestor(owners, rules, operations).ok_or(parted)?;
            limits.check_batch(operations, |_| ancestor)
        }
        checked => checked,
    }
}

/// The partition that serves all of these keys. Fails with `SEVERAL_PARTITIONS`, or as misrouted if there is no key.
pub(super) fn owner<'a>(
    owners: &Owners,
    rules: &[Colocation],
    keys: impl Iterator<Item = &'a Bytes>,
) -> Result<PartitionId, Refusal> {
    let mut routed = keys.map(|key| (key, owners.of_key(rules, key)));
    let first = routed.next().ok_or(Refusal::Misrouted)?;
    match (1..).zip(routed).find(|(_, other)| other.1 != first.1) {
        Some((index, other)) => Err(several_partitions(first, other, index)),
        None => Ok(first.1),
    }
}

/// For a batch without an [`owner`]: the last partition that had all of its keys, if any did. That one knows whether
/// the batch's request id was applied.
pub(super) fn common_ancestor(
    owners: &Owners,
    rules: &[Colocation],
    operations: &[BatchOperation],
) -> Option<PartitionId> {
    if !owners.has_grown() {
        return None;
    }
    let mut hashes = operations.iter().filter_map(|operation| Some(hash_under(rules, operation.key()?)));
    let (first, mut modulus) = (hashes.next()?, u64::from(owners.count()));
    for hash in hashes {
        while hash % modulus != first % modulus {
            modulus /= 2;
        }
    }
    (modulus >= u64::from(owners.first_count())).then_some(PartitionId((first % modulus) as u32 + 1))
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::partition_of;
    use evenkeel_protocol::v2::BatchKey;
    use evenkeel_protocol::v3::batch_operation::Operation;

    use super::*;

    #[test]
    fn parted_keys_have_the_ancestor_that_held_them_last() {
        let touch = |id: u32| {
            let key =
                (0..).map(|n| format!("k{n}")).find(|key| partition_of(key.as_bytes(), 12).0 == id).unwrap();
            BatchOperation::from(Operation::Touch(BatchKey { key: key.into(), precondition: None }))
        };
        for (ids, expected) in [([5, 11, 5], Some(5)), ([5, 11, 8], Some(2)), ([5, 11, 1], None)] {
            let batch = ids.map(touch);
            assert_eq!(
                common_ancestor(&Owners::new(3, 12, []), &[], &batch),
                expected.map(PartitionId),
                "{ids:?}"
            );
            assert_eq!(common_ancestor(&Owners::fixed(12), &[], &batch), None);
        }
    }
}
