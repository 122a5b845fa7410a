//! Reads and writes the cluster map.
//!
//! ```text
//! map/broker/ID        one broker
//! map/groups/CHUNK     the replicas of a hundred groups
//! map/head             the version, and what applies to the whole cluster
//! ```
//!
//! Every write changes the head by compare-and-set, in the same batch as the other records that differ.
//!
//! Another cluster may take over the brokers' addresses between any two accesses. So each write names the cluster that
//! it is meant for, and fails if the gateway serves another one by then.

use std::collections::BTreeMap;
use std::sync::Arc;

use evenkeel_cluster::map::{ClusterMap, GroupEntry, Head};
use evenkeel_cluster::topology::Topology;
use evenkeel_protocol::{ClusterUuid, NodeId};
use parking_lot::Mutex;
use serde::de::IgnoredAny;

use crate::cluster::{Cluster, Unavailable};
use crate::system_store::{Batch, CHANGE_ATTEMPTS_MAX, Expect, SystemStore, SystemStoreError, Versioned};

const HEAD_KEY: &str = "map/head";
const BROKERS: &str = "map/broker/";
const GROUPS: &str = "map/groups/";
/// Groups in one record. A move rewrites its group's record twice.
const CHUNK_GROUPS: usize = 100;

/// A map as it was read.
#[derive(Clone, Debug)]
pub(crate) struct StoredMap {
    pub(crate) map: Arc<ClusterMap>,
    /// The version of the head's record.
    record_version: u64,
}

impl StoredMap {
    /// A copy with the next version, to be changed and written.
    pub(crate) fn successor(&self) -> ClusterMap {
        let mut next = ClusterMap::clone(&self.map);
        next.head.version += 1;
        next
    }
}

/// Access to the stored map. Cheap to clone.
#[derive(Clone)]
pub(crate) struct MapStore {
    pub(super) cluster: Arc<dyn Cluster>,
    store: SystemStore,
    /// What was last read or written here. The topology shows it only a moment later.
    last: Arc<Mutex<Option<Arc<ClusterMap>>>>,
}

impl MapStore {
    pub(crate) fn new(cluster: Arc<dyn Cluster>) -> Self {
        Self { store: SystemStore::new(Arc::clone(&cluster)), cluster, last: Arc::default() }
    }

    /// The newest map that this gateway has, unless it is of a cluster that has since been replaced at the same
    /// addresses.
    pub(super) fn cached(&self, topology: &Topology) -> Option<Arc<ClusterMap>> {
        let is_ours = |map: &Arc<ClusterMap>| map.head.cluster_uuid == topology.cluster_uuid;
        let known = [self.last.lock().clone(), topology.map.clone()];
        known.into_iter().flatten().filter(is_ours).max_by_key(|map| map.head.version)
    }

    /// One consistent version of the map. If this gateway has that version already, only the head is read.
    /// A map of another cluster than `ours` is deleted: releases before 0.8.0 could store one, and no broker accepts it.
    pub(super) async fn read(
        &self,
        ours: Option<ClusterUuid>,
    ) -> Result<Option<StoredMap>, SystemStoreError> {
        let mut head: Option<Versioned<Head>> = self.store.get(HEAD_KEY).await?;
        for _ in 0..CHANGE_ATTEMPTS_MAX {
            let Some(Versioned { value, version: record_version }) = head else { return Ok(None) };
            if ours.is_some() && value.cluster_uuid != ours {
                match self.delete(ours, record_version).await {
                    Ok(()) => tracing::warn!("the system group had the map of another cluster: deleted it"),
                    Err(error) if error.is_conflict() => {}
                    Err(error) => return Err(error),
                }
                head = self.store.get(HEAD_KEY).await?;
                continue;
            }
            let known = [self.last.lock().clone(), self.cluster.view().map.clone()];
            if let Some(map) = known.into_iter().flatten().find(|map| map.head == value) {
                return Ok(Some(StoredMap { map, record_version }));
            }
            let map = self.read_body(value).await?;
            head = self.store.get(HEAD_KEY).await?;
            if head.as_ref().is_some_and(|head| head.value == map.head) {
                map.check().map_err(|error| unreadable(HEAD_KEY, &error))?;
                let map = Arc::new(map);
                *self.last.lock() = Some(Arc::clone(&map));
                return Ok(Some(StoredMap { map, record_version }));
            }
        }
        let current_version = head.map_or(0, |head| head.version);
        Err(SystemStoreError::Conflict { key: HEAD_KEY.to_owned(), current_version })
    }

