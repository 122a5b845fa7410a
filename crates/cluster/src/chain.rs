//! What a backup may write: which changes of a watch belong before a cut, and whether a chain can continue.

use std::collections::{BTreeMap, BTreeSet};

use evenkeel_protocol::v2::{WatchEvent, WatchResponse};
use evenkeel_protocol::{ClusterUuid, has_bug};

use crate::map::Refounding;

/// A position for each partition.
pub type Positions = BTreeMap<u32, u64>;

/// Why the changes that a cluster offers do not continue those that were written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Gap {
    #[error(
        "partition {partition} no longer has the changes since the last file: they exceeded \
         data.changes_retained_max, or it has lost data"
    )]
    Lost { partition: u32 },
    #[error("partition {partition} reports a last change before one that was saved")]
    Behind { partition: u32 },
    #[error("another cluster responds")]
    OtherCluster,
    #[error("the cluster has {is} partitions, and had {was}")]
    OtherPartitions { was: u32, is: u32 },
    #[error("a prefix was co-located after the partitions were doubled")]
    Colocated,
}

/// What positions belong to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    /// `None` if the cluster had no UUID.
    pub cluster: Option<ClusterUuid>,
    /// A chain keeps the number that it began with.
    pub partitions: u32,
}

impl Origin {
    /// Fails unless positions of this origin mean the same `now`. They do after doublings.
    pub fn continues_in(self, now: Self) -> Result<(), Gap> {
        if self.cluster.is_some() && self.cluster != now.cluster {
            Err(Gap::OtherCluster)
        } else if !(0..u32::BITS)
            .any(|doublings| u64::from(self.partitions) << doublings == u64::from(now.partitions))
        {
            Err(Gap::OtherPartitions { was: self.partitions, is: now.partitions })
        } else {
            Ok(())
        }
    }

    /// The partition of this origin that had the keys of a present one. Files name that, so a key keeps one history.
    pub fn ancestor(self, partition: u32) -> u32 {
        partition.saturating_sub(1) % self.partitions.max(1) + 1
    }
}

/// Whether records of this partition were lost between two cuts, in it or in one that it was split from.
pub fn was_lost(partition: u32, earlier: &Positions, later: &Positions) -> bool {
    let era = |positions: &Positions, id: u32| positions.get(&id).map(|at| at / Refounding::INDEX_STEP);
    let then = Origin { cluster: None, partitions: earlier.len().max(1) as u32 };
    // A child begins one era above its parent.
    let generations = u64::from((partition.saturating_sub(1) / then.partitions).count_ones());
    era(earlier, then.ancestor(partition)).map(|era| era + generations) < era(later, partition)
}

/// Follows one watch up to a cut.
///
/// Changes beyond the cut are dropped, since a stream cannot hold one partition back while it waits for another.
/// Whoever goes on opens a new watch after [`Self::positions`].
#[derive(Clone, Debug)]
pub struct Cutter {
    /// Every change up to these positions was admitted, and no later one. They never fall.
    positions: Positions,
    /// The position of the last change that was admitted.
    last_changes: Positions,
    /// Set at most once, and never before an admitted change.
    cut: Option<Positions>,
    /// Partitions of which a change was dropped. Their positions no longer move.
    closed: BTreeSet<u32>,
}

impl Cutter {
    /// For a watch that begins after these positions.
    pub fn new(after: Positions) -> Self {
        Self { positions: after, last_changes: Positions::new(), cut: None, closed: BTreeSet::new() }
    }

    /// Removes the events beyond the cut. The caller writes the others. It admits nothing while it asks for a cut,
    /// which may turn out to lie before those changes.
    pub fn admit(&mut self, changes: &mut WatchResponse) {
        let partition = changes.partition_id;
        let is_newer_than_cut = self.cut.as_ref().is_some_and(|cut| !cut.contains_key(&partition));
        if is_newer_than_cut || self.closed.contains(&partition) {
            return changes.events.clear();
        }
        let position = |event: &WatchEvent| event.record.as_ref().map_or(0, |record| record.position);
        let cut = self.cut.as_ref().and_then(|cut| cut.get(&partition).copied()).unwrap_or(u64::MAX);
        let mut reached = changes.position;
        if let Some(beyond) = changes.events.iter().position(|event| position(event) > cut)
            && !has_bug!(BackupPassesCut)
        {
            reached = position(&changes.events[beyond]) - 1;
            changes.events.truncate(beyond);
            self.closed.insert(partition);
        }
        // This may be a child that was waiting. No watch resumes beyond its first position, with its parent before the seal.
        if cut > 0 && cut.is_multiple_of(Refounding::INDEX_STEP) {
            reached = reached.min(cut);
        }
        if let Some(last) = changes.events.last() {
            reached = reached.max(position(last));
            self.last_changes.insert(partition, position(last));
        }
        let known = self.positions.entry(partition).or_default();
        *known = reached.max(*known);
        assert!(
            self.last_changes.get(&partition) <= Some(&*known),
            "a position covers every admitted change"
        );
    }

    /// From now on, admits changes only up to these positions.
    ///
    /// # Errors
    /// If the changes so far do not lead to that cut.
    pub fn end_at(&mut self, cut: Positions) -> Result<(), Gap> {
        assert!(self.cut.is_none(), "a second cut needs the changes that the first has dropped");
        if let Some((partition, _)) = self.last_changes.iter().find(|(id, last)| Some(*last) > cut.get(id)) {
            return Err(Gap::Behind { partition: *partition });
        }
        // Children that the cut's gateway did not know were still waiting.
        self.positions.retain(|partition, _| cut.contains_key(partition));
        self.cut = Some(cut);
        Ok(())
    }

