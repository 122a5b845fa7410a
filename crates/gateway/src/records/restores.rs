//! Keeps the [gate](crate::restore_gate) up to date with the system group, and marks a new cluster that awaits a restore.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use evenkeel_cluster::restore_source::{RESTORE_KEY, RESTORED_KEY, RestoreSource};
use evenkeel_cluster::topology::Topology;
use evenkeel_controller::lost_writes::RecoveryIds;
use evenkeel_controller::pools::{Pools, Restore};
use evenkeel_protocol::SYSTEM_GROUP;
use evenkeel_protocol::internal::v1::BrokerGetRequest;
use serde::de::DeserializeOwned;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use super::reads::is_readable;
use super::router::Router;
use crate::links::limiter::Origin;
use crate::refusals::{Lack, Refusal};
use crate::restore_gate::{Restores, Scope, lack_of};

/// Whoever changes the mark waits for longer than this, so that other gateways have seen the change.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// The same while a new cluster has yet to be marked. A gateway that starts later learns of it only from the mark.
const NEW_CLUSTER_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Requests wait for a gateway's first read, so it turns to another replica sooner.
const FIRST_READ_TIMEOUT: Duration = Duration::from_millis(800);
const READ_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) struct RestoreFollower {
    router: Arc<Router>,
    pools: Pools,
    /// Whether the cluster may be a new one that awaits a restore, and is not marked yet. It is held during a refresh, so
    /// that no read replaces a later one.
    is_unmarked: Mutex<bool>,
}

impl RestoreFollower {
    /// `awaits_restore` is the setting `routing.await_restore`.
    pub(crate) fn new(router: Arc<Router>, pools: Pools, awaits_restore: bool) -> Self {
        let whole = awaits_restore.then_some(Lack::RestoreAwaited);
        router.restore_gate.learn(Restores { whole, ..Restores::default() });
        Self { router, pools, is_unmarked: Mutex::new(awaits_restore) }
    }

    /// Runs for as long as the topology is published.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut topology = self.router.topology.clone();
        let Ok(has_map) = topology.wait_for(|view| view.is_reachable()).await.map(|view| has_map(&view))
        else {
            return;
        };
        // Only a gateway gives a cluster its first map, so the first of them finds none.
        *self.is_unmarked.lock().await &= !has_map;
        loop {
            let is_unmarked = self.refresh().await;
            let cluster = self.router.restore_gate.known().cluster;
            let pause = if is_unmarked { NEW_CLUSTER_POLL_INTERVAL } else { POLL_INTERVAL };
            let replaced = timeout(pause, topology.wait_for(|view| view.cluster_uuid != cluster));
            if replaced.await.is_ok_and(|replaced| replaced.is_err()) {
                return;
            }
        }
    }

    /// Reads the system group, if it can be read. Returns whether a new cluster has yet to be marked.
    pub(crate) async fn refresh(&self) -> bool {
        let mut is_unmarked = self.is_unmarked.lock().await;
        let (view, gate) = (self.router.topology.borrow().clone(), &self.router.restore_gate);
        // The first broker to respond may have lost its disk, in a cluster that is not new at all.
        *is_unmarked &= view.partitions.iter().all(|partition| partition.records == 0);
        let cluster = view.cluster_uuid;
        if *is_unmarked {
            gate.learn(Restores { cluster, whole: Some(Lack::RestoreAwaited), ..Restores::default() });
            let is_formed =
                view.is_system_group_ready() && view.partitions.iter().all(|of| of.leader.is_some());
            if !is_formed || self.pools.await_restore().await.is_err() {
                return true;
            }
            *is_unmarked = false;
        }
        let known = Some(gate.known()).filter(|known| known.cluster == cluster);
        let is_read = known.as_ref().is_some_and(|known| known.restored.is_some());
        // Without a leader, any replica knows more than a gateway that has read nothing.
        let is_worth_reading =
            known.is_none() || view.has_system_leader() || !is_read && is_readable(&view, SYSTEM_GROUP, true);
        let mut read = match cluster {
            Some(_) if is_worth_reading => {
                self.read(&view, known.as_ref(), !view.has_system_leader()).await.ok()
            }
            _ => None,
        };
        let has_replica = || is_readable(&self.router.topology.borrow(), SYSTEM_GROUP, true);
        if read.is_none() && known.is_none() && cluster.is_some() && has_replica() {
            read = self.read(&view, None, true).await.ok();
            // Requests go on waiting while a replica could tell that the cluster is closed.
            if read.is_none() && has_replica() {
                return false;
            }
        }
        // A cluster without a UUID has had no restore.
        let kept =
            || known.filter(|_| cluster.is_some()).unwrap_or(Restores { cluster, ..Restores::default() });
        gate.learn(read.unwrap_or_else(kept));
        false
    }

    async fn read(
        &self,
        view: &Topology,
        known: Option<&Restores>,
        stale: bool,
    ) -> Result<Restores, Refusal> {
        let deadline = Instant::now() + if known.is_some() { READ_TIMEOUT } else { FIRST_READ_TIMEOUT };
        // Operators only add to it, so it matters again only once a partition is closed.
        let sufficient = known.filter(|known| known.lack(view, Scope::AllPartitions).is_none());
        let restored = async {
            match sufficient.and_then(|known| known.restored.clone()) {
                Some(restored) => Ok(restored),
                None => self
                    .get::<RecoveryIds>(RESTORED_KEY, stale, deadline)
                    .await
                    .map(Option::unwrap_or_default),
            }
        };
        let (mark, restored) = tokio::join!(self.get::<Restore>(RESTORE_KEY, stale, deadline), restored);
        let mark = mark?;
        let whole = mark.as_ref().and_then(|mark| lack_of(&RestoreSource::parse(&mark.source)));
        Ok(Restores {
            cluster: view.cluster_uuid,
            mark: mark.map(|mark| mark.id),
            whole,
            restored: Some(restored?),
        })
    }

    async fn get<T: DeserializeOwned>(
        &self,
        key: &'static str,
        stale: bool,
        deadline: Instant,
    ) -> Result<Option<T>, Refusal> {
        let found = self.router.read(SYSTEM_GROUP, stale, true, deadline, |broker, until| {
            let key = Bytes::from_static(key.as_bytes());
            let ask = BrokerGetRequest { partition_id: SYSTEM_GROUP.0, key, stale, value_bytes_max: 0 };
            async move { broker.get(ask, Origin::Exempt, until).await }
        });
        // Boxed because it is large.
        let record = Box::pin(found).await?.record;
        let parsed = record.map(|record| serde_json::from_slice(&record.value)).transpose();
        parsed.map_err(|error| Refusal::BrokerMisbehaved { detail: format!("{key}: {error}") })
    }
}

fn has_map(view: &Topology) -> bool {
    view.brokers.iter().any(|broker| broker.map_version > 0)
}
