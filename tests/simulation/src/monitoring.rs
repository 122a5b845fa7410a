//! Watches brokers and the gateway as an operator's tools do, and gives the checker what they show.

use std::time::Duration;

use axum::Router;
use evenkeel_api::partitions::PartitionList;
use evenkeel_broker::Observer;
use tokio::time::sleep;

use crate::checker::Shared;
use crate::http_call::call;

const SCRAPE_INTERVAL: Duration = Duration::from_millis(100);
const GATEWAY_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Must run on the broker's host, because roles depend on its clock. Never returns.
pub async fn scrape(node: usize, observer: Observer, shared: Shared) {
    loop {
        sleep(SCRAPE_INTERVAL).await;
        let scraped = observer.gauges().zip(observer.replicas()).collect();
        shared.lock().scraped(node, scraped);
    }
}

/// Never returns.
pub async fn poll_gateway(routes: Router, shared: Shared) {
    loop {
        sleep(GATEWAY_POLL_INTERVAL).await;
        match call(routes.clone(), "GET", "/cluster/v2/partitions", Vec::new()).await.json() {
            Ok(PartitionList { partitions }) => {
                partitions.iter().for_each(|shown| shared.lock().shown(shown))
            }
            Err(error) => shared.lock().fail(format!("the gateway does not show its partitions: {error}")),
        }
    }
}
