//! Supplies the election schedule with the time and with events, and carries out what it decides.
//!
//! One timer serves all replicas of the broker. [`crate::election::schedule`] says which replica stands
//! when.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use evenkeel_protocol::{NodeId, PartitionId};
use openraft::ServerState;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::schedule::{ElectionSchedule, ElectionTimes, GroupId, Order};
use crate::clock;
use crate::config::Options;
use crate::metric_definitions::heartbeat_missed;
use crate::registry::Registry;
use crate::replica::Replica;
use crate::replication::network::VOTE_TIMEOUT;

/// The lease must have expired at every voter when a replica campaigns, and voters receive the same heartbeat
/// some milliseconds apart.
const LEASE_MARGIN: Duration = Duration::from_millis(15);
/// The schedule looks again at least this often, so that a lost wake-up costs little.
const LOOK_AGAIN_MS: u64 = 1_000;

/// Why a broker leaves leadership to others wherever another can take it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Impediment {
    Drained,
    DiskFull,
    /// Its state database is damaged: it could not send a replica what it cannot read.
    Damaged,
    DiskHangs,
    /// No other broker connects to it.
    Unreachable,
}

/// Why a broker could not lead at all, rather than should not.
pub const INELIGIBLE: [Impediment; 2] = [Impediment::DiskHangs, Impediment::Unreachable];

/// Cheap handle.
#[derive(Clone)]
pub struct Elector(Arc<Inner>);

struct Inner {
    state: Mutex<State>,
    wake: Notify,
    times: ElectionTimes,
}

struct State {
    schedule: ElectionSchedule,
    /// When each partition's leader was last heard, for the heartbeat metric.
    heard: HashMap<PartitionId, Instant>,
    /// When each replica last stood.
    stood: HashMap<PartitionId, Instant>,
    /// When each replica voted for a candidate that has not been heard since.
    voted: HashMap<PartitionId, Instant>,
    /// Why this broker stands only where nobody else does.
    yields: HashSet<Impediment>,
    /// A stopping broker no longer stands.
    is_stopping: bool,
    /// When another broker was last heard on a connection of its own.
    broker_heard_at: Option<Instant>,
}

impl Elector {
    pub fn configured(options: &Options) -> Self {
        let raft = &options.raft;
        let times =
            ElectionTimes { lease: raft.lease + LEASE_MARGIN, stagger: raft.stagger, retry: raft.stagger };
        let seed = options.cluster.node_id;
        Self::new(times, if raft.priority_election { Order::ByRank } else { Order::Jitter { seed } })
    }

    pub fn new(times: ElectionTimes, order: Order) -> Self {
        let schedule = ElectionSchedule::new(times, order);
        let state = State {
            schedule,
            heard: HashMap::new(),
            stood: HashMap::new(),
            voted: HashMap::new(),
            yields: HashSet::new(),
            is_stopping: false,
            broker_heard_at: None,
        };
        Self(Arc::new(Inner { state: Mutex::new(state), wake: Notify::new(), times }))
    }

    /// Watches a replica; `new` if its partition has had no leader yet, as far as this disk knows.
    pub fn add(&self, partition: PartitionId, rank: u32, new: bool) {
        self.0.state.lock().schedule.add(partition.0, rank, new, clock::now());
        self.0.wake.notify_one();
    }

    /// A leader was heard, or a vote was granted. Returns the time since the last such event.
    pub fn heard(&self, partition: PartitionId) -> Option<Duration> {
        self.note_heard(&mut self.0.state.lock(), partition)
    }

    /// The same for a leader whose request came at `arrived`. The request may be answered after the leader
    /// was allowed to fall silent, and must not make this replica expect another one.
    pub fn heard_with(&self, partition: PartitionId, arrived: Instant) -> Option<Duration> {
        let mut state = self.0.state.lock();
        if state.schedule.has_rested_since(partition.0, arrived) {
            return None;
        }
        // A leader that is heard has won, and is no longer waited for. What came before the vote is from
        // another one.
        if state.voted.get(&partition).is_some_and(|voted_at| *voted_at <= arrived) {
            state.voted.remove(&partition);
            state.schedule.quiet(partition.0, None);
            self.0.wake.notify_one();
        }
        self.note_heard(&mut state, partition)
    }

