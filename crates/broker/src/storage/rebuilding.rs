//! The way back of a replica that has forgotten what it promised: what it may do meanwhile, and when it
//! counts again.
//!
//! It has forgotten whom it voted for and which entries it acknowledged. Until it knows both again, or more,
//!
//! 1. it **grants no vote and does not stand**, except that of two replicas it votes for the other, which
//!    holds everything that was committed;
//! 2. it **takes entries from no leader that it may once have voted against**: first it asks the other
//!    replicas for their votes. Once a majority of the whole replica set has answered, not counting this
//!    replica and others that are being rebuilt themselves, the highest vote named is the *fence*. Leaders
//!    below it are turned away, and so are those that have not answered since the start: a leader that
//!    answers has been told to expect a log that has become shorter;
//! 3. it **counts again once it durably holds everything that its leader held** at some moment after the
//!    fence. Then its state is one that a replica that never forgot could be in: what it promised is at most
//!    its vote now, and every entry for which any leader of that vote or below may count it is in its log.
//!
//! If most replicas are lost for good, an operator may name the ones that are left (`--rely-on`). Those have
//! to suffice: they are the majority that is asked, and get this replica's vote. What only the lost ones had
//! is gone.
//!
//! Until the replica counts again, the data folder remembers that it is being rebuilt. See ARCHITECTURE.md
//! for why this loses nothing. A replica that finds nothing on its disk may have forgotten as well:
//! [`crate::storage::founding`] finds out, and until then it does not count either.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::{NodeId, PartitionId};
use evenkeel_raft_storage::types::raft::{LogId, Vote};
use evenkeel_raft_storage::{DataDirectory, Offload, Uncounted};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;

use crate::broker_error::BrokerError;
use crate::clock;
use crate::leadership::elector::Elector;
use crate::metric_definitions as metric;
use crate::replica::Replica;
use crate::replication::network::VOTE_TIMEOUT;
use crate::replication::peer::{Peer, Peers};
use crate::replication::wire;
use crate::status::StatusHub;
use crate::stop::Stop;

/// How often the other replicas are asked.
const ASK_INTERVAL_MS: u64 = 200;
/// The same once they have said what there is to fetch. A thousand replicas may be brought back at once.
const ASK_AGAIN_INTERVAL: Duration = Duration::from_secs(2);
/// How long each answer may take.
const ANSWER_MS_MAX: u64 = 1_000;

/// What the other replicas have answered so far. Pure.
#[derive(Debug)]
struct Fence {
    majority: usize,
    /// The only replicas that are left, if the others are lost; otherwise empty.
    relies_on: BTreeSet<NodeId>,
    votes: BTreeMap<NodeId, (u64, u64)>,
}

impl Fence {
    fn new(replicas: usize, relies_on: BTreeSet<NodeId>) -> Self {
        let majority = if relies_on.is_empty() { others_needed(replicas) } else { relies_on.len() };
        Self { majority, relies_on, votes: BTreeMap::new() }
    }

    /// Whether the candidate may have this replica's vote. Of two replicas the other one holds everything
    /// that was committed, and so do those that are relied on: nobody else could lead.
    fn lets_lead(&self, candidate: NodeId) -> bool {
        if self.relies_on.is_empty() { self.majority == 1 } else { self.relies_on.contains(&candidate) }
    }

    /// A replica that remembers everything has this vote now.
    fn heard(&mut self, node: NodeId, vote: Option<Vote>) {
        let vote = vote.map_or((0, 0), |vote| order(&vote));
        let known = self.votes.entry(node).or_default();
        *known = vote.max(*known);
    }

    /// Why nothing may be taken from a leader with this vote; `None` if it may.
    fn refusal(&self, leader: &Vote) -> Option<&'static str> {
        let has_told = |node: &NodeId| self.votes.contains_key(node);
        if self.votes.len() < self.majority || !self.relies_on.iter().all(has_told) {
            return Some("too few other replicas have told their votes yet");
        }
        if !self.votes.contains_key(&NodeId(leader.leader_id.node_id)) {
            return Some("this leader has not told its vote yet");
        }
        let fence = self.votes.values().max().copied().unwrap_or_default();
        (order(leader) < fence).then_some("a newer leader or candidate is known")
    }
}

