//! Starts and stops the tasks that drive each replica and each peer.

use std::collections::BTreeMap;
use std::sync::Arc;

use evenkeel_protocol::{PartitionId, SYSTEM_GROUP};

use super::parts::Parts;
use super::tasks::Tasks;
use crate::election::closed;
use crate::election::{roles, ticker};
use crate::error::BrokerError;
use crate::export::exporter::Children;
use crate::forward::Forwarder;
use crate::membership::joint;
use crate::registry::Registry;
use crate::replica::Replica;
use crate::replication::peer::Peer;
use crate::replication::read_lease::short_lease;
use crate::transfer::after_election::PriorityTransfers;

pub struct Drivers {
    parts: Arc<Parts>,
    priority_transfers: Arc<PriorityTransfers>,
    of_peers: Tasks,
    of_replicas: BTreeMap<PartitionId, Tasks>,
}

impl Drivers {
    pub fn new(parts: Arc<Parts>, tasks: Tasks) -> Self {
        let priority_transfers = PriorityTransfers::new(parts.transfers.clone(), parts.elector.clone());
        Self { parts, priority_transfers, of_peers: tasks, of_replicas: BTreeMap::new() }
    }

    /// Keeps a peer connected until it is removed or replaced.
    pub fn connect(&mut self, peer: Arc<Peer>) {
        let (registry, node) = (self.parts.registry.clone(), peer.node);
        self.of_peers.spawn(reset_backoff_on_reconnect(peer.clone(), registry.clone()));
        let (read_lease, elector) = (short_lease(&self.parts.options.raft), self.parts.elector.clone());
        self.of_peers.spawn(closed::watch(peer.clone(), read_lease, elector, registry.clone()));
        let on_response = move |response: &_| ticker::on_response(&registry, node, response);
        let connected = peer.run(self.parts.options.raft.lease, on_response, self.of_peers.stop.clone());
        self.of_peers.spawn_to_end(connected);
    }

    /// Starts the drivers of a replica.
    pub fn drive(&mut self, replica: &Arc<Replica>) {
        let Parts { elector, status, peers, exporting, transfers, .. } = &*self.parts;
        let mut tasks = self.of_peers.sibling();
        if replica.is_voter() {
            elector.add(replica.partition(), replica.rank(), replica.is_new());
        }
        if exporting.is_configured() {
            let forwarder = Forwarder::new(self.parts.registry.clone(), peers.clone());
            let children = Children { maps: self.parts.maps.clone(), forwarder };
            tasks.spawn_to_end(exporting.clone().follow(replica.clone(), children));
        }
        tasks.spawn(joint::finish(replica.clone(), transfers.clone()));
        // The system group's leader does not count for balance.
        if self.parts.options.raft.priority_election && replica.partition() != SYSTEM_GROUP {
            tasks.spawn(self.priority_transfers.clone().follow(replica.clone()));
        }
        let follow = roles::follow(replica.clone(), elector.clone(), status.clone(), peers.clone());
        let (failed, followed) = (tasks.failed.clone(), replica.clone());
        tasks.spawn_to_end(async move {
            follow.await;
            // Without it the broker would only look alive; a restart may help.
            if !followed.is_quarantined() {
                let fatal = followed.raft_metrics().running_state.err();
                let reason = fatal.map_or_else(String::new, |fatal| fatal.to_string());
                let _ = failed
                    .try_send(BrokerError::ReplicaStopped { partition: followed.partition().0, reason });
            }
        });
        self.of_replicas.insert(replica.partition(), tasks);
        if replica.participation().is_recovering() {
            self.recover(replica.clone());
        }
    }

    /// Makes a driven replica a voter once it holds its leader's log.
    pub fn recover(&mut self, replica: Arc<Replica>) {
        if let Some(tasks) = self.of_replicas.get_mut(&replica.partition()) {
            tasks.spawn(self.parts.promoter().recover(replica));
        }
    }

    /// Stops a replica with all that drives it, and no longer lists it.
    pub async fn remove(&mut self, partition: PartitionId) {
        self.stop(partition).await;
        self.parts.registry.remove(partition);
        self.parts.status.changed(partition);
    }

    /// Stops a replica with all that drives it. It is reported as inactive until it is started again.
    pub async fn stop(&mut self, partition: PartitionId) {
        let Parts { registry, elector, status, exporting, feeds, .. } = &*self.parts;
        // The drivers go first, or they would take the stop for a failure.
        if let Some(mut tasks) = self.of_replicas.remove(&partition) {
            tasks.shutdown().await;
        }
        if let Some(replica) = registry.get(partition.0) {
            if replica.raft_metrics().running_state.is_ok() {
                registry.stop(partition).await;
            }
            replica.close_leader_scope();
        }
        elector.remove(partition);
        exporting.forget(partition);
        feeds.forget(partition.0);
        status.changed(partition);
    }

    pub async fn shutdown(&mut self) {
        for tasks in self.of_replicas.values_mut().chain([&mut self.of_peers]) {
            tasks.shutdown().await;
        }
    }
}

/// Ends openraft's backoff towards a peer as soon as the peer is connected again.
async fn reset_backoff_on_reconnect(peer: Arc<Peer>, registry: Registry) {
    let mut connected = peer.connected();
    loop {
        tokio::select! {
            () = peer.retired() => return,
            // The sender lives as long as `peer`.
            _ = connected.changed() => {}
        }
        if !*connected.borrow_and_update() {
            continue;
        }
        for replica in registry.iter().filter(|replica| replica.leads().is_some()) {
            if let Err(error) = replica.raft().trigger().reset_backoff([peer.node.0]).await {
                tracing::debug!(partition = %replica.partition(), %error, "cannot reset the backoff");
            }
        }
    }
}
