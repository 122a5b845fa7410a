//! A member's side of the pool protocol, for one member id. It has no clock and does no I/O.
//!
//! [`Client::join`](crate::Client::join) runs it for you. Times are durations since any fixed moment of the
//! member's monotonic clock, which must run while the machine is suspended. Report each event, then call [`Membership::poll`] and carry out its actions.
//!
//! It keeps three of the rules that give a shard one owner:
//!
//! - A release is final: the grant is never loaded again.
//! - An assignment that is older than one already seen is ignored.
//! - The lease runs from when the last successful heartbeat was sent. When it ends, everything is unloaded.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use evenkeel_protocol::has_bug;
use evenkeel_protocol::v1::{Assignment, Grant};

/// The longest pause after a heartbeat that failed.
const RETRY_PAUSE_MAX: Duration = Duration::from_millis(200);

/// Why a shard is to be unloaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unload {
    /// A rebalance asks for it. The member may decline.
    Asked,
    /// The member is leaving, or gives this shard up.
    Leaving,
    /// The lease has ended. Another member may own the shard once the time to unload has passed.
    LeaseEnded,
}

/// A heartbeat to send.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Heartbeat {
    /// As in `HeartbeatRequest`.
    pub released: Vec<Grant>,
    /// As in `HeartbeatRequest`.
    pub declined: Vec<Grant>,
    /// As in `HeartbeatRequest`.
    pub leaving: bool,
}

/// What the caller has to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Load the shard, then call [`Membership::loaded`].
    Load(Grant),
    /// Stop a load that is still running, unload the shard, then call [`Membership::unloaded`].
    Unload(Grant, Unload),
    /// Send it, then call [`Membership::renewed`], [`Membership::not_renewed`] or [`Membership::gone`].
    Send(Heartbeat),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Loading,
    Loaded,
    Unloading(Unload),
}

#[derive(Clone, Copy, Debug)]
struct Held {
    token: u64,
    stage: Stage,
    is_given_up: bool,
}

/// A grant as an ordered key: shard, then token.
type Key = (u32, u64);

fn key(grant: &Grant) -> Key {
    (grant.shard, grant.token)
}

fn grant((shard, token): Key) -> Grant {
    Grant { shard, token }
}

/// One membership, from a successful join until it is over.
#[derive(Debug)]
pub struct Membership {
    lease: Duration,
    lease_ends: Duration,
    has_ended: bool,
    is_leaving: bool,
    /// The cluster has confirmed that it no longer has this member.
    is_removed: bool,
    interval: Duration,
    next_heartbeat: Duration,
    in_flight: Option<Heartbeat>,
    /// There is something to report that no heartbeat has carried yet.
    has_news: bool,
    revision: u64,
    /// The newest assignment: whether each grant is asked for.
    assigned: BTreeMap<Key, bool>,
    held: BTreeMap<u32, Held>,
    released: BTreeSet<Key>,
    declined: BTreeSet<Key>,
}

impl Membership {
    /// Begins with the response to a join that was `sent` then. `lease` is the member's timeout, less the time
    /// that it needs to unload.
    #[must_use]
    pub fn joined(lease: Duration, sent: Duration, assignment: &Assignment) -> Self {
        let interval = Duration::from_millis(assignment.heartbeat_ms.into()).max(RETRY_PAUSE_MAX);
        let mut membership = Self {
            lease,
            lease_ends: sent + lease,
            has_ended: false,
            is_leaving: false,
            is_removed: false,
            interval,
            next_heartbeat: sent + interval,
            in_flight: None,
            has_news: false,
            revision: 0,
            assigned: BTreeMap::new(),
            held: BTreeMap::new(),
            released: BTreeSet::new(),
            declined: BTreeSet::new(),
        };
        membership.assigned(assignment);
        membership
    }

    /// An assignment has arrived. By itself, that renews nothing.
    pub fn assigned(&mut self, assignment: &Assignment) {
        if assignment.revision < self.revision && !has_bug!(FollowOldAssignment) {
            return;
        }
        self.revision = assignment.revision;
        let keep = assignment.keep.iter().map(|grant| (key(grant), false));
        self.assigned = keep.chain(assignment.unload.iter().map(|grant| (key(grant), true))).collect();
        self.released.retain(|released| self.assigned.contains_key(released));
        if has_bug!(ReloadReleased) {
            self.released.retain(|released| self.assigned.get(released) == Some(&true));
        }
    }

    /// The heartbeat in flight has succeeded. `sent` is when the attempt that succeeded was sent.
    pub fn renewed(&mut self, sent: Duration, assignment: &Assignment) {
        let heartbeat = self.in_flight.take().unwrap_or_default();
        self.lease_ends = self.lease_ends.max(sent + self.lease);
        self.next_heartbeat = sent + self.interval;
        for declined in &heartbeat.declined {
            self.declined.remove(&key(declined));
        }
        self.assigned(assignment);
        if heartbeat.leaving && assignment.keep.is_empty() && assignment.unload.is_empty() {
            self.gone();
        }
    }

    /// The heartbeat in flight has failed, or its outcome is unknown.
    pub fn not_renewed(&mut self, now: Duration) {
        self.in_flight = None;
        self.next_heartbeat = now + (self.interval / 10).min(RETRY_PAUSE_MAX);
    }

    /// The cluster no longer has this member.
    pub fn gone(&mut self) {
        (self.has_ended, self.is_removed) = (true, true);
    }

