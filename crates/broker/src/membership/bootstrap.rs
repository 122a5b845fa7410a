//! Decides whether an empty replica is new or has lost its data.
//!
//! A new replica may vote at once. One that lost its data must first recover ([`super::recovery`]). The disk
//! cannot tell them apart, so the broker asks all others in which partitions they have *hard state*: a vote, or
//! the knowledge that they lost one. Until the answer is known, the replica is no voter.
//!
//! - If one other replica has hard state, this one recovers. It has lost its own, or joins late.
//! - If all brokers have responded and no replica has hard state, this one is new.
//! - After [`BOOTSTRAP_TIMEOUT`] it does without brokers that are down, if the new replicas are a quorum. Were
//!   they not new, a majority of disks would be lost, and their data with them.
//! - Only a broker that accepts no connections is down. A broker opens its port before it replays its WAL, and is
//!   waited for. Once any broker has reported hard state in any partition, all brokers are waited for.
//!
//! Only a broker's *first* report counts, and a request carries the sender's own report. So two new brokers know
//! of each other before either can vote for the other, and no later vote is mistaken for old hard state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use evenkeel_cluster::{Quorum, ReplicaSet};
use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::{NodeId, is_not_listening};
use evenkeel_raft_storage::RecoveringReplicas;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tonic::{Code, Status};

use super::recovery::Promoter;
use crate::disk::layout::nodes;
use crate::error::BrokerError;
use crate::registry::Registry;
use crate::replica::Replica;
use crate::replica::participation::Fence;
use crate::replication::peer::Peer;

/// How long to wait for brokers that are down.
pub const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Whether anything accepts the connection is known well before this.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// What is known about another broker.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Report {
    Unknown,
    /// Nothing accepts connections at its address.
    Down,
    /// It is configured for another cluster.
    Refuses,
    /// It accepted a connection and has not responded. It stays so even if it goes down: it may have hard state.
    Starting,
    /// The partitions in which it has hard state.
    HardState(BTreeSet<u32>),
}

impl Report {
    fn hard_state(&self) -> Option<&BTreeSet<u32>> {
        match self {
            Self::HardState(groups) => Some(groups),
            Self::Unknown | Self::Down | Self::Refuses | Self::Starting => None,
        }
    }

    /// Records a failed request. Returns whether that changes the report.
    fn failed(&mut self, failure: &Status) -> bool {
        let now = match self {
            Self::HardState(_) => return false,
            _ if failure.code() == Code::FailedPrecondition => Self::Refuses,
            Self::Unknown | Self::Down if is_not_listening(failure) => Self::Down,
            _ => Self::Starting,
        };
        let before = std::mem::replace(self, now);
        *self != before
    }
}

/// By broker, for all brokers but this one.
type Reports = BTreeMap<NodeId, Report>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    New,
    LostData,
}

/// Why the replica of `group` on broker `me` is empty; `None` until that is known. Pure.
fn origin(group: u32, set: &ReplicaSet, me: NodeId, reports: &Reports, has_waited: bool) -> Option<Origin> {
    let hard_state = |node: NodeId| reports.get(&node)?.hard_state();
    if set.nodes().filter_map(hard_state).any(|groups| groups.contains(&group)) {
        return Some(Origin::LostData);
    }
    let have_all_reported = reports.values().all(|report| report.hard_state().is_some());
    let may_all_be_new = reports.values().all(|report| match report {
        Report::HardState(groups) => groups.is_empty(),
        Report::Down | Report::Refuses => true,
        Report::Unknown | Report::Starting => false,
    });
    let is_quorum_new = set.quorum().is_met(|node| node == me || hard_state(node).is_some());
    (have_all_reported || has_waited && may_all_be_new && is_quorum_new).then_some(Origin::New)
}

/// If some brokers refuse this one, its own configuration may be the wrong one. Then it bootstraps without them
/// only if a majority of all brokers agrees with it. Pure.
fn is_configuration_trusted(me: NodeId, reports: &Reports) -> bool {
    let agrees = |node: NodeId| reports.get(&node).is_none_or(|report| report.hard_state().is_some());
    !reports.values().any(|report| *report == Report::Refuses)
        || Quorum::of(reports.keys().copied().chain([me])).is_met(agrees)
}

/// Collects the other brokers' first reports. Cheap handle.
#[derive(Clone)]
pub struct Bootstrap(Arc<Inner>);

struct Inner {
    me: NodeId,
    registry: Registry,
    reports: Mutex<Reports>,
    changed: Notify,
}

impl Bootstrap {
    pub fn new(me: NodeId, registry: Registry, others: impl Iterator<Item = NodeId>) -> Self {
        let reports = Mutex::new(others.map(|node| (node, Report::Unknown)).collect());
        Self(Arc::new(Inner { me, registry, reports, changed: Notify::new() }))
    }

