//! Where a watch continues: positions, and the cluster that they belong to.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use crate::ClusterUuid;
use crate::v1::{ListResponse, PartitionPosition};

/// Its text, `[UUID@]PARTITION:POSITION,…`, is that of an event id of the HTTP API, and may be stored.
/// Cursors stored by release 0.1.0 have no UUID.
///
/// Inside a batch the text ends in `~PARTITION:COUNT,…`. Parsing drops that, so the batch is delivered again.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cursor {
    /// Any other cluster refuses the positions. `None` skips that check.
    pub cluster: Option<ClusterUuid>,
    /// Changes up to these positions are known, by partition.
    pub positions: BTreeMap<u32, u64>,
}

/// Text that is not a [`Cursor`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a cursor; pass the one that a watch or a list returned, unchanged")]
pub struct NotACursor;

impl Cursor {
    /// The position of a partition in which a watch has not begun, because it had no leader; `?` in the text. What
    /// was written there meanwhile is unknown, so a cursor with it is refused.
    pub const NOT_BEGUN: u64 = u64::MAX;
    /// In a request, begins a partition that a doubling has added at its newest change, although its parent has a
    /// position. It is never part of a cursor.
    pub const NEWEST: u64 = u64::MAX - 1;

    /// Where a list was read; pass its first page. `None` if the page has no positions: the list
    /// is stale and has several pages.
    #[must_use]
    pub fn of_list(page: &ListResponse) -> Option<Self> {
        Self::of_positions(&page.cluster_uuid, &page.positions)
    }

    /// As [`Cursor::of_list`], from the two fields of a page.
    #[must_use]
    pub fn of_positions(cluster_uuid: &str, positions: &[PartitionPosition]) -> Option<Self> {
        (!positions.is_empty()).then(|| Self {
            cluster: ClusterUuid::from_wire(cluster_uuid),
            positions: positions.iter().map(|at| (at.partition_id, at.position)).collect(),
        })
    }

    /// The positions, as a `WatchRequest` takes them.
    #[must_use]
    pub fn after(&self) -> Vec<PartitionPosition> {
        self.positions
            .iter()
            .map(|(&partition_id, &position)| PartitionPosition { partition_id, position })
            .collect()
    }

    /// Notes that a partition has reached a position. Returns whether the cursor changed.
    pub fn reach(&mut self, partition: u32, position: u64) -> bool {
        self.positions.insert(partition, position) != Some(position)
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(cluster) = self.cluster {
            write!(f, "{cluster}@")?;
        }
        for (index, (partition, position)) in self.positions.iter().enumerate() {
            write!(f, "{}{partition}:", if index == 0 { "" } else { "," })?;
            if *position == Self::NOT_BEGUN { f.write_str("?")? } else { position.fmt(f)? }
        }
        Ok(())
    }
}

impl FromStr for Cursor {
    type Err = NotACursor;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (text, inside) = text.split_once('~').unwrap_or((text, ""));
        let (cluster, parts) = match text.split_once('@') {
            Some((uuid, parts)) => (Some(uuid.parse().map_err(|_| NotACursor)?), parts),
            None => (None, text),
        };
        let position = |part: &str| {
            let (partition, position) = part.split_once(':')?;
            Some((
                partition.parse().ok()?,
                if position == "?" { Self::NOT_BEGUN } else { position.parse().ok()? },
            ))
        };
        let positions = |parts: &str| -> Option<BTreeMap<u32, u64>> {
            parts.split(',').filter(|part| !part.is_empty()).map(position).collect()
        };
        Ok(Self { cluster, positions: positions(inside).and(positions(parts)).ok_or(NotACursor)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_round_trips() {
        for text in ["", "1:5,2:7", "67e55044-10b1-426f-9247-bb680e5fe0c8@1:5,2:7"] {
            assert_eq!(text.parse::<Cursor>().unwrap().to_string(), text);
        }
        assert_eq!("1:5~1:2".parse::<Cursor>(), "1:5".parse());
        for wrong in ["x", "1:5~x", "1", "1:", "1:2:3", "1=2", "@1:2", "x@1:2", "1:-2"] {
            assert_eq!(wrong.parse::<Cursor>(), Err(NotACursor), "{wrong}");
        }
    }
}
