//! Makes this broker's peers and replicas follow the cluster map, by the decisions of [`reconcile`] and
//! [`Bootstrap`](crate::membership::bootstrap::Bootstrap).
//!
//! Every pass looks at everything, so a pass that fails or is cut short by a crash is simply repeated:
//!
//! | To | in this order, each durably |
//! | --- | --- |
//! | open a replica | mark it as no voter, list it in the inventory, start it |
//! | found a child, or a lost group again | list it as deleting, write its first state, list it as held, start it |
//! | delete one | list it as deleting, stop it, forget its log and state, remove its marks, unlist it |

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use evenkeel_cluster::map::{ClusterMap, Exporting, GroupEntry, Refounding};
use evenkeel_protocol::{Backoff, PartitionId};
use evenkeel_raft_storage::{ExportingPhase, RecoveringReplicas, forget_replica};
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;

use super::drivers::Drivers;
use super::parts::Parts;
use super::restarts::Restarts;
use crate::config::drift;
use crate::disk::inventory::Inventory;
use crate::disk::layout::has_later_count;
use crate::error::BrokerError;
use crate::membership::reconcile::{self, Local, Step};
use crate::membership::removal;
use crate::replica::lost_positions::SkipRequest;
use crate::replica::participation::RecoveryBarrier;
use crate::watermarks::history::Watermark;

/// After a pass that could not write the data directory, or whose map may be an old copy's.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The first and the longest pause between two questions about a replica that the map omits.
const CONFIRM_INTERVAL_MIN: Duration = Duration::from_millis(100);
const CONFIRM_INTERVAL_MAX: Duration = Duration::from_secs(3);
/// Further requests to skip are dropped, and made again.
const SKIP_REQUESTS_MAX: usize = 256;

/// The end of work that a pass does not wait for.
enum Done {
    Released(PartitionId),
    Forgot(PartitionId, io::Result<()>),
}

pub struct Reconciler {
    parts: Arc<Parts>,
    pub drivers: Drivers,
    inventory: Inventory,
    work: JoinSet<Done>,
    /// Replicas that the map omits: those whose leaders are being asked, and those that they have released.
    confirming: BTreeMap<PartitionId, AbortHandle>,
    released: BTreeSet<PartitionId>,
    /// Of the replicas that are being deleted: those whose storage is being forgotten, and those where it is.
    forgetting: BTreeSet<PartitionId>,
    forgotten: BTreeSet<PartitionId>,
    has_compared_settings: bool,
    pub skips: mpsc::Sender<SkipRequest>,
    skip_requests: mpsc::Receiver<SkipRequest>,
}

impl Reconciler {
    pub fn new(parts: Arc<Parts>, drivers: Drivers, inventory: Inventory) -> Self {
        let (skips, skip_requests) = mpsc::channel(SKIP_REQUESTS_MAX);
        Self {
            skips,
            skip_requests,
            parts,
            drivers,
            inventory,
            work: JoinSet::new(),
            confirming: BTreeMap::new(),
            released: BTreeSet::new(),
            forgetting: BTreeSet::new(),
            forgotten: BTreeSet::new(),
            has_compared_settings: false,
        }
    }

    /// Returns only if the broker must stop.
    pub async fn run(&mut self) -> BrokerError {
        let parts = self.parts.clone();
        let (mut changes, mut lost) = (parts.maps.subscribe(), parts.watermark_file.watermarks.lost());
        let mut skip = None;
        loop {
            let maps = changes.borrow_and_update().clone();
            if let Some(grown) =
                maps.offered.as_ref().filter(|offered| has_later_count(&maps.current, offered))
            {
                let (count, first_count) = (maps.current.partitions_count(), grown.first_count());
                return BrokerError::StartedBeforeCluster { count, first_count };
            }
            self.connect(maps.newest());
            let seen = *lost.borrow_and_update();
            let passed = self.restart_replicas(seen, skip.take()).await.and(self.pass(&maps.current).await);
            if !Arc::ptr_eq(&parts.status.map(), &maps.current) {
                parts.status.set_map(maps.current.clone());
                parts.bootstrap.ask_again();
            }
            let must_retry = match passed {
                Ok(()) => !self.confirm_groups(&maps.current).await,
                // A full disk must not stop the broker.
                Err(error @ (BrokerError::WriteMap(_) | BrokerError::Rebuilding { .. })) => {
                    tracing::error!("{error}");
                    true
                }
                Err(error) => return error,
            };
            let mut done = tokio::select! {
                // The sender lives as long as `parts`.
                _ = changes.changed() => None,
                _ = lost.changed() => None,
                request = self.skip_requests.recv() => {
                    skip = request;
                    None
                }
                () = parts.status.joiners().changed() => None,
                () = parts.bootstrap.changed() => None,
                () = sleep(RETRY_INTERVAL), if must_retry => None,
                Some(done) = self.work.join_next() => Some(done),
            };
            while let Some(result) = done.take().or_else(|| self.work.try_join_next()) {
                match result {
                    Ok(done) => self.record(done),
                    Err(error) if error.is_panic() => return BrokerError::Panicked(error.to_string()),
                    Err(_aborted) => {}
                }
            }
        }
    }

