//! How long things have stayed the same, by one gateway's monotonic clock. Pure.
//!
//! Nothing here is stored. A gateway that starts begins to count from zero, so it can only be late.

use std::collections::BTreeMap;
use std::time::Duration;

use evenkeel_protocol::Backoff;

use super::fitness::Observation;
use super::placement::takers;
use super::plan;
use super::state::{Member, MemberRef, Pool, State};

/// An ask that has no answer for this long counts as declined.
pub(super) const ASK_TIMEOUT: Duration = Duration::from_secs(30);
/// An automatic rebalance waits until the pool has not changed for this long, so that members that start
/// together cause one.
const AUTOMATIC_DELAY: Duration = Duration::from_secs(1);
/// And this long if it would only ask for what has been declined.
const AUTOMATIC_DELAY_AFTER_DECLINE: Duration = Duration::from_secs(30);

/// An offer that is not taken up for this long goes to another member, if there is one.
const OFFER_TIMEOUT: Duration = Duration::from_secs(3);
/// A pool has regrouped once it has members and has not changed for this long.
const REGROUPING: Duration = Duration::from_secs(15);
/// A shard has recovered once an owner has kept it for this long without a failure.
const RECOVERY: Duration = Duration::from_secs(15);
/// Before a member tries a shard again: at first, and at most.
const SHARD_BACKOFF: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(30)];
/// Before a member that has failed is given shards again.
const MEMBER_BACKOFF: [Duration; 2] = [Duration::from_secs(60), Duration::from_secs(3_600)];

fn backoff([first, most]: [Duration; 2], earlier: u32) -> Duration {
    Backoff::new(first, most).delay_after(earlier, 1.0)
}

/// The version of each member's heartbeat record, by pool and member id.
pub(super) type Beats = BTreeMap<String, BTreeMap<String, u64>>;

/// A value, and when it was first seen.
#[derive(Clone, Copy, Debug, Default)]
struct Seen {
    value: Option<(u64, u64)>,
    at: Duration,
}

impl Seen {
    /// For how long the value has been this one.
    fn unchanged_for(&mut self, value: (u64, u64), now: Duration) -> Duration {
        if self.value != Some(value) {
            *self = Self { value: Some(value), at: now };
        }
        now.saturating_sub(self.at)
    }
}

#[derive(Debug, Default)]
struct MemberTimers {
    beat: Seen,
    ask: Seen,
    offer: Seen,
    failures: Seen,
}

impl MemberTimers {
    fn observe(
        &mut self,
        who: impl Fn() -> MemberRef,
        pool: &Pool,
        member: &Member,
        version: u64,
        now: Duration,
        due: &mut Due,
    ) {
        let has_beaten = self.beat.value.is_some_and(|(_, seen)| seen != version);
        let silence = self.beat.unchanged_for((member.since, version), now);
        let waited = self.ask.unchanged_for((member.since, member.asked_at), now);
        if silence >= member.timeout() {
            due.expired.push((who(), version));
        } else if waited >= ASK_TIMEOUT && !member.asked.is_empty() {
            due.unanswered.push((who(), member.asked_at));
        }
        let is_overdue = silence > 2 * Duration::from_millis(member.heartbeat_ms().into());
        if is_overdue {
            due.overdue.insert(who().pool, who().id);
        }
        let offered_for = self.offer.unchanged_for((member.revision, 0), now);
        let has_old_offer = !member.offered.is_empty() && !offered_for.is_zero();
        let has_rival = || pool.members.values().filter(|member| member.takes_shards()).count() > 1;
        if member.silent.is_some_and(|since| since != version) || has_old_offer && has_beaten {
            due.observations.push(Observation::Alive(who()));
        } else if member.silent.is_none()
            && (is_overdue || has_old_offer && offered_for >= OFFER_TIMEOUT && has_rival())
        {
            due.observations.push(Observation::Silent(who(), version));
        }
        let has_failed = !member.failed.is_empty();
        if self.failures.unchanged_for((member.strikes.into(), has_failed.into()), now)
            >= backoff(MEMBER_BACKOFF, member.strikes)
            && has_failed
        {
            self.failures = Seen::default();
            due.observations.push(Observation::Forgiven(who()));
        }
    }
}

