//! An operator who moves leaderships while the faults go on.

use std::sync::Arc;

use evenkeel_gateway::InProcess;
use tower::ServiceExt;

use crate::checker::Shared;
use crate::direct_calls;
use crate::rng::SeededRng;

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
        let mut drained = None;
        loop {
            tokio::time::sleep(self.rng.millis(300, 2_500)).await;
            if self.shared.lock().quiet {
                // A drained broker would not lead, which is for other runs to show.
                if let Some(node) = drained.take() {
                    self.http("DELETE", &format!("/cluster/v2/brokers/{node}/drain"), false).await;
                }
                return;
            }
            match self.rng.between(0, 10) {
                0..2 => self.http("POST", "/actuator/rebalance", true).await,
                2 => {
                    let node = self.rng.index(self.brokers);
                    if let Some(before) = drained.replace(node) {
                        self.http("DELETE", &format!("/cluster/v2/brokers/{before}/drain"), false).await;
                    }
                    self.http("PUT", &format!("/cluster/v2/brokers/{node}/drain"), false).await;
                }
                3 => {
                    if let Some(node) = drained.take() {
                        self.http("DELETE", &format!("/cluster/v2/brokers/{node}/drain"), false).await;
                    }
                }
                _ => direct_calls::transfer(&self.shared, &mut self.rng, self.brokers, self.partitions).await,
            }
        }
    }

    async fn http(&self, method: &str, path: &str, monitoring: bool) {
        let routes = if monitoring { self.gateway.monitoring() } else { self.gateway.api() };
        let request = http::Request::builder().method(method).uri(path).body(axum::body::Body::empty());
        let Ok(request) = request else { return };
        let Ok(response) = routes.oneshot(request).await;
        self.shared.lock().count(match (method, monitoring) {
            (_, true) => "rebalances",
            ("PUT", _) => "drains",
            _ => "drains ended",
        });
        self.shared.lock().note(&format!("operator: {method} {path}: {}", response.status()));
    }
}
