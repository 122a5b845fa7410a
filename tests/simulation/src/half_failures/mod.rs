//! Runs with one lasting fault at a time: a link is cut in one or both directions, a disk is slow, or a broker is
//! down. In half of them, the brokers are in sites with unequal round trips of up to 200 ms.
//!
//! Besides the invariants of all runs, [`operator`] checks the verdict on health, and that one rebalance is enough.

mod operator;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use turmoil::Sim;

use self::operator::{Fault, Operator};
use crate::checker::Shared;
use crate::machine::{Machine, name};
use crate::nemesis::{GATEWAY, SYNC_FAST};
use crate::rng::SeededRng;
use crate::scripted;
use crate::shape::Shape;

const ONE_WAY_MS_MAX: u64 = 100;

/// Runs until the operator is done, or something has failed. No fault begins after `length`.
pub fn drive(
    sim: &mut Sim<'_>,
    machines: &[Arc<Machine>],
    shared: &Shared,
    shape: Shape,
    seed: u64,
    length: Duration,
) {
    let (faults, mut due) = mpsc::channel(1);
    let of_operator = shared.clone();
    sim.client(GATEWAY, async move {
        Ok(Box::pin(Operator::new(seed, shape, of_operator, faults)?.run(length)).await?)
    });
    machines.iter().for_each(|machine| machine.disk.slow_syncs(SYNC_FAST.0, SYNC_FAST.1, seed));
    let mut rng = SeededRng::new(seed, "sites");
    if rng.percent(50) {
        spread_out(sim, shared, machines.len(), &mut rng);
    }
    while scripted::step(sim, shared, machines.len()) {
        shared.lock().check_now();
        match due.try_recv() {
            Ok((fault, true)) => begin(fault, sim, machines, shared),
            Ok((fault, false)) => end(fault, sim, machines),
            Err(_) => {}
        }
    }
}

/// Three sites lie on a line. The gateway is in the first.
fn spread_out(sim: &Sim<'_>, shared: &Shared, brokers: usize, rng: &mut SeededRng) {
    let sites = [0, rng.between(0, ONE_WAY_MS_MAX), rng.between(ONE_WAY_MS_MAX / 2, ONE_WAY_MS_MAX)];
    let mut hosts: Vec<_> = (0..brokers).map(|node| (name(node), sites[rng.index(sites.len())])).collect();
    hosts.push((GATEWAY.to_owned(), 0));
    shared.lock().event("distant sites", &format!("milliseconds from the gateway: {hosts:?}"));
    for (at, (a, here)) in hosts.iter().enumerate() {
        for (b, there) in hosts[..at].iter().filter(|(_, there)| there != here) {
            sim.set_link_latency(a.as_str(), b.as_str(), Duration::from_millis(here.abs_diff(*there)));
        }
    }
}

fn host(node: Option<usize>) -> String {
    node.map_or_else(|| GATEWAY.to_owned(), name)
}

fn begin(fault: Fault, sim: &mut Sim<'_>, machines: &[Arc<Machine>], shared: &Shared) {
    match fault {
        Fault::Cut { from, to, is_one_way: true } => sim.partition_oneway(host(from), host(to)),
        Fault::Cut { from, to, .. } => sim.partition(host(from), host(to)),
        Fault::SlowDisk(node, sync) => machines[node].disk.slow_syncs(sync, sync, 0),
        Fault::Down(node) => scripted::crash(sim, &machines[node], shared),
    }
}

fn end(fault: Fault, sim: &mut Sim<'_>, machines: &[Arc<Machine>]) {
    match fault {
        Fault::Cut { from, to, .. } => sim.repair(host(from), host(to)),
        Fault::SlowDisk(node, _) => machines[node].disk.slow_syncs(SYNC_FAST.0, SYNC_FAST.1, 0),
        Fault::Down(node) => sim.bounce(name(node)),
    }
}
