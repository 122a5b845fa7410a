//! When a replica campaigns. Pure: every event carries its time.
//!
//! openraft's election timer is off. This schedule decides who campaigns, and openraft (with pre-vote)
//! decides who wins. One schedule covers all replicas of a broker. A replica campaigns after `lease + rank ×
//! stagger` without hearing a leader. Rank 0 has the highest priority, so replicas campaign in order, and
//! each has `stagger` to win. A campaign without a result is repeated after `retry + rank × stagger`. With
//! priority election off, [`Order::Jitter`] replaces `rank × stagger` by a random delay.
//!
//! A *quiesced* leader sends nothing, and is trusted as long as its broker's node heartbeats arrive. Once
//! they stop for a lease, its groups continue as if their leaders had last been heard with the last node
//! heartbeat.
//!
//! Many groups can lose their leaders at once: when a broker dies, or when the cluster starts. If all
//! campaigned together, votes would arrive after the candidates' timeouts and nobody would win (measured:
//! 1,500 groups on two cores campaigned 11,000 times a second for two minutes). So a broker runs at most
//! [`CAMPAIGNS_MAX`] campaigns at a time, and `retry` doubles with each try, up to a lease. The group with
//! the fewest tries goes first. Otherwise groups that cannot elect a leader, for example during a rebuild,
//! would delay the others by seconds.
//!
//! Cost: [`heard`](ElectionSchedule::heard), called for each heartbeat, stores an instant. The heap has one
//! live entry per group, which is corrected when it is popped: one push and one pop per group and lease.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap, HashSet};
use std::time::{Duration, Instant};

/// Number of a Raft group: a partition's id, or 0 for the system group.
pub type GroupId = u32;

/// A broker that leads.
pub type BrokerId = u64;

/// The stagger of a new group's first election. It is long because higher ranks may still be starting, and
/// the wait costs no availability that existed before.
pub const FIRST_ELECTION_STAGGER: Duration = Duration::from_secs(2);

/// With [`Order::Jitter`], delays are spread over this many staggers.
pub const JITTER_STAGGERS_MAX: u32 = 10;

/// The ranks that a deprioritized broker adds to its own, which puts it behind all other replicas.
pub const DEPRIORITIZED_RANKS: u32 = 8;

/// Maximum concurrent campaigns of one broker.
pub const CAMPAIGNS_MAX: usize = 32;

/// The shortest retry interval; shorter ones are raised to it.
pub const RETRY_MIN: Duration = Duration::from_millis(1);

/// The intervals that the schedule works with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ElectionTimes {
    /// How long a leader is trusted after it was last heard.
    pub lease: Duration,
    /// How much longer each lower rank waits than the one above.
    pub stagger: Duration,
    /// The timeout of the first campaign.
    pub retry: Duration,
}

/// What keeps the replicas of a group from campaigning at the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// Priority election: the better the rank, the sooner.
    ByRank,
    /// All replicas are equal; a random delay, new for each attempt, keeps them apart.
    Jitter {
        /// Must differ between brokers. The same seed gives the same delays.
        seed: u64,
    },
}

/// What a group waits for, and since when.
#[derive(Clone, Copy, Debug)]
enum Waiting {
    /// For the first leader of a new group.
    ForFirstLeader(Instant),
    /// For the next message from the leader.
    ForLeader(Instant),
    /// For the result of its own campaign.
    ForVotes(Instant),
    /// For nothing, as long as the node heartbeats of its leader's broker arrive.
    Quiesced(BrokerId, Instant),
    /// For nothing: it leads.
    Leading,
}

#[derive(Debug)]
struct Group {
    rank: u32,
    /// How many higher ranks are known not to win. It does not wait for them, until it hears a leader.
    skipped_ranks: u32,
    waiting: Waiting,
    /// Another replica is being elected: do not campaign before this time.
    held_until: Option<Instant>,
    /// Its vote is in flight to a candidate, which waits for it until this time at most.
    votes_until: Option<Instant>,
    /// All campaigns so far. Gives each one a new jitter.
    attempts: u64,
    /// Campaigns since it last heard a leader.
    tries: u32,
    /// Deadline of the group's live heap entry; never later than the real one.
    queued: Option<Instant>,
}

impl Group {
    fn campaign(&mut self, now: Instant) {
        self.waiting = Waiting::ForVotes(now);
        self.attempts += 1;
        self.tries = self.tries.saturating_add(1);
    }
}

/// The quiesced groups that one broker leads.
#[derive(Debug)]
struct QuiescedGroups {
    heard: Instant,
    groups: HashSet<GroupId>,
}

