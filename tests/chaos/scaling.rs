//! An operator who grows the cluster to all brokers, shrinks it to any three, and begins again.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use evenkeel_api::changes::ChangeStatus;
use evenkeel_harness::{ChangesApi, http, wait_until};
use http::Method;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{Rng, SeedableRng};
use serde_json::{Value, json};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::cluster::{BROKERS, Cluster, FOUNDERS, GATEWAYS};

/// Pause between two requests, and between two changes.
const PAUSE_MS: std::ops::Range<u64> = 100..600;
/// A gateway that is paused or cut off never answers.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// The operator cancels at one of so many first attempts, so a slow change is not cancelled over and over.
const CANCEL_WITHIN_ATTEMPTS: u32 = 20;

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

    /// Waits until the last change has ended, and returns how often the cluster grew or shrank: at least once
    /// each. Without faults, a change may be slow, but it must not stand still.
    pub async fn finish(self) -> u32 {
        self.stop.store(true, Ordering::Relaxed);
        let mut version = 0;
        while !self.operator.is_finished() {
            version = wait_until("the change to advance", async || {
                let now = self.api.map().await.version;
                if now > version || self.operator.is_finished() {
                    return Ok(now);
                }
                // Each look is a read of the system group.
                sleep(Duration::from_millis(PAUSE_MS.end)).await;
                Err(format!("{:?}", self.api.history().await?.first()))
            })
            .await;
        }
        self.operator.await.unwrap()
    }
}

async fn scale(gateways: Vec<ChangesApi>, seed: u64, stop: Arc<AtomicBool>) -> u32 {
    let mut random = StdRng::seed_from_u64(seed ^ 0x5ca1_ab1e);
    let mut outside: Vec<usize> = (FOUNDERS..BROKERS).collect();
    let mut changes = 0_u32;
    while changes < 2 || !stop.load(Ordering::Relaxed) {
        let request = if changes.is_multiple_of(2) {
            json!({"add": outside})
        } else {
            outside = (0..BROKERS).choose_multiple(&mut random, BROKERS - FOUNDERS);
            json!({"remove": outside})
        };
        insist(&gateways, &request, &mut random).await;
        changes += 1;
    }
    changes
}

/// Repeats the request at any gateway, until one says that it is met and no change runs.
async fn insist(gateways: &[ChangesApi], request: &Value, random: &mut StdRng) {
    let cancel_at = random.random_range(0..CANCEL_WITHIN_ATTEMPTS);
    for number in 0.. {
        sleep(Duration::from_millis(random.random_range(PAUSE_MS))).await;
        let api = &gateways[random.random_range(0..gateways.len())];
        let attempt = attempt(api, request, random.random(), number == cancel_at);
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
