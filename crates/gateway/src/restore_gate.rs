//! Keeps applications from records that a restore has yet to bring back.
//!
//! The whole cluster is closed while it awaits a restore, and during one that began when it was empty. One partition is
//! closed from its recovery from a loss until its lost writes are restored or given up. Backups and restores pass.
//!
//! A request consults only what this gateway has last read from the system group, and the topology. So it waits for
//! the system group only until the first read of a cluster has succeeded, or none of its replicas is reachable.

use evenkeel_cluster::restore_source::RestoreSource;
use evenkeel_cluster::topology::{SharedTopology, Topology};
use evenkeel_controller::lost_writes::{RecoveryIds, is_unrestored};
use evenkeel_protocol::v1::Fence;
use evenkeel_protocol::{ClusterUuid, MARK_POOL, PartitionId};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::links::limiter::Origin;
use crate::refusals::{Lack, Refusal};

/// Whether the fence makes a write depend on the mark of its restore. It ends at the gateway: no partition stores it.
pub(crate) fn is_of_mark(fence: &Fence) -> bool {
    fence.pool == MARK_POOL
}

/// Which records a request is for.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Scope {
    Partition(PartitionId),
    AllPartitions,
    /// Those of a watch. It needs no refusal after a loss: a cursor from before is invalid, and it sees the repair.
    Changes,
}

/// What a gateway knows about the restores of one cluster.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Restores {
    pub(crate) cluster: Option<ClusterUuid>,
    /// The id of the unfinished restore.
    pub(crate) mark: Option<u64>,
    /// Why the whole cluster is closed, if it is.
    pub(crate) whole: Option<Lack>,
    /// The recoveries that an operator has dealt with. `None` if the system group could not be read.
    pub(crate) restored: Option<RecoveryIds>,
}

impl Restores {
    /// Why records in this scope are refused, if they are. Pure.
    pub(crate) fn lack(&self, topology: &Topology, scope: Scope) -> Option<Lack> {
        self.whole.or_else(|| {
            let restored = self.restored.as_ref()?;
            let lost = match scope {
                Scope::Partition(id) => topology.partition(id).filter(|view| is_unrestored(restored, view)),
                Scope::AllPartitions => topology
                    .partitions
                    .iter()
                    .find(|view| is_unrestored(restored, view) && !topology.owners().is_waiting(view.id)),
                Scope::Changes => None,
            };
            lost.map(|view| Lack::LostWrites(view.id))
        })
    }
}

/// What a mark means for the whole cluster.
pub(crate) fn lack_of(mark: &RestoreSource) -> Option<Lack> {
    if mark.is_awaited { Some(Lack::RestoreAwaited) } else { mark.closes.then_some(Lack::RestoreUnfinished) }
}

pub(crate) struct RestoreGate {
    topology: watch::Receiver<SharedTopology>,
    /// `None` admits everything, until somebody follows the system group.
    known: watch::Sender<Option<Restores>>,
}

impl RestoreGate {
    pub(crate) fn new(topology: watch::Receiver<SharedTopology>) -> Self {
        Self { topology, known: watch::Sender::new(None) }
    }

    pub(crate) fn known(&self) -> Restores {
        self.known.borrow().clone().unwrap_or_default()
    }

    /// The last recovery of each partition that has its keys, and is not known to be restored.
    pub(crate) fn unrestored(&self) -> RecoveryIds {
        let restored = self.known().restored.unwrap_or_default();
        let topology = self.topology.borrow().clone();
        let owners = topology.owners();
        let lost = topology.partitions.iter().filter(|view| is_unrestored(&restored, view));
        lost.filter(|view| !owners.is_waiting(view.id)).map(|view| (view.id.0, view.recovery_id)).collect()
    }

    /// Whether the last read has found the mark of this restore.
    pub(crate) fn has_mark(&self, id: u64) -> bool {
        self.known.borrow().as_ref().is_some_and(|known| known.mark == Some(id))
    }