    /// A load has finished.
    pub fn loaded(&mut self, grant: Grant) {
        if let Some(held) = self.held_mut(grant).filter(|held| held.stage == Stage::Loading) {
            held.stage = Stage::Loaded;
        }
    }

    /// An unload has finished. Without `is_accepted` the shard is still loaded, if it was only asked for.
    pub fn unloaded(&mut self, grant: Grant, is_accepted: bool) {
        let Some(held) = self.held_mut(grant) else { return };
        let Stage::Unloading(why) = held.stage else { return };
        if why == Unload::Asked && !is_accepted {
            held.stage = Stage::Loaded;
            self.declined.insert(key(&grant));
        } else {
            self.held.remove(&grant.shard);
            self.released.insert(key(&grant));
        }
        self.has_news = true;
    }

    /// Gives up a grant without being asked. Does nothing if it is not held.
    pub fn release(&mut self, grant: Grant) {
        if let Some(held) = self.held_mut(grant) {
            held.is_given_up = true;
        }
    }

    /// Gives up everything, and ends the membership.
    pub fn leave(&mut self) {
        self.has_news |= !self.is_leaving;
        self.is_leaving = true;
    }

    fn held_mut(&mut self, grant: Grant) -> Option<&mut Held> {
        self.held.get_mut(&grant.shard).filter(|held| held.token == grant.token)
    }

    /// What to do now.
    pub fn poll(&mut self, now: Duration) -> Vec<Action> {
        self.has_ended = !self.has_lease(now);
        let mut actions = self.unloads();
        if self.has_ended {
            return actions;
        }
        for (&(shard, token), &is_asked) in &self.assigned {
            if self.held.contains_key(&shard) || self.released.contains(&(shard, token)) {
                continue;
            }
            if is_asked || self.is_leaving {
                self.released.insert((shard, token));
                self.has_news = true;
            } else {
                self.held.insert(shard, Held { token, stage: Stage::Loading, is_given_up: false });
                actions.push(Action::Load(Grant { shard, token }));
            }
        }
        if self.in_flight.is_none() && (self.has_news || now >= self.next_heartbeat) {
            let heartbeat = Heartbeat {
                released: self.released.iter().copied().map(grant).collect(),
                declined: self.declined.iter().copied().map(grant).collect(),
                leaving: self.is_leaving,
            };
            (self.in_flight, self.has_news) = (Some(heartbeat.clone()), false);
            actions.push(Action::Send(heartbeat));
        }
        actions
    }

    fn unloads(&mut self) -> Vec<Action> {
        let mut actions = Vec::new();
        for (&shard, held) in &mut self.held {
            let key = (shard, held.token);
            let why = match self.assigned.get(&key) {
                _ if matches!(held.stage, Stage::Unloading(_)) => continue,
                _ if self.has_ended => Unload::LeaseEnded,
                None => Unload::LeaseEnded,
                Some(_) if self.is_leaving || held.is_given_up => Unload::Leaving,
                Some(true) if held.stage == Stage::Loaded && !self.declined.contains(&key) => Unload::Asked,
                Some(_) => continue,
            };
            held.stage = Stage::Unloading(why);
            actions.push(Action::Unload(grant(key), why));
        }
        actions
    }

    /// When to poll again if nothing happens. `None` once only unloads are awaited.
    #[must_use]
    pub fn wake_at(&self) -> Option<Duration> {
        let heartbeat = self.in_flight.is_none().then_some(self.next_heartbeat);
        (!self.has_ended).then(|| heartbeat.map_or(self.lease_ends, |at| at.min(self.lease_ends)))
    }

    /// Whether the member may still work on its shards.
    #[must_use]
    pub fn has_lease(&self, now: Duration) -> bool {
        if has_bug!(OutliveLease) {
            return !self.has_ended;
        }
        !self.has_ended && now < self.lease_ends
    }

    /// For how long the member may still work on this grant, unless the lease is renewed.
    #[must_use]
    pub fn lease_left(&self, grant: Grant, now: Duration) -> Duration {
        let is_held =
            !self.has_ended && self.held.get(&grant.shard).is_some_and(|held| held.token == grant.token);
        if is_held { self.lease_ends.saturating_sub(now) } else { Duration::ZERO }
    }

    /// When the lease ends or has ended, unless the cluster ends it sooner.
    pub(super) fn lease_ends(&self) -> Duration {
        self.lease_ends
    }

    /// The grants of the newest assignment, whether they are loaded or not.
    pub fn granted(&self) -> impl Iterator<Item = Grant> + '_ {
        self.assigned.keys().copied().map(grant)
    }

    /// Whether it has ended and everything is unloaded. Only then may the process join again, with a new id.
    #[must_use]
    pub fn is_over(&self) -> bool {
        self.has_ended && self.held.is_empty()
    }

    /// Whether the cluster has confirmed that the member has left or expired.
    #[must_use]
    pub fn is_removed(&self) -> bool {
        self.is_removed
    }

    /// The grants that are loaded, or are being loaded or unloaded, in order of shard.
    pub fn held(&self) -> impl Iterator<Item = Grant> + '_ {
        self.held.iter().map(|(&shard, held)| Grant { shard, token: held.token })
    }

    /// The highest revision seen.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// How often heartbeats are sent.
    #[must_use]
    pub fn interval(&self) -> Duration {
        self.interval
    }
}