    fn note_heard(&self, state: &mut State, partition: PartitionId) -> Option<Duration> {
        let now = clock::now();
        if state.schedule.heard(partition.0, now) {
            self.0.wake.notify_one();
        }
        state.heard.insert(partition, now).map(|before| now - before)
    }

    /// `leader` falls silent about a partition: from now on, its broker's signs of life count as its own.
    pub fn quiesce(&self, partition: PartitionId, leader: NodeId) {
        let mut state = self.0.state.lock();
        state.schedule.quiesce(partition.0, leader.0, clock::now());
        // The time until it is heard again says nothing about heartbeats.
        state.heard.remove(&partition);
    }

    /// Whether a partition's leader is trusted because its broker is heard, although `candidate` wants to
    /// lead.
    pub fn trusts_another_than(&self, candidate: NodeId, partition: PartitionId) -> bool {
        self.0.state.lock().schedule.trusts_another_than(candidate.0, partition.0, clock::now())
    }

    /// This broker's replica stands because its leader asked it to. If it does not win, it goes on as if
    /// nobody had been heard.
    pub fn stood(&self, partition: PartitionId) {
        let now = clock::now();
        {
            let mut state = self.0.state.lock();
            state.schedule.stood(partition.0, now);
            // Standing again would void the votes that are already on their way.
            state.stood.insert(partition, now);
        }
        self.0.wake.notify_one();
    }

    pub fn broker_heard(&self, broker: NodeId) {
        let now = clock::now();
        let mut state = self.0.state.lock();
        state.broker_heard_at = Some(now);
        state.schedule.broker_heard(broker.0, now);
    }

    /// The connection on which a broker was heard has ended, or the broker says that it is no longer to be
    /// trusted.
    pub fn broker_lost(&self, broker: NodeId) {
        let mut state = self.0.state.lock();
        state.broker_heard_at = Some(clock::now());
        if state.schedule.broker_lost(broker.0) {
            self.0.wake.notify_one();
        }
    }

    /// Whether any other broker is connected to this one and is heard.
    pub fn hears_a_broker(&self) -> bool {
        self.0.state.lock().broker_heard_at.is_some_and(|at| clock::now() - at < self.0.times.lease)
    }

    /// A candidate got our promise of a vote, so standing now would only split the votes. Under load, the
    /// stagger between ranks alone does not keep candidates apart.
    pub fn promised(&self, partition: PartitionId) {
        let until = clock::now() + self.0.times.stagger;
        self.0.state.lock().schedule.quiet(partition.0, Some(until));
    }

    /// A candidate asks for our vote, and gets it once the vote is on disk. Standing before that would depose
    /// the replica that is being elected. Returns the time until which it is left alone at least; if the disk
    /// takes longer, `put_off` deals with that.
    pub fn votes(&self, partition: PartitionId) -> Instant {
        let until = clock::now() + self.0.times.lease;
        self.0.state.lock().schedule.votes(partition.0, Some(until));
        until
    }

    /// This replica has voted, and needed `took` for it. The winner may wait as long for its own disk before
    /// it leads, and is left alone until it is heard.
    pub fn voted(&self, partition: PartitionId, took: Duration) {
        let now = clock::now();
        let mut state = self.0.state.lock();
        self.note_heard(&mut state, partition);
        state.voted.insert(partition, now);
        // A vote that took longer came too late.
        state.schedule.quiet(partition.0, Some(now + took.min(VOTE_TIMEOUT)));
    }

    /// The vote for which a candidate waits until then is not granted: somebody else has to win.
    pub fn refused(&self, partition: PartitionId, until: Instant) {
        let mut state = self.0.state.lock();
        // Unless another candidate has asked since.
        if state.schedule.votes_until(partition.0) == Some(until) && state.schedule.votes(partition.0, None) {
            self.0.wake.notify_one();
        }
    }

    /// This broker's replica began or ceased to lead.
    pub fn leading(&self, partition: PartitionId, leads: bool) {
        {
            let mut state = self.0.state.lock();
            state.schedule.leading(partition.0, leads, clock::now());
            // While it led, there was nobody to hear.
            state.heard.remove(&partition);
        }
        self.0.wake.notify_one();
    }

