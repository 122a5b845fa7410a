//! The random id that distinguishes clusters with the same name.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// Drawn once for a cluster, and kept in every data directory. A restored cluster has a new one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ClusterUuid(pub Uuid);

impl ClusterUuid {
    /// The id of a new cluster.
    #[must_use]
    pub fn random() -> Self {
        Self(Uuid::new_v4())
    }

    /// Reads a protobuf field, which is empty while the cluster has no UUID.
    #[must_use]
    pub fn from_wire(text: &str) -> Option<Self> {
        text.parse().ok()
    }

    /// Reads the setting `cluster.uuid`, which may be empty.
    ///
    /// # Errors
    /// The remedy, if it is no UUID.
    pub fn from_setting(text: &str) -> Result<Option<Self>, &'static str> {
        (!text.is_empty())
            .then(|| text.parse())
            .transpose()
            .map_err(|_| "copy it from `evenkeel status`, or remove it")
    }

    /// The inverse of [`Self::from_wire`].
    #[must_use]
    pub fn to_wire(uuid: Option<Self>) -> String {
        uuid.map_or_else(String::new, |uuid| uuid.to_string())
    }
}

impl fmt::Display for ClusterUuid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for ClusterUuid {
    type Err = uuid::Error;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.parse().map(Self)
    }
}
