//! Who belongs to a replica's group. Its log says who votes, and the cluster map gives the priorities.
//!
//! Reads and writes ask often, so the answer is cached. It is compared with openraft's newest membership and with
//! the peers on each use, by address, and therefore never lags behind openraft's metrics.

use std::sync::Arc;
use std::time::Duration;

use evenkeel_cluster::ReplicaSet;
use evenkeel_cluster::map::GroupEntry;
use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::{NodeId, Priority};
use evenkeel_raft_storage::TypeConfig;
use evenkeel_raft_storage::type_config::raft::{CommittedLeaderId, StoredMembership};
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::{EntryPayload, Membership, Precondition};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::{Raft, Replica};
use crate::replication::peer::Peer;
use crate::replication::peers::{PeerList, Peers};
use crate::replication::state::ServerMetrics;
use crate::replication::wire;

/// A group's members at one moment.
pub(super) struct Members {
    pub(super) set: Arc<ReplicaSet>,
    /// The brokers of the other voters, as far as the map lists them.
    pub(super) voters: Vec<Arc<Peer>>,
    /// The membership and the peers that this was derived from.
    source: (Arc<StoredMembership>, PeerList),
}

impl Members {
    /// The shortest lease of the other voters; zero while one is unknown.
    pub(super) fn shortest_lease(&self, me: NodeId) -> Duration {
        let others = self.set.size() - usize::from(self.set.contains(me));
        let unknown = (self.voters.len() < others).then_some(Duration::ZERO);
        self.voters.iter().map(|peer| peer.lease()).chain(unknown).min().unwrap_or(Duration::MAX)
    }
}

/// The sources of [`Members`], and the last result.
pub(super) struct MemberCache {
    server_metrics: ServerMetrics,
    peers: Peers,
    state: Mutex<State>,
    placement_changed: watch::Sender<()>,
}

struct State {
    placement: GroupEntry,
    /// The map version that placed this copy.
    since: u64,
    /// A replica that catches up passes through memberships of the past, which say nothing about the present.
    is_catching_up: bool,
    members: Option<Arc<Members>>,
}

impl MemberCache {
    pub(super) fn new(
        raft: &Raft,
        peers: Peers,
        placement: GroupEntry,
        since: u64,
        is_catching_up: bool,
    ) -> Self {
        let state = Mutex::new(State { placement, since, is_catching_up, members: None });
        Self {
            server_metrics: raft.server_metrics(),
            peers,
            state,
            placement_changed: watch::Sender::new(()),
        }
    }
}

impl Replica {
    pub(super) fn members(&self) -> Arc<Members> {
        let cache = &self.members;
        let mut state = cache.state.lock();
        let logged = cache.server_metrics.borrow_watched().membership_config.clone();
        let peers = cache.peers.list();
        if let Some(members) = &state.members
            && Arc::ptr_eq(&members.source.0, &logged)
            && Arc::ptr_eq(&members.source.1, &peers)
        {
            return members.clone();
        }
        let set = match wire::members_to_wire(&logged, &logged).filter(|_| !state.is_catching_up) {
            Some(logged) => ReplicaSet::logged(&logged, &state.placement),
            None => ReplicaSet::placed(&state.placement),
        };
        let peer = |node| peers.iter().find(|peer| peer.node == node).cloned();
        let voters = set.nodes().filter_map(peer).collect();
        let members = Members { set: Arc::new(set), voters, source: (logged, peers) };
        state.members.insert(Arc::new(members)).clone()
    }

    /// The group's members: by its log, or by the map while this replica catches up.
    pub fn replica_set(&self) -> Arc<ReplicaSet> {
        self.members().set.clone()
    }

    /// The newest membership in the log; `None` while the replica catches up.
    pub fn logged_members(&self) -> Option<pb::GroupMembers> {
        if self.members.state.lock().is_catching_up {
            return None;
        }
        let metrics = self.members.server_metrics.borrow_watched();
        wire::members_to_wire(&metrics.membership_config, &metrics.committed_membership_config)
    }

    /// The brokers of the other voters, highest priority first.
    pub fn others(&self) -> impl Iterator<Item = NodeId> + use<> {
        let (set, me) = (self.replica_set(), self.node);
        (0..set.size()).map(move |at| set.members()[at].node).filter(move |node| *node != me)
    }