    /// Ends all that it has started.
    pub async fn shutdown(&mut self) {
        self.work.shutdown().await;
        self.drivers.shutdown().await;
    }

    fn connect(&mut self, map: &ClusterMap) {
        let Parts { peering, peers, status, bootstrap, .. } = &*self.parts;
        for peer in peering.sync(peers, map, &status.joiners().pending(map)) {
            match peer {
                Ok(peer) => self.drivers.connect(peer),
                Err(error) => {
                    tracing::error!(%error, "the cluster map has an address that cannot be dialled")
                }
            }
            bootstrap.ask_again();
        }
    }

    async fn restart_replicas(
        &mut self,
        lost: Option<Watermark>,
        skip: Option<SkipRequest>,
    ) -> Result<(), BrokerError> {
        if lost.is_none() && skip.is_none() {
            return Ok(());
        }
        // These ask on behalf of replicas that may now stop. The next pass asks again.
        std::mem::take(&mut self.confirming).values().for_each(AbortHandle::abort);
        let mut restarts = Restarts { parts: &self.parts, drivers: &mut self.drivers };
        if let Some(lost) = lost {
            Box::pin(restarts.recover_old_copies(lost)).await?;
        }
        if let Some(skip) = skip {
            Box::pin(restarts.skip_lost_positions(skip)).await?;
        }
        Ok(())
    }

    /// After a pass by `map`: whether the directory lists every group that this broker may have voted in.
    async fn confirm_groups(&self, map: &ClusterMap) -> bool {
        let Parts { watermark_file, gossip, .. } = &*self.parts;
        if watermark_file.may_lack_groups() && self.inventory.deleting.is_empty() && gossip.confirms(map) {
            watermark_file.set_groups_listed().await;
        }
        !watermark_file.may_lack_groups()
    }

    fn record(&mut self, done: Done) {
        match done {
            Done::Released(partition) => {
                if self.confirming.remove(&partition).is_some() {
                    self.released.insert(partition);
                }
            }
            Done::Forgot(partition, result) => {
                self.forgetting.remove(&partition);
                match result {
                    Ok(()) => self.forgotten.extend([partition]),
                    Err(error) => tracing::warn!(%partition, %error, "the replica is not deleted yet"),
                }
            }
        }
    }

    async fn pass(&mut self, map: &Arc<ClusterMap>) -> Result<(), BrokerError> {
        if map.head.version == 0 {
            return self.settle(map).await;
        }
        let parts = self.parts.clone();
        if !std::mem::replace(&mut self.has_compared_settings, true) {
            drift::warnings(&parts.options, &parts.validated, map)
                .iter()
                .for_each(|warning| tracing::warn!("{warning}"));
        }
        if !Arc::ptr_eq(&parts.status.map(), map) {
            for replica in parts.registry.iter() {
                if let Some(entry) = map.group(replica.partition()) {
                    replica.set_placement(entry);
                }
            }
        }
        self.follow_exporting(map).await?;
        self.finish_deletions().await?;
        let (mut to_open, mut to_delete) = (BTreeMap::new(), Vec::new());
        for (partition, entry) in map.groups() {
            let step = reconcile::next_step(entry.on(parts.validated.node), self.local(partition, entry));
            if step != Step::Confirm {
                self.released.remove(&partition);
                if let Some(asking) = self.confirming.remove(&partition) {
                    asking.abort();
                }
            }
            match step {
                Step::None => {}
                Step::Open { since } if self.is_orphaned(map, partition, since)? => to_delete.push(partition),
                Step::Open { since } => to_open.extend([(partition, since)]),
                Step::Confirm => self.confirm(partition),
                Step::Delete if self.is_lost_disk(partition, entry) => {
                    return Err(BrokerError::GivenUp { partition: partition.0 });
                }
                Step::Delete => to_delete.push(partition),
            }
        }
        self.delete(&to_delete).await?;
        self.open(map, to_open).await?;
        self.settle(map).await
    }

