//! The fault schedule of a run. The seed chooses it, and faults are injected between two steps of the
//! simulation.

mod cuts;
mod moves;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use evenkeel_raft_storage::testing::faulty_disk::Crash;
use turmoil::Sim;

use self::moves::Ambush;
use crate::accidents::Accidents;
use crate::checker::{Ended, Shared};
use crate::flipped_bit::FlippedBit;
use crate::machine::{Machine, name};
use crate::rng::SeededRng;
use crate::shape::{Clocks, Shape};

pub const GATEWAY: &str = "gateway";
/// A second gateway, which runs the changes of membership, and crashes.
pub const CHANGES_GATEWAY: &str = "gateway-of-changes";
/// How long a normal disk takes to sync.
pub const SYNC_FAST: (Duration, Duration) = (Duration::from_micros(200), Duration::from_millis(4));

/// Ends a fault.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Undo {
    Restart(usize),
    RestartGateway,
    Repair(String, String),
    Release(String, String),
    Calm(String, String),
    FastDisk(usize),
    Room(usize),
}

pub struct Nemesis {
    pub accidents: Accidents,
    rng: SeededRng,
    machines: Vec<Arc<Machine>>,
    shape: Shape,
    clocks: Clocks,
    /// The fault that follows a step of a move, and when.
    ambush: Option<(Duration, Ambush)>,
    next_at: Duration,
    /// A broker with lease reads, whose reset is the first fault. Later, the cluster is seldom healthy enough to elect its
    /// successor within a read lease.
    first_reset: Option<usize>,
    remedies: Vec<(Duration, Undo)>,
    /// Which brokers may exit on their own, because their disk fails or has corrupted their WAL.
    disk_trouble: Vec<bool>,
    down: Vec<bool>,
    /// At most one at a time.
    flipped: Option<FlippedBit>,
    /// The broker that was started on a WAL with a flipped bit, which it must refuse.
    must_refuse: Option<usize>,
}

impl Nemesis {
    pub fn new(seed: u64, machines: Vec<Arc<Machine>>, shape: Shape, accidents: Accidents) -> Self {
        let count = machines.len();
        for machine in &machines {
            machine.disk.slow_syncs(SYNC_FAST.0, SYNC_FAST.1, seed + machine.node as u64);
        }
        let mut nemesis = Self {
            accidents,
            rng: SeededRng::new(seed, "nemesis"),
            machines,
            shape,
            clocks: shape.clocks,
            ambush: None,
            next_at: Duration::from_secs(2),
            first_reset: (0..shape.brokers).find(|node| shape.lease_reads.on(*node)),
            remedies: Vec::new(),
            disk_trouble: vec![false; count],
            down: vec![false; count],
            flipped: None,
            must_refuse: None,
        };
        nemesis.skew_clocks();
        nemesis
    }

    fn skew_clocks(&mut self) {
        for machine in &self.machines {
            let ppm = match self.clocks {
                Clocks::Right => 0,
                Clocks::Drifting => self.rng.between(0, 8_000),
                Clocks::Wild => self.rng.between(0, 200_000),
            };
            machine.drift_ppm.store(ppm, Ordering::Relaxed);
        }
    }

    /// Does whatever is due.
    pub fn act(&mut self, now: Duration, sim: &mut Sim<'_>, shared: &Shared) {
        self.restart_exited(now, sim, shared);
        self.check_corrupt_start(shared);
        let due: Vec<Undo> = {
            let (due, later) = self.remedies.drain(..).partition(|(at, _)| *at <= now);
            self.remedies = later;
            let due: Vec<(Duration, Undo)> = due;
            due.into_iter().map(|(_, remedy)| remedy).collect()
        };
        for remedy in due {
            self.remedy(&remedy, sim, shared);
        }
        if now >= self.next_at {
            // Larger clusters get more faults, so that enough of them overlap to threaten a majority.
            let pause = self.rng.millis(200, 12_000 / self.machines.len().max(4) as u64);
            // Moves attract faults of their own, and must still get somewhere.
            self.next_at = now + pause * if self.shape.changes.is_some() { 4 } else { 1 };
            match self.first_reset.take() {
                Some(node) => self.reset(node, now, sim, shared),
                None => self.strike(now, sim, shared),
            }
        }
        self.disturb_moves(now, sim, shared);
        let outages = self.accidents.act(&mut shared.lock(), self.flipped.as_ref().map(|bit| bit.node));
        match outages {
            Ok(outages) => {
                outages.into_iter().for_each(|outage| self.take_down(outage.node, outage.until, sim, shared))
            }
            Err(error) => shared.lock().fail(format!("copying a disk: {error}")),
        }
    }

