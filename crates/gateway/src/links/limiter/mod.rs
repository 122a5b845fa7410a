//! Keeps the queue of an overloaded broker at the gateway, where it can be fair, and where a request can still be
//! refused with certainty. Pure: the caller supplies the time.
//!
//! The [`window`] says how much may be in flight. Other requests wait here, and leave in this order:
//! 1. Exempt requests, such as renewals. They do not wait for the window.
//! 2. Requests of *light* connections, which have little outstanding. They may exceed the window a little.
//! 3. Requests of the other connections, which take [`turns`].
//!
//! A request is shed only when further waiting would leave it too little time. So a burst, or a client with a long
//! deadline, is slowed and not refused. Each refusal names the time at which the broker would get to the request.
//! Retries therefore arrive no faster than they can be served, and a client makes none past its deadline. Once that
//! time is far off, the connection is *flooding*, and its excess is shed early.

#[cfg(test)]
mod tests;
mod turns;
mod window;

use std::collections::hash_map::Entry::Occupied;
use std::collections::{BTreeSet, HashMap, VecDeque};
use std::time::Duration;

use foldhash::fast::FixedState;
use tokio::time::Instant;

use self::turns::Turns;
pub(crate) use self::window::BrokerProfile;
use self::window::Window;
use crate::refusals::RETRY_WHEN_OVERLOADED;

/// How often [`Limiter::sweep`] must be called while requests wait.
pub(super) const SWEEP_INTERVAL: Duration = Duration::from_millis(20);
/// A connection is light with up to this many small requests outstanding at one broker.
const LIGHT_MAX: usize = 4;
/// By how many requests light connections together may exceed the window.
const LIGHT_EXTRA: usize = 16;
/// The longest pause before a retry. It exceeds the clients' default timeout.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(30);
/// A connection is flooding while it is told to pause for longer than this.
const FLOODING_PAUSE: Duration = Duration::from_millis(1_050);
/// A request of a flooding connection may wait for one part in this many of its time.
const FLOODING_SHARE: u32 = 8;
/// A connection's refusals are forgotten when it has had none for this long.
const REFUSALS_KEPT: Duration = Duration::from_secs(2);
/// The broker counts as overloaded for this long after a refusal. A refused client goes on to the next gateway, and its
/// flood returns once the others have refused it too.
const SHEDDING_FOR: Duration = Duration::from_secs(10);
/// A request may wait for one part in this many of its time for a network that cannot carry everything. Earlier frames
/// are still in transit, and take some of the rest.
const NETWORK_SHARE: u32 = 4;

/// About how many small requests take as much of a broker's time as this write. It need not be exact, because the
/// window follows what the broker completes in the same unit.
pub(crate) fn cost_of_write(operations: usize, bytes: usize) -> usize {
    const OPERATIONS_PER_UNIT: usize = 3;
    const BYTES_PER_UNIT: usize = 4 << 10;
    1 + operations / OPERATIONS_PER_UNIT + bytes / BYTES_PER_UNIT
}

/// On whose behalf a request is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The gateway's own work, the system group's, and renewals: locks and operators depend on them.
    Exempt,
    /// A client's connection, by its id.
    Connection(u64),
}

/// Who awaits a response, and during which time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Wait {
    pub(crate) origin: Origin,
    pub(crate) from: Instant,
    pub(crate) until: Instant,
}

/// A request that has not left yet.
pub(super) struct Queued<T> {
    pub(super) tag: u64,
    pub(super) wait: Wait,
    /// In small requests, and at least 1.
    pub(super) cost: usize,
    pub(super) request: T,
}

/// The requests of one connection. It exists only while it has some.
struct Flow<T> {
    queue: VecDeque<Queued<T>>,
    /// The cost of those in `queue`, in the queue of light connections, and in the window.
    outstanding: usize,
}

/// What has been shed of one connection.
#[derive(Clone, Copy)]
struct Refusals {
    last_at: Instant,
    /// When the broker would have served all of it.
    retry_at: Instant,
}

/// Decides which of the requests for one broker leaves next, and which never do.
pub(super) struct Limiter<T> {
    window: Window<Origin>,
    exempt: VecDeque<Queued<T>>,
    light: VecDeque<Queued<T>>,
    flows: HashMap<u64, Flow<T>, FixedState>,
    /// Exactly the connections whose `queue` is not empty.
    turns: Turns,
    /// The requests in all queues.
    queued: usize,
    refusals: HashMap<u64, Refusals, FixedState>,
    /// Until when the broker counts as overloaded.
    shedding_until: Instant,
    /// When the window last kept a request from leaving. Whatever has waited since has waited for the network.
    held_at: Instant,
}

impl<T> Limiter<T> {
    pub(super) fn new(now: Instant) -> Self {
        let (exempt, light, flows, turns, refusals) = Default::default();
        Self {
            window: Window::new(now),
            exempt,
            light,
            flows,
            turns,
            queued: 0,
            refusals,
            shedding_until: now,
            held_at: now,
        }
    }

    pub(super) fn queued(&self) -> usize {
        self.queued
    }

    /// Sets the time of the calls that follow.
    pub(super) fn advance(&mut self, now: Instant, profile: BrokerProfile) {
        self.window.is_shedding = now < self.shedding_until;
        self.window.set_profile(profile);
        self.window.advance(now);
    }