    fn local(&self, partition: PartitionId, entry: &GroupEntry) -> Local {
        let Some(since) = self.inventory.held.get(&partition).copied() else {
            return if self.inventory.deleting.contains(&partition) {
                Local::Deleting
            } else {
                Local::Absent
            };
        };
        let Some(replica) = self.parts.registry.get(partition.0) else {
            return Local::Running { since, is_released: false };
        };
        let last_index = replica.log().state().last_log_id.map(|last| last.index);
        if replica.participation().is_undetermined() && last_index == Some(0) {
            return Local::Seeded;
        }
        let is_given_up = entry.refounding.as_ref().is_some_and(|refounding| {
            since < refounding.version && last_index < Some(refounding.first_index())
        });
        Local::Running { since, is_released: is_given_up || self.released.contains(&partition) }
    }

    /// Whether only half of an unlisted replica is stored, on which no replica can start. An incomplete copy of the WAL
    /// may lack a deletion, or the founding of a child.
    fn is_orphaned(&self, map: &ClusterMap, partition: PartitionId, since: u64) -> Result<bool, BrokerError> {
        let purged = self.parts.storage.log.group(partition.0).state().last_purged_log_id;
        if purged.is_none() && map.group(partition).is_none_or(|entry| entry.refounding.is_none()) {
            return Ok(false);
        }
        let stored = self.parts.starter.open(map, partition, since)?;
        let applied = *stored.reader.applied().borrow();
        Ok(purged.map_or(applied > 0 && stored.is_empty(), |purged| applied < purged.index))
    }

    /// Whether this directory has entries whose loss was accepted while the broker ran on another directory.
    fn is_lost_disk(&self, partition: PartitionId, entry: &GroupEntry) -> bool {
        let Parts { registry, validated, storage, .. } = &*self.parts;
        let (Some(refounding), Some(replica)) = (&entry.refounding, registry.get(partition.0)) else {
            return false;
        };
        let founder = refounding.founders.get(&validated.node);
        let last_index = replica.log().state().last_log_id.map_or(0, |last| last.index);
        founder.is_some_and(|founder| *founder != storage.data.broker_uuid().to_string())
            && (1..refounding.first_index()).contains(&last_index)
    }

    async fn change_inventory(&mut self, change: impl FnOnce(&mut Inventory)) -> Result<(), BrokerError> {
        let storage = &self.parts.storage;
        self.inventory.change(&storage.data, storage.offload, change).await.map_err(BrokerError::WriteMap)
    }

    /// Before any replica is opened, so that a new broker exports nothing during a pause.
    async fn follow_exporting(&mut self, map: &ClusterMap) -> Result<(), BrokerError> {
        let Some(wanted) = map.head.exporting.filter(|wanted| Some(*wanted) != self.inventory.exporting)
        else {
            return Ok(());
        };
        let phase = match wanted {
            Exporting::Running => ExportingPhase::Exporting,
            Exporting::Paused => ExportingPhase::Paused,
            Exporting::SoftPaused => ExportingPhase::SoftPaused,
        };
        self.parts.exporting.set(phase).await.map_err(BrokerError::WriteMap)?;
        self.change_inventory(|inventory| inventory.exporting = Some(wanted)).await
    }

    /// Asks in the background until the group's leader releases the replica.
    fn confirm(&mut self, partition: PartitionId) {
        let replica =
            self.parts.registry.get(partition.0).filter(|_| !self.confirming.contains_key(&partition));
        let (Some(replica), peers) = (replica, self.parts.peers.clone()) else { return };
        let asking = self.work.spawn(async move {
            let mut backoff = Backoff::new(CONFIRM_INTERVAL_MIN, CONFIRM_INTERVAL_MAX);
            while !removal::is_confirmed(&replica, &peers).await {
                sleep(backoff.next_delay(rand::random(), None)).await;
            }
            Done::Released(partition)
        });
        self.confirming.insert(partition, asking);
    }

    /// Stops the replicas, and forgets their storage in the background: a full disk may delay that.
    async fn delete(&mut self, partitions: &[PartitionId]) -> Result<(), BrokerError> {
        let begin = |inventory: &mut Inventory| {
            for partition in partitions {
                inventory.held.remove(partition);
                inventory.deleting.insert(*partition);
            }
        };
        self.change_inventory(begin).await?;
        for partition in partitions.iter().copied() {
            if !self.forgetting.insert(partition) {
                continue;
            }
            self.drivers.remove(partition).await;
            let (log, store) = (self.parts.storage.log.clone(), self.parts.storage.store.clone());
            self.work.spawn(async move {
                let result = forget_replica(&log, &store, partition.0).await;
                if result.is_err() {
                    sleep(RETRY_INTERVAL).await;
                }
                Done::Forgot(partition, result)
            });
        }
        Ok(())
    }

