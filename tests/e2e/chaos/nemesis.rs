//! Which fault comes when. That depends only on the seed.
//!
//! Every fault that suits the cluster comes once, in random order, before any comes again, so that a round sees as
//! many as it has time for. The victim, the direction and the duration are drawn as well.

use std::fmt;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use super::faults::{Direction, Draw, FAULTS, Fault};
use super::shape::Shape;

const AFTER_MS: std::ops::Range<u64> = 100..700;

/// One fault and its timing.
pub struct Event {
    /// Time between the cluster being healthy and the fault.
    pub after: Duration,
    pub fault: &'static Fault,
    pub draw: Draw,
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Draw { broker, other, gateway, direction, lasts, .. } = self.draw;
        let blanks = [
            ("BROKER", broker.to_string()),
            ("OTHER", other.to_string()),
            ("GATEWAY", gateway.to_string()),
            ("DIRECTION", format!("{direction:?}")),
        ];
        let name =
            blanks.iter().fold(self.fault.name.to_owned(), |name, (blank, text)| name.replace(blank, text));
        if lasts.is_zero() { f.write_str(&name) } else { write!(f, "{name}, for {} ms", lasts.as_millis()) }
    }
}

/// An endless sequence of faults, or an empty one if none is wanted.
pub struct Schedule {
    random: StdRng,
    shape: Shape,
    faults: Vec<&'static Fault>,
    deck: Vec<&'static Fault>,
}

impl Schedule {
    /// Of the faults whose names contain one of the comma-separated words.
    pub fn new(seed: u64, shape: Shape, wanted: &str) -> Self {
        let is_wanted = |fault: &Fault| wanted.split(',').any(|word| fault.name.contains(word));
        let faults = FAULTS.iter().filter(|fault| (fault.suits)(&shape) && is_wanted(fault)).collect();
        Self { random: StdRng::seed_from_u64(seed), shape, faults, deck: Vec::new() }
    }
}

impl Iterator for Schedule {
    type Item = Event;

    fn next(&mut self) -> Option<Event> {
        let Self { random, shape, faults, deck } = self;
        if deck.is_empty() {
            deck.clone_from(faults);
            deck.shuffle(random);
        }
        let (fault, brokers) = (deck.pop()?, shape.brokers());
        let broker = random.random_range(0..brokers);
        let draw = Draw {
            broker,
            other: (broker + random.random_range(1..brokers)) % brokers,
            gateway: random.random_range(0..shape.machines()),
            direction: [Direction::Out, Direction::In, Direction::Both][random.random_range(0..3)],
            lasts: Duration::from_millis(random.random_range(fault.lasts_ms.clone())),
            seed: random.random(),
        };
        Some(Event { after: Duration::from_millis(random.random_range(AFTER_MS)), fault, draw })
    }
}

#[test]
fn a_schedule_is_deterministic_and_covers_every_fault() {
    let shape = Shape {
        spares: 2,
        replication_factor: 3,
        separate_gateway: true,
        snapshot_after: Some(1),
        ..Shape::of(0)
    };
    let of = |seed| Schedule::new(seed, shape, "").take(3 * FAULTS.len());
    let printed = |seed| of(seed).map(|event| event.to_string()).collect::<Vec<_>>();
    assert_eq!(printed(7), printed(7));
    assert_ne!(printed(7), printed(8));
    for hand in of(7).map(|event| event.fault.name).collect::<Vec<_>>().chunks(FAULTS.len()) {
        assert_eq!(std::collections::BTreeSet::from_iter(hand).len(), FAULTS.len(), "{hand:?}");
    }
}
