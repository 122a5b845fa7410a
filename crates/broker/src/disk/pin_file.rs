//! `cluster.pin_file`: remembers the cluster outside the data directory, so that an emptied broker does not bootstrap.
//!
//! The file has one line: the cluster's UUID, a space, and the configured `cluster.id`. Another id makes it void,
//! because that is how an operator asks for a new cluster. The pin is ignored if the data directory has a map.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

use evenkeel_protocol::ClusterUuid;
use evenkeel_raft_storage::data_dir::MAP_FILE;

use super::map_cache::MapCache;
use crate::config::{ClusterOptions, Options};
use crate::error::BrokerError;

const BYTES_MAX: u64 = 4_096;

/// The cluster that `cluster.pin_file` names, whatever the data directory holds.
///
/// # Errors
/// If the file exists and cannot be read.
pub fn recorded_cluster(options: &Options) -> Result<Option<ClusterUuid>, BrokerError> {
    let file = &options.cluster.pin_file;
    read(&options.cluster).map_err(|source| BrokerError::PinFile { file: file.clone(), source })
}

/// The cluster to which the file pins this start.
pub fn pinned(options: &Options) -> Result<Option<ClusterUuid>, BrokerError> {
    if Path::new(&options.data.directory).join(MAP_FILE).exists() {
        return Ok(None);
    }
    let (file, found) = (&options.cluster.pin_file, recorded_cluster(options)?);
    if let Some(uuid) = found {
        tracing::warn!(
            "the data directory has no map, and {file} pins this broker to cluster {uuid}: waiting for its members. Empty \
             that file only if the cluster is gone for good"
        );
    }
    Ok(found)
}

/// Records the cluster once it has a map, which an emptied broker needs to return.
pub async fn record(cluster: ClusterOptions, maps: MapCache) {
    let mut updates = maps.subscribe();
    if !cluster.pin_file.is_empty()
        && updates.wait_for(|maps| maps.current.head.version > 0).await.is_ok()
        && let Some(uuid) = maps.current().head.cluster_uuid
    {
        tokio::task::spawn_blocking(move || {
            if let Err(error) = write(&cluster, uuid) {
                tracing::error!(
                    "cluster.pin_file = {}: {error}; make it writable and restart, or set cluster.uuid = \"{uuid}\"",
                    cluster.pin_file
                );
            }
        });
    }
}

fn read(cluster: &ClusterOptions) -> io::Result<Option<ClusterUuid>> {
    if !Path::new(&cluster.pin_file).try_exists()? {
        return Ok(None);
    }
    let text = evenkeel_input::read_text(&cluster.pin_file, BYTES_MAX).map_err(io::Error::other)?;
    let (uuid, name) = text.trim().split_once(' ').unwrap_or((text.trim(), &cluster.id));
    let uuid =
        ClusterUuid::from_setting(uuid).map_err(|_| io::Error::other("it does not begin with a UUID"))?;
    Ok(uuid.filter(|_| name.trim() == cluster.id.trim()))
}

/// Writes the pin. An existing one is replaced only if `cluster.uuid` is set, so that mounting the wrong volume
/// cannot change it. The file is written in place, because its directory may be read-only.
fn write(cluster: &ClusterOptions, uuid: ClusterUuid) -> io::Result<()> {
    if matches!(read(cluster), Ok(Some(known)) if known == uuid || cluster.uuid.is_empty()) {
        return Ok(());
    }
    let mut file = File::create(&cluster.pin_file)?;
    file.write_all(format!("{uuid} {}\n", cluster.id).as_bytes())?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_operator_replaces_a_pin() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut cluster = ClusterOptions::default();
        assert_eq!(read(&cluster).unwrap(), None);
        cluster.pin_file = file.path().display().to_string();
        assert_eq!(read(&cluster).unwrap(), None);
        let (first, second) = (ClusterUuid::random(), ClusterUuid::random());
        for uuid in [first, second] {
            write(&cluster, uuid).unwrap();
            assert_eq!(read(&cluster).unwrap(), Some(first));
        }
        cluster.uuid = second.to_string();
        write(&cluster, second).unwrap();
        assert_eq!(read(&cluster).unwrap(), Some(second));
        cluster.id = "restored".into();
        assert_eq!(read(&cluster).unwrap(), None);
        std::fs::write(&file, "damaged").unwrap();
        assert!(read(&cluster).is_err());
    }
}
