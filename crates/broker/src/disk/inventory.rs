//! `replicas.json`: which replicas the data directory holds. It trails the map: a replica is listed before
//! anything of it is written, and until all of it is deleted.
//!
//! The file exists only once there is a map. Until then the directory holds what its layout says.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use evenkeel_cluster::map::{ClusterMap, Exporting};
use evenkeel_protocol::PartitionId;
use evenkeel_raft_storage::{DataDirectory, Offload};
use serde::{Deserialize, Serialize};

use super::layout::{bootstrapped_groups, read_file};
use crate::error::LayoutError;

const INVENTORY_FILE: &str = "replicas.json";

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
        let remedy =
            "restore it from a copy, or empty the directory to fetch all replicas from the other brokers";
        let groups = match (read_file(data, INVENTORY_FILE, remedy)?, map.head.version) {
            (Some(_), 0) => {
                return Err(LayoutError(format!(
                    "data.directory = {}: map.json is missing beside {INVENTORY_FILE}; start with cluster.join to fetch it again",
                    data.path().display()
                )));
            }
            (Some(stored), _) => return Ok(stored),
            (None, 0) => map.placed_on(data.node_id()).map(|(partition, _)| partition).collect(),
            (None, _) => bootstrapped_groups(data)?,
        };
        Ok(Self { held: groups.into_iter().map(|partition| (partition, 0)).collect(), ..Self::default() })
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
