//! Which partitions have recovered from a loss, and still await `evenkeel restore --lost-writes`.
//!
//! Each partition reports the id of its last recovery. When that loss is repaired or given up, the system group stores
//! the id. So a recovery needs no write here, at a time when the system group may be lost too.

use std::collections::BTreeMap;

use evenkeel_cluster::restore_source::RESTORED_KEY;
use evenkeel_cluster::topology::{PartitionView, Topology};
use evenkeel_protocol::PartitionId;

use crate::system_store::{SystemStore, SystemStoreError};

/// The key of the system group that has the [`Repairs`].
const REPAIRS_KEY: &str = "backup/repairs";

/// By partition, how a restore has described the last file that repaired it.
pub type Repairs = BTreeMap<u32, String>;

/// The id of each partition's last recovery.
pub type RecoveryIds = BTreeMap<u32, u64>;

/// Whether the partition's last recovery is not among those that an operator has dealt with.
pub fn is_unrestored(restored: &RecoveryIds, partition: &PartitionView) -> bool {
    partition.recovery_id != 0 && restored.get(&partition.id.0) != Some(&partition.recovery_id)
}

/// The last recovery of each partition that has had any.
pub fn recovery_ids(topology: &Topology) -> RecoveryIds {
    let recovered = topology.partitions.iter().filter(|partition| partition.recovery_id != 0);
    recovered.map(|partition| (partition.id.0, partition.recovery_id)).collect()
}

/// The partitions that have recovered since the last [`acknowledge`].
pub(crate) async fn unrestored(
    store: &SystemStore,
    topology: &Topology,
) -> Result<Vec<PartitionId>, SystemStoreError> {
    if recovery_ids(topology).is_empty() {
        return Ok(Vec::new());
    }
    let restored: RecoveryIds = store.get(RESTORED_KEY).await?.map(|stored| stored.value).unwrap_or_default();
    let lacking = topology.partitions.iter().filter(|partition| is_unrestored(&restored, partition));
    let owners = topology.owners();
    Ok(lacking.map(|partition| partition.id).filter(|id| !owners.is_waiting(*id)).collect())
}

pub async fn repairs(store: &SystemStore) -> Result<Repairs, SystemStoreError> {
    Ok(store.get(REPAIRS_KEY).await?.map(|stored| stored.value).unwrap_or_default())
}

/// Replaces what is stored for these partitions.
pub async fn record_repairs(store: &SystemStore, repairs: Repairs) -> Result<(), SystemStoreError> {
    if repairs.is_empty() {
        return Ok(());
    }
    let with_these = |stored: Option<&Repairs>| {
        let mut all = stored.cloned().unwrap_or_default();
        all.extend(repairs.clone());
        Some(all)
    };
    store.change(REPAIRS_KEY, with_these).await.map(drop)
}

/// Records that an operator has dealt with these recoveries. A partition that has had another since stays as it is.
/// Returns the partitions that were waiting for this.
pub async fn acknowledge(
    store: &SystemStore,
    topology: &Topology,
    mut settled: RecoveryIds,
) -> Result<Vec<PartitionId>, SystemStoreError> {
    let current = recovery_ids(topology);
    settled.retain(|id, recovery| current.get(id) == Some(recovery));
    let mut waiting = unrestored(store, topology).await?;
    waiting.retain(|id| settled.contains_key(&id.0));
    if waiting.is_empty() {
        return Ok(waiting);
    }
    // A child that awaits its split gets its records from its parent, so it lacks nothing else.
    let owners = topology.owners();
    let parent = |child: u32| child.saturating_sub(topology.partitions_count / 2);
    let children: RecoveryIds = current
        .into_iter()
        .filter(|(id, _)| owners.is_waiting(PartitionId(*id)) && settled.contains_key(&parent(*id)))
        .collect();
    settled.extend(children);
    let with_settled = |stored: Option<&RecoveryIds>| {
        let mut restored = stored.cloned().unwrap_or_default();
        restored.extend(&settled);
        Some(restored)
    };
    store.change(RESTORED_KEY, with_settled).await.map(|_| waiting)
}
