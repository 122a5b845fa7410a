//! Which partitions have recovered from a loss, and still await `evenkeel restore --lost-writes`.
//!
//! Each partition reports the id of its last recovery. When a restore ends or is abandoned, the system group stores
//! those ids. So a recovery needs no write here, at a time when the system group may be lost too.

use std::collections::BTreeMap;

use evenkeel_cluster::topology::{PartitionView, Topology};
use evenkeel_protocol::PartitionId;

use crate::system_store::{SystemStore, SystemStoreError};

/// Holds [`RecoveryIds`].
pub const RESTORED_KEY: &str = "backup/restored";

/// The id of each partition's last recovery.
pub type RecoveryIds = BTreeMap<u32, u64>;

/// Whether the partition's last recovery is not among those that an operator has dealt with.
pub fn is_unrestored(restored: &RecoveryIds, partition: &PartitionView) -> bool {
    partition.recovery_id != 0 && restored.get(&partition.id.0) != Some(&partition.recovery_id)
}

fn recovery_ids(topology: &Topology) -> RecoveryIds {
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

/// Records that an operator has dealt with all recoveries so far. Returns whether any was waiting for that.
pub async fn acknowledge(store: &SystemStore, topology: &Topology) -> Result<bool, SystemStoreError> {
    if unrestored(store, topology).await?.is_empty() {
        return Ok(false);
    }
    let with_current = |stored: Option<&RecoveryIds>| {
        let mut restored = stored.cloned().unwrap_or_default();
        restored.extend(recovery_ids(topology));
        Some(restored)
    };
    store.change(RESTORED_KEY, with_current).await.map(|_| true)
}
