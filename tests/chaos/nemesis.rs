//! What is done to the cluster, and when. Both depend only on the seed.
//!
//! Every kind of fault comes once, in random order, before any comes again, so that a round sees as many
//! kinds as it has time for. The victim, the variant and the duration are drawn as well.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{Rng, SeedableRng};

/// Which directions between two ends are cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Direction {
    /// What the victim sends.
    Out,
    /// What is sent to the victim.
    In,
    Both,
}

/// Which segment gets a flipped bit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SegmentChoice {
    Sealed,
    Active,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Fault {
    /// kill -9.
    KillBroker(usize),
    KillGateway(usize),
    /// SIGSTOP, then SIGCONT.
    PauseBroker(usize),
    PauseGateway(usize),
    /// Cuts a broker off from all other brokers, but from nobody else.
    CutFromBrokers(usize, Direction),
    /// Cuts a broker off from everything.
    Isolate(usize, Direction),
    /// Cuts one broker off from one other.
    CutBrokers(usize, usize, Direction),
    /// Cuts one gateway off from one broker.
    CutGateway {
        gateway: usize,
        broker: usize,
        direction: Direction,
    },
    /// Cuts a gateway off from its clients.
    CutClients(usize, Direction),
    /// Fills a broker's disk completely.
    FillDisk(usize),
    SlowDisk(usize),
    /// Flips a bit in the WAL of a stopped broker.
    FlipBit(usize, SegmentChoice),
    /// kill -9 of all brokers and gateways at once.
    RestartAll,
    /// SIGTERM to one broker after another.
    RollBrokers,
    RollGateways,
    /// Kills all brokers but this one: without a majority nothing can be written until the fault is over.
    KillAllBrokersBut(usize),
}

/// One fault and its timing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Event {
    /// Time between the cluster being healthy and the fault.
    pub after: Duration,
    pub fault: Fault,
    /// How long the fault lasts, for faults that are undone after a time.
    pub lasts: Duration,
}

const KINDS: u32 = 16;
const AFTER_MS: std::ops::Range<u64> = 100..700;
/// Includes times longer than any failover should take, so that a slow one shows.
const LASTS_MS: std::ops::Range<u64> = 300..5_000;
/// A half-failure lasts until the cluster must have worked around it.
const HALF_FAILURE_MS: std::ops::Range<u64> = 4_000..15_000;

/// An endless sequence of faults.
pub struct Schedule {
    random: StdRng,
    brokers: usize,
    gateways: usize,
    deck: Vec<u32>,
}

impl Schedule {
    pub fn new(seed: u64, brokers: usize, gateways: usize) -> Self {
        Self { random: StdRng::seed_from_u64(seed), brokers, gateways, deck: Vec::new() }
    }

    fn direction(&mut self) -> Direction {
        [Direction::Out, Direction::In, Direction::Both][self.random.random_range(0..3)]
    }

    fn deal(&mut self) -> u32 {
        if self.deck.is_empty() {
            self.deck = (0..KINDS).collect();
            self.deck.shuffle(&mut self.random);
        }
        self.deck.pop().unwrap_or_default()
    }

    fn fault(&mut self) -> Fault {
        let kind = self.deal();
        let broker = self.random.random_range(0..self.brokers);
        let gateway = self.random.random_range(0..self.gateways);
        let other = (broker + self.random.random_range(1..self.brokers)) % self.brokers;
        let direction = self.direction();
        match kind {
            0 => Fault::KillBroker(broker),
            1 => Fault::KillGateway(gateway),
            2 => Fault::PauseBroker(broker),
            3 => Fault::PauseGateway(gateway),
            4 => Fault::CutFromBrokers(broker, direction),
            5 => Fault::Isolate(broker, direction),
            6 => Fault::CutBrokers(broker, other, direction),
            7 => Fault::CutGateway { gateway, broker, direction },
            8 => Fault::CutClients(gateway, direction),
            9 => Fault::FillDisk(broker),
            10 => Fault::FlipBit(broker, SegmentChoice::Sealed),
            11 => Fault::FlipBit(broker, SegmentChoice::Active),
            12 => Fault::RestartAll,
            13 if self.random.random_bool(0.7) => Fault::RollBrokers,
            13 => Fault::RollGateways,
            14 => Fault::SlowDisk(broker),
            _ => Fault::KillAllBrokersBut(broker),
        }
    }
}

impl Iterator for Schedule {
    type Item = Event;

    fn next(&mut self) -> Option<Event> {
        let fault = self.fault();
        let after = Duration::from_millis(self.random.random_range(AFTER_MS));
        let is_half = matches!(fault, Fault::CutBrokers(..) | Fault::CutGateway { .. } | Fault::SlowDisk(_));
        let lasts =
            Duration::from_millis(self.random.random_range(if is_half { HALF_FAILURE_MS } else { LASTS_MS }));
        Some(Event { after, fault, lasts })
    }
}

#[test]
fn a_schedule_is_deterministic_and_covers_every_fault() {
    let of = |seed| Schedule::new(seed, 3, 2).take(3 * KINDS as usize).collect::<Vec<_>>();
    assert_eq!(of(7), of(7));
    assert_ne!(of(7), of(8));
    for hand in of(7).chunks(KINDS as usize) {
        let kind = |event: &Event| match event.fault {
            Fault::FlipBit(_, choice) => format!("FlipBit {choice:?}"),
            Fault::RollGateways => "RollBrokers".to_owned(),
            fault => format!("{fault:?}").split(['(', ' ']).next().unwrap_or_default().to_owned(),
        };
        let kinds: std::collections::BTreeSet<String> = hand.iter().map(kind).collect();
        assert_eq!(kinds.len(), KINDS as usize, "{kinds:?}");
    }
}