    fn take_down(&mut self, node: usize, until: Duration, sim: &mut Sim<'_>, shared: &Shared) {
        if !self.down[node] {
            self.crash(node, sim.elapsed(), sim, shared);
        }
        self.remedies.retain(|(_, remedy)| *remedy != Undo::Restart(node));
        self.remedies.push((until, Undo::Restart(node)));
    }

    /// Ends all faults and starts all brokers.
    pub fn heal(&mut self, sim: &mut Sim<'_>, shared: &Shared) {
        self.accidents.heal(sim.elapsed());
        if self.must_refuse.is_none() {
            self.put_bit_back(shared);
        }
        let remedies: Vec<Undo> = self.remedies.drain(..).map(|(_, remedy)| remedy).collect();
        for remedy in remedies {
            self.remedy(&remedy, sim, shared);
        }
        self.clocks = Clocks::Right;
        self.skew_clocks();
        self.next_at = Duration::MAX;
        shared.lock().note("all faults end");
    }

    fn later(&mut self, now: Duration, from_ms: u64, to_ms: u64, remedy: Undo) {
        let at = now + self.rng.millis(from_ms, to_ms);
        self.remedies.push((at, remedy));
    }

    fn strike(&mut self, now: Duration, sim: &mut Sim<'_>, shared: &Shared) {
        let node = self.rng.index(self.machines.len());
        let kind = self.rng.between(0, if self.clocks == Clocks::Wild { 130 } else { 110 });
        match kind {
            0..10 => self.reset(node, now, sim, shared),
            10..26 if !self.down[node] => self.crash(node, now, sim, shared),
            26..30 => self.crash_all(now, sim, shared),
            30..36 if !self.down[node] => {
                note(shared, "orderly stops", &format!("broker {node} is asked to stop"));
                self.machines[node].stop.notify_one();
            }
            36..52 => self.cut(now, sim, shared),
            52..60 => {
                let (a, b) = self.link();
                note(shared, "stalled links", &format!("{a} and {b} hear each other late"));
                sim.hold(a.as_str(), b.as_str());
                self.later(now, 50, 3_000, Undo::Release(a, b));
            }
            60..68 => {
                let (a, b) = self.link();
                let most = self.rng.millis(20, 400);
                note(shared, "slow links", &format!("{a} and {b}: up to {most:?}"));
                sim.set_link_max_message_latency(a.as_str(), b.as_str(), most);
                self.later(now, 500, 6_000, Undo::Calm(a, b));
            }
            68..74 => {
                let (a, b) = self.link();
                note(shared, "lossy links", &format!("{a} and {b} lose messages"));
                sim.set_link_fail_rate(a.as_str(), b.as_str(), 0.02);
                self.later(now, 200, 2_000, Undo::Calm(a, b));
            }
            74..84 => {
                let (least, most) = (self.rng.millis(5, 50), self.rng.millis(50, 900));
                note(shared, "slow disks", &format!("broker {node}: syncs take {least:?} to {most:?}"));
                self.machines[node].disk.slow_syncs(least, most, self.rng.number());
                self.later(now, 300, 5_000, Undo::FastDisk(node));
            }
            84..88 if !self.down[node] => {
                note(shared, "full disks", &format!("broker {node}'s disk is full"));
                let files = self.machines[node].disk.files();
                let used: usize = files
                    .iter()
                    .filter_map(|file| self.machines[node].disk.content(file))
                    .map(|c| c.len())
                    .sum();
                self.machines[node].disk.limit_bytes(Some(used as u64 + self.rng.between(0, 4_096)));
                self.later(now, 500, 4_000, Undo::Room(node));
            }
            88..92 if !self.down[node] => {
                note(shared, "failing disks", &format!("broker {node}'s syncs fail"));
                self.machines[node].disk.fail_syncs();
                self.disk_trouble[node] = true;
            }
            92..97 if self.clocks == Clocks::Wild => {
                let jump = self.rng.between(50, 4_000);
                note(shared, "clock jumps", &format!("broker {node}'s clock jumps {jump} ms ahead"));
                self.machines[node].jump_ms.store(jump, Ordering::Relaxed);
            }
            97..104 if !self.down[node] => self.stall(node, now, sim, shared),
            104..110 if self.flipped.is_none() => self.flip(node, now, sim, shared),
            110..130 if !self.down[node] => self.pause(node, now, sim, shared),
            _ => {}
        }
    }

