//! Keeps the queue of an overloaded broker at the gateway, where it can be fair, and where a request can still be
//! refused with certainty. Pure: the caller supplies the time.
//!
//! The [`window`] says how much may be in flight. Exempt requests, such as renewals, do not wait for it. Connections share
//! it by self-clocked fair queueing: the next to leave is the request that would end first if all were served side by side.
//! As in fq_codel, a small request of a connection that has nothing else waiting goes first. So a light client passes a flood.
//!
//! A request is shed only when it is [too late](too_late). So a burst, or a client with a long deadline, is slowed and not
//! refused. Each refusal names the time at which the broker would get to the request. Retries therefore arrive no faster
//! than they can be served, and a client makes none past its deadline.

#[cfg(test)]
mod tests;
mod window;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use tokio::time::Instant;

pub(crate) use self::window::BrokerProfile;
use self::window::Window;
use crate::admission::deadlines::too_late;
use crate::refusals::RETRY_WHEN_OVERLOADED;

/// How often [`Limiter::sweep`] must be called while requests wait.
pub(super) const SWEEP_INTERVAL: Duration = Duration::from_millis(20);
/// The longest pause before a retry. It exceeds the clients' default timeout.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(30);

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
    /// The same for a backup or a restore, which is served while the cluster lacks records.
    Restore(u64),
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

/// Decides which of the requests for one broker leaves next, and which never do.
pub(super) struct Limiter<T> {
    window: Window,
    exempt: VecDeque<Queued<T>>,
    /// By connection. None is empty.
    queues: BTreeMap<u64, VecDeque<Queued<T>>>,
    /// Each connection of `queues`, after the virtual time at which its first request would end, and that request's tag.
    /// The time is 0 for a light connection.
    turns: BTreeSet<(usize, u64, u64)>,
    /// That of the last turn. It advances by costs.
    virtual_time: usize,
    /// The requests in all queues.
    queued: usize,
    /// By connection, its last refusal, and when the broker would have served all that was refused.
    refusals: BTreeMap<u64, (Instant, Instant)>,
}

impl<T> Limiter<T> {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            window: Window::new(now),
            exempt: VecDeque::new(),
            queues: BTreeMap::new(),
            turns: BTreeSet::new(),
            virtual_time: 0,
            queued: 0,
            refusals: BTreeMap::new(),
        }
    }

    pub(super) fn queued(&self) -> usize {
        self.queued
    }

    /// Sets the time of the calls that follow.
    pub(super) fn advance(&mut self, now: Instant, profile: BrokerProfile) {
        self.window.advance(now, profile, !self.refusals.is_empty());
    }

    pub(super) fn push(&mut self, queued: Queued<T>) {
        self.queued += 1;
        let (Origin::Connection(id) | Origin::Restore(id)) = queued.wait.origin else {
            return self.exempt.push_back(queued);
        };
        let queue = self.queues.entry(id).or_default();
        if queue.is_empty() {
            // Shedding empties the queue of a busy connection too.
            let is_light = queued.cost == 1 && !self.refusals.contains_key(&id);
            self.turns.insert((if is_light { 0 } else { self.virtual_time + queued.cost }, queued.tag, id));
        }
        queue.push_back(queued);
    }

    /// The next request that may leave, which then counts as in flight. Drops abandoned ones.
    pub(super) fn pop(&mut self, is_abandoned: impl Fn(&T) -> bool) -> Option<Queued<T>> {
        loop {
            let next = self.exempt.pop_front().or_else(|| self.take_fairly())?;
            self.queued -= 1;
            if !is_abandoned(&next.request) {
                self.window.sent(next.tag, next.cost);
                return Some(next);
            }
        }
    }

    fn take_fairly(&mut self) -> Option<Queued<T>> {
        let (turn, _, id) =
            self.turns.first().copied().filter(|(turn, ..)| self.window.has_slot(*turn == 0))?;
        self.turns.pop_first();
        self.virtual_time = self.virtual_time.max(turn);
        let queue = self.queues.get_mut(&id)?;
        let first = queue.pop_front();
        match queue.front() {
            Some(second) => _ = self.turns.insert((self.virtual_time + second.cost, second.tag, id)),
            None => _ = self.queues.remove(&id),
        }
        debug_assert!(first.is_some() && self.turns.len() == self.queues.len(), "each queue has one turn");
        first
    }

    pub(super) fn responded(&mut self, tag: u64) {
        self.window.responded(tag);
    }

    /// Drops abandoned requests, and passes those that are too late to `shed`, with the pause before a retry.
    pub(super) fn sweep(
        &mut self,
        is_abandoned: impl Fn(&T) -> bool,
        mut shed: impl FnMut(&mut T, Duration),
    ) {
        let Self { window, queues, turns, queued, refusals, .. } = self;
        window.free_stuck();
        let (now, connections) = (window.now(), queues.len() as u32);
        refusals.retain(|_, (last_at, _)| now < *last_at + 2 * RETRY_WHEN_OVERLOADED);
        queues.retain(|id, queue| {
            *queued -= queue.len();
            queue.retain_mut(|Queued { wait, cost, request, .. }| {
                let is_awaited = !is_abandoned(request);
                let is_late = now > too_late(wait.from, wait.until);
                if is_awaited && is_late {
                    let spacing = window.time_for(*cost) * connections;
                    let pause =
                        refusals.get(id).map_or(Duration::ZERO, |(_, retry_at)| *retry_at + spacing - now);
                    let pause = pause.clamp(RETRY_WHEN_OVERLOADED, RETRY_PAUSE_MAX);
                    refusals.insert(*id, (now, now + pause));
                    shed(request, pause);
                }
                is_awaited && !is_late
            });
            *queued += queue.len();
            !queue.is_empty()
        });
        turns.retain(|(.., id)| queues.contains_key(id));
    }
}