    async fn finish_deletions(&mut self) -> Result<(), BrokerError> {
        let forgotten = self.forgotten.clone();
        if forgotten.is_empty() {
            return Ok(());
        }
        self.parts
            .marks
            .change(|marks| forgotten.iter().for_each(|partition| marks.remove(partition.0)))
            .await?;
        self.change_inventory(|inventory| {
            inventory.deleting.retain(|partition| !forgotten.contains(partition))
        })
        .await?;
        for partition in std::mem::take(&mut self.forgotten) {
            tracing::info!(%partition, "deleted the replica");
        }
        Ok(())
    }

    /// `placed` has the map version that placed each replica.
    async fn open(
        &mut self,
        map: &ClusterMap,
        placed: BTreeMap<PartitionId, u64>,
    ) -> Result<(), BrokerError> {
        if placed.is_empty() {
            return Ok(());
        }
        let parts = self.parts.clone();
        let (node, directory) = (parts.validated.node, parts.storage.data.broker_uuid().to_string());
        let mut refounded = BTreeMap::new();
        for (&partition, &since) in &placed {
            let refounding = map.group(partition).and_then(|entry| entry.refounding.as_ref());
            let ours =
                refounding.filter(|it| it.version == since && it.founders.get(&node) == Some(&directory));
            refounded.extend(ours.map(|refounding| (partition, refounding)));
        }
        let empty: Vec<PartitionId> =
            placed.keys().copied().filter(|id| !refounded.contains_key(id)).collect();
        parts.starter.mark_empty(map, &empty).await?;
        if parts.watermark_file.may_lack_groups() {
            // The broker may have bootstrapped these children and voted in them before, so they must recover like
            // the rest of the stale directory.
            let children: Vec<u32> =
                refounded.iter().filter(|(_, it)| !it.is_loss()).map(|(id, _)| id.0).collect();
            parts.marks.add_old_copies(children).await?;
        }
        self.refound(map, refounded).await?;
        let list = |inventory: &mut Inventory| {
            inventory.deleting.retain(|partition| !placed.contains_key(partition));
            inventory.held.extend(&placed);
        };
        self.change_inventory(list).await?;
        let marks = parts.marks.recovering().await;
        for (partition, since) in placed {
            let stored = parts.starter.open(map, partition, since)?;
            let replica = parts.starter.start(map, stored, &marks).await?;
            tracing::info!(%partition, since, "opened a replica");
            self.drivers.drive(&replica);
        }
        parts.bootstrap.ask_again();
        Ok(())
    }

    /// Writes the first state of children, and of groups whose loss was accepted, and leaves them listed as deleting.
    async fn refound(
        &mut self,
        map: &ClusterMap,
        groups: BTreeMap<PartitionId, &Refounding>,
    ) -> Result<(), BrokerError> {
        let mut empty = Vec::new();
        for (partition, refounding) in groups {
            let stored = self.parts.starter.open(map, partition, refounding.version)?;
            // Otherwise it has begun already, and the inventory was lost.
            if stored.is_empty() {
                if refounding.is_loss() {
                    tracing::warn!(%partition, "an operator has accepted the loss of this group: it begins again, empty");
                }
                empty.push((stored, refounding));
            }
        }
        let partitions: Vec<PartitionId> = empty.iter().map(|(stored, _)| stored.partition()).collect();
        self.change_inventory(|inventory| inventory.deleting.extend(partitions)).await?;
        let written: Vec<_> =
            empty.into_iter().map(|(stored, refounding)| stored.refound(refounding)).collect();
        futures::future::try_join_all(written).await.map(drop).map_err(BrokerError::WriteMap)
    }

    /// Promotes the empty replicas that turn out to be new, and starts the recovery of those that lost their data.
    async fn settle(&mut self, map: &ClusterMap) -> Result<(), BrokerError> {
        let parts = self.parts.clone();
        let (new, lost) = parts.bootstrap.origins(map);
        // This must be durable before any of them votes.
        let unmark = |marks: &mut RecoveringReplicas| {
            new.iter().for_each(|replica| marks.remove(replica.partition().0));
            for replica in &lost {
                marks.may_be_new.remove(&replica.partition().0);
            }
        };
        parts.marks.change(unmark).await?;
        if !new.is_empty() {
            tracing::info!(replicas = new.len(), "all brokers are new: bootstrapped");
        }
        let promoter = parts.promoter();
        new.iter().for_each(|replica| promoter.promote(replica));
        for replica in lost {
            replica
                .participation()
                .begin_recovery(RecoveryBarrier::new(parts.validated.node, BTreeSet::new()));
            parts.status.changed(replica.partition());
            self.drivers.recover(replica);
        }
        Ok(())
    }
}
