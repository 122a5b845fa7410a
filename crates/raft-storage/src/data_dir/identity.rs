//! `identity.json`: which broker of which cluster a data directory belongs to.
//!
//! Format 1 is what release 0.1.0 reads; it ignores `cluster`. Format 2 has the same fields, and is written
//! from cluster version 0.2 on, so that 0.1.0 refuses a directory whose WAL it would misread. Format 3
//! does the same to 0.2.0 from cluster version 0.3 on: it knows neither forgotten groups nor fences. Format 4 keeps
//! 0.3.0 out from cluster version 0.4 on: it would begin a lost partition again, empty. Format 5 keeps 0.4.0 out: it
//! would misread key locks.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use evenkeel_protocol::{ClusterUuid, ClusterVersion, NodeId};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::error::DataDirectoryError;
use super::{FORMAT, IDENTITY_FILE, checked_json};
use crate::disk::files::read_if_present;

/// The one field that every version of a JSON file has. It is read before the rest.
#[derive(Deserialize)]
pub(super) struct Format {
    pub format: u32,
}

/// What a data directory knows about the cluster that it belongs to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterIdentity {
    /// `None` until the cluster has one. Never changes afterwards.
    pub uuid: Option<ClusterUuid>,
    /// Never falls.
    pub version: ClusterVersion,
    /// The directory was created by release 0.2 or later, and has met only such directories.
    pub bootstrapping: bool,
    /// The directories of other brokers that this one met while neither had a cluster UUID. They share its
    /// history, so they may take its UUID.
    pub known_folders: BTreeMap<NodeId, Uuid>,
    /// A cluster that began with the same brokers as this one, has changed since, and lists this broker. Then this
    /// one was probably bootstrapped by accident.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claimed_by: Option<ClusterUuid>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Identity {
    format: u32,
    pub cluster_id: String,
    pub node_id: u64,
    pub partitions: u32,
    pub broker_uuid: Uuid,
    #[serde(default)]
    pub cluster: ClusterIdentity,
}

impl Identity {
    /// The identity of a new directory.
    pub(super) fn new(cluster_id: &str, node_id: u64, partitions: u32) -> Self {
        Self {
            format: 1,
            cluster_id: cluster_id.into(),
            node_id,
            partitions,
            broker_uuid: Uuid::new_v4(),
            cluster: ClusterIdentity { bootstrapping: true, ..ClusterIdentity::default() },
        }
    }

    /// `None` if the directory has no identity file.
    pub(super) fn read(dir: &Path) -> Result<Option<Self>, DataDirectoryError> {
        let io = |source| DataDirectoryError::Io { path: dir.to_path_buf(), source };
        read_if_present(&dir.join(IDENTITY_FILE)).map_err(io)?.map(|json| Self::parse(dir, &json)).transpose()
    }

    pub(super) fn parse(dir: &Path, json: &[u8]) -> Result<Self, DataDirectoryError> {
        let damaged = |source| DataDirectoryError::IdentityDamaged { path: dir.to_path_buf(), source };
        let Format { format } = serde_json::from_slice(json).map_err(damaged)?;
        if format > FORMAT {
            return Err(DataDirectoryError::NewerFormat { path: dir.to_path_buf(), found: format });
        }
        checked_json::parse(json).map_err(damaged)
    }

    pub(super) fn with_cluster(&self, cluster: ClusterIdentity) -> Self {
        let format = match cluster.version {
            version if version >= ClusterVersion::V0_5 => FORMAT,
            ClusterVersion::V0_4 => 4,
            ClusterVersion::V0_3 => 3,
            version if version >= ClusterVersion::V0_2 => 2,
            _ => 1,
        };
        Self { format, cluster, ..self.clone() }
    }

    pub(super) fn write(&self, dir: &Path) -> io::Result<()> {
        checked_json::write(dir, IDENTITY_FILE, self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::DataDirectory;

    fn format_in(dir: &Path) -> u32 {
        let json = std::fs::read(dir.join(IDENTITY_FILE)).unwrap();
        serde_json::from_slice::<Format>(&json).unwrap().format
    }

    #[test]
    fn format_follows_the_cluster_version() {
        let dir = tempfile::tempdir().unwrap();
        let open = || DataDirectory::open(dir.path(), "c", 1, 3).unwrap();
        let mut cluster = open().cluster_identity();
        assert!(cluster.bootstrapping);
        cluster.uuid = Some(ClusterUuid::random());
        cluster.known_folders.insert(NodeId(0), Uuid::new_v4());
        for (version, format) in [
            (ClusterVersion::V0_1, 1),
            (ClusterVersion::V0_2, 2),
            (ClusterVersion::V0_3, 3),
            (ClusterVersion::V0_4, 4),
            (ClusterVersion::V0_5, 5),
        ] {
            cluster.version = version;
            open().set_cluster_identity(cluster.clone()).unwrap();
            assert_eq!((open().cluster_identity(), format_in(dir.path())), (cluster.clone(), format));
        }
    }

    #[test]
    fn directory_from_0_1_0_is_not_bootstrapping() {
        let json = br#"{"format": 1, "cluster_id": "c", "node_id": 1, "partitions": 3,
            "broker_uuid": "67e55044-10b1-426f-9247-bb680e5fe0c8"}"#;
        assert_eq!(Identity::parse(Path::new("d"), json).unwrap().cluster, ClusterIdentity::default());
    }
}
