//! Hashes a replica's stored records, with progress.

use std::io;
use std::time::Duration;

use evenkeel_protocol::internal::v1 as pb;
use evenkeel_raft_storage::{MarkerWait, RecordsHasher};
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use tokio::time::{Instant, timeout};
use tonic::Status;

use crate::replica::Replica;

const MARKER_TIMEOUT: Duration = Duration::from_secs(30);
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

enum Stage {
    Waiting(MarkerWait, Instant),
    Hashing(Box<RecordsHasher>),
    Done,
}

/// Waits for the marker from now on. The work advances only while the stream is read.
pub fn hash_records(
    replica: &Replica,
    marker: u64,
) -> Result<BoxStream<'static, Result<pb::HashRecordsResponse, Status>>, Status> {
    let partition = replica.partition();
    if replica.is_quarantined() {
        return Err(Status::failed_precondition(format!(
            "the replica of partition {partition} is quarantined"
        )));
    }
    if marker == 0 {
        return Err(Status::invalid_argument("the marker must not be 0"));
    }
    let wait = replica
        .reader()
        .view_at_marker(marker)
        .map_err(|error| Status::resource_exhausted(error.to_string()))?;
    let progress = stream::try_unfold(Stage::Waiting(wait, Instant::now() + MARKER_TIMEOUT), advance);
    Ok(stream::iter([Ok(pb::HashRecordsResponse::default())]).chain(progress).boxed())
}

/// Works for one progress interval.
async fn advance(stage: Stage) -> Result<Option<(pb::HashRecordsResponse, Stage)>, Status> {
    let failed = |error: io::Error| Status::internal(format!("the records cannot be read: {error}"));
    let mut hasher = match stage {
        Stage::Done => return Ok(None),
        Stage::Hashing(hasher) => hasher,
        Stage::Waiting(mut wait, deadline) => match timeout(PROGRESS_INTERVAL, &mut wait).await {
            Ok(hasher) => Box::new(hasher.map_err(failed)?),
            Err(_) if Instant::now() < deadline => {
                return Ok(Some((pb::HashRecordsResponse::default(), Stage::Waiting(wait, deadline))));
            }
            Err(_) => {
                return Err(Status::deadline_exceeded("the replica lags; verify it once it has caught up"));
            }
        },
    };
    let (began, mut hash) = (Instant::now(), None);
    while hash.is_none() && began.elapsed() < PROGRESS_INTERVAL {
        hash = hasher.step().await.map_err(failed)?;
    }
    let response = pb::HashRecordsResponse {
        position: hasher.position(),
        records_hashed: hasher.records_hashed(),
        records_total: hasher.records_total(),
        hash,
    };
    Ok(Some((response, if hash.is_some() { Stage::Done } else { Stage::Hashing(hasher) })))
}
