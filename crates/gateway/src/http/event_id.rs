//! The id of a server-sent event, which is also how a list gives its positions: `[UUID@]PARTITION:POSITION,…`.
//! Pure.
//!
//! Release 0.1.0 issues and reads only ids without the cluster's UUID.

use std::collections::BTreeMap;
use std::fmt;

use evenkeel_protocol::ClusterUuid;
use evenkeel_protocol::v1::PartitionPosition;

use crate::refusals::Refusal;

/// How far a watcher has got in each partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct EventId {
    pub(crate) cluster: Option<ClusterUuid>,
    positions: BTreeMap<u32, u64>,
}

impl EventId {
    pub(crate) fn new(cluster: Option<ClusterUuid>, positions: &[PartitionPosition]) -> Self {
        Self { cluster, positions: positions.iter().map(|at| (at.partition_id, at.position)).collect() }
    }

    pub(crate) fn parse(text: &str) -> Result<Self, Refusal> {
        let bad = |part: &str, expected: &str| {
            let problem = format!(
                "Last-Event-ID: {part:?} is not {expected}; send the id of an event as it was, or none"
            );
            Refusal::invalid("BAD_AFTER", "Last-Event-ID", problem)
        };
        let (cluster, parts) = match text.split_once('@') {
            Some((uuid, parts)) => (Some(uuid.parse().map_err(|_| bad(uuid, "a cluster's UUID"))?), parts),
            None => (None, text),
        };
        let mut positions = BTreeMap::new();
        for part in parts.split(',').filter(|part| !part.is_empty()) {
            let parsed = part.split_once(':').and_then(|(p, at)| Some((p.parse().ok()?, at.parse().ok()?)));
            let (partition, position) = parsed.ok_or_else(|| bad(part, "PARTITION:POSITION"))?;
            positions.insert(partition, position);
        }
        Ok(Self { cluster, positions })
    }

    pub(crate) fn after(&self) -> Vec<PartitionPosition> {
        let positions = self.positions.iter();
        positions.map(|(&partition_id, &position)| PartitionPosition { partition_id, position }).collect()
    }

    /// Notes that a partition has reached a position, and returns whether that is news.
    pub(crate) fn reach(&mut self, partition: u32, position: u64) -> bool {
        self.positions.insert(partition, position) != Some(position)
    }

    pub(crate) fn partitions(&self) -> usize {
        self.positions.len()
    }
}

impl fmt::Display for EventId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(cluster) = self.cluster {
            write!(f, "{cluster}@")?;
        }
        for (index, (partition, position)) in self.positions.iter().enumerate() {
            write!(f, "{}{partition}:{position}", if index == 0 { "" } else { "," })?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_round_trip_with_and_without_a_cluster() {
        let mut id = EventId::parse("2:7").unwrap();
        assert!(id.reach(1, 5) && !id.reach(1, 5));
        assert_eq!(id.to_string(), "1:5,2:7");
        let cluster = ClusterUuid::random();
        id.cluster = Some(cluster);
        assert_eq!(id.to_string(), format!("{cluster}@1:5,2:7"));
        assert_eq!(EventId::parse(&id.to_string()), Ok(id));
        for wrong in ["x", "1", "1:", ":1", "1:2:3", "1:-2", "@1:2", "x@1:2", &format!("{cluster}@1:2@")] {
            assert!(EventId::parse(wrong).is_err(), "{wrong}");
        }
    }
}
