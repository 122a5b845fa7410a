//! Runs in which the partitions are doubled twice. A split stops before and after each of its entries, and
//! [`schedule`] chooses the requests and faults that happen there. A second gateway learns of everything late.

mod actions;
mod mirror;
mod model;
pub mod operator;
mod replicas;
mod schedule;
mod user;
mod workload;

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use evenkeel_raft_storage::testing::faulty_disk::Crash;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use turmoil::Sim;

use self::actions::{Actor, DISTANT_GATEWAY, Outage};
use self::operator::Operator;
use self::replicas::Phases;
use self::schedule::Schedule;
use self::user::{Promises, User};
use crate::checker::Shared;
use crate::machine::{Machine, name};
use crate::nemesis::{GATEWAY, SYNC_FAST};
use crate::rng::SeededRng;
use crate::scripted;
use crate::shape::Shape;
use crate::split_tap::SplitTap;

/// In the first of so many seeds, the first split follows the script.
const SCRIPTED_SEEDS: u64 = 4;
/// The script needs the smallest, which holds two or three rows.
const IMPORT_BYTES: [usize; 3] = [256, 512, 2_048];
/// Replicas are also checked just before each crash.
const CHECK_INTERVAL_MS: u128 = 5;
const QUEUED_MAX: usize = 16;

/// Runs until the second doubling is checked, or something has failed. `length` sets only the number of faults.
pub fn drive(
    sim: &mut Sim<'_>,
    machines: &[Arc<Machine>],
    shared: &Shared,
    shape: Shape,
    seed: u64,
    length: Duration,
) {
    let mut rng = SeededRng::new(seed, "doublings");
    let is_scripted = seed.is_multiple_of(SCRIPTED_SEEDS);
    let import_bytes = IMPORT_BYTES[if is_scripted { 0 } else { rng.index(IMPORT_BYTES.len()) }];
    let schedule = Schedule::new(seed, is_scripted, shape.final_partitions() - shape.partitions, length);
    let (stopped, breakpoints) = mpsc::channel(QUEUED_MAX);
    let (outages, due) = mpsc::channel(QUEUED_MAX);
    let tap = |machine: &Arc<Machine>| {
        machine.split_tap.get_or_init(|| SplitTap::new(machine.node, import_bytes, stopped.clone())).clone()
    };
    let taps = machines.iter().map(tap).collect();
    let (of_users, promises) = (shared.clone(), Rc::<Mutex<Promises>>::default());
    let start = move |number| User::start(number, seed, shape, of_users, promises);
    let start_distant = start.clone();
    sim.client(GATEWAY, async move {
        let user = start(0)?;
        let models = Box::pin(workload::fill(&user)).await?;
        let operator = Operator { routes: user.gateway.api(), shared: user.shared.clone() };
        let actor = Rc::new(Actor { user, operator, models, taps, outages });
        actor.user.spawn(actor.clone().run(breakpoints, schedule));
        Ok(Box::pin(workload::double_twice(&actor)).await?)
    });
    sim.client(DISTANT_GATEWAY, async move {
        let user = start_distant(1)?;
        Ok(Box::pin(workload::read(&user)).await?)
    });
    for machine in machines {
        machine.disk.slow_syncs(SYNC_FAST.0, SYNC_FAST.1, seed + machine.node as u64);
        sim.set_link_latency(DISTANT_GATEWAY, name(machine.node), rng.millis(1, 40));
    }
    step_to_end(sim, machines, shared, shape, due);
}

fn step_to_end(
    sim: &mut Sim<'_>,
    machines: &[Arc<Machine>],
    shared: &Shared,
    shape: Shape,
    mut due: mpsc::Receiver<Outage>,
) {
    let (mut phases, mut down_until) = (Phases::default(), BTreeMap::new());
    while scripted::step(sim, shared, machines.len()) {
        let now = sim.elapsed();
        if now.as_millis().is_multiple_of(CHECK_INTERVAL_MS) || !due.is_empty() {
            let mut checker = shared.lock();
            checker.check_now();
            if let Err(violation) = phases.check(&checker, shape.partitions) {
                checker.fail(violation.to_string());
            }
        }
        while let Ok(Outage { node, crash, length }) = due.try_recv() {
            if down_until.insert(node, now + length).is_none() {
                shared.lock().event("crashes", &format!("broker {node} crashes: {crash:?}"));
                sim.crash(name(node));
                shared.lock().broker_reset(node);
                machines[node].disk.crash(crash);
                machines[node].state.lock().crash(if crash == Crash::ProcessOnly { usize::MAX } else { 0 });
            }
        }
        for node in 0..machines.len() {
            if down_until.get(&node).is_some_and(|until| *until <= now) {
                down_until.remove(&node);
                sim.bounce(name(node));
            }
        }
    }
}
