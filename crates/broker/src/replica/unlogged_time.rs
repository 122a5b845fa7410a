//! Time that a leader has measured for its partition's clock, and that no tick in the log holds yet. Keeping it in
//! memory saves an idle partition a log entry for each round of clock readings.
//!
//! A write's deadline counts from the partition's clock. Earlier time that entered the log after the write would
//! shorten its TTL. So every proposal is preceded by a tick with all unlogged time. If that tick fails or the
//! leadership ends, the time is lost, which is safe: records only expire later.

use bytes::Bytes;
use evenkeel_protocol::Epoch;
use evenkeel_protocol::internal::v1 as pb;
use evenkeel_raft_storage::type_config::raft::CommittedLeaderId;
use evenkeel_raft_storage::{Command, PartitionReader};
use parking_lot::Mutex;
use prost::Message;

use super::Replica;
use crate::replication::in_flight::{InFlightCounter, InFlightGuard};

#[derive(Default)]
pub(super) struct UnloggedTime {
    /// `Some` exactly while a [`ClockGuard`] exists.
    clock: Mutex<Option<LeaderClock>>,
    ticks_in_flight: InFlightCounter,
    /// Held from [`Self::take_tick`] until openraft has the proposal, so that no other proposal overtakes the tick.
    pub(super) order: tokio::sync::Mutex<()>,
}

struct LeaderClock {
    /// The leadership that measured the time.
    epoch: Epoch,
    /// The partition's clock, once all proposed ticks are applied.
    proposed_ms: u64,
    /// The time measured since the last proposed tick. `proposed_ms + unlogged_ms` never decreases.
    unlogged_ms: u64,
}

/// A tick, which counts as in flight until this is dropped.
pub(super) struct PendingTick {
    pub tick: Command,
    /// Only this leader may propose the tick. In a later term it could follow another leader's writes, and shorten
    /// their TTLs.
    pub leader: CommittedLeaderId,
    _in_flight: InFlightGuard,
}

impl UnloggedTime {
    /// Moves all unlogged time into a tick that deletes the `due` keys. Returns `None` if the clock is not running,
    /// or if there is no unlogged time and `due` is `None`.
    pub(super) fn take_tick(&self, due: Option<Vec<Bytes>>) -> Option<PendingTick> {
        let mut clock = self.clock.lock();
        let clock = clock.as_mut().filter(|clock| clock.unlogged_ms > 0 || due.is_some())?;
        let from = clock.proposed_ms;
        clock.proposed_ms += std::mem::take(&mut clock.unlogged_ms);
        Some(PendingTick {
            tick: tick_command(pb::Tick { from, to: clock.proposed_ms, keys: due.unwrap_or_default() }),
            leader: CommittedLeaderId { term: clock.epoch.term, node_id: clock.epoch.node.0 },
            _in_flight: self.ticks_in_flight.one(),
        })
    }
}

pub fn tick_command(tick: pb::Tick) -> Command {
    Command(pb::Command { tick: Some(Box::new(tick)), ..pb::Command::default() }.encode_to_vec().into())
}

/// What has become of the ticks that were proposed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProposedTicks {
    Applied,
    InFlight,
    /// A tick was lost. Each tick starts where the previous one ended, so later ones fail too until the clock is
    /// restarted.
    Failed,
}

/// The exclusive right to advance a partition's clock. Dropping it discards the unlogged time.
pub struct ClockGuard<'a> {
    time: &'a UnloggedTime,
    reader: &'a PartitionReader,
}

impl ClockGuard<'_> {
    /// Adds `ms` to the unlogged time, and returns the partition's clock including that time.
    pub fn advance(&self, ms: u64) -> u64 {
        let mut clock = self.time.clock.lock();
        let clock = clock.as_mut().expect("the clock runs while its guard exists");
        clock.unlogged_ms += ms;
        let clock_ms = clock.proposed_ms + clock.unlogged_ms;
        self.reader.set_leader_clock_ms(clock_ms);
        clock_ms
    }

    pub fn proposed_ticks(&self) -> ProposedTicks {
        match &*self.time.clock.lock() {
            _ if self.time.ticks_in_flight.any() => ProposedTicks::InFlight,
            Some(clock) if clock.proposed_ms == self.reader.clock_ms() => ProposedTicks::Applied,
            _ => ProposedTicks::Failed,
        }
    }
}

impl Drop for ClockGuard<'_> {
    fn drop(&mut self) {
        *self.time.clock.lock() = None;
        self.reader.set_leader_clock_ms(0);
    }
}

impl Replica {
    /// Starts measuring time for the leader of `epoch`, which must have applied all entries of earlier leaders.
    pub fn start_clock(&self, epoch: Epoch) -> ClockGuard<'_> {
        let clock = LeaderClock { epoch, proposed_ms: self.reader.clock_ms(), unlogged_ms: 0 };
        let other = self.unlogged_time.clock.lock().replace(clock);
        assert!(other.is_none(), "partition {} would count time twice", self.partition);
        ClockGuard { time: &self.unlogged_time, reader: &self.reader }
    }

    pub fn unlogged_ms(&self) -> u64 {
        self.unlogged_time.clock.lock().as_ref().map_or(0, |clock| clock.unlogged_ms)
    }
}