    pub(crate) fn learn(&self, restores: Restores) {
        self.known.send_replace(Some(restores));
    }

    /// Fails with [`Refusal::NoTopology`] before the first read of this cluster.
    pub(crate) fn check(&self, origin: Origin, scope: Scope) -> Result<(), Refusal> {
        match origin {
            Origin::Connection(_) => self.check_for_all(scope),
            Origin::Exempt | Origin::Restore(_) => Ok(()),
        }
    }

    /// Like [`Self::check`], but waits for that read.
    pub(crate) async fn admit(&self, origin: Origin, scope: Scope, deadline: Instant) -> Result<(), Refusal> {
        if !matches!(self.check(origin, scope), Ok(())) {
            // Boxed because it is large and rarely needed.
            return Box::pin(self.check_once_known(scope, deadline)).await;
        }
        Ok(())
    }

    async fn check_once_known(&self, scope: Scope, deadline: Instant) -> Result<(), Refusal> {
        let mut known = self.known.subscribe();
        loop {
            let checked = self.check_for_all(scope);
            if checked != Err(Refusal::NoTopology) || timeout_at(deadline, known.changed()).await.is_err() {
                return checked;
            }
        }
    }

    fn check_for_all(&self, scope: Scope) -> Result<(), Refusal> {
        let known = self.known.borrow();
        let Some(known) = &*known else { return Ok(()) };
        let topology = self.topology.borrow();
        if known.cluster != topology.cluster_uuid {
            return Err(Refusal::NoTopology);
        }
        known.lack(&topology, scope).map_or(Ok(()), |lack| Err(Refusal::Lacks(lack)))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use evenkeel_cluster::topology::PartitionView;

    use super::*;

    const CLIENT: Origin = Origin::Connection(1);

    /// Partition 2 has recovered from a loss.
    fn gate(cluster_uuid: Option<ClusterUuid>) -> RestoreGate {
        let partitions = [(1, 0), (2, 7)]
            .map(|(id, recovery_id)| PartitionView { recovery_id, ..PartitionView::unknown(id) })
            .into();
        let topology = Topology { cluster_uuid, partitions, partitions_count: 2, ..Topology::default() };
        RestoreGate::new(watch::channel(Arc::new(topology)).1)
    }

    #[test]
    fn only_what_lacks_its_records_is_refused() {
        let [first, second] = [1, 2].map(|id| Scope::Partition(PartitionId(id)));
        let (lost, unfinished) = (Some(Lack::LostWrites(PartitionId(2))), Some(Lack::RestoreUnfinished));
        let table = [
            (None, Some([(2, 7)]), [None; 4]),
            (None, Some([(2, 6)]), [None, lost, lost, None]),
            (None, None, [None; 4]),
            (unfinished, Some([(2, 7)]), [unfinished; 4]),
        ];
        for (whole, restored, expected) in table {
            let gate = gate(None);
            gate.learn(Restores { whole, restored: restored.map(RecoveryIds::from), ..Restores::default() });
            for (scope, lack) in
                [first, second, Scope::AllPartitions, Scope::Changes].into_iter().zip(expected)
            {
                assert_eq!(
                    gate.check(CLIENT, scope).err(),
                    lack.map(Refusal::Lacks),
                    "{restored:?} {scope:?}"
                );
                assert_eq!(gate.check(Origin::Restore(1), scope), Ok(()));
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_waits_for_the_first_read_of_its_cluster() {
        let cluster = Some(ClusterUuid::random());
        let gate = gate(cluster);
        gate.learn(Restores::default());
        let admit = || gate.admit(CLIENT, Scope::Changes, Instant::now() + Duration::from_secs(1));
        assert_eq!(admit().await, Err(Refusal::NoTopology));
        let read = async {
            gate.learn(Restores { cluster, whole: Some(Lack::RestoreAwaited), ..Restores::default() })
        };
        assert_eq!(tokio::join!(admit(), read).0, Err(Refusal::Lacks(Lack::RestoreAwaited)));
    }
}
