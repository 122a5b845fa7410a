//! How long things have stayed the same, by one gateway's monotonic clock. Pure.
//!
//! Nothing here is stored. A gateway that starts begins to count from zero, so it can only be late.

use std::collections::BTreeMap;
use std::time::Duration;

use super::changes::MemberRef;
use super::plan;
use super::state::State;

/// An ask that has no answer for this long counts as declined.
pub(super) const ASK_TIMEOUT: Duration = Duration::from_secs(30);
/// An automatic rebalance waits until the pool has not changed for this long, so that members that start
/// together cause one.
const AUTOMATIC_DELAY: Duration = Duration::from_secs(1);
/// And this long if it would only ask for what has been declined.
const AUTOMATIC_DELAY_AFTER_DECLINE: Duration = Duration::from_secs(30);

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
}

#[derive(Debug, Default)]
struct PoolTimers {
    revision: Seen,
    /// When an automatic rebalance was last considered.
    considered_at: Duration,
    members: BTreeMap<String, MemberTimers>,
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
                let MemberTimers { beat, ask } = timers.members.entry(id.clone()).or_default();
                let who = || MemberRef { pool: name.clone(), id: id.clone(), since: member.since };
                let silence = beat.unchanged_for((member.since, version), now);
                let waited = ask.unchanged_for((member.since, member.asked_at), now);
                if silence >= member.timeout() {
                    due.expired.push((who(), version));
                } else if waited >= ASK_TIMEOUT && !member.asked.is_empty() {
                    due.unanswered.push((who(), member.asked_at));
                }
                if silence > 2 * Duration::from_millis(member.heartbeat_ms().into()) {
                    due.overdue.insert(name.clone(), id.clone());
                }
            }
            let quiet = timers.revision.unchanged_for((pool.head.revision, 0), now);
            let is_time = quiet.min(now.saturating_sub(timers.considered_at)) >= AUTOMATIC_DELAY;
            if is_time && pool.is_automatic() && !due.overdue.contains_key(name) {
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
