//! Makes sure that the system group has the newest map before anybody builds on it.
//!
//! A cluster without a map imports the layout that its brokers' configuration seeds. If a cache is newer than
//! the stored map, the system group has lost writes, and the cache replaces it. If it has lost a doubling and was
//! written to since, it gets the children back from a cache.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use evenkeel_cluster::map::ClusterMap;
use evenkeel_cluster::topology::Topology;
use evenkeel_cluster::words;
use evenkeel_protocol::internal::v1::GetMapRequest;
use evenkeel_protocol::{ClusterUuid, NodeId};
use futures::future::{join_all, try_join_all};

use super::store::{MapStore, StoredMap};
use crate::cluster::within;
use crate::system_store::{Batch, CHANGE_ATTEMPTS_MAX, SystemStoreError};

const GET_MAP_TIMEOUT: Duration = Duration::from_secs(5);
/// A restored map skips this many versions. A broker that is down may have cached a few more than anybody
/// else, and one version must never name two maps.
const RESTORE_VERSION_GAP: u64 = 1_000;

/// Whose seeds an import compares.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Seeds {
    /// It waits while a broker is unreachable.
    OfAll,
    OfReachable,
    /// The same, although some partitions will never have a leader without a map.
    AfterLoss,
}

/// Why there is no map to work with.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NoMap {
    #[error("the cluster has no map yet: {0}")]
    NotYet(String),
    #[error("the cluster has no map yet: {0}")]
    SeedsDiffer(String),
    #[error(transparent)]
    Store(#[from] SystemStoreError),
}

