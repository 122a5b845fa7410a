//! Names one write of a record, across deletes and restores.

use std::fmt;
use std::str::FromStr;

use uuid::Uuid;

use crate::{ClusterUuid, Position, v1};

/// A key belongs to one partition, whose positions only grow. So a key never has the same revision twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Revision {
    /// The cluster that took the write.
    pub cluster: ClusterUuid,
    /// The write's log index.
    pub position: Position,
}

/// Text that no cluster gave out as a revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a revision; pass the one that a get, put or list returned, unchanged")]
pub struct NotARevision;

impl From<Revision> for v1::Revision {
    fn from(Revision { cluster, position }: Revision) -> Self {
        let (cluster_high, cluster_low) = cluster.0.as_u64_pair();
        Self { cluster_high, cluster_low, position: position.0 }
    }
}

impl From<v1::Revision> for Revision {
    fn from(wire: v1::Revision) -> Self {
        let cluster = ClusterUuid(Uuid::from_u64_pair(wire.cluster_high, wire.cluster_low));
        Self { cluster, position: Position(wire.position) }
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.cluster.0.simple(), self.position)
    }
}

impl FromStr for Revision {
    type Err = NotARevision;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (cluster, position) = text.split_once('-').ok_or(NotARevision)?;
        let cluster = cluster.parse().map_err(|_| NotARevision)?;
        let position = position.parse().map(Position).map_err(|_| NotARevision)?;
        Ok(Self { cluster, position })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_round_trips() {
        let text = "67e5504410b1426f9247bb680e5fe0c8-42";
        let revision: Revision = text.parse().unwrap();
        assert_eq!((revision.position, revision.to_string().as_str()), (Position(42), text));
        assert_eq!(Revision::from(v1::Revision::from(revision)), revision);
        for wrong in ["", "42", "abc-42", "67e5504410b1426f9247bb680e5fe0c8-", &format!("{text}-1")] {
            assert_eq!(wrong.parse::<Revision>(), Err(NotARevision), "{wrong}");
        }
    }
}