/// Decides which of a broker's replicas should campaign, and when to poll again.
#[derive(Debug)]
pub struct ElectionSchedule {
    times: ElectionTimes,
    order: Order,
    /// Whether this broker campaigns only after all others.
    is_deprioritized: bool,
    groups: HashMap<GroupId, Group>,
    /// By leader; only those with groups.
    quiesced: HashMap<BrokerId, QuiescedGroups>,
    heap: BinaryHeap<Reverse<(Instant, GroupId)>>,
    /// Groups that are due and wait for a campaign slot, with their tries and deadline. They are not in the
    /// heap.
    waiting: BinaryHeap<Reverse<(u32, Instant, GroupId)>>,
    /// Running campaigns, each with its timeout. At most `campaigns_max`.
    campaigns: HashMap<GroupId, Instant>,
    campaigns_max: usize,
}

impl ElectionSchedule {
    /// A schedule without groups.
    #[must_use]
    pub fn new(times: ElectionTimes, order: Order) -> Self {
        // With a zero interval, a group would be due for ever at the same instant.
        let times = ElectionTimes { retry: times.retry.max(RETRY_MIN), ..times };
        let campaigns_max = CAMPAIGNS_MAX;
        Self {
            times,
            order,
            is_deprioritized: false,
            groups: Default::default(),
            quiesced: Default::default(),
            heap: Default::default(),
            waiting: Default::default(),
            campaigns: Default::default(),
            campaigns_max,
        }
    }

    /// Overrides [`CAMPAIGNS_MAX`]; at least 1.
    #[must_use]
    pub fn with_campaigns_max(self, campaigns_max: usize) -> Self {
        Self { campaigns_max: campaigns_max.max(1), ..self }
    }

    /// Adds a replica of `rank` in `group`. If the group is `new` according to this replica's disk, it
    /// campaigns after `rank` × [`FIRST_ELECTION_STAGGER`] unless it hears a leader first.
    pub fn add(&mut self, group: GroupId, rank: u32, new: bool, now: Instant) {
        let waiting = if new { Waiting::ForFirstLeader(now) } else { Waiting::ForLeader(now) };
        let (held_until, votes_until, queued) = (None, None, None);
        let fresh =
            Group { rank, skipped_ranks: 0, waiting, held_until, votes_until, attempts: 0, tries: 0, queued };
        self.groups.insert(group, fresh);
        self.reschedule(group);
    }

    /// Changes the rank of the replica in `group`. Returns whether [`next_deadline`](Self::next_deadline) may now
    /// be earlier.
    pub fn set_rank(&mut self, group: GroupId, rank: u32) -> bool {
        self.groups.get(&group).is_some_and(|g| g.rank != rank) && self.update(group, |g| g.rank = rank)
    }

    /// Forgets a group.
    pub fn remove(&mut self, group: GroupId) {
        self.campaigns.remove(&group);
        if let Some(Waiting::Quiesced(leader, _)) = self.groups.remove(&group).map(|g| g.waiting) {
            self.leave(group, leader);
        }
    }

    /// `leader`, heard just now, has quiesced the group.
    pub fn quiesce(&mut self, group: GroupId, leader: BrokerId, now: Instant) {
        self.update(group, |g| {
            if !matches!(g.waiting, Waiting::Leading) {
                g.waiting = Waiting::Quiesced(leader, now);
            }
        });
        if self.is_quiesced(group) {
            let on =
                self.quiesced.entry(leader).or_insert(QuiescedGroups { heard: now, groups: HashSet::new() });
            on.heard = on.heard.max(now);
            on.groups.insert(group);
        }
    }

    /// Whether the group is quiesced, so that its leader is presumed alive.
    #[must_use]
    pub fn is_quiesced(&self, group: GroupId) -> bool {
        self.groups.get(&group).is_some_and(|g| matches!(g.waiting, Waiting::Quiesced(..)))
    }

    /// Whether `candidate` must be refused because the group is quiesced under another leader. If that leader
    /// itself campaigns, it was deposed by a replica that did not win. The group then unquiesces, or nobody
    /// would ever win.
    pub fn trusts_another_than(&mut self, candidate: BrokerId, group: GroupId, now: Instant) -> bool {
        if self
            .groups
            .get(&group)
            .is_some_and(|g| matches!(g.waiting, Waiting::Quiesced(on, _) if on == candidate))
        {
            self.heard(group, now);
        }
        self.is_quiesced(group)
    }