    /// From now on this broker stands only where nobody else does, or as usual again.
    pub fn set_impediment(&self, why: Impediment, yields: bool) {
        {
            let mut state = self.0.state.lock();
            let changed = if yields { state.yields.insert(why) } else { state.yields.remove(&why) };
            if !changed {
                return;
            }
            let yields = !state.yields.is_empty();
            state.schedule.set_deprioritized(yields);
        }
        self.0.wake.notify_one();
    }

    /// Whether leadership should come here only if nobody else can take it.
    pub fn is_deprioritized(&self) -> bool {
        !self.0.state.lock().yields.is_empty()
    }

    /// Whether this broker could not lead, even if nobody else can.
    pub fn is_ineligible(&self) -> bool {
        let state = self.0.state.lock();
        state.is_stopping || INELIGIBLE.iter().any(|why| state.yields.contains(why))
    }

    /// From now on this broker stands for nothing.
    pub fn begin_stopping(&self) {
        self.0.state.lock().is_stopping = true;
    }

    pub fn is_stopping(&self) -> bool {
        self.0.state.lock().is_stopping
    }

    /// The groups that should stand now, each with how often it has stood in vain, and when to look again.
    fn due(&self) -> (Vec<(GroupId, u32)>, Instant) {
        let now = clock::now();
        let latest = now + Duration::from_millis(LOOK_AGAIN_MS);
        let mut state = self.0.state.lock();
        if state.is_stopping {
            return (Vec::new(), latest);
        }
        let due = state.schedule.due(now);
        let due = due.into_iter().map(|group| (group, state.schedule.tries(group).saturating_sub(1)));
        let due = due.collect();
        let next = state.schedule.next_deadline().map_or(latest, |next| next.min(latest));
        (due, next)
    }

    /// Pre-votes are requested again and again: the first ones may reach a voter whose lease has a few
    /// milliseconds to go. But a vote that is under way must be allowed to finish, however slow the disks
    /// are.
    fn may_stand(&self, replica: &Replica) -> bool {
        let now = clock::now();
        let voting = replica.raft_metrics().state == ServerState::Candidate;
        let mut state = self.0.state.lock();
        let stood = state.stood.get(&replica.partition());
        if voting && stood.is_some_and(|at| now - *at < self.0.times.lease) {
            return false;
        }
        state.stood.insert(replica.partition(), now);
        true
    }

    /// A replica that was due waits for its disk. So does its leader, if it has one: the leader gets answers
    /// only once they are durable.
    fn put_off(&self, replica: &Replica) {
        let group = replica.partition().0;
        let hears_leader = replica.hears_leader();
        {
            let mut state = self.0.state.lock();
            if hears_leader {
                state.schedule.heard(group, clock::now());
            } else {
                state.schedule.did_not_stand(group);
            }
        }
        self.0.wake.notify_one();
    }

    /// Never returns.
    pub async fn run(self, registry: Registry) {
        loop {
            let (due, next) = self.due();
            for (group, in_vain) in due {
                let Some(replica) = &registry.get(group) else { continue };
                // Without a majority within reach nobody can win, and asking would only keep everyone busy.
                if !replica.reaches_quorum() || replica.is_quarantined() {
                    self.0.state.lock().schedule.did_not_stand(group);
                    // Its place is free for the next one.
                    self.0.wake.notify_one();
                } else if replica.awaits_disk() {
                    self.put_off(replica);
                } else if self.may_stand(replica) {
                    tokio::spawn(stand(replica.clone(), in_vain));
                }
            }
            tokio::select! {
                () = tokio::time::sleep_until(next.into()) => {}
                () = self.0.wake.notified() => {}
            }
        }
    }
}

