//! How far a broker of a cluster on this machine lags, according to the other brokers' metrics.

use std::collections::BTreeMap;

use evenkeel_admin::client::http::Http;
use evenkeel_admin::client::metrics_text::samples;
use evenkeel_admin::failure::Failure;

use crate::local_cluster::LocalCluster;

pub const LAG_ENTRIES: &str = "atomix_non_replicated_entries";

/// The follower's lag in entries by partition, or `None` where it is unknown. A partition without a leader is left out.
pub async fn follower_lags(
    http: &Http,
    cluster: &LocalCluster,
    follower: usize,
) -> Result<BTreeMap<u32, Option<u64>>, Failure> {
    let follower = follower.to_string();
    let mut lags = BTreeMap::new();
    for (node, (_, monitoring)) in cluster.plan.ports.brokers.iter().enumerate() {
        if node.to_string() == follower {
            continue;
        }
        let response = http.get(&format!("http://127.0.0.1:{monitoring}/metrics")).await?;
        for sample in samples(&response.text(), LAG_ENTRIES) {
            if sample.label("follower") != Some(&follower) {
                continue;
            }
            if let Some(partition) = sample.label("partition").and_then(|label| label.parse().ok()) {
                lags.insert(partition, sample.value.is_finite().then_some(sample.value as u64));
            }
        }
    }
    Ok(lags)
}
