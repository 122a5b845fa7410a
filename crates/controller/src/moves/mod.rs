//! Brings each group's members to what the map wants.
//!
//! The [`Mover`] decides nothing about placement: it follows the targets that it finds. Every step names the
//! leader's term and the membership that it was decided on, so it is safe to send twice, late, or from two
//! gateways.

mod stall;
mod step;

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use evenkeel_cluster::map::{ClusterMap, GroupEntry, MemberState};
use evenkeel_cluster::topology::Topology;
use evenkeel_cluster::words;
use evenkeel_protocol::internal::v1::change_members_request::Step as WireStep;
use evenkeel_protocol::internal::v1::change_members_response::Result as StepResult;
use evenkeel_protocol::internal::v1::{ChangeMembersRequest, GroupMembers, MembershipId, Swap};
use evenkeel_protocol::{Backoff, Epoch, NodeId, PartitionId};
use tokio::task::JoinSet;
use tokio::time::Instant;

pub(crate) use self::stall::{OBSTACLE_STALLS_AFTER, cannot_receive, leaderless};
pub(crate) use self::step::{Direction, Newcomer, replica_on};
use self::step::{Step, Wait, adopted, is_settled, next_step};
use crate::cluster::{Cluster, within};
use crate::metric_definitions;

const STEP_TIMEOUT: Duration = Duration::from_secs(10);
const CALLS_IN_FLIGHT_MAX: usize = 256;
/// How long the topology may take to show a step that was, or may have been, committed.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// The wait after a refused step. It doubles up to [`RETRY_MAX`].
const RETRY_MIN: Duration = Duration::from_millis(20);
const RETRY_MAX: Duration = Duration::from_secs(1);
/// The map follows a log only after they have differed for this long. A deposed leader steps down sooner.
const ADOPT_AFTER: Duration = Duration::from_secs(5);

/// What a step was decided on.
type Basis = (Epoch, Option<MembershipId>);

/// A group that is not settled.
struct Tracked {
    entry: GroupEntry,
    /// A map version that has `entry`. The report of a leader with an older map may describe an earlier move
    /// between the same brokers.
    seen_at: u64,
    step: Step,
    /// Grows while the newcomer receives data.
    progress: u64,
    /// Since when `step` and `progress` are unchanged.
    since: Instant,
    /// The last step that was sent. Until that time, nothing else is decided on the same basis.
    sent: Option<(Basis, Instant)>,
    backoff: Backoff,
    refusal: Option<String>,
}

/// A leader's response to a step.
struct Response {
    group: PartitionId,
    basis: Basis,
    result: StepResult,
    detail: String,
}

/// Sends the steps of all moves. It keeps only what paces them, so a new one can take over at any time.
pub(crate) struct Mover {
    cluster: Arc<dyn Cluster>,
    tracked: BTreeMap<PartitionId, Tracked>,
    calls: JoinSet<Response>,
}

/// New entries for the map.
#[derive(Debug, Default)]
pub(crate) struct Edits {
    entries: Vec<(PartitionId, GroupEntry)>,
    /// Brokers that vote, although the map does not count them as members.
    voters: Vec<NodeId>,
    /// How many entries finish a move.
    finished: u64,
}

impl Edits {
    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.voters.is_empty()
    }

    pub(crate) fn apply(&self, map: &mut ClusterMap) {
        for (_, broker) in map.brokers.iter_mut().filter(|(node, _)| self.voters.contains(node)) {
            broker.state = MemberState::Active;
        }
        for (id, entry) in &self.entries {
            map.groups[id.0 as usize] = entry.clone();
        }
    }

    /// Called once they are stored.
    pub(crate) fn count(&self) {
        metric_definitions::replica_moves().increment(self.finished);
    }
}

/// Whether no group has a target, a learner, or other voters than the map's.
pub(crate) fn are_all_settled(map: &ClusterMap, topology: &Topology) -> bool {
    map.groups().all(|(id, entry)| is_settled(entry, members_of(topology, id)))
}

fn members_of(topology: &Topology, id: PartitionId) -> Option<&GroupMembers> {
    topology.partition(id)?.members.as_ref()
}