    /// Records a node heartbeat, which counts for all quiesced leaders on that broker.
    pub fn broker_heard(&mut self, leader: BrokerId, now: Instant) {
        if let Some(on) = self.quiesced.get_mut(&leader) {
            on.heard = on.heard.max(now);
        }
    }

    /// A broker disconnected or was silent for a lease. Its groups unquiesce, as if each leader had last been
    /// heard when the broker was. Returns whether there were any.
    pub fn broker_lost(&mut self, leader: BrokerId) -> bool {
        let Some(QuiescedGroups { heard, groups }) = self.quiesced.remove(&leader) else { return false };
        for group in &groups {
            self.update(*group, |g| g.waiting = Waiting::ForLeader(heard));
        }
        !groups.is_empty()
    }

    /// The lease of the group's leader ends `at` this time, if that is earlier. A leader that `ranks_higher` is not
    /// waited for.
    pub fn end_lease(&mut self, group: GroupId, at: Instant, ranks_higher: bool) {
        let Some(heard) = at.checked_sub(self.times.lease) else { return };
        self.update(group, |g| {
            g.skipped_ranks = g.skipped_ranks.max(ranks_higher.into());
            if let Waiting::ForLeader(since) = &mut g.waiting {
                *since = heard.min(*since);
            }
        });
    }

    /// Lets the replica campaign as soon as the lease is over, whatever its rank. Returns whether
    /// [`next_deadline`](Self::next_deadline) may now be earlier.
    pub fn go_next(&mut self, group: GroupId) -> bool {
        self.update(group, |g| g.skipped_ranks = u32::MAX)
    }

    /// Removes the group from that broker's quiesced groups.
    fn leave(&mut self, group: GroupId, leader: BrokerId) {
        if let Some(on) = self.quiesced.get_mut(&leader) {
            on.groups.remove(&group);
            if on.groups.is_empty() {
                self.quiesced.remove(&leader);
            }
        }
    }

    /// A leader was heard (append, heartbeat, snapshot, transfer) or a vote was granted. Returns whether
    /// [`next_deadline`](Self::next_deadline) may now be earlier, as after a new group's first leader.
    pub fn heard(&mut self, group: GroupId, now: Instant) -> bool {
        self.update(group, |g| {
            g.skipped_ranks = 0;
            match g.waiting {
                Waiting::Leading => {}
                Waiting::ForLeader(since) => g.waiting = Waiting::ForLeader(since.max(now)),
                Waiting::ForFirstLeader(_) | Waiting::ForVotes(_) | Waiting::Quiesced(..) => {
                    g.waiting = Waiting::ForLeader(now);
                }
            }
        })
    }

    /// Whether the group quiesced at or after `at`, which makes a message from `at` obsolete.
    #[must_use]
    pub fn has_quiesced_since(&self, group: GroupId, at: Instant) -> bool {
        self.groups
            .get(&group)
            .is_some_and(|g| matches!(g.waiting, Waiting::Quiesced(_, since) if since >= at))
    }

    /// This replica now leads the group, or no longer does.
    pub fn leading(&mut self, group: GroupId, leads: bool, now: Instant) {
        self.update(group, |g| match (leads, g.waiting) {
            (true, _) => g.waiting = Waiting::Leading,
            (false, Waiting::Leading) => g.waiting = Waiting::ForLeader(now),
            (false, _) => {}
        });
    }

    /// Records a campaign that [`due`](Self::due) did not start, such as one after TimeoutNow.
    pub fn campaigned(&mut self, group: GroupId, now: Instant) {
        self.update(group, |g| {
            if !matches!(g.waiting, Waiting::Leading) {
                g.campaign(now);
            }
        });
    }

    /// A due group could not campaign, for example because no majority is reachable. This frees its slot and
    /// does not increase its backoff.
    pub fn skip_campaign(&mut self, group: GroupId) {
        if let Some(g) = self.groups.get_mut(&group) {
            g.tries = g.tries.saturating_sub(1);
            self.campaigns.remove(&group);
            self.reschedule(group);
        }
    }

    /// Campaigns since the group last heard a leader.
    #[must_use]
    pub fn tries(&self, group: GroupId) -> u32 {
        self.groups.get(&group).map_or(0, |g| g.tries)
    }

    /// Holds back this replica's campaigns until `until`, while another replica is being elected. `None`
    /// lifts the hold. It always has a deadline, in case the candidate dies.
    pub fn hold(&mut self, group: GroupId, until: Option<Instant>) {
        self.update(group, |g| g.held_until = until);
    }

