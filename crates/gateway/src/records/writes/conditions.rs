//! What a write requires of the cluster that receives it. Pure.
//!
//! Brokers compare only the position of a revision. So the gateway checks the cluster's UUID before every attempt.

use evenkeel_protocol::v1::precondition::Condition;
use evenkeel_protocol::v3::BatchOperation;
use evenkeel_protocol::v3::batch_operation::Operation;
use evenkeel_protocol::{ClusterUuid, Revision};

use crate::refusals::Refusal;

/// Outlives the operations, which are dropped once they are encoded.
#[derive(Clone, Debug, Default)]
pub(crate) struct Requirements {
    /// The caller depends on a revision in the response: to renew a record that has a TTL, or to write what it has read.
    needs_revision: bool,
    /// The first operation that names each cluster. Two are enough to hold one that is foreign.
    clusters: Vec<(u32, ClusterUuid)>,
    /// The only cluster that may get the write.
    only_for: Option<ClusterUuid>,
}

impl Requirements {
    pub(crate) fn of(operations: &[BatchOperation]) -> Self {
        let mut requirements = Self::default();
        for (index, operation) in (0..).zip(operations) {
            let is_get = matches!(operation.operation, Some(Operation::Get(_)));
            requirements.needs_revision |= is_get || operation.ttl_ms().is_some();
            if let Some(Condition::RevisionEquals(revision)) =
                operation.precondition().and_then(|given| given.condition)
            {
                let (clusters, cluster) = (&mut requirements.clusters, Revision::from(revision).cluster);
                if clusters.len() < 2 && clusters.iter().all(|(_, named)| *named != cluster) {
                    clusters.push((index, cluster));
                }
            }
        }
        requirements
    }

    /// Binds a write to the cluster from whose state it was derived.
    pub(crate) fn only_for(self, only_for: Option<ClusterUuid>) -> Self {
        Self { only_for, ..self }
    }

    /// Whether the write may be sent to the cluster with this UUID. A new cluster has none yet.
    pub(crate) fn check(&self, cluster: Option<ClusterUuid>) -> Result<(), Refusal> {
        if self.only_for.is_some() && self.only_for != cluster {
            return Err(Refusal::NoTopology);
        }
        let Some(ours) = cluster else {
            let needs_uuid = self.needs_revision || !self.clusters.is_empty();
            return if needs_uuid { Err(Refusal::UuidPending) } else { Ok(()) };
        };
        match self.clusters.iter().find(|(_, named)| *named != ours) {
            Some(&(operation, theirs)) => Err(Refusal::ForeignRevision { operation, theirs, ours }),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::Position;
    use evenkeel_protocol::v1::{BatchDelete, Precondition};
    use evenkeel_protocol::v2::BatchPut;

    use super::*;

    fn check(conditions: &[Condition], cluster: Option<ClusterUuid>) -> Result<(), Refusal> {
        let delete = |condition: &Condition| {
            let precondition = Some(Precondition { condition: Some(*condition) });
            let delete = BatchDelete { key: "k".into(), precondition };
            BatchOperation { operation: Some(Operation::Delete(delete)) }
        };
        Requirements::of(&conditions.iter().map(delete).collect::<Vec<_>>()).check(cluster)
    }

    fn revision_of(cluster: ClusterUuid) -> Condition {
        Condition::RevisionEquals(Revision { cluster, position: Position(7) }.into())
    }

    #[test]
    fn only_revisions_need_the_uuid() {
        let plain = [Condition::VersionEquals(1), Condition::MustNotExist(true), Condition::MustExist(true)];
        assert_eq!(check(&plain, None), Ok(()));
        assert_eq!(check(&[revision_of(ClusterUuid::random())], None), Err(Refusal::UuidPending));
        for (ttl_ms, expected) in [(None, Ok(())), (Some(1_000), Err(Refusal::UuidPending))] {
            let put = Operation::Put(BatchPut { ttl_ms, ..BatchPut::default() });
            assert_eq!(Requirements::of(&[put.into()]).check(None), expected);
        }
    }

    #[test]
    fn the_first_foreign_revision_of_a_batch_is_named() {
        let (ours, theirs) = (ClusterUuid::random(), ClusterUuid::random());
        assert_eq!(check(&[revision_of(ours), Condition::MustExist(true)], Some(ours)), Ok(()));
        let batch = [ours, ours, theirs, ClusterUuid::random()].map(revision_of);
        assert_eq!(check(&batch, Some(ours)), Err(Refusal::ForeignRevision { operation: 2, theirs, ours }));
    }

    #[test]
    fn a_bound_write_goes_to_no_other_cluster() {
        let ours = Some(ClusterUuid::random());
        let bound = Requirements::of(&[]).only_for(ours);
        assert_eq!(bound.check(ours), Ok(()));
        for other in [None, Some(ClusterUuid::random())] {
            assert_eq!(bound.check(other), Err(Refusal::NoTopology));
        }
    }
}