    /// Records another broker's report, and returns this broker's.
    pub fn exchange(&self, theirs: pb::Introduction) -> pb::Introduction {
        self.record(theirs);
        self.own_report()
    }

    /// The brokers whose reports an undetermined replica waits for.
    pub fn awaited(&self) -> Vec<NodeId> {
        let is_needed = self.0.registry.iter().any(|replica| replica.participation().is_undetermined());
        let reports = self.0.reports.lock();
        reports
            .iter()
            .filter(|(_, report)| is_needed && report.hard_state().is_none())
            .map(|(node, _)| *node)
            .collect()
    }

    /// Returns once every replica that is not quarantined is a voter.
    ///
    /// # Errors
    /// When most other brokers refuse this one, or the data directory cannot be written.
    pub async fn run(&self, promoter: Promoter) -> Result<(), BrokerError> {
        let pending =
            self.0.registry.iter().filter(|replica| !replica.is_voter() && !replica.is_quarantined());
        let (mut undetermined, lost): (Vec<_>, Vec<_>) =
            pending.partition(|replica| replica.participation().is_undetermined());
        let mut recoveries: JoinSet<()> =
            lost.into_iter().map(|replica| promoter.clone().recover(replica)).collect();
        let asked = promoter.peers.iter().filter(|_| !undetermined.is_empty());
        let mut requests: FuturesUnordered<_> = asked.map(|peer| self.request(peer)).collect();
        let mut timeout = std::pin::pin!(tokio::time::sleep(BOOTSTRAP_TIMEOUT));
        let (mut has_waited, mut refusals) = (false, 0);
        loop {
            self.settle(&mut undetermined, has_waited, &promoter, &mut recoveries).await?;
            if undetermined.is_empty() {
                break;
            }
            if has_waited {
                tracing::warn!(
                    replicas = undetermined.len(),
                    awaited = nodes(self.awaited().into_iter()),
                    "nothing is on the disk: these replicas take no part until the awaited brokers say whether the cluster is new, too"
                );
            }
            tokio::select! {
                () = self.0.changed.notified() => {}
                Some(result) = requests.next() => if let Err(refused) = result {
                    refusals += 1;
                    if refusals >= Quorum::majority_of(promoter.peers.iter().count()) {
                        return Err(refused);
                    }
                    tracing::error!(%refused, "another broker is configured for a different cluster: correct one of the two");
                },
                () = &mut timeout, if !has_waited => has_waited = true,
            }
        }
        while recoveries.join_next().await.is_some() {}
        Ok(())
    }

    /// Promotes the replicas that turn out to be new, and starts the recovery of those that lost their data.
    async fn settle(
        &self,
        undetermined: &mut Vec<Arc<Replica>>,
        has_waited: bool,
        promoter: &Promoter,
        recoveries: &mut JoinSet<()>,
    ) -> Result<(), BrokerError> {
        let (me, reports) = (self.0.me, self.0.reports.lock().clone());
        let has_waited = has_waited && is_configuration_trusted(me, &reports);
        let mut take = |wanted| -> Vec<Arc<Replica>> {
            let origin = |replica: &Replica| {
                origin(replica.partition().0, replica.replica_set(), me, &reports, has_waited)
            };
            undetermined.extract_if(.., |replica| origin(replica) == Some(wanted)).collect()
        };
        let (new, lost) = (take(Origin::New), take(Origin::LostData));
        // This must be durable before any of them votes.
        let unmark = |marks: &mut RecoveringReplicas| {
            for replica in &new {
                marks.groups.remove(&replica.partition().0);
            }
            for replica in new.iter().chain(&lost) {
                marks.may_be_new.remove(&replica.partition().0);
            }
        };
        promoter.marks.change(unmark).await?;
        let awaited = nodes(self.awaited().into_iter());
        if !new.is_empty() && awaited.is_empty() {
            tracing::info!(replicas = new.len(), "all brokers are new: bootstrapped");
        } else if !new.is_empty() {
            tracing::warn!(
                replicas = new.len(),
                down = awaited,
                "bootstrapped without brokers that are down: if they have records, stop this one now"
            );
        }
        new.iter().for_each(|replica| promoter.promote(replica));
        for replica in lost {
            replica.participation().begin_recovery(Fence::new(
                replica.replica_set().clone(),
                me,
                BTreeSet::new(),
            ));
            recoveries.spawn(promoter.clone().recover(replica));
        }
        Ok(())
    }

    fn own_report(&self) -> pb::Introduction {
        let has_hard_state = |replica: &Arc<Replica>| {
            if replica.is_voter() {
                replica.log().vote().is_some()
            } else {
                !replica.participation().is_undetermined()
            }
        };
        let groups =
            self.0.registry.iter().filter(has_hard_state).map(|replica| replica.partition().0).collect();
        pb::Introduction { node_id: self.0.me.0, groups }
    }

