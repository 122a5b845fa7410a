//! Chooses the faults, and compares what the gateway says with what they must have done.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use axum::Router;
use evenkeel_api::health::{Assessment, FindingKind, State};
use evenkeel_api::rebalance::{Balance, BalanceState, PartitionResult, Run, RunResult};
use evenkeel_cluster::health::severity;
use evenkeel_gateway::{InProcess, Options};
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use crate::checker::Shared;
use crate::http_call::call;
use crate::machine::contacts;
use crate::records::Records;
use crate::rng::SeededRng;
use crate::scripted::{POLL_INTERVAL, until};
use crate::shape::Shape;
use crate::{monitoring, network};

/// By then the verdict must show a fault, and the cluster must have worked around it.
const NOTICED_WITHIN: Duration = Duration::from_secs(10);
const STALLS_PERCENT: u64 = 33;
/// A leader penalises a target only after its second failure, unless writes have waited for it.
const STALLS_IN_A_ROW: usize = 2;
const WRITE_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Debug)]
pub enum Fault {
    /// `None` is the gateway.
    Cut {
        from: Option<usize>,
        to: Option<usize>,
        is_one_way: bool,
    },
    SlowDisk(usize, Duration),
    Down(usize),
}

pub struct Operator {
    shape: Shape,
    shared: Shared,
    rng: SeededRng,
    /// Each with whether it begins.
    faults: mpsc::Sender<(Fault, bool)>,
    records: Records,
    _gateway: InProcess,
    routes: Router,
}

impl Operator {
    pub fn new(seed: u64, shape: Shape, shared: Shared, faults: mpsc::Sender<(Fault, bool)>) -> Result<Self> {
        let mut options = Options::default();
        options.cluster.brokers = contacts(shape.brokers);
        let gateway = InProcess::start(&options, &network::dialer())?;
        let (records, rng) =
            (Records::new(shape.partitions, shared.clone()), SeededRng::new(seed, "half-failures"));
        Ok(Self { shape, shared, rng, faults, records, routes: gateway.api(), _gateway: gateway })
    }

    pub async fn run(mut self, length: Duration) -> Result<()> {
        tokio::spawn(monitoring::poll_gateway(self.routes.clone(), self.shared.clone()));
        let end = Instant::now() + length;
        self.recover().await?;
        while Instant::now() < end {
            if self.rng.percent(STALLS_PERCENT) {
                self.stall_a_target().await?;
                continue;
            }
            let fault = self.draw();
            self.shared.lock().event("lasting faults", &format!("{fault:?}"));
            self.faults.send((fault, true)).await?;
            let noticed_by = Instant::now() + NOTICED_WITHIN;
            while Instant::now() < noticed_by {
                self.is_served().await;
            }
            self.check_verdict(fault).await?;
            self.faults.send((fault, false)).await?;
            self.shared.lock().note("the fault ends");
            self.recover().await?;
            self.rebalance().await?;
        }
        Ok(())
    }

    fn draw(&mut self) -> Fault {
        let (brokers, rng) = (self.shape.brokers, &mut self.rng);
        match rng.index(5) {
            0 => Fault::Down(rng.index(brokers)),
            1 => Fault::SlowDisk(rng.index(brokers), rng.millis(120, 300)),
            _ => {
                let from = rng.index(brokers + 1);
                let to = (from + 1 + rng.index(brokers)) % (brokers + 1);
                Fault::Cut { from: from.checked_sub(1), to: to.checked_sub(1), is_one_way: rng.percent(50) }
            }
        }
    }

    async fn is_served(&mut self) -> bool {
        sleep(WRITE_INTERVAL).await;
        self.records.check(&self.routes).await.is_empty() && self.records.write(&self.routes).await
    }

    async fn check_verdict(&mut self, fault: Fault) -> Result<()> {
        let verdict: Assessment = self.get("/v1/health").await?;
        let has = |kind: FindingKind| verdict.findings().any(|finding| finding.kind == kind);
        let is_true = match fault {
            Fault::Down(_) => verdict.state == State::Degraded,
            Fault::SlowDisk(..) => has(FindingKind::SlowDisk),
            Fault::Cut { from: Some(a), to: Some(b), .. } => {
                let balance: Balance = self.get("/cluster/v2/rebalance").await?;
                let groups = self.shape.groups();
                let costs_replica = balance.partitions.iter().any(|partition| {
                    [a, b].iter().all(|node| groups[partition.partition_id as usize].contains(node))
                        && [a, b].iter().any(|node| partition.current_leader == Some(node.to_string()))
                });
                !costs_replica || verdict.state == State::Degraded && has(FindingKind::LinkCut)
            }
            Fault::Cut { .. } => has(FindingKind::Relayed),
        };
        ensure!(is_true, "after {NOTICED_WITHIN:?} of {fault:?}, the verdict is {verdict:?}");
        if severity(&verdict) == 0 {
            self.check_all_preferred_lead().with_context(|| format!("the verdict is {verdict:?}"))?;
        }
        ensure!(
            self.is_served().await,
            "after {NOTICED_WITHIN:?} of {fault:?}, requests still fail: {verdict:?}"
        );
        Ok(())
    }

