//! Waits for the compactions of a temporary cluster, by the size of its files.

use std::path::Path;
use std::time::{Duration, Instant};

use evenkeel_admin::failure::Failure;

use crate::local_cluster::LocalCluster;

/// Compactions have ended if no file has grown for this long. Those that wait for a light load begin after 10 s.
const QUIET: Duration = Duration::from_secs(15);
const SETTLE_TIMEOUT: Duration = Duration::from_secs(3_600);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Smaller state databases have nothing to compact.
const COMPACTED_BYTES_MIN: u64 = 16 << 20;

/// Waits until no broker compacts any more. Returns how long the compactions took.
pub async fn settle(cluster: &LocalCluster) -> Result<Duration, Failure> {
    let sizes = || -> Vec<u64> {
        (0..cluster.brokers.len())
            .map(|node| bytes_in(&cluster.plan.broker_directory(node).join("state")))
            .collect()
    };
    let began = Instant::now();
    let (mut last, mut changed_at) = (sizes(), began);
    while changed_at.elapsed() < QUIET && last.iter().any(|bytes| *bytes >= COMPACTED_BYTES_MIN) {
        if began.elapsed() > SETTLE_TIMEOUT {
            return Err(Failure::new(
                1,
                "compactions still run an hour after the fill; measure fewer --records",
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        let now = sizes();
        if now != last {
            (last, changed_at) = (now, Instant::now());
        }
    }
    Ok(changed_at - began)
}

/// The broker is running, so files may vanish while they are counted.
pub fn bytes_in(directory: &Path) -> u64 {
    let size = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => bytes_in(&entry.path()),
        metadata => metadata.map_or(0, |metadata| metadata.len()),
    };
    std::fs::read_dir(directory).into_iter().flatten().flatten().map(size).sum()
}
