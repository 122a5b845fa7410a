//! Faults that keep hosts from hearing each other.

use std::time::Duration;

use turmoil::Sim;

use super::{CHANGES_GATEWAY, GATEWAY, Nemesis, Undo, note};
use crate::checker::Shared;
use crate::machine::name;
use crate::network;

impl Nemesis {
    pub(super) fn link(&mut self) -> (String, String) {
        let a = self.rng.index(self.machines.len());
        let b = (a + 1 + self.rng.index(self.machines.len())) % (self.machines.len() + 1);
        let host = |n: usize| if n == self.machines.len() { GATEWAY.to_owned() } else { name(n) };
        (host(a), host(b))
    }

    pub(super) fn cut(&mut self, now: Duration, sim: &Sim<'_>, shared: &Shared) {
        let (a, b) = self.link();
        // With up to three brokers, every split is an isolation.
        match self.rng.between(0, if self.machines.len() > 3 { 5 } else { 3 }) {
            0 => {
                note(shared, "one-way cuts", &format!("{b} hears nothing of {a}"));
                sim.partition_oneway(a.as_str(), b.as_str());
                self.later(now, 200, 5_000, Undo::Repair(a, b));
            }
            1 => {
                note(shared, "cuts", &format!("{a} and {b} do not hear each other"));
                sim.partition(a.as_str(), b.as_str());
                self.later(now, 200, 5_000, Undo::Repair(a, b));
            }
            3.. => self.split(now, sim, shared),
            _ => {
                note(shared, "isolations", &format!("{a} hears no broker, and none hears it"));
                let others: Vec<String> =
                    (0..self.machines.len()).map(name).filter(|other| *other != a).collect();
                let until = self.rng.millis(200, 5_000);
                for other in others {
                    sim.partition(a.as_str(), other.as_str());
                    self.remedies.push((now + until, Undo::Repair(a.clone(), other)));
                }
            }
        }
    }

    /// Some or all other brokers see their connections to this one close. It notices nothing, and goes on serving.
    pub(super) fn reset(&mut self, node: usize, now: Duration, sim: &Sim<'_>, shared: &Shared) {
        let others: Vec<usize> =
            (0..self.machines.len()).filter(|other| *other != node && self.rng.percent(85)).collect();
        note(shared, "resets", &format!("brokers {others:?} lose their connections to broker {node}"));
        for other in others.into_iter().map(name) {
            sim.partition(name(node), other.as_str());
            network::reset(sim.lookup(other.as_str()), sim.lookup(name(node)));
            self.later(now, 20, 600, Undo::Repair(name(node), other));
        }
    }

    /// Cuts the brokers into two sides of at least two each. The gateway hears both.
    fn split(&mut self, now: Duration, sim: &Sim<'_>, shared: &Shared) {
        let mut rest: Vec<usize> = (0..self.machines.len()).collect();
        let size = 2 + self.rng.index(rest.len() / 2 - 1);
        let side: Vec<usize> = (0..size).map(|_| rest.remove(self.rng.index(rest.len()))).collect();
        note(shared, "splits", &format!("brokers {side:?} and {rest:?} do not hear each other"));
        let until = now + self.rng.millis(200, 6_000);
        for (a, b) in side.iter().flat_map(|a| rest.iter().map(|b| (name(*a), name(*b)))) {
            sim.partition(a.as_str(), b.as_str());
            self.remedies.push((until, Undo::Repair(a, b)));
        }
    }

    /// Cuts the zone of a broker, or the broker alone if it has none, off from all other hosts.
    pub(super) fn cut_zone(&mut self, node: usize, now: Duration, sim: &Sim<'_>, shared: &Shared) {
        let zone = self.shape.zone(node);
        let is_inside = |other: &usize| *other == node || (zone.is_some() && self.shape.zone(*other) == zone);
        let (inside, outside): (Vec<usize>, Vec<usize>) = (0..self.machines.len()).partition(is_inside);
        note(shared, "zones cut off", &format!("brokers {inside:?} are cut off from everybody"));
        let until = now + self.rng.millis(200, 4_000);
        for other in outside.into_iter().map(name).chain([GATEWAY, CHANGES_GATEWAY].map(String::from)) {
            for host in inside.iter().copied().map(name) {
                sim.partition(host.as_str(), other.as_str());
                self.remedies.push((until, Undo::Repair(host, other.clone())));
            }
        }
    }
}