    /// This replica's vote is in flight to a candidate, which waits for it until `until`; `None` if it was
    /// not granted after all. Returns whether [`next_deadline`](Self::next_deadline) may now be earlier.
    pub fn votes(&mut self, group: GroupId, until: Option<Instant>) -> bool {
        self.update(group, |g| g.votes_until = until)
    }

    /// Until when a candidate waits for this replica's vote.
    #[must_use]
    pub fn votes_until(&self, group: GroupId) -> Option<Instant> {
        self.groups.get(&group)?.votes_until
    }

    /// Sets whether this broker campaigns only after all others.
    pub fn set_deprioritized(&mut self, is_deprioritized: bool) {
        self.is_deprioritized = is_deprioritized;
        let groups: Vec<GroupId> = self.groups.keys().copied().collect();
        for group in groups {
            self.reschedule(group);
        }
    }

    /// The groups that should campaign at `now`, fewest tries first. Each counts as campaigning, and is due
    /// again after the retry interval if nothing is heard. Groups beyond the limit stay due.
    pub fn due(&mut self, now: Instant) -> Vec<GroupId> {
        let silent = |(leader, on): (&BrokerId, &QuiescedGroups)| {
            (on.heard + self.times.lease <= now).then_some(*leader)
        };
        let silent: Vec<BrokerId> = self.quiesced.iter().filter_map(silent).collect();
        for leader in silent {
            self.broker_lost(leader);
        }
        self.campaigns.retain(|_, until| now < *until);
        while self.next_of_heap().is_some_and(|deadline| deadline <= now) {
            let Some(Reverse((deadline, group))) = self.heap.pop() else { break };
            let Some(g) = self.groups.get_mut(&group) else { continue };
            g.queued = None;
            self.waiting.push(Reverse((g.tries, deadline, group)));
        }
        let mut due = Vec::new();
        while self.campaigns.len() < self.campaigns_max && self.next_waiting().is_some() {
            let Some(Reverse((.., group))) = self.waiting.pop() else { break };
            let Some(g) = self.groups.get_mut(&group) else { continue };
            // A leader has no deadline, so it never comes up.
            g.campaign(now);
            due.push(group);
            self.reschedule(group);
            if let Some(until) = self.groups.get(&group).and_then(|g| self.deadline(group, g)) {
                self.campaigns.insert(group, until);
            }
        }
        due
    }

    /// When to call [`due`](Self::due) next, unless an event comes first; `None` if never.
    pub fn next_deadline(&mut self) -> Option<Instant> {
        let silent = self.quiesced.values().map(|on| on.heard + self.times.lease).min();
        let full = self.campaigns.len() >= self.campaigns_max;
        let free_at = if full { self.campaigns.values().min().copied() } else { None };
        let next = self.next_waiting().into_iter().chain(self.next_of_heap()).min();
        let campaign = next.map(|deadline| free_at.map_or(deadline, |free_at| deadline.max(free_at)));
        silent.into_iter().chain(campaign).min()
    }

    /// The deadline of the next group that waits for a slot.
    fn next_waiting(&mut self) -> Option<Instant> {
        loop {
            let Reverse((_, deadline, group)) = *self.waiting.peek()?;
            // Whatever changes a group's deadline puts it back into the heap.
            let still_waits = |g: &Group| g.queued.is_none() && self.deadline(group, g) == Some(deadline);
            if self.groups.get(&group).is_some_and(still_waits) {
                return Some(deadline);
            }
            self.waiting.pop();
        }
    }

    fn next_of_heap(&mut self) -> Option<Instant> {
        loop {
            let Reverse((at, group)) = *self.heap.peek()?;
            let real = match self.groups.get(&group) {
                Some(g) if g.queued == Some(at) => self.deadline(group, g),
                // Removed, or superseded by an earlier entry.
                _ => {
                    self.heap.pop();
                    continue;
                }
            };
            if real == Some(at) {
                return real;
            }
            self.heap.pop();
            if let Some(g) = self.groups.get_mut(&group) {
                g.queued = real;
            }
            if let Some(real) = real {
                self.heap.push(Reverse((real, group)));
            }
        }
    }

    /// Returns whether the next deadline may now be earlier, because the group was requeued or freed a slot.
    fn update(&mut self, group: GroupId, change: impl FnOnce(&mut Group)) -> bool {
        let Some(g) = self.groups.get_mut(&group) else { return false };
        let before = g.waiting;
        change(g);
        let resolved = !matches!(g.waiting, Waiting::ForVotes(_));
        if resolved {
            g.tries = 0;
        }
        if !matches!(g.waiting, Waiting::ForLeader(_) | Waiting::ForVotes(_)) {
            g.skipped_ranks = 0;
        }
        if let (Waiting::Quiesced(leader, _), now) = (before, g.waiting)
            && !matches!(now, Waiting::Quiesced(on, _) if on == leader)
        {
            self.leave(group, leader);
        }
        let was_full = self.campaigns.len() >= self.campaigns_max;
        let freed_slot = resolved && self.campaigns.remove(&group).is_some() && was_full;
        self.reschedule(group) || freed_slot
    }

