//! Drives the election schedule: feeds it time and events, and starts the campaigns that are due.
//!
//! One timer serves all replicas of the broker. [`crate::election::schedule`] makes the decisions.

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
use crate::replica::promise::Loss;
use crate::replication::network::VOTE_TIMEOUT;

/// The lease must have expired at every voter when a replica campaigns, and voters receive the same heartbeat
/// some milliseconds apart.
const LEASE_MARGIN: Duration = Duration::from_millis(15);
/// The schedule is polled at least this often, so that a lost wake-up costs little.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Why a broker is deprioritized.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Impediment {
    Drained,
    DiskFull,
    /// Its state database is damaged, so it may be unable to send a snapshot.
    Damaged,
    DiskHangs,
    /// Its syncs or compactions are much slower than the other brokers'.
    StorageLags,
    /// No other broker connects to it.
    Unreachable,
}

/// The impediments that make a broker ineligible, not just deprioritized.
pub const INELIGIBLE: [Impediment; 2] = [Impediment::DiskHangs, Impediment::Unreachable];

/// Cheap handle.
#[derive(Clone)]
pub struct Elector(Arc<Inner>);

struct Inner {
    state: Mutex<State>,
    wake: Notify,
    times: ElectionTimes,
    order: Order,
}

struct State {
    schedule: ElectionSchedule,
    /// When each partition's leader was last heard, for the heartbeat metric.
    heard: HashMap<PartitionId, Instant>,
    /// When each replica last campaigned.
    campaigned_at: HashMap<PartitionId, Instant>,
    /// When each replica voted for a candidate that has not been heard since.
    voted: HashMap<PartitionId, Instant>,
    /// The replicas that have waited for distant higher ranks since they last heard a leader.
    deferred: HashSet<PartitionId>,
    /// Why this broker is deprioritized.
    impediments: HashSet<Impediment>,
    /// Whether a gateway has said since the start whether this broker is drained.
    is_drain_confirmed: bool,
    /// A stopping broker no longer campaigns.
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
            campaigned_at: HashMap::new(),
            voted: HashMap::new(),
            deferred: HashSet::new(),
            impediments: HashSet::new(),
            is_drain_confirmed: false,
            is_stopping: false,
            broker_heard_at: None,
        };
        Self(Arc::new(Inner { state: Mutex::new(state), wake: Notify::new(), times, order }))
    }

    /// Watches a replica; `new` if its partition has had no leader yet, as far as this disk knows.
    pub fn add(&self, partition: PartitionId, rank: u32, new: bool) {
        self.0.state.lock().schedule.add(partition.0, rank, new, clock::now());
        self.0.wake.notify_one();
    }

    /// Forgets a replica that has stopped.
    pub fn remove(&self, partition: PartitionId) {
        let mut state = self.0.state.lock();
        state.schedule.remove(partition.0);
        state.heard.remove(&partition);
        state.campaigned_at.remove(&partition);
        state.deferred.remove(&partition);
        state.voted.remove(&partition);
    }

    /// The group's members or priorities may have changed.
    pub fn set_rank(&self, partition: PartitionId, rank: u32) {
        if self.0.state.lock().schedule.set_rank(partition.0, rank) {
            self.0.wake.notify_one();
        }
    }

    /// A leader was heard, or a vote was granted. Returns the time since the last such event.
    pub fn heard(&self, partition: PartitionId) -> Option<Duration> {
        self.note_heard(&mut self.0.state.lock(), partition)
    }

    /// The same for a leader whose request arrived at `arrived`. The request may complete after the partition
    /// has quiesced, and must not unquiesce it.
    pub fn heard_with(&self, partition: PartitionId, arrived: Instant) -> Option<Duration> {
        let mut state = self.0.state.lock();
        if state.schedule.has_quiesced_since(partition.0, arrived) {
            return None;
        }
        // A leader that is heard has won, so the hold ends. A request from before the vote is another
        // leader's.
        if state.voted.get(&partition).is_some_and(|voted_at| *voted_at <= arrived) {
            state.voted.remove(&partition);
            state.schedule.hold(partition.0, None);
            self.0.wake.notify_one();
        }
        self.note_heard(&mut state, partition)
    }

    fn note_heard(&self, state: &mut State, partition: PartitionId) -> Option<Duration> {
        let now = clock::now();
        if state.schedule.heard(partition.0, now) {
            self.0.wake.notify_one();
        }
        state.deferred.remove(&partition);
        state.heard.insert(partition, now).map(|before| now - before)
    }

    /// `leader` has quiesced the partition. From now on its broker's node heartbeats count as its own.
    pub fn quiesce(&self, partition: PartitionId, leader: NodeId) {
        let mut state = self.0.state.lock();
        state.schedule.quiesce(partition.0, leader.0, clock::now());
        // The time until it is heard again says nothing about heartbeats.
        state.heard.remove(&partition);
    }

    /// Whether `candidate` must be refused because the partition is quiesced under another leader.
    pub fn trusts_another_than(&self, candidate: NodeId, partition: PartitionId) -> bool {
        self.0.state.lock().schedule.trusts_another_than(candidate.0, partition.0, clock::now())
    }

    /// Records a campaign after TimeoutNow. If the replica does not win, it retries as if it had heard no
    /// leader.
    pub fn campaigned(&self, partition: PartitionId) {
        let now = clock::now();
        {
            let mut state = self.0.state.lock();
            state.schedule.campaigned(partition.0, now);
            // Another campaign would void the votes in flight.
            state.campaigned_at.insert(partition, now);
        }
        self.0.wake.notify_one();
    }

    pub fn broker_heard(&self, broker: NodeId) {
        let now = clock::now();
        let mut state = self.0.state.lock();
        state.broker_heard_at = Some(now);
        state.schedule.broker_heard(broker.0, now);
    }

    /// A node heartbeat has arrived, and says that its broker is stuck.
    pub fn broker_stuck(&self, broker: NodeId) {
        self.0.state.lock().broker_heard_at = Some(clock::now());
        self.broker_lost(broker);
    }

    /// The broker's connection has ended, or it has reported that it is no longer to be trusted.
    pub fn broker_lost(&self, broker: NodeId) {
        if self.0.state.lock().schedule.broker_lost(broker.0) {
            self.0.wake.notify_one();
        }
    }

    /// Lets the followers of `broker` campaign without waiting for the whole lease, where that is safe.
    pub async fn release_leaders(&self, broker: NodeId, loss: Loss, registry: &Registry) {
        for replica in registry.list().iter() {
            let group = replica.partition().0;
            // Then its node heartbeats still arrive.
            let is_quiesced = self.0.state.lock().schedule.is_quiesced(group);
            if !is_quiesced && replica.release_leader(broker, loss).await {
                let ranks_higher =
                    replica.replica_set().rank(broker).is_some_and(|rank| rank < replica.rank() as usize);
                self.0.state.lock().schedule.end_lease(group, clock::now() + LEASE_MARGIN, ranks_higher);
                self.0.wake.notify_one();
            }
        }
    }

    /// Whether any other broker is connected to this one and is heard.
    pub fn hears_a_broker(&self) -> bool {
        self.0.state.lock().broker_heard_at.is_some_and(|at| clock::now() - at < self.0.times.lease)
    }

    /// This replica granted a pre-vote, so campaigning now would only split the vote. Under load, the stagger
    /// alone does not keep candidates apart. The request for the vote follows a round trip later.
    pub fn promised(&self, partition: PartitionId, distance: Duration) {
        let until = clock::now() + self.0.times.stagger + with_margin(distance);
        self.0.state.lock().schedule.hold(partition.0, Some(until));
    }

    /// A candidate cannot win without this replica, which has a longer log. Waiting for it would only delay writes.
    pub fn go_next(&self, partition: PartitionId) {
        if self.0.state.lock().schedule.go_next(partition.0) {
            self.0.wake.notify_one();
        }
    }

    /// A candidate requested this replica's vote, which is granted once it is durable. Campaigning before
    /// that would depose the winner. Returns the end of the hold. If the disk takes longer, [`Self::postpone`]
    /// takes over.
    pub fn votes(&self, partition: PartitionId) -> Instant {
        let until = clock::now() + self.0.times.lease;
        self.0.state.lock().schedule.votes(partition.0, Some(until));
        until
    }

    /// This replica's vote took `took` to become durable. The winner's disk may be as slow, so campaigns are
    /// held for that long, or until it is heard.
    pub fn voted(&self, partition: PartitionId, took: Duration) {
        let now = clock::now();
        let mut state = self.0.state.lock();
        self.note_heard(&mut state, partition);
        state.voted.insert(partition, now);
        // The winner's lease takes over, which ends early if it crashes.
        state.schedule.votes(partition.0, None);
        // A vote that took longer came too late.
        state.schedule.hold(partition.0, Some(now + took.min(VOTE_TIMEOUT)));
    }

    /// The vote that was awaited until `until` is not granted, so another replica has to win.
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
            state.deferred.remove(&partition);
            // While it led, there was nobody to hear.
            state.heard.remove(&partition);
        }
        self.0.wake.notify_one();
    }

    /// Sets or clears one reason to deprioritize this broker.
    pub fn set_impediment(&self, why: Impediment, is_set: bool) {
        {
            let mut state = self.0.state.lock();
            let changed = if is_set { state.impediments.insert(why) } else { state.impediments.remove(&why) };
            if !changed {
                return;
            }
            let is_deprioritized = !state.impediments.is_empty();
            state.schedule.set_deprioritized(is_deprioritized);
        }
        self.0.wake.notify_one();
    }

    /// Whether leadership should come here only if nobody else can take it.
    pub fn is_deprioritized(&self) -> bool {
        !self.0.state.lock().impediments.is_empty()
    }

    pub fn confirm_drain(&self) {
        self.0.state.lock().is_drain_confirmed = true;
    }

    /// Until then, an operator may have drained this broker while it was down.
    pub fn is_drain_confirmed(&self) -> bool {
        self.0.state.lock().is_drain_confirmed
    }

    pub fn has_impediment(&self, why: Impediment) -> bool {
        self.0.state.lock().impediments.contains(&why)
    }

    /// Whether this broker could not lead, even if nobody else can.
    pub fn is_ineligible(&self) -> bool {
        let state = self.0.state.lock();
        state.is_stopping || INELIGIBLE.iter().any(|why| state.impediments.contains(why))
    }

    /// From now on this broker starts no campaigns.
    pub fn begin_stopping(&self) {
        self.0.state.lock().is_stopping = true;
    }

    pub fn is_stopping(&self) -> bool {
        self.0.state.lock().is_stopping
    }

    /// The groups that should campaign now, each with its number of failed campaigns, and when to poll again.
    fn due(&self) -> (Vec<(GroupId, u32)>, Instant) {
        let now = clock::now();
        let latest = now + POLL_INTERVAL;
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

    /// Pre-votes are repeated, because the first may reach a voter whose lease has a few milliseconds left.
    /// But a vote in flight must be allowed to finish, however slow the disks are.
    fn may_campaign(&self, replica: &Replica) -> bool {
        let now = clock::now();
        let voting = replica.raft_metrics().state == ServerState::Candidate;
        let in_flight =
            with_margin(replica.quorum_distance()) + if voting { self.0.times.lease } else { Duration::ZERO };
        let mut state = self.0.state.lock();
        let last = state.campaigned_at.get(&replica.partition());
        if last.is_some_and(|at| now - *at < in_flight) {
            return false;
        }
        state.campaigned_at.insert(replica.partition(), now);
        true
    }

    /// A distant replica heard the leader later than this one, and its pre-vote takes as long again to arrive. So
    /// the first campaign waits for distant higher ranks. Returns whether it does. Only the order of candidates
    /// depends on the measurement.
    fn defer_for_distance(&self, replica: &Replica) -> bool {
        let (partition, distance) =
            (replica.partition(), replica.distance_to_higher_ranks(self.is_deprioritized()));
        let mut state = self.0.state.lock();
        let defers = self.0.order == Order::ByRank && !distance.is_zero() && state.deferred.insert(partition);
        if defers {
            state.schedule.skip_campaign(partition.0);
            state.schedule.hold(partition.0, Some(clock::now() + with_margin(distance)));
            self.0.wake.notify_one();
        }
        defers
    }

    /// Postpones the campaign of a replica that waits for its disk. Its leader, if any, is waiting too,
    /// because responses are sent only once they are durable.
    fn postpone(&self, replica: &Replica) {
        let group = replica.partition().0;
        let hears_leader = replica.hears_leader();
        {
            let mut state = self.0.state.lock();
            if hears_leader {
                state.schedule.heard(group, clock::now());
            } else {
                state.schedule.skip_campaign(group);
            }
        }
        self.0.wake.notify_one();
    }

    /// Never returns.
    pub async fn run(self, registry: Registry) {
        loop {
            let (due, next) = self.due();
            for (group, failures) in due {
                let Some(replica) = &registry.get(group) else { continue };
                // Without a reachable majority the campaign cannot win, and would only add load.
                if !replica.reaches_quorum() || !replica.is_voter() || !replica.is_electable() {
                    self.0.state.lock().schedule.skip_campaign(group);
                    // Its slot is free for the next group.
                    self.0.wake.notify_one();
                } else if replica.awaits_disk() {
                    self.postpone(replica);
                } else if !self.defer_for_distance(replica) && self.may_campaign(replica) {
                    tokio::spawn(campaign(replica.clone(), failures));
                }
            }
            tokio::select! {
                () = tokio::time::sleep_until(next.into()) => {}
                () = self.0.wake.notified() => {}
            }
        }
    }
}