    fn record(&self, theirs: pb::Introduction) {
        if let Some(report) = self.0.reports.lock().get_mut(&NodeId(theirs.node_id))
            && report.hard_state().is_none()
        {
            *report = Report::HardState(theirs.groups.into_iter().collect());
            self.0.changed.notify_one();
        }
    }

    /// Asks another broker until it has reported.
    async fn request(&self, peer: &Peer) -> Result<(), BrokerError> {
        let has_reported =
            || self.0.reports.lock().get(&peer.node).is_none_or(|report| report.hard_state().is_some());
        while !has_reported() {
            self.request_once(peer).await?;
            if !has_reported() {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
        Ok(())
    }

    async fn request_once(&self, peer: &Peer) -> Result<(), BrokerError> {
        let response =
            tokio::time::timeout(REQUEST_TIMEOUT, peer.client().introduce(self.own_report())).await;
        if let Ok(Err(failure)) = &response
            && let Some(report) = self.0.reports.lock().get_mut(&peer.node)
            && report.failed(failure)
        {
            self.0.changed.notify_one();
        }
        match response {
            Ok(Ok(response)) if response.get_ref().node_id == peer.node.0 => {
                self.record(response.into_inner())
            }
            Ok(Err(refused)) if refused.code() == Code::FailedPrecondition => {
                let (node, address) = (peer.node, peer.address.clone());
                return Err(BrokerError::RefusedByPeer { node, address, reason: refused.message().into() });
            }
            // No response, or another broker's.
            _ => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_cluster::Member;
    use evenkeel_protocol::{Dialer, Priority};
    use tokio::net::TcpListener;

    use super::*;

    /// The origin of broker 0's replica of partition 7. `reports` are those of brokers 1, 2 and so on.
    fn origin_with(others: &[u64], reports: &[&Report], has_waited: bool) -> Option<Origin> {
        let members =
            others.iter().chain(&[0]).map(|node| Member { node: NodeId(*node), priority: Priority(1) });
        let reports = (1..).map(NodeId).zip(reports.iter().map(|report| (*report).clone())).collect();
        origin(7, &ReplicaSet::new(members), NodeId(0), &reports, has_waited)
    }

    fn hard_state(groups: &[u32]) -> Report {
        Report::HardState(groups.iter().copied().collect())
    }

    #[test]
    fn a_replica_is_new_if_no_other_can_have_hard_state() {
        let (new, old, down) = (hard_state(&[]), hard_state(&[1, 7]), Report::Down);
        let table = [
            ("all are new", [&new, &new], false, Some(Origin::New)),
            ("one has not reported", [&new, &down], false, None),
            ("it stays down", [&new, &down], true, Some(Origin::New)),
            ("it belongs to another cluster", [&new, &Report::Refuses], true, Some(Origin::New)),
            ("it replays its WAL", [&new, &Report::Starting], true, None),
            ("it may be up", [&new, &Report::Unknown], true, None),
            ("one of three is no quorum", [&down, &down], true, None),
            ("one has hard state", [&new, &old], false, Some(Origin::LostData)),
            ("whatever the other reports", [&Report::Starting, &old], false, Some(Origin::LostData)),
        ];
        for (case, reports, has_waited, expected) in table {
            assert_eq!(origin_with(&[1, 2], &reports, has_waited), expected, "{case}");
        }
    }

    #[test]
    fn hard_state_elsewhere_only_makes_it_wait_for_all_brokers() {
        let (new, down) = (&hard_state(&[]), &Report::Down);
        assert_eq!(origin_with(&[1], &[new, &hard_state(&[7]), new], false), Some(Origin::New));
        assert_eq!(origin_with(&[1], &[new, new, down], false), None, "broker 3 may refuse this one");
        assert_eq!(origin_with(&[1], &[new, new, down], true), Some(Origin::New));
        assert_eq!(origin_with(&[3], &[new, new, down], true), None, "one of two is no quorum");
        // Two of three disks may be lost, and the third is on broker 3.
        assert_eq!(origin_with(&[1, 3], &[new, &hard_state(&[8]), down], true), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_broker_that_accepted_a_connection_never_counts_as_down() {
        let bootstrap = Bootstrap::new(NodeId(0), Registry::default(), [NodeId(1)].into_iter());
        let peer = |address| {
            Peer::new(NodeId(1), address, "layout", &Default::default(), &Dialer::network()).unwrap()
        };
        // The port is open, and nothing serves yet.
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let starting = peer(listener.local_addr().unwrap().to_string());
        let free = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap().to_string();
        let down = peer(free);
        for (peer, expected) in
            [(&down, Report::Down), (&starting, Report::Starting), (&down, Report::Starting)]
        {
            bootstrap.request_once(peer).await.unwrap();
            assert_eq!(bootstrap.0.reports.lock()[&NodeId(1)], expected);
        }
    }
}
