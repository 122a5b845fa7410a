//! How much may be in flight at one broker. Pure. A request counts by its [cost](super::cost_of_write).
//!
//! By Little's law, a broker that completes `r` requests a second and holds `r × t` of them delays each by `t`. So the
//! limit is what the broker has completed within the allowed latency, plus a floor. While responses are quicker than
//! that, each raises the limit, which doubles with every round trip as in TCP's slow start.
//!
//! Latency that is no queue must not lower the limit:
//! - The allowed latency grows with distance and with slow disks. Brokers report those, because a gateway cannot tell
//!   them from the queue that another gateway causes.
//! - A request that takes far longer than the others, as for a partition in a transfer, gives up its slot.
//! - A broker that responds to nothing has no limit on small requests. It has failed or paused, and they wait for it as
//!   they would without a window. Large ones stay limited, because they may be the cause of the silence.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// The latency that is allowed on a fast network with fast disks. Less would shrink Raft's batches, and the rate with
/// them. More would not leave a request with a deadline of a second the time to succeed.
const ALLOWED_MIN: Duration = Duration::from_millis(200);
/// The same while requests are being shed. Light connections wait behind all that is in flight, and a broker that is short
/// of CPU takes several times the average for some of it.
const ALLOWED_WHILE_SHEDDING: Duration = Duration::from_millis(100);
/// A write may wait for an earlier batch in the leader's batcher and in each WAL, before it takes its own time.
const ALLOWED_PER_BASE: u32 = 4;
/// A lack of CPU lengthens syncs and round trips too, by up to about this much.
const BASE_IGNORED: Duration = Duration::from_millis(75);
/// Overload lengthens round trips by up to about this much. Allowing for that would let in more load, and so on.
const ROUND_TRIP_OF_OVERLOAD: Duration = Duration::from_millis(150);
/// After so many times the allowed latency without any response, the broker is silent.
const SILENT_AFTER: u32 = 2;
/// After so many times the allowed latency, a request gives up its slot.
const STUCK_AFTER: u32 = 3;
/// While requests are being shed, both take so many times as long. An overloaded broker often pauses, and sending it
/// the whole queue would make every request late.
const SHEDDING_FACTOR: u32 = 3;
const FLOOR_MIN: usize = 32;
/// By how much large requests may exceed the limit of a silent broker.
const SILENT_EXTRA: usize = 1_024;

/// What a broker has reported about itself.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BrokerProfile {
    /// Without any queue, a write takes a sync and a round trip between brokers.
    pub(crate) sync: Duration,
    pub(crate) round_trip: Duration,
    /// Raft batches for each partition, so more of them need more requests in flight.
    pub(crate) replicas: usize,
}

/// A request in flight. `O` says who has sent it.
pub(super) struct Slot<O> {
    pub(super) origin: O,
    pub(super) cost: usize,
    is_light: bool,
    sent_at: Instant,
}

pub(super) struct Window<O> {
    profile: BrokerProfile,
    /// The shortest round trip that was reported since nothing was last in flight. At most that of `profile`.
    unloaded_round_trip: Duration,
    pub(super) is_shedding: bool,
    /// The quickest response so far, which shows the distance from the gateway.
    quickest: Option<Duration>,
    /// The cost of what has completed within the target latency before `now`, as a sum that decays exponentially.
    recent: f64,
    now: Instant,
    /// By tag.
    slots: BTreeMap<u64, Slot<O>>,
    /// The sum of their costs, so at least their number.
    in_flight: usize,
    /// How many of them are light.
    light: usize,
    /// Since when a response has been owed and none has come.
    silent_since: Option<Instant>,
}

impl<O> Window<O> {
    pub(super) fn new(now: Instant) -> Self {
        let (profile, slots) = Default::default();
        Self {
            profile,
            unloaded_round_trip: Duration::ZERO,
            is_shedding: false,
            quickest: None,
            recent: 0.0,
            now,
            slots,
            in_flight: 0,
            light: 0,
            silent_since: None,
        }
    }

    pub(super) fn now(&self) -> Instant {
        self.now
    }

    /// Moves the clock on. It never goes back.
    pub(super) fn advance(&mut self, now: Instant) {
        if now > self.now {
            self.recent *= (-(now - self.now).div_duration_f64(self.target())).exp();
            self.now = now;
        }
    }

    pub(super) fn set_profile(&mut self, profile: BrokerProfile) {
        self.profile = profile;
        if self.slots.is_empty() && !self.is_shedding || profile.round_trip < self.unloaded_round_trip {
            self.unloaded_round_trip = profile.round_trip;
        }
    }

