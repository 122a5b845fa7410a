//! `replicas.json`: which replicas the data directory holds. It trails the map: a replica is listed before
//! anything of it is written, and until all of it is deleted.
//!
//! The file exists only once there is a map. Until then the directory holds what its layout says.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use evenkeel_cluster::map::{ClusterMap, Exporting, GroupEntry};
use evenkeel_protocol::PartitionId;
use evenkeel_raft_storage::data_dir::INVENTORY_FILE;
use evenkeel_raft_storage::{DataDirectory, Offload};
use serde::{Deserialize, Serialize};

use super::layout::{Damaged, bootstrapped_groups, read_file};
use crate::error::LayoutError;

/// The field names are stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inventory {
    /// Each replica, with the map version that placed it here.
    pub held: BTreeMap<PartitionId, u64>,
    /// Replicas that may be partly deleted. These are not in `held`.
    pub deleting: BTreeSet<PartitionId>,
    /// The map's exporting phase that was last applied. Only a change overrides a pause of this broker alone.
    pub exporting: Option<Exporting>,
}

impl Inventory {
    /// What the directory holds. `map` is the cached map, or the seed.
    pub fn read(data: &DataDirectory, map: &ClusterMap) -> Result<Self, LayoutError> {
        let groups = match read_file(data, INVENTORY_FILE)? {
            Ok(Some(stored)) => return Ok(stored),
            Ok(None) if map.head.version == 0 => {
                map.placed_on(data.node_id()).map(|(partition, _)| partition).collect()
            }
            Ok(None) => match bootstrapped_groups(data) {
                Ok(groups) => groups,
                Err(LayoutError(what)) => return Ok(Self::repair(data, map, &what)),
            },
            Err(Damaged(what)) => return Ok(Self::repair(data, map, &what)),
        };
        Ok(Self { held: groups.into_iter().map(|partition| (partition, 0)).collect(), ..Self::default() })
    }

    /// Lists every group. Those that the map omits are then deleted as usual: if they are empty, or once their
    /// leaders confirm it.
    fn repair(data: &DataDirectory, map: &ClusterMap, damage: &str) -> Self {
        tracing::warn!(damage, "listing this broker's replicas anew; check the disk");
        let since = |entry: &GroupEntry| entry.on(data.node_id()).map_or(0, |placed| placed.since);
        let repaired =
            Self { held: map.groups().map(|(id, entry)| (id, since(entry))).collect(), ..Self::default() };
        if let Err(error) = data.write_file(INVENTORY_FILE, &repaired) {
            tracing::warn!(%error, "{INVENTORY_FILE} is not repaired yet");
        }
        repaired
    }

    /// Makes a change durable, and then visible. Needs a cached map, unless nothing changes.
    pub async fn change(
        &mut self,
        data: &Arc<DataDirectory>,
        offload: Offload,
        change: impl FnOnce(&mut Self),
    ) -> io::Result<()> {
        let mut changed = self.clone();
        change(&mut changed);
        if changed != *self {
            let data = data.clone();
            *self =
                offload.run(move || data.write_file(INVENTORY_FILE, &changed).map(|()| changed)).await??;
        }
        Ok(())
    }
}