/// How many others that remember everything it takes to bring back one of `replicas`. Of two, both took part
/// in every decision, so the other one knows everything.
pub fn others_needed(replicas: usize) -> usize {
    (replicas / 2 + 1).min(replicas - 1)
}

/// Whether the candidate that the replica had voted for may be missing among the others that it takes.
fn may_lack_candidate(replicas: usize) -> bool {
    others_needed(replicas) + 1 < replicas
}

/// Votes for the same leader are the same, whether a majority has granted them or not.
fn order(vote: &Vote) -> (u64, u64) {
    (vote.leader_id.term, vote.leader_id.node_id)
}

/// Whether a replica counts.
#[derive(Debug)]
enum Stage {
    Counts,
    /// It found nothing on its disk, and it is not known yet whether that is because it is new.
    InDoubt,
    Forgot(Fence),
    /// It differs from the majority, and is stopped until an operator rebuilds it.
    Quarantined,
}

/// Whether a replica is being rebuilt, and how far that has got. Cheap handle.
#[derive(Clone, Debug)]
pub struct Rebuilding(Arc<Mutex<Stage>>);

impl Rebuilding {
    /// For a replica that remembers everything.
    pub fn done() -> Self {
        Self(Arc::new(Mutex::new(Stage::Counts)))
    }

    /// For a replica that may be new.
    pub fn in_doubt() -> Self {
        Self(Arc::new(Mutex::new(Stage::InDoubt)))
    }

    /// For a replica in a set of `replicas` that has forgotten. It relies on `relies_on` if all others are
    /// lost.
    pub fn begun(replicas: usize, relies_on: BTreeSet<NodeId>) -> Self {
        Self(Arc::new(Mutex::new(Stage::Forgot(Fence::new(replicas, relies_on)))))
    }

    /// It has turned out that a replica in a set of `replicas` has forgotten.
    pub fn begin(&self, replicas: usize) {
        *self.0.lock() = Stage::Forgot(Fence::new(replicas, BTreeSet::new()));
    }

    /// The replica takes no part for as long as the broker runs.
    pub fn quarantine(&self) {
        *self.0.lock() = Stage::Quarantined;
    }

    pub fn is_quarantined(&self) -> bool {
        matches!(*self.0.lock(), Stage::Quarantined)
    }

    /// Whether the replica does not count: it is new, is being rebuilt, or is quarantined.
    pub fn is_under_way(&self) -> bool {
        !matches!(*self.0.lock(), Stage::Counts)
    }

    /// Whether the replica refuses this candidate its vote.
    pub fn withholds_vote(&self, candidate: NodeId) -> bool {
        match &*self.0.lock() {
            Stage::Counts => false,
            Stage::InDoubt | Stage::Quarantined => true,
            Stage::Forgot(fence) => !fence.lets_lead(candidate),
        }
    }

    /// Whether the replica may be new.
    pub fn is_in_doubt(&self) -> bool {
        matches!(*self.0.lock(), Stage::InDoubt)
    }

    /// Why the replica refuses a leader with this vote, if it does.
    pub fn refusal(&self, partition: PartitionId, leader: &Vote) -> Option<String> {
        let why = match &*self.0.lock() {
            Stage::Counts => None,
            Stage::InDoubt => Some("it may be new, or have lost its disk"),
            Stage::Forgot(fence) => fence.refusal(leader),
            Stage::Quarantined => Some("it is quarantined"),
        };
        Some(format!("the replica of partition {partition} does not count here yet: {}", why?))
    }
}

/// What a broker's data folder says about replicas that do not count yet.
pub struct Marks {
    data: Arc<DataDirectory>,
    offload: Offload,
    uncounted: tokio::sync::Mutex<Uncounted>,
}