    fn allowed(&self) -> Duration {
        let BrokerProfile { sync, mut round_trip, .. } = self.profile;
        let mut quickest = self.quickest.unwrap_or_default();
        if self.is_shedding {
            round_trip = round_trip.saturating_sub(ROUND_TRIP_OF_OVERLOAD).max(self.unloaded_round_trip);
            // It includes the way from the gateway, on which no batch waits for another.
            quickest = (quickest + BASE_IGNORED) / 2;
        }
        let base = (sync + round_trip).max(quickest);
        ALLOWED_MIN + base.saturating_sub(BASE_IGNORED) * ALLOWED_PER_BASE
    }

    /// The latency at which the limit aims.
    fn target(&self) -> Duration {
        let allowed = self.allowed();
        if !self.is_shedding {
            return allowed;
        }
        // Aiming below what a write takes without a queue would shrink the limit to its floor.
        let pipelined = (self.profile.sync + self.unloaded_round_trip) * (ALLOWED_PER_BASE - 1);
        pipelined.clamp(allowed - ALLOWED_MIN + ALLOWED_WHILE_SHEDDING, allowed)
    }

    /// A request that is sent now should have its response well within this time.
    pub(super) fn latency_max(&self) -> Duration {
        self.allowed() * STUCK_AFTER
    }

    fn timeout(&self, times: u32) -> Duration {
        self.allowed() * times * if self.is_shedding { SHEDDING_FACTOR } else { 1 }
    }

    fn limit(&self) -> usize {
        // Doubling takes too long if round trips are slow, so each further millisecond adds a request to the floor.
        // Under overload, those would only lengthen the broker's queue.
        let for_latency =
            if self.is_shedding { 0 } else { (self.allowed() - ALLOWED_MIN).as_millis() as usize };
        FLOOR_MIN + self.profile.replicas / 2 + for_latency + self.recent as usize
    }

    /// About how much of the broker's time a request takes. The limit falls to its floor between two responses to large
    /// requests, and then says nothing about those.
    pub(super) fn time_for(&self, cost: usize) -> Duration {
        self.target().mul_f64(cost as f64 / (self.limit() + cost) as f64)
    }

    /// Whether one more request may be sent, whatever it costs.
    pub(super) fn has_slot(&self) -> bool {
        self.in_flight < self.limit()
            || self.is_silent() && self.in_flight - self.slots.len() < self.limit() + SILENT_EXTRA
    }

    /// Whether a small request may be sent that is allowed to exceed the limit by `extra`. It goes by the number of
    /// requests, because one large request can exceed the limit by far. The first `extra` always may, because the limit
    /// falls below what is in flight between two bursts of responses.
    pub(super) fn has_light_slot(&self, extra: usize) -> bool {
        self.light < extra || self.slots.len() < self.limit() + extra || self.is_silent()
    }

    fn is_silent(&self) -> bool {
        self.silent_since.is_some_and(|since| self.now >= since + self.timeout(SILENT_AFTER))
    }

    pub(super) fn sent(&mut self, tag: u64, origin: O, cost: usize, is_light: bool) {
        let earlier = self.slots.insert(tag, Slot { origin, cost, is_light, sent_at: self.now });
        debug_assert!(earlier.is_none() && cost > 0, "a tag is sent once, and has a cost");
        self.in_flight += cost;
        self.light += usize::from(is_light);
        self.silent_since.get_or_insert(self.now);
    }

    /// Returns the request's slot, if it still held one.
    pub(super) fn responded(&mut self, tag: u64) -> Option<Slot<O>> {
        // The first response may take so long that its request has lost its slot.
        self.quickest = self.quickest.or(self.silent_since.map(|since| self.now - since));
        let slot = self.slots.remove(&tag);
        self.recent += slot.as_ref().map_or(1, |slot| slot.cost) as f64;
        self.silent_since = (!self.slots.is_empty()).then_some(self.now);
        let slot = slot?;
        self.in_flight -= slot.cost;
        self.light -= usize::from(slot.is_light);
        self.quickest = Some(self.quickest.unwrap_or(Duration::MAX).min(self.now - slot.sent_at));
        Some(slot)
    }

    /// Frees the slots of stuck requests.
    pub(super) fn free_stuck(&mut self, mut freed: impl FnMut(&Slot<O>)) {
        let Some(sent_before) = self.now.checked_sub(self.timeout(STUCK_AFTER)) else { return };
        self.slots.retain(|_, slot| {
            let is_stuck = slot.sent_at <= sent_before;
            if is_stuck {
                self.in_flight -= slot.cost;
                self.light -= usize::from(slot.is_light);
                freed(slot);
            }
            !is_stuck
        });
    }
}
