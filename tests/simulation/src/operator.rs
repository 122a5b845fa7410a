//! An operator who moves leaderships while the faults go on.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use evenkeel_gateway::InProcess;
use http::StatusCode;

use crate::checker::Shared;
use crate::rng::SeededRng;
use crate::{direct_calls, http_call};

/// Now and then rebalances, drains, and asks for transfers.
pub struct Operator {
    pub gateway: Arc<InProcess>,
    pub shared: Shared,
    pub rng: SeededRng,
    pub brokers: usize,
    pub partitions: u32,
}

impl Operator {
    pub async fn run(mut self) {
        // A request that failed may have taken effect.
        let mut drained = BTreeSet::new();
        loop {
            tokio::time::sleep(self.rng.millis(300, 2_500)).await;
            if self.shared.lock().quiet {
                break;
            }
            match self.rng.between(0, 10) {
                0..2 => {
                    self.http("POST", "/actuator/rebalance", true).await;
                }
                2 => {
                    let node = self.rng.index(self.brokers);
                    self.end_drains(&mut drained).await;
                    drained.insert(node);
                    self.http("PUT", &format!("/cluster/v2/brokers/{node}/drain"), false).await;
                }
                3 => self.end_drains(&mut drained).await,
                _ => direct_calls::transfer(&self.shared, &mut self.rng, self.brokers, self.partitions).await,
            }
        }
        // A drained broker would not lead, which is for other runs to show.
        while !drained.is_empty() {
            self.end_drains(&mut drained).await;
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    }

    async fn end_drains(&self, drained: &mut BTreeSet<usize>) {
        for node in drained.clone() {
            let status = self.http("DELETE", &format!("/cluster/v2/brokers/{node}/drain"), false).await;
            if !status.is_server_error() {
                drained.remove(&node);
            }
        }
    }

    async fn http(&self, method: &str, path: &str, monitoring: bool) -> StatusCode {
        let routes = if monitoring { self.gateway.monitoring() } else { self.gateway.api() };
        let status = http_call::call(routes, method, path, Vec::new()).await.status;
        self.shared.lock().count(match (method, monitoring) {
            (_, true) => "rebalances",
            ("PUT", _) => "drains",
            _ => "drains ended",
        });
        self.shared.lock().note(&format!("operator: {method} {path}: {status}"));
        status
    }
}