#[derive(Debug, Default)]
struct PoolTimers {
    revision: Seen,
    /// When an automatic rebalance was last considered.
    considered_at: Duration,
    members: BTreeMap<String, MemberTimers>,
    failures: BTreeMap<u32, Seen>,
}

impl PoolTimers {
    fn observe_failures(&mut self, name: &str, pool: &Pool, now: Duration, found: &mut Vec<Observation>) {
        self.failures.retain(|shard, _| pool.head.failures.contains_key(shard));
        for (&shard, failure) in &pool.head.failures {
            let held = pool.members.values().find_map(|member| member.owns.get(&shard).copied());
            let (pool, token) = (name.to_owned(), failure.token);
            let lasted =
                self.failures.entry(shard).or_default().unchanged_for((token, held.unwrap_or(0)), now);
            if held > Some(token) && lasted >= RECOVERY {
                found.push(Observation::Recovered { pool, shard, token });
            } else if held.is_none()
                && !failure.due
                && lasted >= backoff(SHARD_BACKOFF, failure.count.saturating_sub(1))
            {
                found.push(Observation::Due { pool, shard, token });
            }
        }
    }
}

/// What is due.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Due {
    /// Members to expire if their heartbeat still has this version.
    pub(super) expired: Vec<(MemberRef, u64)>,
    /// Asks to withdraw, with their revision.
    pub(super) unanswered: Vec<(MemberRef, u64)>,
    /// Pools to rebalance, and whether that only asks again for what was declined.
    pub(super) rebalances: Vec<(String, bool)>,
    /// A member that has missed two heartbeats, for each pool that has one.
    pub(super) overdue: BTreeMap<String, String>,
    pub(super) observations: Vec<Observation>,
}

#[derive(Debug, Default)]
pub(super) struct Timers {
    pools: BTreeMap<String, PoolTimers>,
}

impl Timers {
    /// `beats` must have been read linearizably after `state`, and `now` must be taken after that read: the
    /// member sent its heartbeat before then, so its lease ends before it is due here.
    pub(super) fn observe(&mut self, state: &State, beats: &Beats, now: Duration) -> Due {
        let mut due = Due::default();
        self.pools.retain(|name, _| state.pools.contains_key(name));
        for (name, pool) in &state.pools {
            let timers = self.pools.entry(name.clone()).or_default();
            timers.members.retain(|id, _| pool.members.contains_key(id));
            for (id, member) in &pool.members {
                // Without a heartbeat, it has gone since the state was read.
                let Some(&version) = beats.get(name).and_then(|beats| beats.get(id)) else { continue };

                let who = || MemberRef { pool: name.clone(), id: id.clone(), since: member.since };
                timers
                    .members
                    .entry(id.clone())
                    .or_default()
                    .observe(who, pool, member, version, now, &mut due);
            }
            timers.observe_failures(name, pool, now, &mut due.observations);
            let quiet = timers.revision.unchanged_for((pool.head.revision, 0), now);
            if !pool.members.is_empty() {
                if pool.head.regrouping && quiet >= REGROUPING && !due.overdue.contains_key(name) {
                    due.observations.push(Observation::Regrouped(name.clone()));
                }
                if state.restore.is_none() && !takers(pool, None, None).is_empty() {
                    due.observations.push(Observation::Vacancy(name.clone()));
                }
            }
            let is_time = quiet.min(now.saturating_sub(timers.considered_at)) >= AUTOMATIC_DELAY;
            if is_time && (pool.is_automatic() || pool.head.regrouping) && !due.overdue.contains_key(name) {
                timers.considered_at = now;
                let asks = plan::asks(name, pool).unwrap_or_default();
                let is_repeated = asks.iter().all(|(id, shards)| {
                    pool.members
                        .get(id)
                        .is_some_and(|member| shards.iter().all(|s| member.declined.contains_key(s)))
                });
                if !asks.is_empty() && (!is_repeated || quiet >= AUTOMATIC_DELAY_AFTER_DECLINE) {
                    due.rebalances.push((name.clone(), is_repeated));
                }
            }
        }
        due
    }
}