/// The measured round trip is the shortest recent one, and a message may take longer.
fn with_margin(round_trip: Duration) -> Duration {
    round_trip * 3 / 2
}

async fn campaign(replica: Arc<Replica>, failures: u32) {
    let partition = replica.partition();
    heartbeat_missed(partition.0);
    if failures == 0 {
        tracing::info!(%partition, "no leader heard: campaigning");
    } else {
        tracing::debug!(%partition, failures, "campaigning again");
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
    async fn a_voter_campaigns_only_after_a_refusal_or_timeout() {
        let elector = overdue().await;
        let until = elector.votes(PARTITION);
        elector.promised(PARTITION, Duration::ZERO);
        tokio::time::advance(LEASE - Duration::from_millis(1)).await;
        assert_eq!(due(&elector), 0, "a pre-vote does not shorten the hold");
        elector.refused(PARTITION, until);
        assert_eq!(due(&elector), 1);

        let elector = overdue().await;
        elector.votes(PARTITION);
        tokio::time::advance(LEASE + Duration::from_millis(50)).await;
        assert_eq!(due(&elector), 1, "the response came too late");
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_voter_campaigns_even_if_deprioritized() {
        let elector = overdue().await;
        elector.set_impediment(Impediment::Drained, true);
        let mut campaigns = 0;
        for _ in 0..10 {
            elector.promised(PARTITION, Duration::ZERO);
            elector.votes(PARTITION);
            tokio::time::advance(LEASE + Duration::from_millis(50)).await;
            campaigns += due(&elector);
        }
        assert!(campaigns > 0, "nobody else can win");
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_vote_gives_the_winner_as_long_to_lead() {
        let elector = overdue().await;
        elector.voted(PARTITION, LEASE * 3);
        tokio::time::advance(LEASE * 3).await;
        assert_eq!(due(&elector), 0);
        tokio::time::advance(Duration::from_millis(50)).await;
        assert_eq!(due(&elector), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn the_hold_ends_when_the_winner_is_heard_or_votes_time_out() {
        let elector = overdue().await;
        let before = clock::now();
        tokio::time::advance(Duration::from_millis(1)).await;
        elector.voted(PARTITION, LEASE * 8);
        elector.heard_with(PARTITION, before);
        tokio::time::advance(LEASE + Duration::from_millis(50)).await;
        assert_eq!(due(&elector), 0, "that request was an older leader's");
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
    async fn a_replica_campaigns_by_its_present_rank_until_it_is_removed() {
        let elector = overdue().await;
        elector.set_rank(PARTITION, 20);
        assert_eq!(due(&elector), 0);
        elector.set_rank(PARTITION, 0);
        assert_eq!(due(&elector), 1);
        elector.remove(PARTITION);
        tokio::time::advance(LEASE * 4).await;
        assert_eq!(due(&elector), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn time_as_leader_is_not_a_heartbeat_gap() {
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
    async fn refusing_one_candidate_keeps_the_hold_for_the_next() {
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
