//! What the conditions of a write require of the cluster that receives it. Pure.
//!
//! Brokers compare only the position of a revision, and those of release 0.1.0 know neither revisions nor
//! `must_exist`. So the gateway checks the cluster's UUID and version before every attempt.

use evenkeel_cluster::topology::Topology;
use evenkeel_controller::pools::Refused;
use evenkeel_protocol::v1::precondition::Condition;
use evenkeel_protocol::v3::BatchOperation;
use evenkeel_protocol::{ClusterUuid, ClusterVersion, Revision};

use crate::refusals::Refusal;

/// Outlives the operations, which are dropped once they are encoded.
#[derive(Clone, Debug, Default)]
pub(crate) struct Requirements {
    /// Some condition needs cluster version 0.2.
    needs_v0_2: bool,
    /// The write has a fence, which brokers before cluster version 0.3 would ignore.
    is_fenced: bool,
    /// The version that the operations need. Earlier brokers would ignore a TTL, and each would refuse the rest in its own way.
    operations_need: ClusterVersion,
    /// The first operation that names each cluster. Two are enough to hold one that is foreign.
    clusters: Vec<(u32, ClusterUuid)>,
    /// The only cluster that may get the write.
    only_for: Option<ClusterUuid>,
}

impl Requirements {
    pub(crate) fn of(operations: &[BatchOperation]) -> Self {
        let mut requirements = Self::default();
        for (index, operation) in (0..).zip(operations) {
            requirements.operations_need = requirements.operations_need.max(operation.needs());
            match operation.precondition().and_then(|given| given.condition) {
                Some(Condition::RevisionEquals(revision)) => {
                    requirements.needs_v0_2 = true;
                    let (clusters, cluster) = (&mut requirements.clusters, Revision::from(revision).cluster);
                    if clusters.len() < 2 && clusters.iter().all(|(_, named)| *named != cluster) {
                        clusters.push((index, cluster));
                    }
                }
                Some(Condition::MustExist(_)) => requirements.needs_v0_2 = true,
                Some(Condition::MustNotExist(_) | Condition::VersionEquals(_)) | None => {}
            }
        }
        requirements
    }

    pub(crate) fn fenced(self, is_fenced: bool) -> Self {
        Self { is_fenced, ..self }
    }

    /// Binds a write to the cluster from whose state it was derived.
    pub(crate) fn only_for(self, only_for: Option<ClusterUuid>) -> Self {
        Self { only_for, ..self }
    }

    /// The lowest cluster version that takes the write.
    pub(crate) fn version(&self) -> ClusterVersion {
        let others =
            [self.needs_v0_2.then_some(ClusterVersion::V0_2), self.is_fenced.then_some(ClusterVersion::V0_3)];
        others.into_iter().flatten().fold(self.operations_need, Ord::max)
    }

    /// Whether the write may be sent to this cluster.
    pub(crate) fn check(&self, topology: &Topology) -> Result<(), Refusal> {
        if self.only_for.is_some() && self.only_for != topology.cluster_uuid {
            return Err(Refusal::NoTopology);
        }
        let version = topology.cluster_version;
        if self.is_fenced && version < ClusterVersion::V0_3 {
            return Err(Refused::ClusterVersionTooLow { version }.into());
        }
        if version < self.operations_need {
            return Err(match self.operations_need {
                ClusterVersion::V0_4 => Refusal::NeedsV0_4 { version },
                _ => Refusal::NeedsV0_5 { version },
            });
        }
        if !self.needs_v0_2 {
            return Ok(());
        }
        let Some(ours) = topology.cluster_uuid.filter(|_| version >= ClusterVersion::V0_2) else {
            return Err(Refusal::ClusterVersionTooLow { version });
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
    use evenkeel_protocol::v3::batch_operation;

    use super::*;

    fn check(conditions: &[Condition], topology: &Topology) -> Result<(), Refusal> {
        let delete = |condition: &Condition| {
            let precondition = Some(Precondition { condition: Some(*condition) });
            let delete = BatchDelete { key: "k".into(), precondition };
            BatchOperation { operation: Some(batch_operation::Operation::Delete(delete)) }
        };
        Requirements::of(&conditions.iter().map(delete).collect::<Vec<_>>()).check(topology)
    }

    fn revision_of(cluster: ClusterUuid) -> Condition {
        Condition::RevisionEquals(Revision { cluster, position: Position(7) }.into())
    }

    #[test]
    fn new_conditions_need_cluster_version_0_2() {
        let ours = ClusterUuid::random();
        let held_back = Topology { cluster_uuid: Some(ours), ..Topology::default() };
        assert_eq!(check(&[Condition::VersionEquals(1), Condition::MustNotExist(true)], &held_back), Ok(()));
        for condition in [Condition::MustExist(true), revision_of(ours)] {
            let refusal = Refusal::ClusterVersionTooLow { version: ClusterVersion::V0_1 };
            assert_eq!(check(&[Condition::VersionEquals(1), condition], &held_back), Err(refusal));
        }
    }

    #[test]
    fn a_fence_needs_cluster_version_0_3() {
        let at = |cluster_version| Topology { cluster_version, ..Topology::default() };
        let fenced = Requirements::of(&[]).fenced(true);
        let refusal = Refused::ClusterVersionTooLow { version: ClusterVersion::V0_2 };
        assert_eq!(fenced.check(&at(ClusterVersion::V0_2)), Err(refusal.into()));
        assert_eq!(fenced.check(&at(ClusterVersion::V0_3)), Ok(()));
    }

    #[test]
    fn the_first_foreign_revision_of_a_batch_is_named() {
        let (ours, theirs) = (ClusterUuid::random(), ClusterUuid::random());
        let topology = Topology {
            cluster_uuid: Some(ours),
            cluster_version: ClusterVersion::V0_2,
            ..Topology::default()
        };
        assert_eq!(check(&[revision_of(ours), Condition::MustExist(true)], &topology), Ok(()));
        let batch = [ours, ours, theirs, ClusterUuid::random()].map(revision_of);
        assert_eq!(check(&batch, &topology), Err(Refusal::ForeignRevision { operation: 2, theirs, ours }));
    }

    #[test]
    fn a_bound_write_goes_to_no_other_cluster() {
        let of = |cluster_uuid| Topology { cluster_uuid, ..Topology::default() };
        let ours = Some(ClusterUuid::random());
        let bound = Requirements::of(&[]).only_for(ours);
        assert_eq!(bound.check(&of(ours)), Ok(()));
        for other in [None, Some(ClusterUuid::random())] {
            assert_eq!(bound.check(&of(other)), Err(Refusal::NoTopology));
        }
    }
}
