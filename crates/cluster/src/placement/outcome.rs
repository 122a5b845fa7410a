//! What planning returns: a plan, or the reason why there is none.

use std::collections::BTreeSet;

use evenkeel_protocol::{NodeId, PartitionId};

use crate::Member;
use crate::map::{ClusterMap, MemberState, Placed};

/// The steps from a map to the layout that a request asks for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// Brokers that become active before the first move.
    pub admit: Vec<NodeId>,
    /// Brokers that are leaving during the change, and have left after it.
    pub retire: Vec<NodeId>,
    /// The new replication factor, if it changes.
    pub replication_factor: Option<u32>,
    /// The new leader zones, if they change.
    pub leader_zones: Option<Vec<String>>,
    /// The partitions that are hand-ranked afterwards, if that changes.
    pub hand_ranked: Option<BTreeSet<PartitionId>>,
    /// The groups that change, in order of their ids, so the system group is first.
    pub groups: Vec<GroupPlan>,
    /// How many replicas are copied, including those of the system group.
    pub copies: usize,
    /// The estimated size of those copies.
    pub bytes: u64,
    /// Risks in the resulting layout.
    pub warnings: Vec<String>,
}

/// How one group changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupPlan {
    /// The partition, or the system group.
    pub id: PartitionId,
    /// Its final replicas, highest priority first.
    pub replicas: Vec<Member>,
    /// In order. Empty if only priorities change. No broker appears twice.
    pub swaps: Vec<Swap>,
    /// The estimated size of one copy.
    pub bytes: u64,
}

/// One change of a group's voters. It adds a replica, removes one, or both.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Swap {
    /// The broker that gets a replica.
    pub add: Option<NodeId>,
    /// The broker that loses its replica.
    pub remove: Option<NodeId>,
    /// The replicas after it, highest priority first. After a group's last swap, they are the final ones.
    pub replicas: Vec<Member>,
}

impl Plan {
    /// Whether the request is already met.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.admit.is_empty()
            && self.retire.is_empty()
            && self.replication_factor.is_none()
            && self.leader_zones.is_none()
            && self.hand_ranked.is_none()
            && self.groups.is_empty()
    }

    /// The map once the plan is carried out, as if in a single write.
    #[must_use]
    pub fn applied_to(&self, map: &ClusterMap) -> ClusterMap {
        let mut map = map.clone();
        map.head.version += 1;
        map.head.replication_factor = self.replication_factor.unwrap_or(map.head.replication_factor);
        map.head.hand_ranked = self.hand_ranked.clone().or(map.head.hand_ranked);
        if let Some(zones) = &self.leader_zones {
            map.head.leader_zones.clone_from(zones);
        }
        for (node, broker) in &mut map.brokers {
            if self.admit.contains(node) {
                broker.state = MemberState::Active;
            } else if self.retire.contains(node) {
                broker.state = MemberState::Left;
            }
        }
        for group in &self.groups {
            let Some(entry) = map.groups.get_mut(group.id.0 as usize) else { continue };
            let placed = |member: &Member| Placed {
                node: member.node,
                priority: member.priority,
                since: entry.on(member.node).map_or(map.head.version, |placed| placed.since),
            };
            *entry = entry.settled_on(group.replicas.iter().map(placed).collect());
        }
        map
    }
}

/// Why a request cannot be carried out. The text gives the cause and a remedy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Refusal {
    /// What callers branch on.
    pub kind: RefusalKind,
    /// For the operator.
    pub message: String,
}

/// The cause of a [`Refusal`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RefusalKind {
    /// The request contradicts itself or the map.
    Invalid,
    /// Fewer brokers would remain than a partition has replicas.
    TooFewBrokers,
    /// A partition would no longer survive the loss of a zone.
    TooFewZones,
    /// The copies do not fit.
    TooLittleDisk,
    /// A broker that has to receive a replica does not respond.
    Unreachable,
    /// A group cannot commit a change of its members.
    LostMajority,
    /// The last doubling of the partitions has to be finished first.
    UnfinishedDoubling,
}

impl RefusalKind {
    /// Whether the same request can succeed once the brokers are in a better state.
    #[must_use]
    pub fn is_transient(self) -> bool {
        matches!(
            self,
            Self::TooLittleDisk | Self::Unreachable | Self::LostMajority | Self::UnfinishedDoubling
        )
    }

    pub(super) fn because<T>(self, message: impl Into<String>) -> Result<T, Refusal> {
        Err(Refusal { kind: self, message: message.into() })
    }
}