async fn stand(replica: Arc<Replica>, in_vain: u32) {
    let partition = replica.partition();
    heartbeat_missed(partition.0);
    match in_vain {
        0 => tracing::info!(%partition, "no leader heard: standing for election"),
        _ => tracing::debug!(%partition, in_vain, "standing for election again"),
    }
    replica.campaign().await;
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARTITION: PartitionId = PartitionId(5);
    const LEASE: Duration = Duration::from_millis(500);

    /// A replica whose leader has been silent for a long time.
    async fn overdue() -> Elector {
        let stagger = Duration::from_millis(50);
        let elector = Elector::new(ElectionTimes { lease: LEASE, stagger, retry: stagger }, Order::ByRank);
        elector.add(PARTITION, 1, false);
        tokio::time::advance(LEASE * 2).await;
        elector
    }

    fn due(elector: &Elector) -> usize {
        elector.due().0.len()
    }

    #[tokio::test(start_paused = true)]
    async fn who_votes_does_not_stand_until_the_vote_is_refused_or_the_candidate_waits_no_longer() {
        let elector = overdue().await;
        let until = elector.votes(PARTITION);
        elector.promised(PARTITION);
        tokio::time::advance(LEASE - Duration::from_millis(1)).await;
        assert_eq!(due(&elector), 0, "another candidate's question makes it no shorter");
        elector.refused(PARTITION, until);
        assert_eq!(due(&elector), 1);

        let elector = overdue().await;
        elector.votes(PARTITION);
        tokio::time::advance(LEASE + Duration::from_millis(50)).await;
        assert_eq!(due(&elector), 1, "the answer came too late");
    }

    #[tokio::test(start_paused = true)]
    async fn who_votes_too_late_again_and_again_stands_itself_even_if_it_yields() {
        let elector = overdue().await;
        elector.set_impediment(Impediment::Drained, true);
        let mut stood = 0;
        for _ in 0..10 {
            elector.promised(PARTITION);
            elector.votes(PARTITION);
            tokio::time::advance(LEASE + Duration::from_millis(50)).await;
            stood += due(&elector);
        }
        assert!(stood > 0, "nobody else can win");
    }

    #[tokio::test(start_paused = true)]
    async fn whose_vote_took_long_gives_the_winner_as_long_to_lead() {
        let elector = overdue().await;
        elector.voted(PARTITION, LEASE * 3);
        tokio::time::advance(LEASE * 3).await;
        assert_eq!(due(&elector), 0);
        tokio::time::advance(Duration::from_millis(50)).await;
        assert_eq!(due(&elector), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_winner_is_left_alone_until_it_is_heard_or_whoever_asked_for_votes_waits_no_longer() {
        let elector = overdue().await;
        let before = clock::now();
        tokio::time::advance(Duration::from_millis(1)).await;
        elector.voted(PARTITION, LEASE * 8);
        elector.heard_with(PARTITION, before);
        tokio::time::advance(LEASE + Duration::from_millis(50)).await;
        assert_eq!(due(&elector), 0, "what was answered is an older leader's");
        elector.heard_with(PARTITION, clock::now());
        tokio::time::advance(LEASE + Duration::from_millis(50)).await;
        assert_eq!(due(&elector), 1);

        let elector = overdue().await;
        // Its process was paused meanwhile.
        elector.voted(PARTITION, VOTE_TIMEOUT * 12);
        tokio::time::advance(VOTE_TIMEOUT + Duration::from_millis(50)).await;
        assert_eq!(due(&elector), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn the_time_that_a_replica_led_is_none_between_two_heartbeats() {
        let elector = overdue().await;
        elector.heard(PARTITION);
        elector.leading(PARTITION, true);
        tokio::time::advance(LEASE * 100).await;
        elector.leading(PARTITION, false);
        assert_eq!(elector.heard(PARTITION), None);
        tokio::time::advance(LEASE / 5).await;
        assert_eq!(elector.heard(PARTITION), Some(LEASE / 5));
    }

    #[tokio::test(start_paused = true)]
    async fn who_refuses_one_candidate_may_still_vote_for_the_next() {
        let elector = overdue().await;
        let first = elector.votes(PARTITION);
        tokio::time::advance(Duration::from_millis(1)).await;
        let second = elector.votes(PARTITION);
        elector.refused(PARTITION, first);
        assert_eq!(due(&elector), 0);
        elector.refused(PARTITION, second);
        assert_eq!(due(&elector), 1);
    }
}
