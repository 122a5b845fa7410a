//! What the fake brokers do when the partitions are doubled. A test takes each step of a split itself.

use evenkeel_cluster::map::{FirstKeys, GroupEntry, Growth, Refounding};
use evenkeel_protocol::internal::v1::split_state::Phase;
use evenkeel_protocol::internal::v1::{self as pb, refused};
use evenkeel_protocol::{PartitionId, v2};

use super::{FakeCluster, Partition, Stage, State};

impl FakeCluster {
    /// Adds a waiting child to every partition, with the same leader. The brokers must have a map.
    pub fn add_children(&self) {
        let mut map = self.map().unwrap();
        let (first_count, count, doublings) =
            (map.first_count(), map.partitions_count(), map.doublings() + 1);
        // Beyond any version that the gateway stores meanwhile.
        map.head.version += 100;
        let unfinished = (count + 1..=2 * count).map(PartitionId).collect();
        map.head.growth = Some(Growth { first_count, unfinished, admitted: [].into() });
        {
            let mut state = self.state.lock();
            for id in 1..=count as usize {
                let (group, parent) = (map.groups[id].clone(), &state.partitions[id]);
                let refounding = Refounding {
                    losses: group.refounding.as_ref().map_or(0, |last| last.losses) + 1,
                    version: map.head.version,
                    founders: [].into(),
                    needs_routing: false,
                    keys: Some(FirstKeys { first_count, doublings, waiting: true, is_new: true }),
                };
                let phase = Phase::Waiting.into();
                let child = Partition {
                    leader: parent.leader,
                    term: refounding.first_term() + 1,
                    priorities: parent.priorities.clone(),
                    position: refounding.first_index(),
                    first_available: refounding.first_index() + 1,
                    split: pb::SplitState { phase, first_count, doublings, ..Default::default() },
                    ..Partition::default()
                };
                state.partitions.push(child);
                map.groups.push(GroupEntry { refounding: Some(refounding), ..group });
            }
        }
        self.set_stage(Stage::Running(Some(Box::new(map))));
    }

    /// The parent refuses its child's keys.
    pub fn seal(&self, parent: u32) {
        self.split_step(parent, |parent, child, _| {
            parent.position += 1;
            parent.split.set_phase(Phase::Sealed);
            (parent.split.first_count, parent.split.sealed_at) = (child.split.first_count, parent.position);
        });
    }

    pub fn unseal(&self, parent: u32) {
        self.split_step(parent, |parent, _, _| {
            parent.position += 1;
            parent.split.set_phase(Phase::Serving);
            parent.split.sealed_at = 0;
        });
    }

    /// The child of a sealed parent gets its records and all request ids, and serves.
    pub fn activate(&self, parent_id: u32) {
        self.split_step(parent_id, |parent, child, child_id| {
            assert!(parent.split.is_sealed());
            let moving = parent.records.values().filter(|record| parent.hides(parent_id, &record.key));
            let copy = |record: &v2::Record| {
                (record.key.clone(), v2::Record { partition_id: child_id, ..record.clone() })
            };
            child.records = moving.map(copy).collect();
            child.sessions.clone_from(&parent.sessions);
            child.routing = Some(parent.routing.clone().unwrap_or_default());
            child.position += 1;
            child.split.set_phase(Phase::Serving);
            child.split.origin = Some(pb::Handover {
                parent: parent_id,
                child: child_id,
                sealed_at: parent.split.sealed_at,
                records: child.records.len() as u64,
                rules: parent.routing.as_ref().map_or(0, |routing| routing.rules.len() as u32),
            });
        });
    }

    /// The parent of a serving child releases and sweeps its keys.
    pub fn release(&self, parent_id: u32) {
        self.split_step(parent_id, |parent, child, _| {
            let Partition { records, split, routing, position, .. } = parent;
            records.retain(|key, _| !split.hides(parent_id, routing.as_ref(), key));
            *position += 1;
            split.set_phase(Phase::Serving);
            (split.doublings, split.sealed_at) = (child.split.doublings, 0);
            split.handovers.push(child.split.origin.unwrap());
        });
    }

    /// All three steps.
    pub fn split(&self, parent: u32) {
        self.seal(parent);
        self.activate(parent);
        self.release(parent);
    }

    /// Notes in the map that every parent has released its child's keys.
    pub fn finish_doubling(&self) {
        let mut map = self.map().unwrap();
        map.head.version += 1;
        map.head.growth.as_mut().unwrap().unfinished.clear();
        self.set_stage(Stage::Running(Some(Box::new(map))));
    }

    /// A whole doubling.
    pub fn double(&self) {
        let count = self.map().unwrap().partitions_count();
        self.add_children();
        (1..=count).for_each(|parent| self.split(parent));
        self.finish_doubling();
    }

    /// While this is on, brokers repeat their last status, so the gateway falls behind.
    pub fn freeze_statuses(&self, on: bool) {
        self.state.lock().are_statuses_frozen = on;
        self.publish();
    }

    /// `step` gets the parent, its newest child, and that child's id.
    fn split_step(&self, parent: u32, step: impl FnOnce(&mut Partition, &mut Partition, u32)) {
        {
            let partitions = &mut self.state.lock().partitions;
            let child = parent as usize + partitions.len() / 2;
            let [of_parent, of_child] = partitions.get_disjoint_mut([parent as usize, child]).unwrap();
            step(of_parent, of_child, child as u32);
        }
        self.publish();
        // Wakes watches, so that they notice.
        self.applied.send_modify(|_| ());
    }
}

impl State {
    /// Adds what the brokers of a grown cluster report.
    pub(super) fn with_splits(&self, mut status: pb::BrokerStatus) -> pb::BrokerStatus {
        status.first_partitions_count = self.partitions.last().unwrap().split.first_count;
        for (replica, partition) in status.replicas.iter_mut().zip(&self.partitions) {
            if partition.split.first_count > 0 {
                replica.split = Some(Box::new(partition.split.clone()));
                replica.applied_index = partition.position;
            }
        }
        status
    }
}

impl Partition {
    pub(super) fn hides(&self, id: u32, key: &[u8]) -> bool {
        self.split.hides(id, self.routing.as_ref(), key)
    }

    /// The refusal of a read of one key.
    pub(super) fn refuses_key(&self, id: u32, key: &[u8]) -> Option<pb::Refused> {
        self.split.refuses(id, self.routing.as_ref(), key).map(refusal)
    }

    /// The refusal of a read of all keys.
    pub(super) fn refuses_range(&self, doublings: u32) -> Option<pb::Refused> {
        (!self.split.serves(doublings)).then(|| refusal(pb::Misrouted { routing: None }))
    }
}

fn refusal(misrouted: pb::Misrouted) -> pb::Refused {
    pb::Refused {
        reason: refused::Reason::Malformed.into(),
        detail: pb::Misrouted::REASON.into(),
        misrouted: Some(misrouted),
    }
}
