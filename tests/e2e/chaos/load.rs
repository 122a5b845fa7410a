//! Runs all workloads at once, and checks the history that they share.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use evenkeel_harness::wait_until;

use super::caller::{Caller, Shared};
use super::findings::Findings;
use super::site::Site;
use super::steps::Step;
use super::threads::Threads;
use super::workloads::{self, registers};

pub struct Load {
    site: Site,
    shared: Arc<Shared>,
    threads: Threads,
}

impl Load {
    /// Returns once every workload is under way.
    pub async fn start(site: &Site) -> Self {
        let mut load = Self { site: site.clone(), shared: Arc::default(), threads: Threads::new() };
        for workload in workloads::selected() {
            let caller = Caller::new(site, workload.name, &load.shared);
            load.threads.spawn(workload.name, move || (workload.run)(caller));
        }
        load.wait_for_progress().await;
        load
    }

    /// Fails if a workload has.
    pub fn check(&mut self) {
        self.threads.check();
    }

    async fn wait_for_progress(&mut self) {
        self.shared.recorded.lock().progressed.clear();
        wait_until("every workload to make progress", async || {
            self.check();
            let recorded = self.shared.recorded.lock();
            match workloads::selected().find(|workload| !recorded.progressed.contains(workload.name)) {
                Some(workload) => Err(format!("{:?} makes none", workload.name)),
                None => Ok(()),
            }
        })
        .await;
    }

    /// The calls that have failed so far, by kind of failure.
    pub fn failures(&self) -> BTreeMap<String, u64> {
        self.shared.recorded.lock().failures.clone()
    }

    /// For each partition, the longest that a write to it waited, of those in flight between the two moments.
    pub fn waits(&self, from: Instant, until: Instant) -> BTreeMap<u32, Duration> {
        let recorded = self.shared.recorded.lock();
        let longest = |writes: &Vec<(Instant, Instant)>| {
            let within = writes.iter().rev().take_while(|(_, acknowledged)| *acknowledged >= from);
            let waits = within.filter(|(called, _)| *called <= until);
            // Of a write that was already in flight, only the time since the fault began counts.
            waits.map(|(called, acknowledged)| *acknowledged - from.max(*called)).max()
        };
        recorded
            .probes
            .iter()
            .filter_map(|(partition, writes)| Some((*partition, longest(writes)?)))
            .collect()
    }

    /// Waits until every partition has acknowledged a write that was sent after this call.
    pub async fn wait_for_writes(&mut self) {
        let began = Instant::now();
        wait_until("a write to every partition", async || {
            self.check();
            let recorded = self.shared.recorded.lock();
            let last_sent = |partition| Some(recorded.probes.get(&partition)?.last()?.0);
            match (1..=self.site.shape.last_partitions())
                .find(|partition| last_sent(*partition) < Some(began))
            {
                Some(partition) => Err(format!("partition {partition} has acknowledged none")),
                None => Ok(()),
            }
        })
        .await;
    }

    /// For a healthy cluster. Lets the workloads make their last checks. Then checks that nothing acknowledged is
    /// lost, nothing is applied twice, no linearizable read is stale, and no watcher has missed a change. Returns
    /// the steps of each program.
    pub async fn finish(mut self, findings: &mut Findings) -> Vec<Vec<Step>> {
        self.wait_for_progress().await;
        self.shared.stop.store(true, Relaxed);
        self.threads.join().await;
        registers::read_all(&Caller::new(&self.site, "last reads", &self.shared)).await;
        let recorded = self.shared.recorded.lock();
        if let Err(violation) = recorded.history.check() {
            panic!("{violation}");
        }
        if let Err(violation) = recorded.watches.check() {
            panic!("{violation}");
        }
        findings.acknowledged = recorded.answered;
        findings.operations = recorded.answered + recorded.failures.values().sum::<u64>();
        findings.failures.clone_from(&recorded.failures);
        recorded.steps.to_vec()
    }
}