    /// The broker's machine is paused together with its clock. turmoil runs every host in every step, so the clocks
    /// of the other brokers jump instead. They need some steps for what they would have done meanwhile, during which
    /// only clients reach the broker.
    fn pause(&mut self, node: usize, now: Duration, sim: &Sim<'_>, shared: &Shared) {
        let pause = self.shape.lease + self.rng.millis(300, 3_000);
        note(shared, "paused machines", &format!("broker {node} and its clock stop for {pause:?}"));
        let heard_again = now + self.rng.millis(200, 1_000);
        for other in self.machines.iter().filter(|other| other.node != node) {
            other.jump_ms.store(pause.as_millis() as u64, Ordering::Relaxed);
            other.jump_now.notify_one();
            sim.hold(name(node), name(other.node));
            self.remedies.push((heard_again, Undo::Release(name(node), name(other.node))));
        }
    }

    /// The broker is as good as paused: it hears nobody, nobody hears it, and its disk does not answer. Then
    /// it receives and sends everything at once. Its own timers keep running, unlike those of a process that
    /// the kernel has stopped.
    fn stall(&mut self, node: usize, now: Duration, sim: &Sim<'_>, shared: &Shared) {
        let pause = self.rng.millis(300, 6_000);
        note(shared, "stalled brokers", &format!("broker {node} stands still for {pause:?}"));
        let others = (0..self.machines.len()).filter(|other| *other != node).map(name);
        for other in others.chain([GATEWAY.to_owned()]) {
            sim.hold(name(node), other.as_str());
            self.remedies.push((now + pause, Undo::Release(name(node), other)));
        }
        self.machines[node].disk.slow_syncs(pause, pause, 0);
        self.remedies.push((now + pause, Undo::FastDisk(node)));
    }

    /// Some time later the broker runs into the damage, or is restarted, and must not continue.
    fn flip(&mut self, node: usize, now: Duration, sim: &mut Sim<'_>, shared: &Shared) {
        let disk = &self.machines[node].disk;
        let Some(bit) = FlippedBit::flip(node, disk, &mut self.rng) else { return };
        note(
            shared,
            "flipped bits",
            &format!("a bit of broker {node}'s log flips: {} at {}", bit.file.display(), bit.offset),
        );
        self.flipped = Some(bit);
        // The broker may come to read that bit.
        self.disk_trouble[node] = true;
        if !self.down[node] && self.rng.percent(60) {
            self.crash(node, now, sim, shared);
        }
    }

    fn put_bit_back(&mut self, shared: &Shared) {
        let Some(bit) = self.flipped.take() else { return };
        bit.undo(&self.machines[bit.node].disk);
        shared.lock().note(&format!("the flipped bit of broker {}'s log is put back", bit.node));
    }

    /// A broker that starts on a corrupt WAL must exit, not run.
    fn check_corrupt_start(&mut self, shared: &Shared) {
        let Some(node) = self.must_refuse else { return };
        let mut shared = shared.lock();
        if shared.runs(node) {
            self.must_refuse = None;
            shared.fail(format!("broker {node} runs on a log of which a bit was flipped"));
        }
    }

    fn crash(&mut self, node: usize, now: Duration, sim: &mut Sim<'_>, shared: &Shared) {
        let seed = self.rng.number();
        let crash = match self.rng.between(0, 100) {
            0..15 => Crash::ProcessOnly,
            15..50 => Crash::LosesUnsynced,
            50..80 => Crash::Tears { seed },
            _ => Crash::Scatters { seed },
        };
        note(shared, "crashes", &format!("broker {node} crashes: {crash:?}"));
        sim.crash(name(node));
        self.after_death(node, crash, shared);
        match self.rng.between(0, 4) {
            0 => self.later(now, 5_000, 12_000, Undo::Restart(node)),
            _ => self.later(now, 30, 3_000, Undo::Restart(node)),
        }
    }

    fn crash_all(&mut self, now: Duration, sim: &mut Sim<'_>, shared: &Shared) {
        for node in 0..self.machines.len() {
            if !self.down[node] {
                self.crash(node, now, sim, shared);
            }
        }
    }

    fn after_death(&mut self, node: usize, crash: Crash, shared: &Shared) {
        shared.lock().broker_reset(node);
        let machine = &self.machines[node];
        machine.disk.crash(crash);
        machine.disk.limit_bytes(None);
        let state = machine.state.lock().clone();
        let kept = match crash {
            Crash::ProcessOnly => usize::MAX,
            Crash::LosesUnsynced => 0,
            Crash::Tears { .. } | Crash::Scatters { .. } => self.rng.index(state.unsynced() + 1),
        };
        state.crash(kept);
        self.down[node] = true;
        self.disk_trouble[node] = false;
        self.must_refuse = self.must_refuse.filter(|other| *other != node);
        self.remedies.retain(|(_, remedy)| *remedy != Undo::Room(node));
    }

