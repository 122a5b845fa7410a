//! Adds up the reports of all gateways, and names the hot keys. Pure.

use std::collections::BTreeMap;

use evenkeel_api::traffic::{CallerTraffic, HotKey, Traffic};
use evenkeel_protocol::internal::v1::{KeyCount, PartitionRequests, TrafficReport};

use super::sketch::{self, KEY_BYTES_MAX, requests_max};
use crate::records_json::text_or_base64;

/// Of a few requests, any key has a fifth by chance.
pub(super) const HOT_REQUESTS_MIN: u64 = 20;

/// `complete` says whether these are the reports of all gateways.
pub(crate) fn of_cluster(reports: &[TrafficReport], complete: bool) -> Traffic {
    Traffic { complete, callers: callers(reports), keys: hot_keys(reports) }
}

/// A few requests in a gateway's first milliseconds are no rate yet.
fn per_second(count: u64, report: &TrafficReport) -> f64 {
    count as f64 * 1000.0 / report.window_ms.max(1000) as f64
}

fn callers(reports: &[TrafficReport]) -> Vec<CallerTraffic> {
    let mut by_name = BTreeMap::<&str, CallerTraffic>::new();
    for report in reports {
        for caller in &report.callers {
            let new = || CallerTraffic { name: caller.name.clone(), ..CallerTraffic::default() };
            let sum = by_name.entry(&caller.name).or_insert_with(new);
            sum.requests_per_second += per_second(caller.requests, report);
            sum.bytes_per_second += per_second(caller.bytes, report);
            sum.refusals_per_second += per_second(caller.refusals, report);
        }
    }
    let mut callers: Vec<_> = by_name.into_values().collect();
    callers.sort_by(|a, b| b.requests_per_second.total_cmp(&a.requests_per_second));
    callers
}

fn hot_keys(reports: &[TrafficReport]) -> Vec<HotKey> {
    let mut hot = Vec::new();
    for partition in sketch::merge(reports.iter().flat_map(|report| &report.partitions)) {
        for entry in &partition.keys {
            if !entry.key.is_empty() && requests_max(&partition, entry.hash) >= HOT_REQUESTS_MIN {
                hot.push(hot_key(&partition, entry, reports));
            }
        }
    }
    hot.sort_by(|a, b| b.requests_per_second.total_cmp(&a.requests_per_second));
    hot
}

fn hot_key(partition: &PartitionRequests, entry: &KeyCount, reports: &[TrafficReport]) -> HotKey {
    // Each gateway has a window of its own.
    let rate_at = |report: &TrafficReport| {
        let at =
            report.partitions.binary_search_by_key(&partition.partition_id, |of| of.partition_id).ok()?;
        Some(per_second(requests_max(&report.partitions[at], entry.hash), report))
    };
    let truncated = entry.key.len() > KEY_BYTES_MAX;
    let (key, key_base64) = text_or_base64(if truncated { beginning(&entry.key) } else { &entry.key });
    HotKey {
        partition_id: partition.partition_id,
        key,
        key_base64,
        truncated,
        requests_per_second: reports.iter().filter_map(rate_at).sum(),
        share: requests_max(partition, entry.hash) as f64 / partition.requests.max(1) as f64,
    }
}

/// Text is cut between two characters, so that it stays text.
fn beginning(key: &[u8]) -> &[u8] {
    let kept = &key[..KEY_BYTES_MAX];
    match std::str::from_utf8(kept) {
        Err(error) if error.error_len().is_none() => &kept[..error.valid_up_to()],
        _ => kept,
    }
}
