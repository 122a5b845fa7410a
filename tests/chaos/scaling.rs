//! An operator who grows the cluster to all brokers, shrinks it to any three, and begins again.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use evenkeel_api::changes::{ChangeStatus, MapBrokerState};
use http::Method;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{Rng, SeedableRng};
use serde_json::{Value, json};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::cluster::{BROKERS, Cluster, FOUNDERS, GATEWAYS};
use crate::harness::{ChangesApi, WAIT_TIMEOUT, http, wait_until};

/// Pause between two requests, and between two changes.
const PAUSE_MS: std::ops::Range<u64> = 100..600;
/// A gateway that is paused or cut off never answers.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// How often the operator cancels, instead of repeating the request.
const CANCEL_SHARE: f64 = 0.05;

pub struct Scaling {
    stop: Arc<AtomicBool>,
    operator: JoinHandle<u32>,
    api: ChangesApi,
}

impl Scaling {
    /// Begins once every broker has joined.
    pub async fn start(cluster: &Cluster, seed: u64) -> Self {
        let api = cluster.changes_api(0);
        wait_until("every broker to join", async || {
            let brokers = api.map().await.brokers;
            if brokers.len() == BROKERS { Ok(()) } else { Err(format!("{brokers:?}")) }
        })
        .await;
        let stop = Arc::new(AtomicBool::new(false));
        let gateways = (0..GATEWAYS).map(|gateway| cluster.changes_api(gateway)).collect();
        Self { operator: tokio::spawn(scale(gateways, seed, stop.clone())), stop, api }
    }

    /// Waits until the cluster has shrunk once more, and returns how often it grew or shrank. Without faults,
    /// every change has to end.
    pub async fn finish(self) -> u32 {
        self.stop.store(true, Ordering::Relaxed);
        let Ok(changes) = tokio::time::timeout(WAIT_TIMEOUT, self.operator).await else {
            panic!("a change does not end: {:?}", self.api.history().await.map(|all| all.into_iter().next()));
        };
        let changes = changes.unwrap();
        wait_until("three members, and no running move", async || {
            let map = self.api.map().await;
            let active = map.brokers.iter().filter(|broker| broker.state == MapBrokerState::Active).count();
            let is_settled = active == FOUNDERS && map.partitions.iter().all(|group| group.target.is_none());
            if is_settled { Ok(()) } else { Err(format!("{map:?}")) }
        })
        .await;
        changes
    }
}

async fn scale(gateways: Vec<ChangesApi>, seed: u64, stop: Arc<AtomicBool>) -> u32 {
    let mut random = StdRng::seed_from_u64(seed ^ 0x5ca1_ab1e);
    let mut outside: Vec<usize> = (FOUNDERS..BROKERS).collect();
    let mut changes = 0;
    while changes == 0 || !stop.load(Ordering::Relaxed) {
        insist(&gateways, &json!({"add": outside}), &mut random).await;
        outside = (0..BROKERS).choose_multiple(&mut random, BROKERS - FOUNDERS);
        insist(&gateways, &json!({"remove": outside}), &mut random).await;
        changes += 2;
    }
    changes
}

/// Repeats the request at any gateway, until one says that it is met and no change runs.
async fn insist(gateways: &[ChangesApi], request: &Value, random: &mut StdRng) {
    loop {
        sleep(Duration::from_millis(random.random_range(PAUSE_MS))).await;
        let api = &gateways[random.random_range(0..gateways.len())];
        let attempt = attempt(api, request, random.random(), random.random_bool(CANCEL_SHARE));
        if tokio::time::timeout(RESPONSE_TIMEOUT, attempt).await == Ok(Ok(true)) {
            return;
        }
    }
}

/// Returns whether the request is met.
async fn attempt(api: &ChangesApi, request: &Value, key: u64, cancels: bool) -> Result<bool, String> {
    if let Some(running) = api.history().await?.into_iter().find(|change| change.ended_at.is_none()) {
        if cancels {
            http(Method::DELETE, &format!("{}/cluster/v2/changes/{}", api.base, running.id)).await?;
        }
        return Ok(false);
    }
    let response = api.post("", key, request).await?;
    Ok(response.status == 200 && response.json()["status"] == json!(ChangeStatus::Unchanged))
}
