//! `map.json`: the newest cluster map that this broker has seen. With it, neither starting nor serving needs the
//! system group.

use std::io;
use std::sync::Arc;

use evenkeel_cluster::map::ClusterMap;
use evenkeel_raft_storage::{DataDirectory, Offload};
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, watch};

use super::layout::{ConfiguredLayout, read_file, seed};
use crate::config::{Options, Validated};
use crate::error::LayoutError;

const MAP_FILE: &str = "map.json";
const FORMAT: u32 = 1;

#[derive(Serialize, Deserialize)]
struct MapFile<M> {
    format: u32,
    map: M,
}

/// The cached map or, without one, the seed if the directory agrees with it. `None` for a broker that has yet to
/// join.
pub fn known_map(
    options: &Options,
    validated: &Validated,
    data: &DataDirectory,
) -> Result<Option<ClusterMap>, LayoutError> {
    if let Some(cached) = read(data)? {
        return Ok(Some(cached));
    }
    let Some(mut seed) = seed(options, validated) else { return Ok(None) };
    ConfiguredLayout::new(options, &seed).check(data)?;
    seed.brokers.entry(validated.node).and_modify(|own| own.uuid = data.broker_uuid().to_string());
    Ok(Some(seed))
}

fn read(data: &DataDirectory) -> Result<Option<ClusterMap>, LayoutError> {
    const REMEDY: &str = "delete it, and start with cluster.join to fetch it again";
    let Some(MapFile::<ClusterMap> { format, map }) = read_file(data, MAP_FILE, REMEDY)? else {
        return Ok(None);
    };
    let problem = match map.check() {
        _ if format > FORMAT => format!("its format {format} is newer than {FORMAT}"),
        Err(invalid) => invalid.to_string(),
        Ok(()) => return Ok(Some(map)),
    };
    let path = data.path().display();
    Err(LayoutError(format!("data.directory = {path}: {MAP_FILE} cannot be read ({problem}); {REMEDY}")))
}

/// Caches a map durably. Blocks.
pub fn write(data: &DataDirectory, map: &ClusterMap) -> io::Result<()> {
    data.write_file(MAP_FILE, &MapFile { format: FORMAT, map })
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

    /// Makes a newer map durable, and then current. Ignores any other.
    pub async fn store(&self, map: Arc<ClusterMap>) -> io::Result<()> {
        let (this, writing) = (self.clone(), self.writing.clone().lock_owned().await);
        // All in one piece of work, which a cancelled caller cannot interrupt.
        let store = move || {
            let _writing = writing;
            if map.head.version > this.version() {
                write(&this.data, &map)?;
                this.maps.send_replace(Maps { current: map, offered: None });
            }
            Ok(())
        };
        self.offload.run(store).await?
    }
}
