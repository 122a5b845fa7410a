//! Distinguishes a retry from a different write under the same request id.

use std::num::NonZeroU64;

use evenkeel_protocol::internal::v1::Fence;
use evenkeel_protocol::v1::Precondition;
use evenkeel_protocol::v1::precondition::Condition;
use evenkeel_protocol::v3::BatchOperation;
use evenkeel_protocol::v3::batch_operation::Operation;
use xxhash_rust::xxh3::xxh3_64;

/// A hash of a command's operations, in order. It is stored, so it must not change between releases.
///
/// It hashes the decoded operations, because a retry may come through another gateway, with another trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fingerprint(pub NonZeroU64);

impl Fingerprint {
    pub(crate) fn of(operations: &[BatchOperation]) -> Self {
        let hash = operations.iter().fold(0, |earlier, operation| {
            let (kind, value) = match &operation.operation {
                None => (0, 0),
                // Stored fingerprints do not tell a campaign from a put.
                Some(Operation::Put(_) | Operation::Lock(_)) => (1, xxh3_64(operation.value())),
                Some(Operation::Delete(_)) => (2, 0),
                Some(Operation::Check(_)) => (3, 0),
                Some(Operation::Touch(_)) => (4, 0),
                Some(Operation::Increment(increment)) => (5, increment.by.unwrap_or(1).cast_unsigned()),
                Some(Operation::Update(update)) => (6, xxh3_64(&update.value)),
                Some(Operation::SetTtl(_)) => (7, 0),
                Some(Operation::Get(_)) => (8, 0),
            };
            let key = operation.key().map_or(0, |key| xxh3_64(key));
            let (condition, operand) =
                operation.precondition().copied().map_or((0, 0), condition_and_operand);
            let permanent = hash([earlier, kind, key, value, condition, operand]);
            operation.ttl_ms().map_or(permanent, |ttl_ms| hash([permanent, ttl_ms]))
        });
        Self(NonZeroU64::new(hash).unwrap_or(NonZeroU64::MIN))
    }

    /// The fingerprint of the same operations under a fence, if there is one.
    pub(crate) fn fenced(self, fence: Option<&Fence>) -> Self {
        let Some(Fence { pool, shard, token }) = fence else { return self };
        let hash = hash([self.0.get(), xxh3_64(pool.as_bytes()), u64::from(*shard), *token]);
        Self(NonZeroU64::new(hash).unwrap_or(NonZeroU64::MIN))
    }
}

fn condition_and_operand(precondition: Precondition) -> (u64, u64) {
    match precondition.condition {
        Some(Condition::MustNotExist(flag)) => (1, flag.into()),
        Some(Condition::VersionEquals(version)) => (2, version),
        Some(Condition::RevisionEquals(revision)) => {
            (3, hash([revision.cluster_high, revision.cluster_low, revision.position]))
        }
        Some(Condition::MustExist(flag)) => (4, flag.into()),
        None => (u64::MAX, 0),
    }
}

fn hash<const N: usize>(numbers: [u64; N]) -> u64 {
    xxh3_64(numbers.map(u64::to_le_bytes).as_flattened())
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::v1::BatchDelete;
    use evenkeel_protocol::v2::BatchPut;

    use super::*;

    #[test]
    fn operations_keep_their_fingerprint_across_releases() {
        let precondition = Some(Precondition { condition: Some(Condition::VersionEquals(7)) });
        let operations = [
            Operation::Put(BatchPut { key: "a".into(), value: "x".into(), precondition, ttl_ms: None }),
            Operation::Delete(BatchDelete { key: "b".into(), precondition: None }),
        ];
        let operations = operations.map(|operation| BatchOperation { operation: Some(operation) });
        // Computed with Python's xxhash package.
        assert_eq!(Fingerprint::of(&operations[..1]).0.get(), 0xcb44_6e1b_5aa6_40f4);
        assert_eq!(Fingerprint::of(&operations).0.get(), 0xac29_f07e_935f_f6c9);
    }
}
