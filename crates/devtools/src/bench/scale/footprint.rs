//! What a cluster takes of memory and disk.

use std::time::Duration;

use evenkeel_admin::failure::Failure;

use crate::bench::own_cluster::resident_bytes;
use crate::bench::scale::report::Footprint;
use crate::bench::settling::{bytes_in, settle};
use crate::local_cluster::LocalCluster;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Measures broker 0 once compactions have ended.
pub async fn settled_footprint(cluster: &LocalCluster) -> Result<Footprint, Failure> {
    settle(cluster).await?;
    let directory = cluster.plan.broker_directory(0);
    Ok(Footprint {
        resident_bytes: resident_bytes(cluster).await?,
        state_bytes: bytes_in(&directory.join("state")),
        wal_bytes: bytes_in(&directory.join("log")),
    })
}

/// Returns the result of `work`, and the most memory that broker 0 had meanwhile.
pub async fn with_peak_memory<T>(
    cluster: &LocalCluster,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<(T, u64), Failure> {
    let mut peak = resident_bytes(cluster).await?;
    let polling = async {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            match resident_bytes(cluster).await {
                Ok(bytes) => peak = peak.max(bytes),
                Err(failure) => return failure,
            }
        }
    };
    let done = tokio::select! {
        done = work => done?,
        failure = polling => return Err(failure),
    };
    Ok((done, peak))
}
