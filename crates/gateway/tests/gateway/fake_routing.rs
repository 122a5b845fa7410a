//! Co-location at the fake brokers: each partition keeps its rules, and refuses keys by them.

use evenkeel_cluster::map::Refounding;
use evenkeel_protocol::internal::v1::{self as pb, outcome};
use evenkeel_protocol::v2;

use super::{FakeCluster, Partition, Stage};

/// Happens once, to the next command that has both rules and operations.
#[derive(Clone, Copy, Debug)]
pub enum Mishap {
    /// Another gateway delivers the next version of the rules first.
    Overtaken,
    /// The command is applied, and then the partition has no leader.
    LeaderLost,
}

impl FakeCluster {
    /// A cluster whose partitions have these rules.
    pub async fn with_routing(routing: &pb::Routing) -> Self {
        let cluster = Self::start(routing.partitions_count).await;
        {
            let mut state = cluster.state.lock();
            state.partitions[1..].iter_mut().for_each(|partition| partition.routing = Some(routing.clone()));
        }
        cluster.set_stage(Stage::Running(None));
        cluster
    }

    pub fn routing(&self, partition: u32) -> Option<pb::Routing> {
        self.state.lock().partitions[partition as usize].routing.clone()
    }

    /// As if every partition had begun again.
    pub fn lose_routing(&self) {
        for partition in &mut self.state.lock().partitions[1..] {
            (partition.routing, partition.position) = (None, Refounding::INDEX_STEP);
        }
    }

    pub fn plan_mishap(&self, partition: u32, mishap: Mishap) {
        self.state.lock().partitions[partition as usize].mishap = Some(mishap);
    }

    pub fn record(&self, partition: u32, key: &[u8]) -> Option<v2::Record> {
        self.state.lock().partitions[partition as usize].records.get(key).cloned()
    }

    pub fn set_ttl(&self, partition: u32, key: &[u8], ttl_ms: u64, expires_in_ms: u64) {
        let mut state = self.state.lock();
        let record = state.partitions[partition as usize].records.get_mut(key).unwrap();
        (record.ttl_ms, record.expires_in_ms) = (ttl_ms, expires_in_ms);
    }
}

impl Partition {
    /// Adopts a command's rules. Returns the refusal of its keys, if any.
    pub(super) fn route(&mut self, id: u32, command: &pb::Command) -> Option<outcome::Outcome> {
        if let Some(new) = command.routing.as_deref() {
            match self.mishap.take_if(|_| !command.operations.is_empty()) {
                Some(Mishap::Overtaken) => self.routing.as_mut().unwrap().version = new.version + 1,
                Some(Mishap::LeaderLost) => self.leader = None,
                None => {}
            }
            if self.routing.as_ref().is_none_or(|known| known.version < new.version) {
                self.routing = Some(new.clone());
            }
        }
        let misrouted = if command.doublings.is_some_and(|doublings| !self.split.serves(doublings)) {
            pb::Misrouted { routing: None }
        } else {
            let mut keys = command.operations.iter().filter_map(|operation| operation.key());
            keys.find_map(|key| self.split.refuses(id, self.routing.as_ref(), key))?
        };
        Some(outcome::Outcome::Malformed(outcome::Malformed {
            misrouted: Some(misrouted),
            ..Default::default()
        }))
    }
}