    /// Queues the group if its deadline is earlier than its heap entry; later deadlines are corrected when
    /// the entry comes up.
    fn reschedule(&mut self, group: GroupId) -> bool {
        let Some(g) = self.groups.get(&group) else { return false };
        let Some(deadline) = self.deadline(group, g) else { return false };
        if g.queued.is_some_and(|queued| queued <= deadline) {
            return false;
        }
        self.heap.push(Reverse((deadline, group)));
        if let Some(g) = self.groups.get_mut(&group) {
            g.queued = Some(deadline);
        }
        true
    }

    fn deadline(&self, group: GroupId, g: &Group) -> Option<Instant> {
        let deadline = match g.waiting {
            // By rank in either order: some replica has to go first.
            Waiting::ForFirstLeader(since) => since + FIRST_ELECTION_STAGGER * g.rank,
            Waiting::ForLeader(since) => since + self.times.lease + self.rank_delay(group, g),
            Waiting::ForVotes(since) => since + self.campaign_timeout(g) + self.rank_delay(group, g),
            Waiting::Leading | Waiting::Quiesced(..) => return None,
        };
        let deadline = g.held_until.map_or(deadline, |until| deadline.max(until + self.rank_delay(group, g)));
        // No stagger is added here. If votes arrive too late, only the slow voter itself can win, because a
        // candidate does not wait for its own vote.
        Some(g.votes_until.map_or(deadline, |until| deadline.max(until)))
    }

    /// The timeout of the current campaign.
    fn campaign_timeout(&self, g: &Group) -> Duration {
        let doubled = self.times.retry.saturating_mul(1 << g.tries.saturating_sub(1).min(16));
        doubled.min(self.times.lease.max(self.times.retry))
    }

    fn rank_delay(&self, group: GroupId, g: &Group) -> Duration {
        match self.order {
            Order::ByRank => {
                self.times.stagger
                    * (g.rank + self.demotion(DEPRIORITIZED_RANKS)).saturating_sub(g.skipped_ranks)
            }
            Order::Jitter { seed } => {
                let steps = u64::from(JITTER_STAGGERS_MAX) * 1000;
                let step = mix(seed ^ mix(u64::from(group) ^ mix(g.attempts))) % steps;
                self.times.stagger * step as u32 / 1000
                    + self.times.stagger * self.demotion(JITTER_STAGGERS_MAX)
            }
        }
    }

    fn demotion(&self, ranks: u32) -> u32 {
        if self.is_deprioritized { ranks } else { 0 }
    }
}

