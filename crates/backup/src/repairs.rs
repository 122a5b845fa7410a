//! Which file's state each partition has got back since its last loss.
//!
//! A delete leaves no trace in a partition, so its records cannot show that a file is earlier than the one that has
//! repaired it. The cluster therefore stores that file's position, and an earlier file leaves the partition alone.

use std::collections::BTreeMap;

use evenkeel_client::{Client, ClientError};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::format::{Ending, Summary};
use crate::lineage::{holder_in, with_parents};

/// Where a file ends for the keys of one partition. The system group stores it as JSON, so the field names are fixed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Reached {
    /// The id of the recovery that the file repairs.
    recovery: u64,
    /// The id of the last recovery before the file, or 0. A loss between two files makes them incomparable.
    after: u64,
    /// The partition that has the keys in the file, which is a parent if they had not been split off.
    holder: u32,
    epoch: (u64, u64),
    position: u64,
}

impl Reached {
    fn is_later_than(self, other: Self) -> bool {
        let is_longer = self.position > other.position && self.epoch >= other.epoch;
        (self.recovery, self.after) == (other.recovery, other.after)
            && (self.holder > other.holder || self.holder == other.holder && is_longer)
    }
}

#[derive(Clone, Debug, Default)]
pub struct Repairs {
    /// How many partitions the cluster began with.
    first_count: u32,
    reached: BTreeMap<u32, Reached>,
}

impl Repairs {
    pub fn none(first_count: u32) -> Self {
        Self { first_count, reached: BTreeMap::new() }
    }

    pub async fn read(client: &Client, first_count: u32) -> Result<Self, ClientError> {
        let stored = Box::pin(client.restores()).await?.repairs.into_iter();
        let reached = stored.filter_map(|(id, text)| Some((id, serde_json::from_str(&text).ok()?))).collect();
        Ok(Self { first_count, reached })
    }

    pub fn is_empty(&self) -> bool {
        self.reached.is_empty()
    }

    /// Notes that `file` has repaired this recovery of a partition.
    pub fn add(&mut self, partition: u32, recovery: u64, file: &Summary) {
        self.reached.extend(self.end_of(file, partition, recovery).map(|reached| (partition, reached)));
    }

    /// Whether a later file than this one has repaired that recovery, of this partition or of the one that it was split
    /// from since.
    pub fn has_later(&self, partition: u32, recovery: u64, file: &Summary) -> bool {
        let stored = with_parents(partition, self.first_count).find_map(|id| self.reached.get(&id));
        stored
            .zip(self.end_of(file, partition, recovery))
            .is_some_and(|(stored, end)| stored.is_later_than(end))
    }

    /// The id of the last recovery that the keys of this partition have been through, or 0.
    pub fn last_recovery(&self, state: &Ending, partition: u32) -> u64 {
        let last = with_parents(partition, self.first_count).find_map(|id| state.recoveries_of(id).last());
        last.map_or(0, |recovery| recovery.id)
    }

    pub fn to_wire<T: FromIterator<(u32, String)>>(&self) -> T {
        self.reached.iter().map(|(id, reached)| (*id, json!(reached).to_string())).collect()
    }

    fn end_of(&self, file: &Summary, partition: u32, recovery: u64) -> Option<Reached> {
        let ending = file.ending.as_ref()?;
        let holder = holder_in(&ending.positions, partition, self.first_count)?;
        Some(Reached {
            recovery,
            after: self.last_recovery(ending, holder),
            holder,
            epoch: ending.epochs.get(&holder).copied().unwrap_or_default(),
            position: ending.positions[&holder],
        })
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_cluster::map::Refounding;
    use evenkeel_protocol::internal::v1::Recovery;

    use super::*;

    const CHILD: u64 = Refounding::INDEX_STEP;

    /// A file of a cluster that began with one partition. Partition 2 has no keys while it is at `CHILD`.
    fn file(term: u64, parent: u64, child: u64) -> Summary {
        let positions = [(1, parent), (2, child)].into();
        let epochs = [(1, (term, 0)), (2, (term, 0))].into();
        Summary::of_state(None, Ending { positions, epochs, ..Ending::default() })
    }

    #[test]
    fn only_a_file_that_is_known_to_be_earlier_is_left_out() {
        let mut repairs = Repairs::none(1);
        repairs.add(1, 7, &file(3, 50, CHILD + 5));
        repairs.add(2, 8, &file(3, 50, CHILD + 5));
        let mut after_a_loss = file(3, 40, CHILD + 4);
        let recoveries = vec![Recovery { id: 6, ..Recovery::default() }];
        after_a_loss.ending.as_mut().unwrap().recoveries = [(1, recoveries)].into();
        for (case, file, expected) in [
            ("the same", file(3, 50, CHILD + 5), [false, false]),
            ("an earlier one", file(2, 40, CHILD + 4), [true, true]),
            ("later in the child", file(3, 40, CHILD + 6), [true, false]),
            ("later, but with the child as it was split", file(3, 60, CHILD), [false, true]),
            ("shorter, under a later leader", file(4, 40, CHILD + 4), [false, false]),
            ("another loss lies between them", after_a_loss, [false, false]),
        ] {
            assert_eq!([repairs.has_later(1, 7, &file), repairs.has_later(2, 8, &file)], expected, "{case}");
        }
        assert!(!repairs.has_later(1, 9, &file(2, 40, CHILD)), "a new loss may have taken the repair");
    }

    #[test]
    fn a_repair_holds_for_a_partition_that_is_split_off_later() {
        let mut repairs = Repairs::none(1);
        repairs.add(1, 7, &file(3, 50, CHILD));
        assert_eq!(
            [40, 60].map(|position| repairs.has_later(2, 7, &file(3, position, CHILD))),
            [true, false]
        );
    }

    #[test]
    fn the_stored_form_is_fixed() {
        let stored = r#"{"recovery":7,"after":0,"holder":1,"epoch":[3,0],"position":50}"#;
        let reached = Repairs::none(1).end_of(&file(3, 50, CHILD), 1, 7);
        assert_eq!(serde_json::from_str(stored).ok(), reached);
    }
}