impl Marks {
    /// Reads what the folder says.
    pub fn read(data: Arc<DataDirectory>, offload: Offload) -> Result<Self, BrokerError> {
        let uncounted = data.rebuilding().map_err(|source| failed(&data, source))?;
        Ok(Self { data, offload, uncounted: tokio::sync::Mutex::new(uncounted) })
    }

    pub async fn uncounted(&self) -> Uncounted {
        self.uncounted.lock().await.clone()
    }

    /// Makes a change durably.
    pub async fn change(&self, change: impl FnOnce(&mut Uncounted)) -> Result<(), BrokerError> {
        let mut known = self.uncounted.lock().await;
        let mut changed = known.clone();
        change(&mut changed);
        if changed != *known {
            let (data, written) = (self.data.clone(), changed.clone());
            let written = self.offload.run(move || data.set_rebuilding(&written)).await;
            written.and_then(|written| written).map_err(|source| failed(&self.data, source))?;
            *known = changed;
        }
        Ok(())
    }
}

fn failed(data: &DataDirectory, source: io::Error) -> BrokerError {
    BrokerError::Rebuilding { directory: data.path().display().to_string(), source }
}

/// What it takes to make a replica count. Cheap handle.
#[derive(Clone)]
pub struct Admission {
    pub peers: Peers,
    pub marks: Arc<Marks>,
    pub elector: Elector,
    pub status: StatusHub,
}

impl Admission {
    /// From now on the replica votes and stands.
    pub fn admit(&self, replica: &Replica) {
        let is_new = replica.rebuilding.is_in_doubt();
        match &mut *replica.rebuilding.0.lock() {
            Stage::Quarantined => return,
            stage => *stage = Stage::Counts,
        }
        self.elector.add(replica.partition, replica.rank(), is_new);
        self.status.changed(replica.partition);
    }
}

/// What one of the other replicas answered.
struct Standing {
    vote: Option<Vote>,
    /// The last entry of its log, if it leads.
    leads_up_to: Option<LogId>,
}

/// Brings one replica back, until it counts again or `stop`.
pub async fn bring_back(replica: Arc<Replica>, admission: Admission, mut stop: Stop) {
    let partition = replica.partition;
    metric::rebuilding(partition.0, true);
    tracing::warn!(
        %partition,
        "this replica is being rebuilt from its peers: it has no vote until it holds everything again"
    );
    // A candidate that this replica voted for may still get votes from replicas that reported theirs earlier.
    // After this wait it has them, or never will. The lease allows for clocks that differ.
    if may_lack_candidate(replica.members.len()) {
        tokio::select! {
            () = tokio::time::sleep(VOTE_TIMEOUT + replica.lease) => {}
            () = stop.requested() => return,
        }
    }
    // What the leader with this vote held at some moment after it answered.
    let mut goal: Option<(Vote, LogId)> = None;
    let mut ask_at = clock::now();
    loop {
        let is_taught = goal.is_some_and(|(vote, _)| replica.rebuilding.refusal(partition, &vote).is_none());
        let answers = if is_taught && clock::now() < ask_at {
            Vec::new()
        } else {
            ask_at = clock::now() + ASK_AGAIN_INTERVAL;
            ask_all(&replica, &admission.peers).await
        };
        for (node, standing) in answers {
            if let Stage::Forgot(fence) = &mut *replica.rebuilding.0.lock() {
                fence.heard(node, standing.vote);
            }
            if let (Some(vote), Some(last)) = (standing.vote, standing.leads_up_to)
                && goal.is_none_or(|(known, _)| order(&known) < order(&vote))
            {
                goal = Some((vote, last));
            }
        }
        if let Some((vote, last)) = goal
            && replica.rebuilding.refusal(partition, &vote).is_none()
            && holds(&replica, &vote, &last).await
        {
            match admission.marks.change(|marks| marks.remove(partition.0)).await {
                Ok(()) => break,
                Err(error) => {
                    tracing::error!(%partition, %error, "cannot remember that the replica is whole")
                }
            }
        }
        tokio::select! {
            () = tokio::time::sleep(Duration::from_millis(ASK_INTERVAL_MS)) => {}
            () = stop.requested() => return,
        }
    }
    admission.admit(&replica);
    metric::rebuilding(partition.0, false);
    tracing::info!(%partition, "the replica is rebuilt: it votes and counts again");
}

