//! Changes the cluster's shape, chooses one accident after another, and repairs what needs an operator.

use std::time::Duration;

use anyhow::{Result, ensure};
use axum::Router;
use evenkeel_api::changes::{AcceptLossRequest, Change, ChangeRequest, Map, MapBrokerState, MapPartition};
use evenkeel_cluster::RestartRisk;
use evenkeel_gateway::{InProcess, Options};
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::accidents::Accident;
use crate::checker::Shared;
use crate::http_call::call;
use crate::machine::contacts;
use crate::network;
use crate::records::Records;
use crate::rng::SeededRng;
use crate::scripted::{POLL_INTERVAL, until};
use crate::shape::Shape;

/// Longer than a founder waits before it bootstraps.
const OBSERVED_FOR: Duration = Duration::from_secs(6);

pub struct Operator {
    shape: Shape,
    shared: Shared,
    rng: SeededRng,
    accidents: mpsc::Sender<(usize, Accident)>,
    records: Records,
    _gateway: InProcess,
    routes: Router,
}

/// Like the brokers, a gateway keeps its first configuration.
fn start_gateway(shape: Shape) -> Result<InProcess> {
    let mut options = Options::default();
    options.cluster.brokers = contacts(shape.brokers);
    options.routing.park_timeout = Duration::from_secs(1);
    Ok(InProcess::start(&options, &network::dialer())?)
}

fn holders(group: &MapPartition) -> Vec<usize> {
    group.replicas.iter().map(|replica| replica.node_id as usize).collect()
}

fn members(map: &Map) -> Vec<usize> {
    let active = map.brokers.iter().filter(|broker| broker.state == MapBrokerState::Active);
    active.map(|broker| broker.node_id as usize).collect()
}

/// The groups that lose all replicas with these disks. `None` if no member would remember the cluster, or a group
/// would need `broker rebuild`, which is not simulated.
fn lost_with(map: &Map, emptied: &[usize]) -> Option<Vec<u32>> {
    members(map).iter().find(|node| !emptied.contains(node))?;
    let mut lost = Vec::new();
    for group in &map.partitions {
        let (gone, size) =
            (holders(group).iter().filter(|node| emptied.contains(node)).count(), group.replicas.len());
        if gone == size {
            lost.push(group.partition_id);
        } else if gone > 1 && 2 * gone >= size {
            return None;
        }
    }
    Some(lost)
}

impl Operator {
    pub fn new(
        seed: u64,
        shape: Shape,
        shared: Shared,
        accidents: mpsc::Sender<(usize, Accident)>,
    ) -> Result<Self> {
        let (gateway, records) = (start_gateway(shape)?, Records::new(shape.partitions, shared.clone()));
        let rng = SeededRng::new(seed, "losses");
        Ok(Self { shape, shared, rng, accidents, records, routes: gateway.api(), _gateway: gateway })
    }

    pub async fn run(mut self, length: Duration) -> Result<()> {
        let end = Instant::now() + length;
        self.settle().await?;
        self.reshape().await?;
        loop {
            let map = self.settle().await?;
            if Instant::now() >= end {
                return Ok(());
            }
            let members = members(&map);
            let member = members[self.rng.index(members.len())];
            match self.rng.index(6) {
                0 => self.empty(&map, &Vec::from_iter(0..self.shape.brokers)).await?,
                1 => self.empty(&map, &[member]).await?,
                2 => {
                    let group = &map.partitions[self.rng.index(map.partitions.len())];
                    self.empty(&map, &holders(group)).await?;
                }
                3 => {
                    let replication_factor = Some(1 + self.rng.index(members.len().min(3)) as u32);
                    self.change(ChangeRequest { replication_factor, ..ChangeRequest::default() }).await?;
                }
                _ => self.inflict(&[member], Accident::Damaged).await?,
            }
        }
    }

    /// Adds the spare brokers, and retires the founders in half of the runs.
    async fn reshape(&mut self) -> Result<()> {
        let (founders, all) = (self.shape.brokers, self.shape.machines());
        let retired = if self.rng.percent(50) { founders } else { 0 };
        let replication_factor = Some(1 + self.rng.index((all - retired).min(3)) as u32);
        let (add, remove) = ((founders as u64..all as u64).collect(), (0..retired as u64).collect());
        self.change(ChangeRequest { add, remove, replication_factor, ..ChangeRequest::default() }).await?;
        self.inflict(&Vec::from_iter(0..retired), Accident::SwitchedOff).await
    }

    async fn change(&self, request: ChangeRequest) -> Result<()> {
        self.shared.lock().event("changes between losses", &format!("operator: {request:?}"));
        // Once it is done, the same request needs no change.
        until("a change", async || {
            let change: Change =
                self.call("POST", "/cluster/v2/changes", serde_json::to_vec(&request)?).await?;
            ensure!(change.started_at.is_none(), "it has begun");
            Ok(())
        })
        .await
    }

    async fn empty(&mut self, map: &Map, nodes: &[usize]) -> Result<()> {
        let Some(lost) = lost_with(map, nodes) else { return Ok(()) };
        self.inflict(nodes, Accident::Emptied).await?;
        // The gateway that ran before remembers the cluster. This one must find it.
        let (restarted, end) = (start_gateway(self.shape)?, Instant::now() + OBSERVED_FOR);
        let routes = restarted.api();
        while Instant::now() < end {
            futures::join!(
                self.records.check(&routes),
                self.records.check(&self.routes),
                sleep(POLL_INTERVAL)
            );
        }
        if lost.is_empty() {
            return Ok(());
        }
        self.shared.lock().event("accepted losses", &format!("operator: accept the loss of {lost:?}"));
        let body = serde_json::to_vec(&AcceptLossRequest { partitions: lost.clone() })?;
        let (crashes, pause) = (self.rng.percent(50), self.rng.millis(0, 100));
        let accept =
            async || self.call::<serde_json::Value>("POST", "/cluster/v2/accept-loss", body.clone()).await;
        let crash = async {
            sleep(pause).await;
            self.inflict(if crashes { &nodes[..1] } else { &[] }, Accident::Restarted).await
        };
        futures::try_join!(until("the loss to be accepted", accept), crash)?;
        self.records.give_up(&lost);
        Ok(())
    }

    async fn inflict(&self, nodes: &[usize], accident: Accident) -> Result<()> {
        for node in nodes {
            self.accidents.send((*node, accident)).await?;
        }
        sleep(POLL_INTERVAL).await;
        Ok(())
    }

    /// Waits until every member has recovered, and every record was read and written.
    async fn settle(&mut self) -> Result<Map> {
        until("the cluster to recover", async || {
            let unavailable = self.records.check(&self.routes).await;
            ensure!(unavailable.is_empty(), "partitions {unavailable:?} are unavailable");
            let map: Map = self.call("GET", "/cluster/v2/map", Vec::new()).await?;
            for node in members(&map) {
                let path = format!("/cluster/v2/brokers/{node}/restart-risk");
                let risk: RestartRisk = self.call("GET", &path, Vec::new()).await?;
                ensure!(risk.recovered && self.shared.lock().runs(node), "{risk:?}");
            }
            ensure!(self.records.write(&self.routes).await, "a write has failed");
            Ok(map)
        })
        .await
    }

    async fn call<T: DeserializeOwned>(&self, method: &str, path: &str, body: Vec<u8>) -> Result<T> {
        call(self.routes.clone(), method, path, body).await.json().map_err(anyhow::Error::msg)
    }
}
