//! Time that a leader has measured for its partition's clock, and that no tick in the log holds yet.
//!
//! A write's deadline counts from the partition's clock. Banked time that entered the log after the write would
//! shorten its TTL. So every proposal empties the bank into a tick that precedes it. If that tick fails or the
//! leadership ends, the time is lost, and records expire later.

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
pub(super) struct TimeBank {
    balance: Mutex<Option<Balance>>,
    ticks_in_flight: InFlightCounter,
    /// Held from a withdrawal until openraft has the proposal, so that no other proposal overtakes its tick.
    pub(super) order: tokio::sync::Mutex<()>,
}

struct Balance {
    epoch: Epoch,
    /// The partition's clock, once all proposed ticks are applied.
    proposed_ms: u64,
    banked_ms: u64,
}

/// A tick, which counts as in flight until this is dropped.
pub(super) struct Withdrawal {
    pub tick: Command,
    /// No later leader may propose it: others may have written in between.
    pub leader: CommittedLeaderId,
    _in_flight: InFlightGuard,
}

impl TimeBank {
    /// Empties the bank into a tick that deletes the `due` keys. Without those, an empty bank yields no tick.
    pub(super) fn withdraw(&self, due: Option<Vec<Bytes>>) -> Option<Withdrawal> {
        let mut balance = self.balance.lock();
        let balance = balance.as_mut().filter(|balance| balance.banked_ms > 0 || due.is_some())?;
        let from = balance.proposed_ms;
        balance.proposed_ms += std::mem::take(&mut balance.banked_ms);
        Some(Withdrawal {
            tick: tick_command(pb::Tick { from, to: balance.proposed_ms, keys: due.unwrap_or_default() }),
            leader: CommittedLeaderId { term: balance.epoch.term, node_id: balance.epoch.node.0 },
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
    /// Later ticks of this account would fail too.
    Failed,
}

/// The right to bank time. Dropping it discards what is banked.
pub struct Account<'a> {
    bank: &'a TimeBank,
    reader: &'a PartitionReader,
}

impl Account<'_> {
    /// Returns the partition's clock with all banked time.
    pub fn deposit(&self, ms: u64) -> u64 {
        let mut balance = self.bank.balance.lock();
        let balance = balance.as_mut().expect("an account has a balance");
        balance.banked_ms += ms;
        let clock_ms = balance.proposed_ms + balance.banked_ms;
        self.reader.set_leader_clock_ms(clock_ms);
        clock_ms
    }

    pub fn proposed_ticks(&self) -> ProposedTicks {
        match &*self.bank.balance.lock() {
            _ if self.bank.ticks_in_flight.any() => ProposedTicks::InFlight,
            Some(balance) if balance.proposed_ms == self.reader.clock_ms() => ProposedTicks::Applied,
            _ => ProposedTicks::Failed,
        }
    }
}

impl Drop for Account<'_> {
    fn drop(&mut self) {
        *self.bank.balance.lock() = None;
        self.reader.set_leader_clock_ms(0);
    }
}

impl Replica {
    /// For the leader of `epoch`, once it has caught up.
    pub fn open_time_account(&self, epoch: Epoch) -> Account<'_> {
        let balance = Balance { epoch, proposed_ms: self.reader.clock_ms(), banked_ms: 0 };
        let other = self.time_bank.balance.lock().replace(balance);
        assert!(other.is_none(), "partition {} would count time twice", self.partition);
        Account { bank: &self.time_bank, reader: &self.reader }
    }

    pub fn banked_ms(&self) -> u64 {
        self.time_bank.balance.lock().as_ref().map_or(0, |balance| balance.banked_ms)
    }
}