    pub(super) fn push(&mut self, queued: Queued<T>) {
        self.queued += 1;
        let Origin::Connection(id) = queued.wait.origin else { return self.exempt.push_back(queued) };
        let flow = self.flows.entry(id).or_insert_with(|| Flow { queue: VecDeque::new(), outstanding: 0 });
        flow.outstanding += queued.cost;
        if flow.queue.is_empty() {
            if flow.outstanding <= LIGHT_MAX {
                return self.light.push_back(queued);
            }
            self.turns.push(id, queued.cost);
        }
        flow.queue.push_back(queued);
    }

    /// The next request that may leave, which then counts as in flight. Drops abandoned ones.
    pub(super) fn pop(&mut self, is_abandoned: impl Fn(&T) -> bool) -> Option<Queued<T>> {
        while self.queued > 0 {
            let Some((next, is_light)) = self.take_next() else {
                self.held_at = self.window.now();
                break;
            };
            self.queued -= 1;
            if !is_abandoned(&next.request) {
                self.window.sent(next.tag, next.wait.origin, next.cost, is_light);
                return Some(next);
            }
            release(&mut self.flows, next.wait.origin, next.cost);
        }
        None
    }

    /// Also returns whether the request is that of a light connection.
    fn take_next(&mut self) -> Option<(Queued<T>, bool)> {
        if !self.exempt.is_empty() {
            return Some((self.exempt.pop_front()?, false));
        }
        if !self.light.is_empty() && self.window.has_light_slot(LIGHT_EXTRA) {
            return Some((self.light.pop_front()?, true));
        }
        if !self.window.has_slot() {
            return None;
        }
        let id = self.turns.pop()?;
        let queue = &mut self.flows.get_mut(&id)?.queue;
        debug_assert!(!queue.is_empty(), "only a connection that waits has a turn");
        if let Some(second) = queue.get(1) {
            self.turns.push(id, second.cost);
        }
        Some((queue.pop_front()?, false))
    }

    pub(super) fn responded(&mut self, tag: u64) {
        if let Some(slot) = self.window.responded(tag) {
            release(&mut self.flows, slot.origin, slot.cost);
        }
    }

    /// Drops abandoned requests, and passes those that have waited too long to `shed`, with the pause before a retry.
    pub(super) fn sweep(
        &mut self,
        is_abandoned: impl Fn(&T) -> bool,
        mut shed: impl FnMut(&mut T, Duration),
    ) {
        let Self { window, exempt, light, flows, turns, refusals, shedding_until, held_at, .. } = self;
        window.free_stuck(|slot| release(flows, slot.origin, slot.cost));
        let (now, latency_max) = (window.now(), window.latency_max());
        refusals.retain(|_, refusals| now < refusals.last_at + REFUSALS_KEPT);
        let connections = turns.count().max(1) as u32;
        let flooding = refusals.iter().filter(|(_, refusals)| refusals.retry_at > now + FLOODING_PAUSE);
        let flooding: BTreeSet<u64> = flooding.map(|(id, _)| *id).collect();
        let mut gone = Vec::new();
        let mut keeps = |Queued { wait, cost, request, .. }: &mut Queued<T>, is_flooding: bool| {
            let (whole, waited) = (wait.until - wait.from, now - wait.from);
            let wait_max = if is_flooding {
                whole / FLOODING_SHARE
            } else {
                (whole / 2).max(whole.saturating_sub(latency_max))
            };
            if is_abandoned(request) {
                // Nobody needs a refusal.
            } else if now - wait.from.max(*held_at) > whole / NETWORK_SHARE && waited <= wait_max {
                shed(request, Duration::ZERO);
            } else if waited > wait_max {
                if wait.origin != Origin::Exempt {
                    *shedding_until = now + SHEDDING_FOR;
                }
                shed(request, next_pause(refusals, wait.origin, now, window.time_for(*cost) * connections));
            } else {
                return true;
            }
            gone.push((wait.origin, *cost));
            false
        };
        exempt.retain_mut(|queued| keeps(queued, false));
        light.retain_mut(|queued| keeps(queued, false));
        turns.retain(|id| {
            let Some(Flow { queue, .. }) = flows.get_mut(id) else { return false };
            let is_flooding = flooding.contains(id);
            queue.retain_mut(|queued| keeps(queued, is_flooding));
            !queue.is_empty()
        });
        self.queued -= gone.len();
        gone.into_iter().for_each(|(origin, cost)| release(&mut self.flows, origin, cost));
    }
}

/// Schedules one more retry of a connection, `spacing` after its last one.
fn next_pause(
    refusals: &mut HashMap<u64, Refusals, FixedState>,
    origin: Origin,
    now: Instant,
    spacing: Duration,
) -> Duration {
    let Origin::Connection(id) = origin else { return Duration::ZERO };
    let pause = refusals.get(&id).map_or(Duration::ZERO, |before| before.retry_at + spacing - now);
    let pause = pause.clamp(RETRY_WHEN_OVERLOADED, RETRY_PAUSE_MAX);
    refusals.insert(id, Refusals { last_at: now, retry_at: now + pause });
    pause
}

/// One request is no longer outstanding.
fn release<T>(flows: &mut HashMap<u64, Flow<T>, FixedState>, origin: Origin, cost: usize) {
    if let Origin::Connection(id) = origin
        && let Occupied(mut flow) = flows.entry(id)
    {
        flow.get_mut().outstanding -= cost;
        if flow.get().outstanding == 0 {
            let flow = flow.remove();
            debug_assert!(flow.queue.is_empty(), "a queued request is outstanding");
        }
    }
}