    async fn recover(&mut self) -> Result<()> {
        until("a sound cluster to be healthy", async || {
            ensure!(self.is_served().await, "a request has failed");
            let verdict: Assessment = self.get("/v1/health").await?;
            let is_left = verdict
                .findings()
                .any(|finding| finding.kind == FindingKind::SlowDisk || finding.kind == FindingKind::Relayed);
            ensure!(verdict.state == State::Healthy && !is_left, "{verdict:?}");
            Ok(())
        })
        .await
    }

    /// The disk of a preferred leader stalls whenever a rebalance wants to give it its partition back.
    async fn stall_a_target(&mut self) -> Result<()> {
        let id = 1 + self.rng.index(self.shape.partitions as usize) as u32;
        let founders = self.shape.groups().swap_remove(id as usize);
        let lowest = founders[founders.len() - 1];
        for _ in 0..STALLS_IN_A_ROW {
            self.move_leader(id, lowest).await?;
            self.rebalance_with_stall(id, founders[0]).await?;
        }

        // The same leader is asked again, with whatever it remembers of the stalls.
        self.move_leader(id, lowest).await?;
        self.rebalance().await
    }

    async fn rebalance_with_stall(&mut self, id: u32, target: usize) -> Result<()> {
        let length = self.rng.millis(500, 3_000);
        let stall = Fault::SlowDisk(target, length);
        self.shared.lock().event("stalled targets", &format!("{stall:?}"));
        self.faults.send((stall, true)).await?;
        let faults = self.faults.clone();
        let ended = tokio::spawn(async move {
            sleep(length).await;
            faults.send((stall, false)).await.is_ok()
        });
        let plan = self.start_run(Vec::new()).await?;
        let (balance, _) = self.await_run().await?;
        if let Some(plan) = plan {
            self.check_result(id, &plan, &balance.last_completed_rebalance.context("no run has ended")?)?;
        }
        ensure!(ended.await?, "the stall has not ended");
        self.recover().await
    }

    /// A run may report success for a partition only if the broker that its plan wanted really leads.
    fn check_result(&self, id: u32, plan: &Run, run: &Run) -> Result<()> {
        let [planned, reported] =
            [plan, run].map(|run| run.partitions.iter().find(|of| of.partition_id == id));
        let (planned, reported) = planned.zip(reported).context("a run lacks a partition")?;
        let claims_success = run.result == Some(RunResult::Completed.into())
            || reported.result == Some(PartitionResult::Transferred.into());
        let leader = self.leader_of(id);
        ensure!(
            !claims_success || leader.is_some_and(|leader| leader.to_string() == planned.desired_leader),
            "broker {leader:?} leads partition {id}; the plan was {planned:?}, and the run is {run:?}"
        );
        Ok(())
    }

    async fn move_leader(&mut self, id: u32, to: usize) -> Result<()> {
        let request = serde_json::json!({ "targets": { id.to_string(): to }, "partitions": [id] });
        self.start_run(request.to_string().into_bytes()).await?;
        let (balance, _) = self.await_run().await?;
        ensure!(self.leader_of(id) == Some(to), "partition {id} has not moved to broker {to}: {balance:?}");
        Ok(())
    }

    /// Returns the plan, unless nothing has to move.
    async fn start_run(&self, request: Vec<u8>) -> Result<Option<Run>> {
        let started = call(self.routes.clone(), "POST", "/cluster/v2/rebalance", request).await;
        Ok(started
            .json::<Balance>()
            .map_err(anyhow::Error::msg)
            .context("the rebalance was refused")?
            .running_rebalance)
    }

    /// Also returns whether every request succeeded meanwhile.
    async fn await_run(&mut self) -> Result<(Balance, bool)> {
        let mut is_served = true;
        let ended = until("the rebalance to end", async || {
            let poll_at = Instant::now() + 4 * POLL_INTERVAL;
            while Instant::now() < poll_at {
                is_served &= self.is_served().await;
            }
            let balance: Balance = self.get("/cluster/v2/rebalance").await?;
            ensure!(balance.running_rebalance.is_none(), "{balance:?}");
            Ok(balance)
        })
        .await?;
        Ok((ended, is_served))
    }

    async fn rebalance(&mut self) -> Result<()> {
        self.start_run(Vec::new()).await?;
        let (ended, is_served) = self.await_run().await?;
        ensure!(is_served, "a request failed during a rebalance: {ended:?}");
        ensure!(ended.state == BalanceState::Balanced, "one rebalance was not enough: {ended:?}");
        self.check_all_preferred_lead().with_context(|| format!("after {ended:?}"))
    }

    /// Nobody is drained, so the layout says who should lead.
    fn check_all_preferred_lead(&self) -> Result<()> {
        for (id, founders) in (0..).zip(self.shape.groups()).skip(1) {
            let leader = self.leader_of(id);
            ensure!(leader == founders.first().copied(), "broker {leader:?} leads partition {id}");
        }
        Ok(())
    }

    /// By the replicas themselves.
    fn leader_of(&self, id: u32) -> Option<usize> {
        let replicas = self.shared.lock().replicas_of(id);
        replicas.iter().filter_map(|(_, seen)| seen.leads).max().map(|epoch| epoch.node.0 as usize)
    }

    async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        call(self.routes.clone(), "GET", path, Vec::new()).await.json().map_err(anyhow::Error::msg)
    }
}
