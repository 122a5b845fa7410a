//! Reads the memberships that replicas report.

use std::collections::BTreeSet;

use evenkeel_protocol::NodeId;
use evenkeel_protocol::internal::v1::GroupMembers;

use crate::quorum::Quorum;

/// Orders memberships as Raft orders their entries.
pub(crate) fn log_order(members: &GroupMembers) -> Option<(u64, u64, u64)> {
    members.id.map(|id| (id.term, id.node_id, id.index))
}

/// The voters, of both halves during joint consensus, in order of node id.
pub(crate) fn voters(members: &GroupMembers) -> BTreeSet<NodeId> {
    nodes(&members.voters).chain(nodes(&members.next_voters)).collect()
}

/// The quorum during joint consensus; otherwise `None`.
pub(crate) fn joint(members: &GroupMembers) -> Option<Quorum> {
    (!members.next_voters.is_empty())
        .then(|| Quorum::joint(nodes(&members.voters), nodes(&members.next_voters)))
}

fn nodes(ids: &[u64]) -> impl Iterator<Item = NodeId> {
    ids.iter().copied().map(NodeId)
}
