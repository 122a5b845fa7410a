//! Which partitions a page of a list reads, and which positions it reports. Pure.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::iter::successors;

use evenkeel_cluster::Owners;
use evenkeel_cluster::map::{ClusterMap, Refounding};
use evenkeel_protocol::PartitionId;
use evenkeel_protocol::v1::PartitionPosition;

use super::token::PageToken;
use crate::refusals::Refusal;

pub(super) struct ListScope {
    pub(super) owners: Owners,
    /// The partitions to read. None is a waiting child.
    pub(super) read: Vec<PartitionId>,
    /// The list names a waiting child. Its parent is read only to confirm that.
    pub(super) is_empty: bool,
    /// The doublings of the named partition, or 0 if none is named. The next page's token carries it, so that a
    /// split between pages is detected.
    pub(super) doublings: u32,
    /// The partitions whose positions the page reports. Their ids are consecutive.
    reported: Vec<PartitionId>,
}

impl ListScope {
    /// For a list of the keys that one partition has.
    pub(super) fn of_partition(
        owners: Owners,
        partition: PartitionId,
        token: &PageToken,
    ) -> Result<Self, Refusal> {
        if partition.0 > owners.count() {
            return Err(Refusal::UnknownPartition {
                partition: partition.0,
                partitions_count: owners.count(),
            });
        }
        let doublings = owners.doublings(partition);
        match token.cluster.map(|_| token.doublings.cmp(&doublings)) {
            Some(Ordering::Less) => return Err(Refusal::ListedPartitionSplit { partition }),
            // The page token is from a gateway that has seen a split which this one has not.
            Some(Ordering::Greater) => return Err(Refusal::Misrouted),
            Some(Ordering::Equal) | None => {}
        }
        let parent = owners.parent_of(partition).filter(|_| owners.is_waiting(partition));
        let read = vec![parent.unwrap_or(partition)];
        Ok(Self { owners, read, is_empty: parent.is_some(), doublings, reported: vec![partition] })
    }

    /// For a list of keys, wherever they are. `only` has all of them, if they are co-located.
    pub(super) fn of_keys(owners: Owners, only: Option<PartitionId>, token: &PageToken) -> Self {
        let mut lineage = successors(only, |id| owners.parent_of(*id));
        let began_in = match &token.positions[..] {
            [] => only,
            [at] => lineage.find(|id| id.0 == at.partition_id),
            // A list that began in all partitions goes on repeating their positions.
            _ => None,
        };
        let (read, reported) = match only.zip(began_in) {
            Some((only, began_in)) => (vec![only], vec![began_in]),
            None => (owners.serving().collect(), (1..=owners.count()).map(PartitionId).collect()),
        };
        Self { owners, read, is_empty: false, doublings: 0, reported }
    }

    /// The positions after which a watch misses no change to the list: one for each of its partitions, or none.
    /// A child whose keys the first page read in its parent gets its first position.
    pub(super) fn positions(
        &self,
        token: &PageToken,
        read_at: BTreeMap<u32, u64>,
        map: Option<&ClusterMap>,
    ) -> Result<Vec<PartitionPosition>, Refusal> {
        let is_first = token.after_key.is_empty();
        let mut known = if is_first {
            read_at
        } else {
            token.positions.iter().map(|at| (at.partition_id, at.position)).collect()
        };
        for &partition in &self.reported {
            let parent = self.owners.parent_of(partition);
            if known.contains_key(&partition.0) || parent.is_none_or(|parent| !known.contains_key(&parent.0))
            {
                continue;
            }
            // Statuses can be ahead of the map.
            let group = map.and_then(|map| map.group(partition)).ok_or(Refusal::Misrouted)?;
            if !self.owners.is_waiting(partition)
                && group.refounding.as_ref().is_some_and(Refounding::is_loss)
            {
                return Err(Refusal::OutOfRange {
                    partition,
                    first_available_position: group.first_index() + 1,
                });
            }
            known.insert(partition.0, group.first_index());
        }
        let position =
            |id: &PartitionId| Some(PartitionPosition { partition_id: id.0, position: *known.get(&id.0)? });
        Ok(self.reported.iter().map(position).collect::<Option<_>>().unwrap_or_default())
    }
}

/// Whether a page has positions. The replica that serves a later page may be behind the one that served the first.
pub(super) fn has_positions(token: &PageToken, stale: bool, more: bool) -> bool {
    !stale || (token.after_key.is_empty() && !more)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn positions_are_those_of_the_first_page_or_none() {
        let at = |position| [1, 2].map(|partition_id| PartitionPosition { partition_id, position }).to_vec();
        let first = PageToken::default();
        let later = PageToken { after_key: "a".into(), positions: at(5), ..PageToken::default() };
        let of_0_1 = PageToken { positions: Vec::new(), ..later.clone() };
        let (all, one_old_broker) = (BTreeMap::from([(1, 9), (2, 9)]), BTreeMap::from([(1, 9)]));
        // The token, where this page was read, whether it is stale, and whether more pages follow.
        let table = [
            (&first, &all, false, true, at(9)),
            (&first, &one_old_broker, false, false, Vec::new()),
            (&later, &all, false, false, at(5)),
            (&of_0_1, &all, false, false, Vec::new()),
            (&first, &all, true, false, at(9)),
            (&first, &all, true, true, Vec::new()),
            (&later, &all, true, false, Vec::new()),
        ];
        for (token, read_at, stale, more, expected) in table {
            let scope = ListScope::of_keys(Owners::fixed(2), None, token);
            let mut given = scope.positions(token, read_at.clone(), None).unwrap();
            given.retain(|_| has_positions(token, stale, more));
            assert_eq!(given, expected, "{token:?} {read_at:?} {stale} {more}");
        }
    }

    #[test]
    fn a_colocated_list_follows_its_keys_and_keeps_its_position() {
        let positions = vec![PartitionPosition { partition_id: 2, position: 5 }];
        let token = PageToken { after_key: "a".into(), positions, ..PageToken::default() };
        let scope = ListScope::of_keys(Owners::new(3, 12, []), Some(PartitionId(11)), &token);
        assert_eq!(scope.read, [PartitionId(11)]);
        assert_eq!(scope.positions(&token, BTreeMap::new(), None).unwrap(), token.positions);
    }
}