impl MapStore {
    /// The stored map, after importing or restoring it if necessary.
    pub(crate) async fn current(&self, seeds: Seeds) -> Result<StoredMap, NoMap> {
        for _ in 0..CHANGE_ATTEMPTS_MAX {
            // Taken before the read. Whatever it shows was committed, so the read must be at least as new.
            let topology = self.cluster.view();
            let own = self.cached(&topology);
            let stored = self.read(topology.cluster_uuid).await?;
            // The view and the read may be of two clusters.
            if self.cluster.view().cluster_uuid != topology.cluster_uuid {
                continue;
            }
            let cached = newest_cached(&topology, own.as_deref());
            let next = match &stored {
                Some(stored)
                    if stored.map.head.version >= cached && lacks_children(&stored.map, &topology) =>
                {
                    self.restored(&topology, Some(&*stored.map), stored.map.head.version).await?
                }
                Some(stored) if stored.map.head.version >= cached => {
                    if topology.map.as_ref().is_none_or(|shown| shown.head != stored.map.head) {
                        self.cluster.publish_map(Arc::clone(&stored.map)).await;
                    }
                    return Ok(stored.clone());
                }
                _ if cached > 0 => self.restored(&topology, own.as_deref(), cached).await?,
                _ => self.imported(&topology, seeds).await?,
            };
            let version = next.head.version;
            match self.write(stored.as_ref(), next, Batch::default()).await {
                Ok(_) if cached == 0 => tracing::info!("stored the configured layout as the cluster map"),
                Ok(_) => tracing::warn!(version, "the system group had lost the cluster map: restored it"),
                Err(error) if error.is_conflict() => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(NoMap::NotYet("other gateways are storing it; retry".to_owned()))
    }

    /// A successor of the newest cached map, for use while the system group is lost.
    pub(crate) async fn successor_of_cached(&self, topology: &Topology) -> Result<ClusterMap, NoMap> {
        let own = self.cached(topology);
        match newest_cached(topology, own.as_deref()) {
            0 => Err(NoMap::NotYet("no broker has one".to_owned())),
            cached => self.restored(topology, own.as_deref(), cached).await,
        }
    }

    async fn restored(
        &self,
        topology: &Topology,
        own: Option<&ClusterMap>,
        cached: u64,
    ) -> Result<ClusterMap, NoMap> {
        let mut brokers = topology.brokers.iter().chain(&topology.standby);
        let holder = brokers.find(|broker| broker.reachable && broker.map_version == cached);
        let mut map = match (own.filter(|own| own.head.version == cached), holder) {
            (Some(own), _) => own.clone(),
            (None, Some(holder)) => self.fetch(holder.node, false).await?,
            (None, None) => return Err(NoMap::NotYet("no broker offers its copy; retry".to_owned())),
        };
        map.head.version = map.head.version.max(cached) + RESTORE_VERSION_GAP;
        if lacks_children(&map, topology) {
            map.restore_children(&self.with_all_children(topology).await?);
        }
        Ok(map)
    }

    /// The newest cached map that has every partition.
    async fn with_all_children(&self, topology: &Topology) -> Result<ClusterMap, NoMap> {
        let reachable = topology.brokers.iter().filter(|broker| broker.reachable);
        let fetches: Vec<_> = reachable.map(|broker| self.fetch(broker.node, false)).collect();
        let maps = join_all(fetches).await.into_iter().flatten().chain(topology.map.as_deref().cloned());
        maps.filter(|map| !lacks_children(map, topology)).max_by_key(|map| map.head.version).ok_or_else(|| {
            NoMap::NotYet(format!(
                "no reachable broker knows all {} partitions; start the others or, if their disks are lost, restart this gateway",
                topology.partitions_count
            ))
        })
    }

    async fn imported(&self, topology: &Topology, seeds: Seeds) -> Result<ClusterMap, NoMap> {
        let not_yet = |why: String| Err(NoMap::NotYet(why));
        let Some(uuid) = topology.cluster_uuid else {
            return not_yet("it gets one after its UUID, which needs all brokers".to_owned());
        };
        let (up, down): (Vec<_>, Vec<_>) = topology.brokers.iter().partition(|broker| broker.reachable);
        if seeds == Seeds::OfAll && !down.is_empty() {
            return not_yet(format!("waiting for {}", words::brokers(down.iter().map(|broker| broker.node))));
        }
        // A map tells brokers that every group has begun, so that an empty replica has lost its data.
        if let Some(unborn) = topology.partitions.iter().find(|partition| partition.epoch.is_none())
            && seeds != Seeds::AfterLoss
        {
            return not_yet(format!("waiting for the first leader of partition {}", unborn.id));
        }
        let fetches = up
            .iter()
            .map(|broker| async { Ok::<_, NoMap>((broker.node, self.fetch(broker.node, true).await?)) });
        common_seed(&try_join_all(fetches).await?.into_iter().collect(), uuid)
    }

    async fn fetch(&self, node: NodeId, or_seed: bool) -> Result<ClusterMap, NoMap> {
        let request = GetMapRequest { known_version: 0, or_seed };
        let sent = within(GET_MAP_TIMEOUT, self.cluster.get_map(node, request)).await;
        let problem = match sent.map(|encoded| ClusterMap::decode(&encoded)) {
            Ok(Ok(Some(map))) => return Ok(map),
            Ok(Ok(None)) => "it has none".to_owned(),
            Ok(Err(invalid)) => invalid.to_string(),
            Err(problem) => problem,
        };
        Err(NoMap::NotYet(format!("broker {node} did not send its layout ({problem}); retry")))
    }
}

fn lacks_children(map: &ClusterMap, topology: &Topology) -> bool {
    topology.owners().has_grown()
        && (map.head.growth.is_none() || map.partitions_count() < topology.partitions_count)
}

/// The highest version that this gateway or a reachable broker has; 0 if none has a map.
fn newest_cached(topology: &Topology, own: Option<&ClusterMap>) -> u64 {
    let reachable = topology.brokers.iter().chain(&topology.standby).filter(|broker| broker.reachable);
    reachable.map(|broker| broker.map_version).chain(own.map(|own| own.head.version)).max().unwrap_or(0)
}

/// Version 1 of the map, if the seeds agree. Each broker knows its own entry best. Pure.
fn common_seed(seeds: &BTreeMap<NodeId, ClusterMap>, uuid: ClusterUuid) -> Result<ClusterMap, NoMap> {
    let Some((first_node, first)) = seeds.first_key_value() else {
        return Err(NoMap::NotYet("no broker can be reached".to_owned()));
    };
    if let Some((node, _)) = seeds.iter().find(|(_, seed)| seed.head.version > 0) {
        return Err(NoMap::NotYet(format!("broker {node} has just received one; retry")));
    }
    let differing = seeds.iter().filter(|(_, seed)| seed.groups != first.groups);
    let differing: Vec<NodeId> = differing.map(|(node, _)| *node).collect();
    if !differing.is_empty() {
        return Err(NoMap::SeedsDiffer(format!(
            "the priorities configured on {} differ from those on broker {first_node}; give all brokers the same \
             [partitioning] settings, and restart those that you change",
            words::brokers(differing)
        )));
    }
    let mut map = first.clone();
    (map.head.version, map.head.cluster_uuid) = (1, Some(uuid));
    map.brokers
        .extend(seeds.iter().filter_map(|(node, seed)| Some((*node, seed.brokers.get(node)?.clone()))));
    Ok(map)
}

#[cfg(test)]
mod tests {
    use evenkeel_cluster::map::Growth;

    use super::*;
    use crate::fake_cluster::{FakeCluster, World, seed};

    #[tokio::test(start_paused = true)]
    async fn a_stored_map_that_has_lost_a_doubling_gets_the_children_back() {
        let cluster = FakeCluster::start(seed(3, 1, 3));
        let gateway = cluster.gateway();
        cluster.until("the first map", World::is_settled).await;
        // One version names both maps, as after a write to a system group that was rolled back.
        let mut grown = Arc::unwrap_or_clone(cluster.world().map.take().unwrap());
        grown.groups.extend_from_within(1..);
        grown.head.growth = Some(Growth { first_count: 1, unfinished: [].into(), admitted: [].into() });
        let maps = MapStore::new(gateway.cluster());
        maps.cluster.publish_map(Arc::new(grown.clone())).await;
        cluster.until("the children are shown", |_| maps.cluster.view().owners().has_grown()).await;
        let stored = maps.current(Seeds::OfAll).await.unwrap().map;
        assert_eq!((&stored.groups, &stored.head.growth), (&grown.groups, &grown.head.growth));
    }

    #[tokio::test(start_paused = true)]
    async fn a_cluster_that_takes_over_the_addresses_gets_a_map_of_its_own() {
        let cluster = FakeCluster::start(seed(4, 2, 3));
        let gateway = cluster.gateway();
        cluster.until("the first map", World::is_settled).await;
        let maps = MapStore::new(gateway.cluster());
        let old = maps.current(Seeds::OfAll).await.unwrap();
        // The read begins in the old cluster, and the new one answers it.
        gateway.set_frozen(true);
        let replace = async {
            cluster.replace(seed(3, 1, 3));
            cluster
                .until("the change", |_| maps.cluster.view().cluster_uuid != old.map.head.cluster_uuid)
                .await;
            gateway.set_frozen(false);
        };
        let (new, ()) = tokio::join!(maps.current(Seeds::OfAll), replace);
        let new = new.unwrap().map;
        assert_eq!((new.head.version, new.head.cluster_uuid), (1, maps.cluster.view().cluster_uuid));
        // The heads of both clusters have the same version, so a compare-and-set would succeed.
        maps.write(Some(&old), old.successor(), Batch::default()).await.unwrap_err();
        assert_eq!(maps.current(Seeds::OfAll).await.unwrap().map, new);
    }

    #[tokio::test(start_paused = true)]
    async fn a_stored_map_of_another_cluster_is_replaced() {
        let old = FakeCluster::start(seed(4, 120, 3));
        let _old_gateway = old.gateway();
        old.until("the old map", World::is_settled).await;
        let cluster = FakeCluster::start(seed(3, 1, 3));
        cluster.world().records.clone_from(&old.world().records);
        let gateway = cluster.gateway();
        cluster.until("the new map", World::is_settled).await;
        let map = cluster.world().map();
        assert_eq!((map.head.cluster_uuid, map.brokers.len()), (gateway.cluster().view().cluster_uuid, 3));
        let keys = cluster.world().records.keys().filter(|key| key.starts_with(b"map/")).count();
        assert_eq!(keys, 5, "a head, three brokers and one chunk of groups");
    }
}
