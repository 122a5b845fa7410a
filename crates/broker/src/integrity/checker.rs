//! Compares this broker's replicas with their peers: whenever a broker connects, and periodically.
//!
//! Each broker judges only its own replicas. A partition that has applied nothing since its last successful
//! comparison is skipped, so an idle cluster sends nothing.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use evenkeel_cluster::words::listed;
use evenkeel_protocol::NodeId;
use evenkeel_protocol::internal::v1 as pb;
use futures::StreamExt;
use tokio::time::{Instant, sleep, timeout};

use super::checksums::{point_at, point_from_wire};
use super::compare::{Comparison, Judgement, compare, judge};
use super::quarantine::Quarantine;
use crate::metric_definitions as metric;
use crate::registry::Registry;
use crate::replica::Replica;
use crate::replication::peer::Peer;
use crate::status::StatusHub;

const ROUND_INTERVAL: Duration = Duration::from_secs(5);
/// How often connections are polled, and the interval of rounds just after one has changed.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// For this long after a change of connections, replicas may still be replaying their logs.
const FREQUENT_ROUNDS: Duration = Duration::from_secs(2);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const GROUPS_PER_REQUEST: usize = 256;
const RESTARTS_AT_ONCE: usize = 16;

/// Runs the rounds of one broker.
pub struct Checker {
    pub status: StatusHub,
    pub quarantine: Quarantine,
}

/// What earlier rounds found out about one other broker.
struct PeerState {
    peer: Arc<Peer>,
    connections: u64,
    /// By group: the index at which the two replicas were the same, on this connection.
    same_at: HashMap<u32, u64>,
    /// By group: which process reported which committed index as durable, for the replica placed at which map
    /// version.
    durable: HashMap<u32, (u64, u64, Option<u64>)>,
}

impl Checker {
    /// Never returns.
    pub async fn run(self) {
        let mut peers: Vec<PeerState> = Vec::new();
        let (mut changed_at, mut checked_at) = (Instant::now(), Instant::now());
        loop {
            sleep(POLL_INTERVAL).await;
            self.follow_peers(&mut peers);
            for state in peers.iter_mut().filter(|state| state.connections != state.peer.connections()) {
                state.connections = state.peer.connections();
                state.same_at.clear();
                changed_at = Instant::now();
            }
            if changed_at.elapsed() < FREQUENT_ROUNDS || checked_at.elapsed() >= ROUND_INTERVAL {
                self.round(&mut peers).await;
                checked_at = Instant::now();
            }
        }
    }

    /// Keeps one state for each present peer.
    fn follow_peers(&self, states: &mut Vec<PeerState>) {
        let peers = self.status.peers().list();
        states.retain(|state| peers.iter().any(|peer| Arc::ptr_eq(peer, &state.peer)));
        for peer in peers.iter() {
            if states.iter().all(|state| state.peer.node != peer.node) {
                states.push(PeerState {
                    peer: peer.clone(),
                    connections: 0,
                    same_at: Default::default(),
                    durable: Default::default(),
                });
            }
        }
    }

    async fn round(&self, peers: &mut [PeerState]) {
        let asked = peers
            .iter_mut()
            .map(async |state| (state.peer.node, state.compare(self.status.registry()).await));
        let results = futures::future::join_all(asked).await;
        let mut restarts = Vec::new();
        for replica in self.status.registry().list().iter().filter(|replica| takes_part(replica)) {
            let of_peer = |(node, by_group): &(NodeId, HashMap<u32, Comparison>)| {
                Some((*node, *by_group.get(&replica.partition().0)?))
            };
            let comparisons: BTreeMap<NodeId, Comparison> = results.iter().filter_map(of_peer).collect();
            match judge(replica.replica_set().quorum(), replica.node(), &comparisons) {
                Judgement::Sound => self.set_disputed(replica, BTreeSet::new()),
                Judgement::Disputed(others) => self.set_disputed(replica, others),
                Judgement::Outvoted(others) => {
                    self.set_disputed(replica, BTreeSet::new());
                    let reason = format!("it applied other entries than brokers {}", listed(&others));
                    self.quarantine.impose(replica, &reason).await;
                }
            }
            if replica.leads().is_some()
                && comparisons.values().any(|found| *found == Comparison::NeedsRestart)
            {
                restarts.push(replica.clone());
            }
        }
        futures::stream::iter(restarts).for_each_concurrent(RESTARTS_AT_ONCE, restart_checksum).await;
    }