    async fn read_body(&self, head: Head) -> Result<ClusterMap, SystemStoreError> {
        let mut brokers = BTreeMap::new();
        for (key, entry) in self.store.list(BROKERS).await? {
            let id = key.strip_prefix(BROKERS).unwrap_or_default().parse();
            brokers.insert(NodeId(id.map_err(|error| unreadable(&key, &error))?), entry.value);
        }
        let chunks: Vec<(String, Versioned<Vec<GroupEntry>>)> = self.store.list(GROUPS).await?;
        let groups = chunks.into_iter().flat_map(|(_, chunk)| chunk.value).collect();
        Ok(ClusterMap { head, brokers, groups })
    }

    /// Deletes all records of the map, if its head still has this version.
    async fn delete(
        &self,
        cluster: Option<ClusterUuid>,
        record_version: u64,
    ) -> Result<(), SystemStoreError> {
        let mut batch = Batch::default();
        batch.delete(HEAD_KEY, Expect::Version(record_version));
        for prefix in [BROKERS, GROUPS] {
            for (key, _) in self.store.list::<IgnoredAny>(prefix).await? {
                batch.delete(&key, Expect::Anything);
            }
        }
        self.commit_in(cluster, batch).await.map(drop)
    }

    /// Commits only to this cluster. Once a write has begun, the gateway sends it to no other.
    async fn commit_in(&self, cluster: Option<ClusterUuid>, batch: Batch) -> Result<u64, SystemStoreError> {
        if self.cluster.view().cluster_uuid != cluster {
            return Err(
                Unavailable::NoLeader("this gateway serves another cluster by now; retry".into()).into()
            );
        }
        self.store.commit(batch).await
    }

    /// Replaces the map if it is still `before`, together with `batch`, and publishes it. Returns what
    /// [`SystemStore::commit`] returns for `batch`.
    pub(crate) async fn write(
        &self,
        before: Option<&StoredMap>,
        next: ClusterMap,
        mut batch: Batch,
    ) -> Result<u64, SystemStoreError> {
        let old = before.map(|before| &*before.map);
        assert!(next.head.version > old.map_or(0, |old| old.head.version), "every write raises the version");
        // Brokers would refuse it, and so would the next read.
        next.check().map_err(|error| unreadable(HEAD_KEY, &error))?;
        let expect = before.map_or(Expect::Absent, |before| Expect::Version(before.record_version));
        batch.put(HEAD_KEY, &next.head, expect)?;
        put_differences(&mut batch, old, &next)?;
        let version = self.commit_in(next.head.cluster_uuid, batch).await?;
        let next = Arc::new(next);
        *self.last.lock() = Some(Arc::clone(&next));
        self.cluster.publish_map(next).await;
        Ok(version)
    }
}

fn put_differences(
    batch: &mut Batch,
    old: Option<&ClusterMap>,
    next: &ClusterMap,
) -> Result<(), SystemStoreError> {
    for (node, entry) in &next.brokers {
        if old.and_then(|old| old.brokers.get(node)) != Some(entry) {
            batch.put(&format!("{BROKERS}{node}"), entry, Expect::Anything)?;
        }
    }
    for node in old.iter().flat_map(|old| old.brokers.keys()).filter(|node| !next.brokers.contains_key(node))
    {
        batch.delete(&format!("{BROKERS}{node}"), Expect::Anything);
    }
    let mut old_chunks = old.iter().flat_map(|old| old.groups.chunks(CHUNK_GROUPS));
    for (number, chunk) in next.groups.chunks(CHUNK_GROUPS).enumerate() {
        if old_chunks.next() != Some(chunk) {
            batch.put(&format!("{GROUPS}{number:06}"), &chunk, Expect::Anything)?;
        }
    }
    Ok(())
}

fn unreadable(key: &str, problem: &dyn std::error::Error) -> SystemStoreError {
    SystemStoreError::Unreadable { key: key.to_owned(), problem: problem.to_string() }
}
