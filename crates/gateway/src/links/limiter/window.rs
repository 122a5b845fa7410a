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

pub(super) struct Window {
    /// Without the part of its round trip that overload may have caused.
    profile: BrokerProfile,
    /// Whether requests were refused lately. Latency and silence are then taken for effects of the load.
    is_shedding: bool,
    /// The quickest response so far, which shows the distance from the gateway.
    quickest: Option<Duration>,
    /// The cost of what has completed within the allowed latency before `now`, as a sum that decays exponentially.
    recent: f64,
    now: Instant,
    /// The requests in flight by tag, each with its cost and when it was sent.
    slots: BTreeMap<u64, (usize, Instant)>,
    /// The sum of their costs, so at least their number.
    in_flight: usize,
    /// Since when a response has been owed and none has come.
    silent_since: Option<Instant>,
}

impl Window {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            profile: BrokerProfile::default(),
            is_shedding: false,
            quickest: None,
            recent: 0.0,
            now,
            slots: BTreeMap::new(),
            in_flight: 0,
            silent_since: None,
        }
    }

    pub(super) fn now(&self) -> Instant {
        self.now
    }

    /// Moves the clock on. It never goes back.
    pub(super) fn advance(&mut self, now: Instant, mut profile: BrokerProfile, is_shedding: bool) {
        self.is_shedding = is_shedding;
        if is_shedding {
            let least = profile.round_trip.saturating_sub(ROUND_TRIP_OF_OVERLOAD);
            profile.round_trip = self.profile.round_trip.clamp(least, profile.round_trip);
        }
        self.profile = profile;
        if now > self.now {
            self.recent *= (-(now - self.now).div_duration_f64(self.allowed())).exp();
            self.now = now;
        }
    }

    fn allowed(&self) -> Duration {
        // The quickest response includes the way from the gateway, on which no batch waits for another.
        let quickest = self.quickest.unwrap_or_default() / 2;
        let base = (self.profile.sync + self.profile.round_trip).max(quickest);
        ALLOWED_MIN + base.saturating_sub(BASE_IGNORED) * ALLOWED_PER_BASE
    }

    fn limit(&self) -> usize {
        // Doubling takes too long if round trips are slow, so each further millisecond adds a request to the floor.
        let for_latency =
            if self.is_shedding { 0 } else { (self.allowed() - ALLOWED_MIN).as_millis() as usize };
        FLOOR_MIN + self.profile.replicas / 2 + for_latency + self.recent as usize
    }

    /// About how much of the broker's time a request takes. The limit falls to its floor between two responses to large
    /// requests, and then says nothing about those.
    pub(super) fn time_for(&self, cost: usize) -> Duration {
        self.allowed().mul_f64(cost as f64 / (self.limit() + cost) as f64)
    }

    /// Whether one more request may be sent, whatever it costs. The small one of a light client goes by the number of
    /// requests and may exceed the limit a little, because one large request can exceed the limit by far.
    pub(super) fn has_slot(&self, is_light: bool) -> bool {
        let is_silent = || {
            self.silent_since
                .is_some_and(|since| !self.is_shedding && self.now >= since + self.allowed() * SILENT_AFTER)
        };
        self.in_flight < self.limit()
            || is_light && self.slots.len() < self.limit() + FLOOR_MIN
            || is_silent() && self.in_flight - self.slots.len() < self.limit() + SILENT_EXTRA
    }

    pub(super) fn sent(&mut self, tag: u64, cost: usize) {
        let earlier = self.slots.insert(tag, (cost, self.now));
        debug_assert!(earlier.is_none() && cost > 0, "a tag is sent once, and has a cost");
        self.in_flight += cost;
        self.silent_since.get_or_insert(self.now);
    }

    pub(super) fn responded(&mut self, tag: u64) {
        // The first response may take so long that its request has lost its slot.
        self.quickest = self.quickest.or(self.silent_since.map(|since| self.now - since));
        let slot = self.slots.remove(&tag);
        self.recent += slot.map_or(1, |(cost, _)| cost) as f64;
        self.silent_since = (!self.slots.is_empty()).then_some(self.now);
        if let Some((cost, sent_at)) = slot {
            self.in_flight -= cost;
            self.quickest = Some(self.quickest.unwrap_or(Duration::MAX).min(self.now - sent_at));
        }
    }

    /// Frees the slots of stuck requests.
    pub(super) fn free_stuck(&mut self) {
        let now = self.now;
        let stuck_after = self.allowed() * STUCK_AFTER;
        self.slots.retain(|_, (_, sent_at)| now < *sent_at + stuck_after);
        self.in_flight = self.slots.values().map(|(cost, _)| cost).sum();
    }
}
