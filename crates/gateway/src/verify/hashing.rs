//! Has every replica of a partition hash its records at the same log position.
//!
//! Each replica is sent a random marker. The marker is then written to the partition's log, and each replica
//! hashes its records as of that entry while writes go on.

use std::collections::BTreeMap;
use std::time::Duration;

use evenkeel_protocol::internal::v1::{Command, HashRecordsRequest, HashRecordsResponse, QuarantineRequest};
use evenkeel_protocol::{NodeId, PartitionId};
use futures::future::join_all;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tonic::{Code, Status, Streaming};

use super::verdict::{Hashed, Hashes, NotVerified};
use crate::records::router::Router;
use crate::refusals::Refusal;

/// How long a broker may take to accept a marker or a quarantine.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Ends before replicas give up on the marker, which they do after 30 s.
const MARKER_TIMEOUT: Duration = Duration::from_secs(20);
/// A replica is silent while it waits for the marker, and then reports once a second.
const SILENCE_MAX: Duration = Duration::from_secs(40);
/// Ends a hash that reports progress forever.
const HASHING_MAX: Duration = Duration::from_secs(12 * 3_600);

/// Records hashed, and records in all, for each replica that has begun.
pub(crate) type Progress = BTreeMap<NodeId, (u64, u64)>;

type Responses = Streaming<HashRecordsResponse>;

/// Returns a result for each of `replicas`. Dropping the future cancels the brokers' work.
pub(crate) async fn hash_replicas(
    router: &Router,
    partition: PartitionId,
    replicas: &[NodeId],
    progress: &watch::Sender<Progress>,
) -> Hashes {
    let request = HashRecordsRequest { partition_id: partition.0, marker: rand::random::<u64>().max(1) };
    let mut streams = join_all(replicas.iter().map(|node| open(router, *node, request))).await;
    if streams.iter().any(Result::is_ok)
        && let Err(refusal) = write_marker(router, partition, request.marker).await
    {
        for stream in streams.iter_mut().filter(|stream| stream.is_ok()) {
            *stream = Err(NotVerified::NoMarker(refusal.to_string()));
        }
    }
    let hashes = replicas.iter().zip(streams).map(|(&node, stream)| async move {
        let hashed = async { within(HASHING_MAX, follow(node, stream?, progress)).await };
        (node, hashed.await)
    });
    join_all(hashes).await.into_iter().collect()
}

/// Takes a replica out of service.
///
/// # Errors
/// Why its broker did not confirm that.
pub(crate) async fn quarantine(
    router: &Router,
    node: NodeId,
    partition: PartitionId,
    position: u64,
) -> Result<(), String> {
    let mut broker = router.links.get(node).ok_or("it is not in the cluster")?.integrity_client();
    let request = QuarantineRequest { partition_id: partition.0, position };
    match timeout(CALL_TIMEOUT, broker.quarantine(request)).await {
        Ok(response) => response.map(drop).map_err(|status| status.message().to_owned()),
        Err(_) => Err(no_response(CALL_TIMEOUT)),
    }
}

/// Returns once the replica waits for the marker.
async fn open(router: &Router, node: NodeId, request: HashRecordsRequest) -> Result<Responses, NotVerified> {
    // The process at the address of an unreachable broker may belong to another cluster.
    let is_reachable = router.topology.borrow().broker(node).is_some_and(|broker| broker.reachable);
    let link = router.links.get(node).filter(|_| is_reachable).ok_or(NotVerified::Unreachable)?;
    within(CALL_TIMEOUT, async {
        let mut responses =
            link.integrity_client().hash_records(request).await.map_err(not_verified)?.into_inner();
        next(&mut responses).await?;
        Ok(responses)
    })
    .await
}

/// The command has no operations and no request id, so it changes nothing.
async fn write_marker(router: &Router, partition: PartitionId, marker: u64) -> Result<(), Refusal> {
    let marker = Command { verify_marker: marker, ..Command::default() };
    router.send_until_known(partition, marker, Instant::now() + MARKER_TIMEOUT).await.map(drop)
}

async fn follow(
    node: NodeId,
    mut responses: Responses,
    progress: &watch::Sender<Progress>,
) -> Result<Hashed, NotVerified> {
    loop {
        let HashRecordsResponse { position, records_hashed, records_total, hash } =
            within(SILENCE_MAX, next(&mut responses)).await?;
        progress.send_modify(|progress| {
            progress.insert(node, (records_hashed, records_total));
        });
        if let Some(hash) = hash {
            return Ok(Hashed { position, records: records_hashed, hash });
        }
    }
}

async fn next(responses: &mut Responses) -> Result<HashRecordsResponse, NotVerified> {
    let response = responses.message().await.map_err(not_verified)?;
    response.ok_or_else(|| NotVerified::Failed("it ended without a hash".into()))
}

async fn within<T>(
    limit: Duration,
    work: impl Future<Output = Result<T, NotVerified>>,
) -> Result<T, NotVerified> {
    timeout(limit, work).await.unwrap_or_else(|_| Err(NotVerified::Failed(no_response(limit))))
}

fn no_response(limit: Duration) -> String {
    format!("no response in {}", humantime::format_duration(limit))
}

fn not_verified(status: Status) -> NotVerified {
    match status.code() {
        // Only a status that this side made from a broken connection has a source.
        _ if std::error::Error::source(&status).is_some() => NotVerified::Unreachable,
        Code::FailedPrecondition => NotVerified::Quarantined,
        Code::DeadlineExceeded => {
            NotVerified::NoMarker("its replica lags; verify again once it has caught up".into())
        }
        _ => NotVerified::Failed(status.message().to_owned()),
    }
}
