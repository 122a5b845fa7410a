//! `map.json`: the newest cluster map that this broker has seen. With it, neither starting nor serving needs the
//! system group.

use std::io;
use std::sync::Arc;

use evenkeel_cluster::map::ClusterMap;
use evenkeel_raft_storage::data_dir::{INVENTORY_FILE, MAP_FILE};
use evenkeel_raft_storage::{DataDirectory, Offload};
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, watch};

use super::layout::{ConfiguredLayout, Damaged, read_file, seed};
use crate::config::{Options, Validated};
use crate::error::LayoutError;

/// Exists while the map has no other member, from which a damaged cache could be fetched.
const COPY_FILE: &str = "map-copy.json";
const FORMAT: u32 = 1;

#[derive(Serialize, Deserialize)]
struct MapFile<M> {
    format: u32,
    map: M,
}

/// The cached map or, without one, the seed if the directory agrees with it. `None` if the map must be
/// fetched: the broker has yet to join, or its cache is damaged.
pub fn known_map(
    options: &Options,
    validated: &Validated,
    data: &DataDirectory,
) -> Result<Option<ClusterMap>, LayoutError> {
    match (read(data, MAP_FILE)?, read(data, COPY_FILE)?.ok().flatten()) {
        (Ok(Some(cached)), copy) => {
            if copy.as_ref() != needs_copy(data, &cached).then_some(&cached) {
                repair(data, &cached);
            }
            return Ok(Some(cached));
        }
        (_, Some(copy)) => {
            tracing::warn!("{MAP_FILE} is damaged or missing: using {COPY_FILE}; check the disk");
            repair(data, &copy);
            return Ok(Some(copy));
        }
        (Err(Damaged(what)), None) => {
            tracing::warn!("{what}: it must be fetched from another broker; check the disk");
            return Ok(None);
        }
        (Ok(None), None) => {}
    }
    let had_map = data.path().join(INVENTORY_FILE).exists();
    if had_map || validated.pinned.is_some() && data.cluster_identity().uuid.is_none() {
        return Ok(None);
    }
    let Some(mut seed) = seed(options, validated) else { return Ok(None) };
    ConfiguredLayout::new(options, &seed).check(data)?;
    seed.brokers.entry(validated.node).and_modify(|own| own.uuid = data.broker_uuid().to_string());
    Ok(Some(seed))
}

fn read(data: &DataDirectory, name: &str) -> Result<Result<Option<ClusterMap>, Damaged>, LayoutError> {
    let unreadable = |problem: String| {
        format!("data.directory = {}: {name} cannot be read ({problem})", data.path().display())
    };
    match read_file::<MapFile<ClusterMap>>(data, name)? {
        Ok(Some(MapFile { format, .. })) if format > FORMAT => {
            let what = unreadable(format!("its format {format} is newer than {FORMAT}"));
            Err(LayoutError(format!("{what}; run the version that wrote it or a later one")))
        }
        Ok(Some(MapFile { map, .. })) => {
            Ok(map.check().map(|()| Some(map)).map_err(|invalid| Damaged(unreadable(invalid.to_string()))))
        }
        other => Ok(other.map(|_| None)),
    }
}

fn needs_copy(data: &DataDirectory, map: &ClusterMap) -> bool {
    map.members().all(|(node, _)| node == data.node_id())
}

/// A full disk must not prevent the start.
fn repair(data: &DataDirectory, map: &ClusterMap) {
    if let Err(error) = write(data, map) {
        tracing::warn!(%error, "the cluster map cannot be cached; check the disk and its free space");
    }
}

/// Caches a map durably. Blocks.
pub fn write(data: &DataDirectory, map: &ClusterMap) -> io::Result<()> {
    let file = MapFile { format: FORMAT, map };
    // First, so that the copy is never the older one.
    if needs_copy(data, map) {
        data.write_file(COPY_FILE, &file)?;
    } else {
        data.remove_file(COPY_FILE)?;
    }
    data.write_file(MAP_FILE, &file)
}

/// The maps that a broker knows.
#[derive(Clone)]
pub struct Maps {
    /// The one on disk or, until there is one, the configuration's seed with version 0.
    pub current: Arc<ClusterMap>,
    /// One that arrived before the empty data directory belonged to a cluster. It only says whom to ask.
    pub offered: Option<Arc<ClusterMap>>,
}

impl Maps {
    /// The map whose brokers are this one's peers.
    pub fn newest(&self) -> &ClusterMap {
        self.offered.as_ref().unwrap_or(&self.current)
    }
}

/// Cheap handle.
#[derive(Clone)]
pub struct MapCache {
    data: Arc<DataDirectory>,
    offload: Offload,
    maps: watch::Sender<Maps>,
    writing: Arc<Mutex<()>>,
}

impl MapCache {
    pub fn new(data: Arc<DataDirectory>, offload: Offload, map: ClusterMap) -> Self {
        let maps = watch::Sender::new(Maps { current: Arc::new(map), offered: None });
        Self { data, offload, maps, writing: Arc::default() }
    }

    pub fn get(&self) -> Maps {
        self.maps.borrow().clone()
    }

    pub fn current(&self) -> Arc<ClusterMap> {
        self.maps.borrow().current.clone()
    }

    /// 0 without a stored map.
    pub fn version(&self) -> u64 {
        self.maps.borrow().current.head.version
    }

    pub fn subscribe(&self) -> watch::Receiver<Maps> {
        self.maps.subscribe()
    }

    pub fn set_offered(&self, offered: Option<Arc<ClusterMap>>) {
        self.maps.send_modify(|maps| maps.offered = offered);
    }

    /// Makes a newer map durable, and then current. Ignores any other, and one with fewer partitions.
    pub async fn store(&self, map: Arc<ClusterMap>) -> io::Result<()> {
        let (this, writing) = (self.clone(), self.writing.clone().lock_owned().await);
        // All in one piece of work, which a cancelled caller cannot interrupt.
        let store = move || {
            let _writing = writing;
            if map.head.version > this.version() && map.groups.len() >= this.current().groups.len() {
                write(&this.data, &map)?;
                this.maps.send_replace(Maps { current: map, offered: None });
            }
            Ok(())
        };
        self.offload.run(store).await?
    }
}
