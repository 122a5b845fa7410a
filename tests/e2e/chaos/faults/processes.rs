//! Faults of processes.

use evenkeel_harness::Process;
use rustix::process::Signal;
use tokio::time::sleep;

use super::Draw;
use crate::chaos::cluster::Cluster;
use crate::chaos::remedies::{self, Losses};

/// They stay down until `evenkeel health` asks for them.
pub async fn kill(cluster: &mut Cluster, machines: Vec<usize>, draw: Draw) {
    machines.into_iter().for_each(|machine| cluster.processes[machine].kill());
    sleep(draw.lasts).await;
    remedies::follow(cluster, Losses::Refused).await;
}

/// Without a majority, nothing can be written until the fault is over.
pub async fn kill_most(cluster: &mut Cluster, draw: Draw) {
    let killed = (0..cluster.shape.brokers()).filter(|broker| *broker != draw.broker).collect();
    kill(cluster, killed, draw).await;
}

pub async fn kill_all(cluster: &mut Cluster) {
    cluster.processes.iter_mut().for_each(Process::kill);
    cluster.start_all();
}

pub async fn pause(cluster: &mut Cluster, machine: usize, draw: Draw) {
    cluster.processes[machine].signal(Signal::STOP);
    sleep(draw.lasts).await;
    cluster.processes[machine].signal(Signal::CONT);
}

pub async fn roll(cluster: &mut Cluster) {
    for machine in 0..cluster.shape.machines() {
        cluster.stop_machine(machine).await;
        cluster.start_machine(machine);
        cluster.wait_until_healthy().await;
        cluster.wait_until_caught_up().await;
    }
}