impl Mover {
    pub(crate) fn new(cluster: Arc<dyn Cluster>) -> Self {
        Self { cluster, tracked: BTreeMap::new(), calls: JoinSet::new() }
    }

    /// Sends the steps that are due, and returns what to write to the map. `map` must have been read after
    /// `topology` was taken: otherwise the learner of a newer move would look like a stray one.
    pub(crate) fn advance(
        &mut self,
        map: &ClusterMap,
        topology: &Topology,
        direction: impl Fn(&GroupEntry) -> Direction,
    ) -> Edits {
        while let Some(response) = self.calls.try_join_next() {
            self.record(response.ok());
        }
        let mut edits = Edits::default();
        for (id, entry) in map.groups() {
            if is_settled(entry, members_of(topology, id)) {
                self.tracked.remove(&id);
                continue;
            }
            let mut tracked = match self.tracked.remove(&id) {
                Some(tracked) if tracked.entry == *entry => tracked,
                _ => Tracked::new(entry.clone(), map.head.version),
            };
            match tracked.observe(id, topology, direction(entry)) {
                Some((basis, members)) if !tracked.awaits_report(basis) => {
                    if let Some(step) = wire_step(tracked.step) {
                        self.send(id, &mut tracked, basis, step);
                    } else if let Some(entry) = tracked.edit(id, members, topology) {
                        edits.finished += u64::from(tracked.step == Step::Finish);
                        edits.entries.push((id, entry));
                    } else if tracked.may_adopt() {
                        // The topology shows the replicas of members only.
                        let is_standby =
                            |node: &NodeId| map.brokers.get(node).is_some_and(|b| !b.state.is_member());
                        edits
                            .voters
                            .extend(members.voters.iter().map(|node| NodeId(*node)).filter(is_standby));
                    }
                }
                _ => {}
            }
            self.tracked.insert(id, tracked);
        }
        edits
    }

    fn send(&mut self, group: PartitionId, tracked: &mut Tracked, basis: Basis, step: WireStep) {
        if self.calls.len() >= CALLS_IN_FLIGHT_MAX {
            return;
        }
        let (epoch, members_id) = basis;
        tracing::debug!(%group, leader = %epoch.node, ?step, "changing members");
        tracked.sent = Some((basis, Instant::now() + STEP_TIMEOUT));
        let request = ChangeMembersRequest {
            partition_id: group.0,
            term: epoch.term,
            members_id,
            map_version: tracked.seen_at,
            step: Some(step),
        };
        let cluster = Arc::clone(&self.cluster);
        self.calls.spawn(async move {
            let (result, detail) =
                match within(STEP_TIMEOUT, cluster.change_members(epoch.node, request)).await {
                    Ok(response) => (response.result(), response.detail),
                    Err(problem) => (StepResult::Unknown, problem),
                };
            Response { group, basis, result, detail }
        });
    }

    /// Returns when a refused step is due again, or a leader has responded.
    pub(crate) async fn wait(&mut self) {
        let now = Instant::now();
        let due =
            self.tracked.values().filter_map(|tracked| Some(tracked.sent?.1)).filter(|at| *at > now).min();
        let retry = async {
            match due {
                Some(at) => tokio::time::sleep_until(at).await,
                None => pending().await,
            }
        };
        tokio::select! {
            Some(response) = self.calls.join_next() => self.record(response.ok()),
            () = retry => {}
        }
    }

    fn record(&mut self, response: Option<Response>) {
        let Some(Response { group, basis, result, detail }) = response else { return };
        tracing::debug!(%group, ?result, detail, "the leader responded to a change of members");
        let is_current = |tracked: &&mut Tracked| tracked.sent.is_some_and(|(sent, _)| sent == basis);
        let Some(tracked) = self.tracked.get_mut(&group).filter(is_current) else { return };
        let wait = if matches!(result, StepResult::Committed | StepResult::Unknown) {
            REPORT_TIMEOUT
        } else {
            tracked.backoff.next_delay(rand::random(), None)
        };
        tracked.sent = Some((basis, Instant::now() + wait));
        tracked.refusal = (result != StepResult::Committed).then_some(detail);
    }

