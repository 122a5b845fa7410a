//! `identity.json`: which broker of which cluster a data directory belongs to.
//!
//! All formats have the same fields, except that format 1 may lack `cluster`. The number follows the cluster version,
//! so that a release refuses a directory whose WAL or state it would misread.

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
    /// The directory is new, and has no cluster UUID yet.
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
    #[serde(default = "cluster_of_format_1")]
    pub cluster: ClusterIdentity,
}

fn cluster_of_format_1() -> ClusterIdentity {
    ClusterIdentity { version: ClusterVersion::from_wire(1), ..ClusterIdentity::default() }
}

impl Identity {
    /// The identity of a new directory.
    pub(super) fn new(cluster_id: &str, node_id: u64, partitions: u32) -> Self {
        Self {
            format: FORMAT,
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
        let format = if cluster.version >= ClusterVersion::V0_5 { FORMAT } else { self.format };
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
    fn a_new_directory_has_the_newest_format() {
        let dir = tempfile::tempdir().unwrap();
        let cluster = DataDirectory::open(dir.path(), "c", 1, 3).unwrap().cluster_identity();
        assert!(cluster.bootstrapping);
        assert_eq!((cluster.version, format_in(dir.path())), (ClusterVersion::OLDEST, FORMAT));
    }

    #[test]
    fn an_old_directory_keeps_its_format_until_its_version_rises() {
        let dir = tempfile::tempdir().unwrap();
        let json = r#"{"format": 1, "cluster_id": "c", "node_id": 1, "partitions": 3,
            "broker_uuid": "67e55044-10b1-426f-9247-bb680e5fe0c8"}"#;
        std::fs::write(dir.path().join(IDENTITY_FILE), json).unwrap();
        let open = || DataDirectory::open(dir.path(), "c", 1, 3).unwrap();
        let mut cluster = open().cluster_identity();
        assert_eq!((cluster.version.to_string().as_str(), cluster.bootstrapping), ("0.1", false));
        cluster.uuid = Some(ClusterUuid::random());
        cluster.known_folders.insert(NodeId(0), Uuid::new_v4());
        for (version, format) in [(cluster.version, 1), (ClusterVersion::OLDEST, FORMAT)] {
            cluster.version = version;
            open().set_cluster_identity(cluster.clone()).unwrap();
            assert_eq!((open().cluster_identity(), format_in(dir.path())), (cluster.clone(), format));
        }
    }
}