    fn set_disputed(&self, replica: &Replica, others: BTreeSet<NodeId>) {
        if !replica.set_differs_from(&others) {
            return;
        }
        let partition = replica.partition();
        self.status.changed(partition);
        if !others.is_empty() {
            tracing::error!(
                %partition,
                "this replica applied other entries than broker {}, and no majority decides which is right; start the \
                 brokers that are down, or see docs/runbooks/EvenkeelReplicaDiverged.md",
                listed(&others)
            );
        }
    }
}

/// A removed replica is about to be deleted, and no longer knows the group's members.
fn takes_part(replica: &Replica) -> bool {
    replica.is_voter() && replica.is_placed()
}

/// A proposal that fails is made again after the next round.
async fn restart_checksum(replica: Arc<Replica>) {
    let command = pb::Command { restart_checksum: true, ..Default::default() };
    let _ = timeout(REQUEST_TIMEOUT, replica.write_own(&command)).await;
}

impl PeerState {
    /// Compares the replicas that both brokers hold. Returns the results by group.
    async fn compare(&mut self, registry: &Registry) -> HashMap<u32, Comparison> {
        let (mut results, mut due) = (HashMap::new(), Vec::new());
        if !*self.peer.connected().borrow() {
            return results;
        }
        let shared = registry.iter().filter(|replica| replica.others().any(|node| node == self.peer.node));
        for replica in shared.filter(|replica| takes_part(replica)) {
            let (group, index) = (replica.partition().0, *replica.reader().applied().borrow());
            if self.same_at.get(&group) == Some(&index) {
                results.insert(group, Comparison::Same);
            } else {
                due.push(pb::AppliedIndex { group, index });
            }
        }
        for applied in due.chunks(GROUPS_PER_REQUEST) {
            let mut client = self.peer.integrity_client();
            let request = client.checksums(pb::ChecksumsRequest { applied: applied.to_vec() });
            let Ok(Ok(response)) = timeout(REQUEST_TIMEOUT, request).await else { break };
            let pb::ChecksumsResponse { replicas: reported, process } = response.into_inner();
            for theirs in reported {
                let Some(replica) = registry.get(theirs.group) else { continue };
                self.check_durable(&replica, process, &theirs);
                results.insert(theirs.group, self.compare_one(&replica, &theirs).await);
            }
        }
        results
    }

    async fn compare_one(&mut self, replica: &Replica, theirs: &pb::ReplicaChecksum) -> Comparison {
        let now = replica.reader().checksum();
        let (Some(applied), Some(point)) = (now.applied, point_from_wire(theirs)) else {
            return Comparison::Unknown;
        };
        let index = point.log_id.index;
        if index > applied.index {
            return Comparison::Unknown;
        }
        let comparison = compare(applied, point_at(replica.log(), now, index).await, point);
        if comparison == Comparison::Same {
            self.same_at.insert(theirs.group, index);
        }
        comparison
    }

    /// Warns if the broker restarted without committed entries that it had on disk. Its leader notices that
    /// too, but only if it has led since before the restart.
    fn check_durable(&mut self, replica: &Replica, process: u64, theirs: &pb::ReplicaChecksum) {
        let since = replica.placement().on(self.peer.node).map(|placed| placed.since);
        let before = self.durable.insert(theirs.group, (process, theirs.durable_index, since));
        if let Some((earlier_process, durable, earlier_since)) = before
            // A replica that was removed and added again begins empty.
            && earlier_since == since
            && earlier_process != process
            && theirs.last_index_at_start < durable
        {
            metric::log_went_backwards(theirs.group, self.peer.node, durable);
        }
    }
}
