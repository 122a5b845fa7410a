//! The brokers that have asked to be listed in the map. Gateways find them in the status, and store them.

use std::collections::BTreeMap;
use std::time::Duration;

use evenkeel_cluster::map::ClusterMap;
use evenkeel_protocol::NodeId;
use evenkeel_protocol::internal::v1::JoinRequest;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// A broker repeats its request much more often, until the map shows it.
const EXPIRY: Duration = Duration::from_secs(10);
const JOINERS_MAX: usize = 1_024;

/// Whether the map shows the broker as it describes itself.
pub fn is_listed(map: &ClusterMap, broker: &JoinRequest) -> bool {
    map.brokers.get(&NodeId(broker.node_id)).is_some_and(|entry| {
        let is_same_directory = entry.uuid.is_empty() || entry.uuid == broker.broker_uuid;
        is_same_directory && entry.address == broker.address && entry.zone == broker.zone
    })
}

/// Each broker's last request.
#[derive(Default)]
pub struct Joiners {
    requests: Mutex<BTreeMap<u64, (JoinRequest, Instant)>>,
    changed: Notify,
}

impl Joiners {
    /// Returns whether the request is news. While there are too many it is dropped, and its sender repeats it.
    pub(super) fn record(&self, request: JoinRequest) -> bool {
        let mut requests = self.requests.lock();
        if requests.len() >= JOINERS_MAX && !requests.contains_key(&request.node_id) {
            return false;
        }
        let before = requests.insert(request.node_id, (request.clone(), Instant::now()));
        let is_news = before.is_none_or(|(before, _)| before != request);
        if is_news {
            self.changed.notify_one();
        }
        is_news
    }

    /// The recent requests that `map` does not show yet.
    pub fn pending(&self, map: &ClusterMap) -> Vec<JoinRequest> {
        let mut requests = self.requests.lock();
        requests.retain(|_, (request, at)| at.elapsed() < EXPIRY && !is_listed(map, request));
        requests.values().map(|(request, _)| request.clone()).collect()
    }

    /// Returns when a request is news. For one caller.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }
}
