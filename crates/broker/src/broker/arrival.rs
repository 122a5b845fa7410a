//! Opens the data directory, and finds the map with which a broker starts.

use std::sync::Arc;

use evenkeel_cluster::map::ClusterMap;
use evenkeel_raft_storage::DataDirectory;
use evenkeel_raft_storage::data_dir::{ClusterIdentity, INVENTORY_FILE};

use crate::config::{Options, Validated};
use crate::disk::inventory::Inventory;
use crate::disk::layout::has_later_count;
use crate::disk::map_cache::known_map;
use crate::error::BrokerError;
use crate::membership::join::Seeds;

/// What a broker knows without asking.
#[derive(Default)]
pub struct Local {
    /// A joiner's directory is created only once the cluster would accept it.
    data: Option<Arc<DataDirectory>>,
    map: Option<ClusterMap>,
}

/// What it starts with.
pub struct Arrival {
    pub data: Arc<DataDirectory>,
    /// The cached map, or the seed.
    pub map: ClusterMap,
    /// Beside a seed, the map of an existing cluster that has claimed this broker.
    pub claim: Option<Arc<ClusterMap>>,
}

impl Local {
    pub async fn open(options: &Options, validated: &Validated, seeds: &Seeds) -> Result<Self, BrokerError> {
        let (cluster, directory, joins) =
            (&options.cluster, &options.data.directory, !validated.join.is_empty());
        let known = if joins {
            DataDirectory::stored_cluster(directory)?
        } else {
            Some((cluster.id.clone(), cluster.partitions))
        };
        let Some((name, partitions)) = known else { return Ok(Self::default()) };
        let data = Arc::new(DataDirectory::open(directory, &name, cluster.node_id, partitions)?);
        let local = Self::read(options, validated, data.clone())?;
        if let Some(cached) = local.map.as_ref().filter(|_| joins) {
            seeds.recheck(&data, cached).await?;
        }
        Ok(local)
    }

    pub fn read(
        options: &Options,
        validated: &Validated,
        data: Arc<DataDirectory>,
    ) -> Result<Self, BrokerError> {
        let cluster = data.cluster_identity();
        match (cluster.uuid, validated.pinned, cluster.claimed_by) {
            (Some(ours), Some(pinned), _) if ours != pinned => {
                return Err(BrokerError::NotPinned { ours, pinned });
            }
            (Some(ours), None, Some(theirs)) => return Err(BrokerError::Claimed { ours, theirs }),
            (_, Some(_), Some(_)) => {
                let decided = ClusterIdentity { claimed_by: None, ..cluster };
                data.set_cluster_identity(decided).map_err(BrokerError::WriteIdentity)?;
            }
            _ => {}
        }
        Ok(Self { map: known_map(options, validated, &data)?, data: Some(data) })
    }

    /// Fetches a missing map, or gives an existing cluster the time to claim an empty founder. The bootstrap listener must be
    /// served meanwhile.
    pub async fn arrive(self, options: &Options, seeds: &Seeds) -> Result<Arrival, BrokerError> {
        let data = match self.data {
            Some(data) => data,
            None => {
                let map = seeds.inquire(None).await?;
                let (name, node) = (&map.head.cluster_id, options.cluster.node_id);
                Arc::new(DataDirectory::open(&options.data.directory, name, node, map.first_count())?)
            }
        };
        let Some(map) = self.map else {
            return Ok(Arrival { map: seeds.enter(&data).await?, data, claim: None });
        };
        if !data.cluster_identity().bootstrapping {
            return Ok(Arrival { data, map, claim: None });
        }
        let delay = options.cluster.bootstrap_delay;
        let claim = if delay.is_zero() {
            seeds.grown_to(&map).await.map(Arc::new)
        } else {
            tracing::info!(
                "the data directory is new: waiting up to {delay:?} for an existing cluster to claim this broker"
            );
            seeds.listener.claim_within(delay, &map).await
        };
        if let Some(grown) = claim.as_ref().filter(|claim| has_later_count(&map, claim)) {
            // The members would refuse the seed's layout, so the founder enters as a joiner does. With an
            // inventory it goes on with that after a crash.
            data.write_file(INVENTORY_FILE, &Inventory::read(&data, grown)?)
                .map_err(BrokerError::WriteMap)?;
            return Ok(Arrival { map: seeds.enter(&data).await?, data, claim: None });
        }
        Ok(Arrival { data, map, claim })
    }
}
