//! Faults that are timed by moves. A step lasts milliseconds, so a fault at a random time would hardly ever hit one.

use std::time::Duration;

use turmoil::Sim;

use super::{CHANGES_GATEWAY, Nemesis, Undo, note};
use crate::checker::Shared;
use crate::memberships::Step;

/// How many steps in a hundred are followed by a fault.
const AMBUSH_PERCENT: u64 = 25;

#[derive(Debug, Clone, Copy)]
pub(super) enum Ambush {
    Crash(usize),
    Empty(usize),
    Stall(usize),
    CutZone(usize),
    PowerCut,
    CrashGateway,
}

impl Nemesis {
    /// Plans a fault for a new step, and injects the one that is due.
    pub(super) fn disturb_moves(&mut self, now: Duration, sim: &mut Sim<'_>, shared: &Shared) {
        let (steps, to_kill) = {
            let mut checker = shared.lock();
            if checker.quiet {
                return;
            }
            (std::mem::take(&mut checker.steps), checker.to_kill.take())
        };
        if let Some(node) = to_kill {
            let until = now + self.rng.millis(4_000, 15_000);
            self.take_down(node, until, sim, shared);
        }
        for step in steps {
            if self.ambush.is_none() && self.rng.percent(AMBUSH_PERCENT) {
                // Before the entry is durable, before it is committed, or during what follows it.
                let delay_max = [1, 10, 300][self.rng.index(3)];
                self.ambush = Some((now + self.rng.millis(0, delay_max), self.choose_ambush(&step)));
            }
        }
        if let Some((_, ambush)) = self.ambush.take_if(|(at, _)| *at <= now) {
            note(shared, "faults during moves", &format!("a move meets {ambush:?}"));
            self.spring(ambush, now, sim, shared);
        }
    }

    fn choose_ambush(&mut self, step: &Step) -> Ambush {
        let leader = step.after.id.map(|(epoch, _)| epoch.node.0 as usize);
        // The brokers that move, and the leader, are hit more often than the other voters.
        let moved = step.moved();
        let victims: Vec<usize> =
            moved.iter().chain(&moved).copied().chain(leader).chain(step.after.voters()).collect();
        let node = victims[self.rng.index(victims.len())];
        match self.rng.between(0, 20) {
            0..5 => Ambush::Crash(node),
            5..11 => Ambush::Empty(node),
            11..13 => Ambush::Stall(node),
            13..17 => Ambush::CutZone(node),
            17 => Ambush::PowerCut,
            _ => Ambush::CrashGateway,
        }
    }

    fn spring(&mut self, ambush: Ambush, now: Duration, sim: &mut Sim<'_>, shared: &Shared) {
        match ambush {
            Ambush::Crash(node) | Ambush::Empty(node) => {
                let until = now + self.rng.millis(30, 2_000);
                self.take_down(node, until, sim, shared);
                if matches!(ambush, Ambush::Empty(_)) {
                    self.accidents.plan_emptying(node);
                }
            }
            Ambush::Stall(node) => self.stall(node, now, sim, shared),
            Ambush::CutZone(node) => self.cut_zone(node, now, sim, shared),
            Ambush::PowerCut => {
                for node in 0..self.machines.len() {
                    let until = now + self.rng.millis(30, 2_000);
                    self.take_down(node, until, sim, shared);
                }
                self.crash_gateway(now, sim, shared);
            }
            Ambush::CrashGateway => self.crash_gateway(now, sim, shared),
        }
    }

    /// The other gateway, or this one after its restart, has to take the change over.
    fn crash_gateway(&mut self, now: Duration, sim: &mut Sim<'_>, shared: &Shared) {
        if self.remedies.iter().all(|(_, remedy)| *remedy != Undo::RestartGateway) {
            note(shared, "gateway crashes", "the gateway of changes crashes");
            sim.crash(CHANGES_GATEWAY);
            self.later(now, 100, 5_000, Undo::RestartGateway);
        }
    }
}