    /// Restarts brokers that have exited on their own, if they had a reason to.
    fn restart_exited(&mut self, now: Duration, sim: &mut Sim<'_>, shared: &Shared) {
        for node in 0..self.machines.len() {
            let Some(why) = shared.lock().take_ended(node) else { continue };
            let damaged = self.flipped.as_ref().filter(|bit| bit.node == node);
            let damaged = damaged.map(|bit| bit.file.display().to_string());
            if let (Some(file), true) = (damaged, self.must_refuse == Some(node)) {
                self.must_refuse = None;
                if matches!(&why, Ended::Failed(why) if why.contains(&file)) {
                    note(shared, "damaged logs refused", &format!("broker {node} refuses to start: {why:?}"));
                } else {
                    shared
                        .lock()
                        .fail(format!("broker {node} ended without naming the damaged {file}: {why:?}"));
                }
                self.put_bit_back(shared);
                sim.crash(name(node));
                self.after_death(node, Crash::ProcessOnly, shared);
                self.later(now, 50, 3_000, Undo::Restart(node));
                continue;
            }
            let (is_on_foreign_disk, is_harmed) = {
                let checker = shared.lock();
                let is_harmed = matches!(why, Ended::ReplicaStopped(group, _) if checker.is_harmed(group));
                (checker.is_on_foreign_disk(node), is_harmed)
            };
            let crash = match why {
                Ended::AskedTo => Crash::ProcessOnly,
                Ended::OtherCluster if is_on_foreign_disk => {
                    shared.lock().count("strangers that ended");
                    Crash::ProcessOnly
                }
                Ended::ReplicaStopped(..) | Ended::Failed(_) if self.disk_trouble[node] => {
                    Crash::LosesUnsynced
                }
                _ if is_harmed => {
                    shared.lock().count("replicas stopped by a revert");
                    Crash::ProcessOnly
                }
                _ => {
                    shared.lock().fail(format!("broker {node} ended: {why:?}"));
                    continue;
                }
            };
            // This also ends the tasks that it left behind.
            sim.crash(name(node));
            self.after_death(node, crash, shared);
            self.later(now, 50, 3_000, Undo::Restart(node));
        }
    }

    fn remedy(&mut self, remedy: &Undo, sim: &mut Sim<'_>, shared: &Shared) {
        shared.lock().note(&format!("remedy: {remedy:?}"));
        match remedy {
            Undo::Restart(node) => {
                self.down[*node] = false;
                if self.accidents.concerns(*node) {
                    self.replace_disk(*node, shared);
                }
                if self.flipped.as_ref().is_some_and(|bit| !bit.is_present(&self.machines[bit.node].disk)) {
                    self.flipped = None;
                }
                if self.flipped.as_ref().is_some_and(|bit| bit.node == *node) {
                    self.must_refuse = Some(*node);
                }
                sim.bounce(name(*node));
            }
            Undo::RestartGateway => sim.bounce(CHANGES_GATEWAY),
            Undo::Repair(a, b) => sim.repair(a.as_str(), b.as_str()),
            Undo::Release(a, b) => sim.release(a.as_str(), b.as_str()),
            Undo::Calm(a, b) => {
                sim.set_link_max_message_latency(a.as_str(), b.as_str(), LATENCY_MAX);
                sim.set_link_fail_rate(a.as_str(), b.as_str(), 0.0);
                sim.repair(a.as_str(), b.as_str());
            }
            Undo::FastDisk(node) => {
                let seed = self.rng.number();
                self.machines[*node].disk.slow_syncs(SYNC_FAST.0, SYNC_FAST.1, seed);
            }
            Undo::Room(node) => self.machines[*node].disk.limit_bytes(None),
        }
    }

    fn replace_disk(&mut self, node: usize, shared: &Shared) {
        if self.flipped.as_ref().is_some_and(|bit| bit.node == node) {
            self.put_bit_back(shared);
        }
        let mut checker = shared.lock();
        if let Err(error) = self.accidents.before_start(node, &mut checker) {
            checker.fail(format!("replacing the disk of broker {node}: {error}"));
        }
    }
}

/// The highest latency of a link that nothing is wrong with.
pub const LATENCY_MAX: Duration = Duration::from_millis(4);

fn note(shared: &Shared, counted: &'static str, what: &str) {
    shared.lock().event(counted, what);
}
