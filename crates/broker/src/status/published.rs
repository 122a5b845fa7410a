//! A published status, and its difference from an earlier one.

use std::sync::Arc;

use evenkeel_protocol::internal::v1 as pb;

use crate::registry::ReplicaList;

/// A status as it was published.
#[derive(Default)]
pub struct Published {
    /// Everything but the replicas.
    pub head: pb::BrokerStatus,
    /// By partition, in chunks; unchanged ones are shared with the previous status.
    pub(super) chunks: Vec<Chunk>,
    /// The replicas that the chunks describe.
    pub(super) described: ReplicaList,
}

pub(super) type Chunk = Arc<Vec<Arc<pb::ReplicaStatus>>>;

impl Published {
    /// In order of partition.
    pub fn replicas(&self) -> impl Iterator<Item = &pb::ReplicaStatus> {
        self.chunks.iter().flat_map(|chunk| chunk.iter()).map(|replica| &**replica)
    }

    /// The complete status.
    pub fn whole(&self) -> pb::BrokerStatus {
        let replicas = self.replicas().cloned().collect();
        pb::BrokerStatus { replicas, ..self.head.clone() }
    }

    /// What differs from `before`. A partial status cannot remove a replica, so after a change of the list it is whole.
    pub fn since(&self, before: &Self) -> pb::BrokerStatus {
        if !Arc::ptr_eq(&self.described, &before.described) {
            return self.whole();
        }
        let mut replicas = Vec::new();
        for (at, now) in self.chunks.iter().enumerate() {
            let then = before.chunks.get(at);
            if then.is_some_and(|then| Arc::ptr_eq(then, now)) {
                continue;
            }
            let known = |at| then.and_then(|then| then.get(at));
            let changed = now.iter().enumerate();
            let changed = changed.filter(|(at, now)| !known(*at).is_some_and(|then| Arc::ptr_eq(then, now)));
            replicas.extend(changed.map(|(_, replica)| (**replica).clone()));
        }
        pb::BrokerStatus { replicas, partial: true, ..self.head.clone() }
    }
}