    /// How many voters campaign before this replica.
    pub fn rank(&self) -> u32 {
        let set = self.replica_set();
        u32::try_from(set.rank(self.node).unwrap_or(set.size())).unwrap_or(u32::MAX)
    }

    pub fn priority(&self) -> Priority {
        let set = self.replica_set();
        let voting = set.rank(self.node).map(|rank| set.members()[rank].priority);
        voting.or_else(|| Some(self.placement().on(self.node)?.priority)).unwrap_or(Priority(0))
    }

    /// What the cluster map says about the group.
    pub fn placement(&self) -> GroupEntry {
        self.members.state.lock().placement.clone()
    }

    /// Whether the partition has lost the rules of co-location with its data, and cannot tell which keys are its own.
    pub fn awaits_routing(&self) -> bool {
        let needs =
            self.members.state.lock().placement.refounding.as_ref().is_some_and(|last| last.needs_routing);
        needs && self.reader().routing().is_none()
    }

    /// Takes the group's entry from a new map, which may omit this replica.
    pub fn set_placement(&self, placement: &GroupEntry) {
        let mut state = self.members.state.lock();
        if state.placement != *placement {
            (state.placement, state.members) = (placement.clone(), None);
            self.members.placement_changed.send_replace(());
        }
    }

    /// Notifies when [`Self::placement`] changes.
    pub fn placement_changes(&self) -> watch::Receiver<()> {
        self.members.placement_changed.subscribe()
    }

    /// The map version that placed this replica. It is lower than the map's for a copy that is superseded.
    pub fn since(&self) -> u64 {
        let state = self.members.state.lock();
        state.placement.on(self.node).map_or(state.since, |placed| placed.since.min(state.since))
    }

    /// Whether the map wants this replica.
    pub fn is_placed(&self) -> bool {
        let state = self.members.state.lock();
        let is_superseded =
            state.placement.incoming().is_some_and(|new| new.node == self.node && new.since > state.since);
        state.placement.on(self.node).is_some() && !is_superseded
    }

    /// Whether the replica is being added, or has been removed.
    pub fn is_learner(&self) -> bool {
        !self.is_placed() || !self.replica_set().contains(self.node)
    }

    /// Whether the replica should campaign when it hears no leader. One whose removal is not committed must: it
    /// may have the longest log.
    pub fn is_electable(&self) -> bool {
        let is_placed = self.is_placed();
        let metrics = self.members.server_metrics.borrow_watched();
        let mut voters =
            metrics.membership_config.voter_ids().chain(metrics.committed_membership_config.voter_ids());
        is_placed && voters.any(|voter| voter == self.node.0)
    }

    /// The replica is new, or has caught up. Returns `false` if it is quarantined.
    pub fn promote(&self) -> bool {
        {
            let mut state = self.members.state.lock();
            (state.is_catching_up, state.members) = (false, None);
        }
        self.participation.promote()
    }

    /// Appends `next` if this replica leads in `term` and the entry with `next.id` is its newest membership.
    /// Returns once the new entry is applied. The caller excludes transfers.
    pub async fn append_members(
        &self,
        term: u64,
        next: &pb::GroupMembers,
    ) -> Result<(), RaftError<TypeConfig, ClientWriteError<TypeConfig>>> {
        let _active = self.quiescence.begin_write();
        // Also renews a learner's part of the lease, which counts as soon as it is promoted.
        self.renew_lease().await;
        let present = self.replica_set();
        let added = next.learners.iter().copied().map(NodeId).filter(|node| !present.has_member(*node));
        added.for_each(|node| self.replication.forget(node));
        let sets = [&next.voters, &next.next_voters].into_iter().filter(|set| !set.is_empty());
        let sets = sets.map(|set| set.iter().copied().collect()).collect();
        let membership = Membership::new_with_defaults(sets, next.learners.iter().copied());
        let last_membership_log_id = next.id.as_ref().map(wire::membership_id_from_wire);
        let committed_leader_id = CommittedLeaderId { term, node_id: self.node.0 };
        let preconditions = [
            Precondition::CommittedLeaderId { committed_leader_id },
            Precondition::LastMembershipLogId { last_membership_log_id },
        ];
        self.raft.append_membership(membership, EntryPayload::Blank, preconditions).await.map(drop)
    }
}