    /// Whether the watch has named every partition of this cut. Otherwise open it again: only a new watch announces
    /// children that are waiting.
    pub fn knows(&self, cut: &Positions) -> bool {
        cut.keys().all(|partition| self.positions.contains_key(partition))
    }

    /// A partition that has not reached the cut yet.
    pub fn awaited(&self) -> Option<u32> {
        self.cut.iter().flatten().find(|(id, goal)| self.positions.get(id) < Some(*goal)).map(|(id, _)| *id)
    }

    /// Exactly the changes up to these positions were admitted. They may exceed the cut by entries that change
    /// nothing, and so stay available in an idle partition.
    pub fn positions(&self) -> &Positions {
        &self.positions
    }

    /// For a partition that refuses to resume the watch. Its position is forgotten.
    ///
    /// # Errors
    /// Always: only a new list makes up for lost changes.
    pub fn lose(&mut self, partition: u32) -> Result<(), Gap> {
        self.positions.remove(&partition);
        if has_bug!(ChainIgnoresGap) { Ok(()) } else { Err(Gap::Lost { partition }) }
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::v2::Record;

    use super::*;

    /// The positions of the events that remain of a message.
    fn admit(cutter: &mut Cutter, partition_id: u32, events: &[u64], position: u64) -> Vec<u64> {
        let event = |position: &u64| WatchEvent {
            record: Some(Record { position: *position, ..Record::default() }),
            ..WatchEvent::default()
        };
        let events = events.iter().map(event).collect();
        let mut changes = WatchResponse { partition_id, events, position, ..WatchResponse::default() };
        cutter.admit(&mut changes);
        changes.events.into_iter().map(|event| event.record.unwrap().position).collect()
    }

    #[test]
    fn a_message_that_spans_the_cut_is_split() {
        let mut cutter = Cutter::new([(1, 3), (2, 3)].into());
        assert_eq!(admit(&mut cutter, 1, &[4], 4), [4]);
        cutter.end_at([(1, 6), (2, 5)].into()).unwrap();
        assert_eq!(admit(&mut cutter, 1, &[6, 6, 9, 10], 10), [6, 6]);
        assert!(admit(&mut cutter, 1, &[], 12).is_empty());
        assert_eq!(cutter.awaited(), Some(2));
        assert_eq!(admit(&mut cutter, 2, &[5], 7), [5]);
        assert_eq!((cutter.awaited(), cutter.positions()), (None, &[(1, 8), (2, 7)].into()));
    }

    #[test]
    fn an_idle_partition_keeps_its_later_position() {
        let mut cutter = Cutter::new([(1, 40)].into());
        cutter.end_at([(1, 0)].into()).unwrap();
        assert_eq!((cutter.awaited(), cutter.positions()), (None, &[(1, 40)].into()));
    }

    const ERA: u64 = Refounding::INDEX_STEP;

    #[test]
    fn a_child_that_waited_at_the_cut_keeps_its_first_position() {
        for cut in [Positions::from([(1, 5), (2, ERA)]), Positions::from([(1, 5)])] {
            let mut cutter = Cutter::new([(1, 3)].into());
            assert_eq!(cutter.knows(&cut), cut.len() == 1);
            cutter.end_at(cut.clone()).unwrap();
            admit(&mut cutter, 2, &[], ERA);
            assert_eq!(admit(&mut cutter, 1, &[5, 6], 9), [5]);
            admit(&mut cutter, 2, &[], ERA + 4);
            assert!(admit(&mut cutter, 2, &[ERA + 7], ERA + 7).is_empty());
            assert_eq!((cutter.awaited(), cutter.positions()), (None, &cut));
        }
    }

    #[test]
    fn a_chain_continues_through_doublings() {
        let origin = |partitions| Origin { cluster: None, partitions };
        assert_eq!(
            [3, 6, 9, 12, 24].map(|now| origin(6).continues_in(origin(now)).is_ok()),
            [false, true, false, true, true]
        );
        assert_eq!([2, 5, 8, 12].map(|id| origin(3).ancestor(id)), [2, 2, 2, 3]);
    }

    #[test]
    fn the_era_of_a_child_is_no_loss() {
        let earlier = Positions::from([(1, 7)]);
        let later = Positions::from([(1, 9), (2, ERA + 1), (3, 2 * ERA), (4, 2 * ERA)]);
        assert_eq!([1, 2, 3, 4].map(|id| was_lost(id, &earlier, &later)), [false, false, true, false]);
    }

    #[test]
    fn gaps_end_a_chain() {
        let mut cutter = Cutter::new([(1, 3)].into());
        admit(&mut cutter, 1, &[5], 5);
        assert_eq!(cutter.end_at([(1, 4)].into()), Err(Gap::Behind { partition: 1 }));
        assert_eq!(cutter.lose(1), Err(Gap::Lost { partition: 1 }));

        let origin = |partitions| Origin { cluster: Some(ClusterUuid::random()), partitions };
        let ours = origin(3);
        assert_eq!(ours.continues_in(ours), Ok(()));
        assert_eq!(ours.continues_in(origin(3)), Err(Gap::OtherCluster));
        let grown = Origin { partitions: 4, ..ours };
        assert_eq!(ours.continues_in(grown), Err(Gap::OtherPartitions { was: 3, is: 4 }));
    }
}