/// Whether this replica follows the leader with this vote and durably has its log up to `last`.
async fn holds(replica: &Replica, vote: &Vote, last: &LogId) -> bool {
    let log = &replica.log;
    let follows = log.vote().is_some_and(|own| order(&own) == order(vote) && own.committed);
    let purged = log.state().last_purged_log_id;
    let has =
        purged.is_some_and(|purged| purged.index >= last.index) || log.log_id(last.index) == Some(*last);
    // The log was looked at before the flush: what it said then is durable once everything queued is.
    follows && has && log.flush().await.is_ok()
}

async fn ask_all(replica: &Replica, peers: &Peers) -> Vec<(NodeId, Standing)> {
    let others = replica.members.iter().filter_map(|member| peers.get(member.node));
    let asked: FuturesUnordered<_> = others.map(|peer| ask(replica, peer)).collect();
    asked.filter_map(|answer| async { answer }).collect().await
}

async fn ask(replica: &Replica, peer: &Peer) -> Option<(NodeId, Standing)> {
    let request = pb::StandingRequest { group: replica.partition.0, node_id: replica.me.0 };
    let mut client = peer.client();
    let answer = tokio::time::timeout(Duration::from_millis(ANSWER_MS_MAX), client.standing(request));
    let answer = answer.await.ok()?.ok()?.into_inner();
    if answer.rebuilding {
        return None;
    }
    let leads_up_to = answer.leads_up_to.as_ref().map(wire::log_id_from_wire);
    Some((peer.node, Standing { vote: answer.vote.as_ref().map(wire::vote_from_wire), leads_up_to }))
}

