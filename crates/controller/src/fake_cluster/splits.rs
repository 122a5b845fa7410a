//! The model's splits. A parent's leader takes one step in each tick, by its own copy of the map.

use evenkeel_protocol::PartitionId;
use evenkeel_protocol::internal::v1::SplitProgress;
use evenkeel_protocol::internal::v1::split_state::Phase;

use super::world::{GROUP_BYTES, World};

impl World {
    pub(super) fn tick_split(&mut self, id: PartitionId) {
        let Some(map) = self.leader(id).and_then(|leader| self.brokers[&leader.0].map.as_ref()) else {
            return;
        };
        let child_id = PartitionId(id.0 + map.partitions_count() / 2);
        let Some(growth) = map.head.growth.as_ref().filter(|growth| growth.unfinished.contains(&child_id))
        else {
            return;
        };
        if self.leader(child_id).is_none() {
            return;
        }
        let [parent, child] = self.groups.get_disjoint_mut([id.0 as usize, child_id.0 as usize]).unwrap();
        if parent.progress.child != child_id.0 {
            parent.progress =
                SplitProgress { child: child_id.0, bytes: GROUP_BYTES / 2, ..SplitProgress::default() };
        }
        parent.progress.stalled.clone_from(&self.split_stall);
        let has_stopped_serving = parent.split.serves(map.doublings());
        if has_stopped_serving && child.split.is_waiting() {
            child.split.set_phase(Phase::Serving);
            parent.progress.pause_us = Some(1_500);
        } else if parent.split.is_sealed() {
            parent.split.set_phase(Phase::Serving);
            (parent.split.doublings, parent.split.unswept) = (map.doublings(), Some(1));
        } else if parent.split.unswept.is_some() {
            parent.split.unswept = None;
        } else if has_stopped_serving || !growth.admitted.contains(&child_id) || !self.split_stall.is_empty()
        {
            return;
        } else if parent.progress.bytes_done < parent.progress.bytes {
            parent.progress.bytes_done += GROUP_BYTES / 6;
        } else {
            parent.split.first_count = growth.first_count;
            parent.split.set_phase(Phase::Sealed);
        }
        self.events += 1;
    }
}