    /// Why the group's move makes no progress, if it makes none.
    pub(crate) fn stall(&self, id: PartitionId, topology: &Topology) -> Option<String> {
        let tracked = self.tracked.get(&id)?;
        stall::explain(topology, id, tracked.step, tracked.refusal.as_deref(), tracked.since.elapsed())
    }
}

impl Tracked {
    fn new(entry: GroupEntry, seen_at: u64) -> Self {
        let (step, since) = (Step::Settled, Instant::now());
        Self {
            entry,
            seen_at,
            step,
            progress: 0,
            since,
            sent: None,
            backoff: Backoff::new(RETRY_MIN, RETRY_MAX),
            refusal: None,
        }
    }

    /// Decides the step. Returns the leader's report, if there is one that is recent enough.
    fn observe<'a>(
        &mut self,
        id: PartitionId,
        topology: &'a Topology,
        direction: Direction,
    ) -> Option<(Basis, &'a GroupMembers)> {
        let epoch = topology.leader_epoch(id);
        let is_recent = |epoch: &Epoch| {
            topology.any_broker(epoch.node).is_some_and(|leader| leader.map_version >= self.seen_at)
        };
        let report = epoch.filter(is_recent).zip(members_of(topology, id));
        let incoming = self.entry.incoming();
        let step = match report {
            Some((_, members)) => {
                let newcomer =
                    incoming.map_or(Newcomer::CaughtUp, |placed| Newcomer::of(topology, id, placed));
                next_step(&self.entry, members, newcomer, direction)
            }
            None if epoch.is_some() => Step::Wait(Wait::LeadersMap),
            None => Step::Wait(Wait::Leader),
        };
        let is_copying = matches!(step, Step::Wait(Wait::Newcomer(_, Newcomer::Recovering)));
        let copy = incoming.filter(|_| is_copying).and_then(|placed| replica_on(topology, id, placed.node));
        let progress = copy.map_or(0, |copy| copy.received_bytes.saturating_add(copy.indices.last_log));
        if (step, progress) != (self.step, self.progress) {
            (self.step, self.progress, self.since) = (step, progress, Instant::now());
            (self.backoff, self.refusal) = (Backoff::new(RETRY_MIN, RETRY_MAX), None);
        }
        report.map(|(epoch, members)| ((epoch, members.id), members))
    }

    fn awaits_report(&self, basis: Basis) -> bool {
        self.sent.is_some_and(|(sent, until)| sent == basis && Instant::now() < until)
    }

    fn may_adopt(&self) -> bool {
        self.step == Step::Adopt && self.since.elapsed() >= ADOPT_AFTER
    }

    /// The group's new entry, if its step is a write of the map.
    fn edit(&self, id: PartitionId, members: &GroupMembers, topology: &Topology) -> Option<GroupEntry> {
        match self.step {
            Step::Finish => Some(self.entry.settled_on(self.entry.target.clone()?)),
            Step::Revert => Some(self.entry.settled_on(self.entry.replicas.clone())),
            _ if self.may_adopt() => {
                let voters = || members.voters.iter().map(|node| NodeId(*node));
                // A voter that is mapped with another `since` than its copy's would look superseded.
                let is_reported = |node| topology.broker(node).is_some_and(|broker| broker.reachable);
                let is_known = |node| self.entry.on(node).is_some() || is_reported(node);
                if members.voters.is_empty() || !voters().all(is_known) {
                    return None;
                }
                let (group, brokers) = (words::group(id), words::brokers(voters()));
                tracing::warn!("the voters of {group} are {brokers}: correcting the cluster map");
                Some(adopted(&self.entry, members, |node| {
                    replica_on(topology, id, node).map_or(0, |r| r.since)
                }))
            }
            _ => None,
        }
    }
}

fn wire_step(step: Step) -> Option<WireStep> {
    let id = |node: Option<NodeId>| node.map(|node| node.0);
    match step {
        Step::AddLearner(node) => Some(WireStep::AddLearner(node.0)),
        Step::RemoveLearner(node) => Some(WireStep::RemoveLearner(node.0)),
        Step::Swap { promote, remove } => {
            Some(WireStep::Swap(Swap { promote: id(promote), remove: id(remove) }))
        }
        _ => None,
    }
}