/// Answers a replica that asks: what this one has promised and, if it leads, up to where its log goes.
pub async fn tell(replica: &Replica, asks: NodeId) -> pb::StandingResponse {
    if replica.rebuilding.is_under_way() {
        return pb::StandingResponse { rebuilding: true, ..Default::default() };
    }
    // A vote that is only promised may never be given. Reporting it would keep the other replica from
    // following a leader that goes on leading.
    let before = replica.log.given_vote();
    let leads =
        replica.leads().filter(|epoch| before.is_some_and(|vote| order(&vote) == (epoch.term, epoch.node.0)));
    let mut leads_up_to = None;
    if leads.is_some() && replica.members.iter().any(|member| member.node == asks) {
        // The leader still counts what the other acknowledged before it forgot.
        match replica.raft.trigger().allow_next_revert(&asks.0, true).await {
            Ok(Ok(())) => leads_up_to = replica.log.state().last_log_id,
            Ok(Err(error)) => tracing::debug!(partition = %replica.partition, %error, "leads no longer"),
            Err(error) => tracing::warn!(partition = %replica.partition, %error, "the replica has stopped"),
        }
    }
    let after = replica.log.given_vote();
    if before.map(|vote| order(&vote)) != after.map(|vote| order(&vote)) {
        leads_up_to = None;
    }
    pb::StandingResponse {
        vote: after.as_ref().map(wire::vote_to_wire),
        leads_up_to: leads_up_to.as_ref().map(wire::log_id_to_wire),
        rebuilding: false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vote(term: u64, node: u64) -> Vote {
        Vote::new_committed(term, node)
    }

    #[test]
    fn nothing_is_taken_before_a_majority_that_remembers_has_told_its_votes() {
        let mut fence = Fence::new(3, BTreeSet::new());
        assert!(fence.refusal(&vote(9, 1)).is_some());
        fence.heard(NodeId(1), Some(vote(4, 1)));
        assert!(fence.refusal(&vote(9, 1)).is_some(), "broker 2 may be the one that it voted for");
        fence.heard(NodeId(1), Some(vote(4, 1)));
        assert!(fence.refusal(&vote(9, 1)).is_some(), "one replica that answers twice is one");
        fence.heard(NodeId(2), None);
        assert_eq!(fence.refusal(&vote(4, 1)), None);
    }

    #[test]
    fn where_all_others_have_to_tell_their_votes_the_candidate_is_among_them() {
        assert_eq!([2, 3, 4, 5, 7].map(may_lack_candidate), [false, false, false, true, true]);
    }

    #[test]
    fn one_of_two_replicas_relies_on_the_other_alone_and_lets_it_lead() {
        let begun = |replicas| Rebuilding::begun(replicas, BTreeSet::new());
        let (rebuilding, other) = (begun(2), NodeId(1));
        let leader = vote(4, 1);
        assert!(rebuilding.refusal(PartitionId(1), &leader).is_some(), "it has not told its vote yet");
        assert!(!rebuilding.withholds_vote(other) && begun(3).withholds_vote(other));
        assert!(Rebuilding::in_doubt().withholds_vote(other) && !Rebuilding::done().withholds_vote(other));
        let Stage::Forgot(fence) = &mut *rebuilding.0.lock() else { panic!() };
        fence.heard(NodeId(1), Some(leader));
        assert_eq!(fence.refusal(&leader), None);
    }

    #[test]
    fn a_replica_whose_others_are_lost_lets_those_lead_that_are_left_and_nobody_else() {
        let rebuilding = Rebuilding::begun(5, [1, 2].map(NodeId).into());
        assert!(!rebuilding.withholds_vote(NodeId(2)) && rebuilding.withholds_vote(NodeId(3)));
        let Stage::Forgot(fence) = &mut *rebuilding.0.lock() else { panic!() };
        for (told, node) in [(None, 1), (Some(vote(4, 1)), 3)] {
            fence.heard(NodeId(node), told);
            assert!(fence.refusal(&vote(4, 1)).is_some(), "broker 2 has not told its vote yet");
        }
        fence.heard(NodeId(2), None);
        assert_eq!(fence.refusal(&vote(4, 1)), None);
    }

    #[test]
    fn a_leader_below_the_highest_vote_told_is_turned_away() {
        let mut fence = Fence::new(3, BTreeSet::new());
        fence.heard(NodeId(1), Some(vote(4, 1)));
        // It voted for broker 2 in term 5 before it forgot; broker 1 has not heard of that.
        fence.heard(NodeId(2), Some(Vote::new(5, 2)));
        assert!(fence.refusal(&vote(4, 1)).is_some());
        assert_eq!(fence.refusal(&vote(5, 2)), None);
        assert_eq!(fence.refusal(&vote(6, 1)), None);
        // Two replicas may lead in one term.
        assert!(fence.refusal(&vote(5, 1)).is_some());
    }

    #[test]
    fn an_older_answer_does_not_lower_the_fence() {
        let mut fence = Fence::new(3, BTreeSet::new());
        fence.heard(NodeId(1), Some(vote(7, 1)));
        fence.heard(NodeId(2), Some(vote(3, 2)));
        fence.heard(NodeId(1), Some(vote(3, 2)));
        assert!(fence.refusal(&vote(3, 2)).is_some());
    }

    #[test]
    fn a_leader_that_has_not_answered_since_the_start_is_turned_away() {
        let mut fence = Fence::new(5, BTreeSet::new());
        for node in 1..=3 {
            fence.heard(NodeId(node), Some(vote(4, 4)));
        }
        assert!(fence.refusal(&vote(4, 4)).is_some());
        fence.heard(NodeId(4), Some(vote(4, 4)));
        assert_eq!(fence.refusal(&vote(4, 4)), None);
    }
}
