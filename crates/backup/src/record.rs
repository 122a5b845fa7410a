//! Tells a cluster that a backup of it is safely stored.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use evenkeel_admin::failure::Escaped;
use evenkeel_admin::output::note;
use evenkeel_client::Client;
use evenkeel_protocol::v1::RecordBackupRequest;

use crate::error::Error;
use crate::format::Summary;
use crate::no_cut;

pub async fn record(client: &Client, summary: &Summary) -> Result<(), Error> {
    let Summary { header, counts, .. } = summary;
    no_cut::refuse(summary, None)?;
    if !header.only.is_empty() {
        return Err(Error::Conflict(
            "it is a saved disk, or has only some partitions, so it may not restore the whole cluster".into(),
        ));
    }
    let begun_at = humantime::parse_rfc3339(&header.begun_at).ok();
    let begun_at = begun_at.and_then(|at| at.duration_since(UNIX_EPOCH).ok());
    let (Some(cluster), Some(begun_at)) = (header.cluster(), begun_at) else {
        return Err(Error::Conflict(
            "it does not name its cluster: the cluster had no UUID yet, or the backup is older than 0.3.0"
                .into(),
        ));
    };
    let request = RecordBackupRequest {
        cluster_uuid: cluster.to_string(),
        begun_at_unix_seconds: begun_at.as_secs(),
        records: counts.listed,
    };
    client.record_backup(request).await?;
    // The cluster tells backups apart by the second in which they began, so the next one must not begin in this one's.
    let second = Duration::from_secs(1);
    let next = Duration::from_secs(begun_at.as_secs()) + second;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    tokio::time::sleep(next.saturating_sub(now).min(second)).await;
    Ok(())
}

/// Returns whether the backup was recorded. It is good either way, and matters most when the cluster is unhealthy.
pub async fn record_or_warn(client: &Client, summary: &Summary) -> bool {
    let warn = |error: &Error| {
        note(format_args!(
            "warning: the backup is complete, but the cluster has not recorded it: {}",
            Escaped(error)
        ));
    };
    record(client, summary).await.inspect_err(warn).is_ok()
}