/// SplitMix64's finalizer: spreads every bit of `x` over all bits of the result.
fn mix(x: u64) -> u64 {
    let x = x.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const TIMES: ElectionTimes = ElectionTimes {
        lease: Duration::from_millis(500),
        stagger: Duration::from_millis(50),
        retry: Duration::from_millis(500),
    };

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn a_quiesced_leader_is_trusted_until_it_campaigns() {
        let start = Instant::now();
        let mut schedule = ElectionSchedule::new(TIMES, Order::ByRank);
        schedule.add(5, 1, false, start);
        schedule.quiesce(5, 7, start);
        assert!(schedule.trusts_another_than(8, 5, start + ms(100)));
        // It was deposed by a replica that did not win. Its node heartbeats would continue for ever.
        assert!(!schedule.trusts_another_than(7, 5, start + ms(200)));
        assert!(!schedule.trusts_another_than(8, 5, start + ms(200)));
        schedule.broker_heard(7, start + ms(600));
        assert_eq!(schedule.due(start + ms(750)), [5], "it campaigns when nobody wins");
    }

    #[test]
    fn a_heartbeat_from_before_quiescing_is_obsolete() {
        let start = Instant::now();
        let mut schedule = ElectionSchedule::new(TIMES, Order::ByRank);
        schedule.add(5, 1, false, start);
        assert!(!schedule.has_quiesced_since(5, start));
        schedule.quiesce(5, 7, start + ms(100));
        assert!(schedule.has_quiesced_since(5, start + ms(90)));
        assert!(!schedule.has_quiesced_since(5, start + ms(110)), "its leader has unquiesced");
        assert!(!schedule.has_quiesced_since(6, start));
    }

    #[test]
    fn heartbeats_do_not_grow_the_heap() {
        let start = Instant::now();
        let mut schedule = ElectionSchedule::new(TIMES, Order::ByRank);
        for group in 1..=100 {
            schedule.add(group, group % 3, false, start);
        }
        for beat in 0..1000 {
            for group in 1..=100 {
                schedule.heard(group, start + ms(beat));
            }
        }
        assert_eq!(schedule.heap.len(), 100);
        assert_eq!(schedule.next_deadline(), Some(start + ms(999 + 500)));
    }

    #[test]
    fn an_older_heartbeat_does_not_move_the_deadline_back() {
        let start = Instant::now();
        let mut schedule = ElectionSchedule::new(TIMES, Order::ByRank);
        schedule.add(1, 0, false, start);
        schedule.heard(1, start + ms(300));
        schedule.heard(1, start + ms(200));
        assert_eq!(schedule.next_deadline(), Some(start + ms(800)));
    }

    #[test]
    fn only_the_first_leader_makes_the_deadline_earlier() {
        let start = Instant::now();
        let mut schedule = ElectionSchedule::new(TIMES, Order::ByRank);
        schedule.add(1, 2, true, start);
        assert!(schedule.heard(1, start + ms(10)));
        assert_eq!(schedule.next_deadline(), Some(start + ms(10 + 500 + 2 * 50)));
        assert!(!schedule.heard(1, start + ms(20)));
    }

    #[test]
    fn retries_skip_a_dead_leaders_rank_too() {
        let start = Instant::now() + TIMES.lease;
        let mut schedule = ElectionSchedule::new(TIMES, Order::ByRank);
        schedule.add(1, 1, false, start);
        schedule.end_lease(1, start + ms(10), true);
        assert_eq!(schedule.due(start + ms(10)), [1]);
        assert_eq!(schedule.next_deadline(), Some(start + ms(10) + TIMES.retry));
        schedule.heard(1, start + ms(20));
        assert_eq!(schedule.next_deadline(), Some(start + ms(20) + TIMES.lease + TIMES.stagger));
    }

    #[test]
    fn a_removed_group_is_never_due() {
        let start = Instant::now();
        let mut schedule = ElectionSchedule::new(TIMES, Order::ByRank);
        schedule.add(1, 0, false, start);
        schedule.remove(1);
        assert_eq!((schedule.due(start + ms(10_000)), schedule.next_deadline()), (vec![], None));
    }

    #[test]
    fn a_group_that_was_not_added_is_ignored() {
        let start = Instant::now();
        let mut schedule = ElectionSchedule::new(TIMES, Order::ByRank);
        schedule.heard(5, start);
        schedule.leading(5, false, start);
        schedule.campaigned(5, start);
        assert_eq!(schedule.next_deadline(), None);
    }

    #[test]
    fn jitter_depends_on_the_seed_and_the_attempt() {
        let start = Instant::now();
        let delays = |seed: u64| {
            let mut schedule = ElectionSchedule::new(TIMES, Order::Jitter { seed });
            schedule.add(1, 0, false, start);
            let mut at = start;
            let mut delays = Vec::new();
            for _ in 0..5 {
                let next = schedule.next_deadline().unwrap();
                delays.push(next - at);
                assert_eq!(schedule.due(next).len(), 1);
                at = next;
            }
            delays
        };
        let first = delays(1);
        assert_eq!(first, delays(1));
        assert_ne!(first, delays(2));
        assert!(first.windows(2).any(|pair| pair[0] != pair[1]));
        let longest = TIMES.lease + TIMES.stagger * JITTER_STAGGERS_MAX;
        assert!(first.iter().all(|delay| (TIMES.lease..longest).contains(delay)), "{first:?}");
    }

    #[test]
    fn campaigns_repeat_after_retry_plus_stagger() {
        let start = Instant::now();
        for rank in 0..7 {
            let mut schedule = ElectionSchedule::new(TIMES, Order::ByRank);
            schedule.add(1, rank, false, start);
            for round in 1..=4 {
                let next = schedule.next_deadline().unwrap();
                assert_eq!(next, start + (TIMES.lease + TIMES.stagger * rank) * round);
                assert_eq!(schedule.due(next), [1]);
            }
        }
    }

    #[test]
    fn backoff_doubles_up_to_a_lease_and_resets_with_a_leader() {
        let start = Instant::now();
        let times = ElectionTimes { retry: ms(50), ..TIMES };
        let mut schedule = ElectionSchedule::new(times, Order::ByRank);
        schedule.add(1, 0, true, start);
        let tried_at = |schedule: &mut ElectionSchedule| {
            let next = schedule.next_deadline().unwrap();
            assert_eq!(schedule.due(next), [1]);
            next
        };
        let mut at = tried_at(&mut schedule);
        for wait in [50, 100, 200, 400, 500, 500] {
            let next = tried_at(&mut schedule);
            assert_eq!(next - at, ms(wait));
            at = next;
        }
        assert_eq!(schedule.tries(1), 7);
        schedule.heard(1, at);
        assert_eq!(schedule.tries(1), 0);
        at = tried_at(&mut schedule);
        assert_eq!(tried_at(&mut schedule) - at, ms(50));
    }

    #[test]
    fn concurrent_campaigns_are_limited_and_fair() {
        let start = Instant::now();
        let mut schedule = ElectionSchedule::new(TIMES, Order::ByRank).with_campaigns_max(3);
        for group in 1..=10 {
            // In this order.
            schedule.add(group, 0, false, start + ms(u64::from(group)));
        }
        let mut now = start + ms(1_000);
        assert_eq!(schedule.due(now), [1, 2, 3]);
        assert!(schedule.due(now).is_empty(), "no slot is free");
        assert_eq!(schedule.next_deadline(), Some(now + TIMES.retry), "no slot times out before then");
        // One wins, and one hears another leader: two slots become free.
        assert!(schedule.heard(1, now), "the elector must poll again");
        schedule.leading(2, true, now);
        now += ms(1);
        assert!(schedule.next_deadline().unwrap() <= now);
        assert_eq!(schedule.due(now), [4, 5]);
        // No more responses arrive. Waiting groups go before those that retry.
        let mut order = Vec::new();
        while order.len() < 5 {
            now = schedule.next_deadline().unwrap();
            order.extend(schedule.due(now));
            assert!(schedule.campaigns.len() <= 3);
        }
        assert_eq!(order[..5], [6, 7, 8, 9, 10]);
    }

    #[test]
    fn groups_without_a_quorum_do_not_delay_others() {
        const WITHOUT_QUORUM: u32 = 300;
        let start = Instant::now();
        let times = ElectionTimes { retry: ms(50), ..TIMES };
        let mut schedule = ElectionSchedule::new(times, Order::ByRank);
        for group in 0..WITHOUT_QUORUM {
            schedule.add(group, 0, false, start);
        }
        let silent_since = start + ms(10_000);
        while let Some(next) = schedule.next_deadline().filter(|next| *next < silent_since) {
            schedule.due(next);
        }
        schedule.add(WITHOUT_QUORUM, 0, false, silent_since);
        let campaigns_at = loop {
            let next = schedule.next_deadline().unwrap();
            if schedule.due(next).contains(&WITHOUT_QUORUM) {
                break next;
            }
        };
        let waited = campaigns_at - (silent_since + TIMES.lease);
        assert!(waited < ms(200), "{waited:?} for a slot");
    }

    #[test]
    fn a_skipped_campaign_takes_no_slot_and_adds_no_backoff() {
        let start = Instant::now();
        let times = ElectionTimes { retry: ms(50), ..TIMES };
        let mut schedule = ElectionSchedule::new(times, Order::ByRank).with_campaigns_max(1);
        schedule.add(1, 0, false, start);
        schedule.add(2, 0, false, start + ms(1));
        let mut now = start + ms(1_000);
        for _ in 0..6 {
            for group in [1, 2] {
                assert_eq!(schedule.due(now), [group]);
                schedule.skip_campaign(group);
            }
            assert!(schedule.due(now).is_empty());
            assert_eq!(schedule.next_deadline(), Some(now + times.retry));
            now += times.retry;
        }
        assert_eq!(schedule.tries(1), 0);
    }

    #[derive(Clone, Debug)]
    enum Event {
        Heard(u32),
        Leading(u32, bool),
        Campaigned(u32),
        Hold(u32, Option<u64>),
        Quiesce(u32, u64),
        BrokerHeard(u64),
        BrokerLost(u64),
        Due,
    }

    fn events() -> impl Strategy<Value = Vec<(u64, Event)>> {
        let event = prop_oneof![
            (1u32..=4).prop_map(Event::Heard),
            (1u32..=4, any::<bool>()).prop_map(|(g, leads)| Event::Leading(g, leads)),
            (1u32..=4).prop_map(Event::Campaigned),
            (1u32..=4, proptest::option::of(0u64..2000)).prop_map(|(g, until)| Event::Hold(g, until)),
            (1u32..=4, 1u64..=2).prop_map(|(g, leader)| Event::Quiesce(g, leader)),
            (1u64..=2).prop_map(Event::BrokerHeard),
            (1u64..=2).prop_map(Event::BrokerLost),
            Just(Event::Due),
        ];
        proptest::collection::vec((0u64..400, event), 0..60)
    }

    /// When the group campaigns or, if `campaigns` is false, needs a poll. Computed without the heap.
    fn scanned(schedule: &ElectionSchedule, id: u32, g: &Group, campaigns: bool) -> Option<Instant> {
        match g.waiting {
            Waiting::Quiesced(leader, _) => {
                let silent = schedule.quiesced[&leader].heard + TIMES.lease;
                let rank_delay = schedule.rank_delay(id, g);
                let due = g.held_until.map_or(silent, |until| silent.max(until)) + rank_delay;
                Some(if campaigns { due } else { silent })
            }
            _ => schedule.deadline(id, g),
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(300))]

        /// All replicas heard the leader last at the same instant; the dead ones are silent.
        #[test]
        fn the_best_ranked_live_replica_campaigns_first_and_alone(
            alive in proptest::collection::btree_set(0u32..7, 1..=7),
        ) {
            let start = Instant::now();
            let mut schedules: Vec<_> = alive
                .iter()
                .map(|rank| {
                    let mut schedule = ElectionSchedule::new(TIMES, Order::ByRank);
                    schedule.add(1, *rank, false, start);
                    (*rank, schedule)
                })
                .collect();
            let first = schedules.iter_mut().map(|(_, s)| s.next_deadline().unwrap()).min().unwrap();
            let is_due = |(rank, schedule): &mut (u32, ElectionSchedule)| {
                (!schedule.due(first).is_empty()).then_some(*rank)
            };
            let campaigns: Vec<u32> = schedules.iter_mut().filter_map(is_due).collect();
            prop_assert_eq!(campaigns, vec![*alive.first().unwrap()]);
        }

        /// The lazily maintained heap gives the same answer as a plain scan of all groups.
        #[test]
        fn the_heap_agrees_with_a_scan_of_all_groups(events in events(), campaigns_max in 1usize..=4) {
            let start = Instant::now();
            let mut schedule = ElectionSchedule::new(TIMES, Order::ByRank).with_campaigns_max(campaigns_max);
            for group in 1..=4 {
                schedule.add(group, group % 3, group == 4, start);
            }
            let mut now = start;
            for (wait, event) in events {
                now += ms(wait);
                match event {
                    Event::Heard(g) => {
                        schedule.heard(g, now);
                    }
                    Event::Leading(g, leads) => schedule.leading(g, leads, now),
                    Event::Campaigned(g) => schedule.campaigned(g, now),
                    Event::Hold(g, until) => schedule.hold(g, until.map(|until| now + ms(until))),
                    Event::Quiesce(g, leader) => schedule.quiesce(g, leader, now),
                    Event::BrokerHeard(leader) => schedule.broker_heard(leader, now),
                    Event::BrokerLost(leader) => {
                        schedule.broker_lost(leader);
                    }
                    Event::Due => {
                        let overdue = |(id, g): (&u32, &Group)| {
                            scanned(&schedule, *id, g, true).is_some_and(|at| at <= now).then_some(*id)
                        };
                        let expected: Vec<u32> = schedule.groups.iter().filter_map(overdue).collect();
                        let running = schedule.campaigns.values().filter(|until| **until > now).count();
                        let due: Vec<u32> = schedule.due(now);
                        prop_assert!(due.iter().all(|id| expected.contains(id)), "{due:?} of {expected:?}");
                        prop_assert_eq!(due.len(), expected.len().min(campaigns_max.saturating_sub(running)));
                        prop_assert!(schedule.campaigns.len() <= campaigns_max);
                    }
                }
                // Whatever is past is due now.
                let earliest =
                    schedule.groups.iter().filter_map(|(id, g)| scanned(&schedule, *id, g, false)).min();
                let earliest = earliest.map(|at| at.max(now));
                let next = schedule.next_deadline().map(|at| at.max(now));
                match schedule.campaigns.values().min() {
                    // No campaign starts until a slot is free, but quiesced groups may need a poll.
                    Some(free_at) if schedule.campaigns.len() >= campaigns_max => {
                        prop_assert!(next >= earliest && next <= earliest.map(|at| at.max(*free_at)));
                    }
                    _ => prop_assert_eq!(next, earliest),
                }
            }
        }
    }
}
