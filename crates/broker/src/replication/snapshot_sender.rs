//! Sends snapshots to followers that need entries which the log no longer holds.
//!
//! A snapshot is streamed in bounded chunks, each with a checksum. The last chunk is marked, since a stream
//! that merely ends may have been cut.
//!
//! Only a few are sent to one broker at once. The leader keeps the log after a snapshot while the snapshot is
//! in flight, but only within the log's budget. A thousand concurrent snapshots would each outlast that, and
//! each be followed by another. Waiting for a permit blocks no purge, since the snapshot is taken afterwards.
//! Chunks are subject to the rate limit of [`super::catch_up`].

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::NodeId;
use evenkeel_protocol::internal::v1 as pb;
use evenkeel_raft_storage::type_config::raft::Vote;
use evenkeel_raft_storage::{GroupId, Snapshot, TypeConfig};
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use openraft::errors::{NetworkError, StreamingError, Unreachable};
use openraft::raft::SnapshotResponse;
use openraft::type_config::alias::SnapshotOf;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::catch_up::CatchUpThrottle;
use super::peer::Peer;
use super::wire;

/// Concurrent snapshots from one broker to another. In a cluster of three, a broker receives twice as many.
pub const CONCURRENT_SNAPSHOTS_MAX: usize = 2;
/// The pause after a peer with a full disk has refused a snapshot. openraft retries at once, and each attempt
/// scans the whole partition.
const DISK_FULL_PAUSE: Duration = Duration::from_secs(5);

/// Permits to send a snapshot, for all partitions of this broker. Clones share them.
#[derive(Clone, Default)]
pub struct SnapshotPermits(Arc<Mutex<HashMap<NodeId, Arc<Semaphore>>>>);

impl SnapshotPermits {
    /// One permit for each snapshot that may be in flight to `broker`.
    pub fn for_peer(&self, broker: NodeId) -> Arc<Semaphore> {
        let all_free = || Arc::new(Semaphore::new(CONCURRENT_SNAPSHOTS_MAX));
        self.0.lock().entry(broker).or_insert_with(all_free).clone()
    }
}

/// Sends a snapshot and waits until the peer has installed it.
pub async fn send(
    peer: &Peer,
    group: GroupId,
    vote: Vote,
    snapshot: SnapshotOf<TypeConfig, Snapshot>,
    permit: OwnedSemaphorePermit,
    throttle: CatchUpThrottle,
) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
    let header = pb::SnapshotHeader {
        group,
        vote: Some(wire::vote_to_wire(&vote)),
        last_log_id: snapshot.meta.last_log_id.as_ref().map(wire::log_id_to_wire),
        last_membership: serde_json::to_vec(&snapshot.meta.last_membership)
            .map_err(|e| NetworkError::new(&e))?
            .into(),
    };
    // Held until the peer has installed it.
    let in_flight = (snapshot.snapshot.in_flight(), peer.in_flight_snapshots.one());
    let local_error: Arc<Mutex<Option<io::Error>>> = Arc::default();
    let chunks = chunk_messages(header, throttled(snapshot, throttle), local_error.clone());
    let sent = peer.client().install_snapshot(chunks).await;
    if let Some(error) = local_error.lock().take() {
        tracing::error!(partition = group, %error, "cannot read the snapshot to send");
        return Err(NetworkError::new(&error).into());
    }
    drop((in_flight, permit));
    match sent {
        Ok(response) => {
            let vote = response
                .into_inner()
                .vote
                .ok_or_else(|| NetworkError::from_string("the snapshot response has no vote"))?;
            Ok(SnapshotResponse::new(wire::vote_from_wire(&vote)))
        }
        Err(status) if status.code() == tonic::Code::ResourceExhausted => {
            tokio::time::sleep(DISK_FULL_PAUSE).await;
            Err(Unreachable::from_string(status.message()).into())
        }
        Err(status) if status.code() == tonic::Code::Unavailable => {
            Err(Unreachable::from_string(status.message()).into())
        }
        Err(status) => Err(NetworkError::from_string(status.message()).into()),
    }
}

/// The chunks of a snapshot, at the rate that `throttle` allows.
fn throttled(
    snapshot: SnapshotOf<TypeConfig, Snapshot>,
    throttle: CatchUpThrottle,
) -> BoxStream<'static, io::Result<Bytes>> {
    let index = snapshot.meta.last_log_id.map_or(0, |last| last.index);
    let state = (snapshot.snapshot.stream(), throttle);
    let throttled = futures::stream::unfold(state, move |(mut chunks, mut throttle)| async move {
        let chunk = chunks.next().await?;
        if let Ok(data) = &chunk {
            throttle.admit_snapshot_chunk(data.len() as u64, index).await;
        }
        Some((chunk, (chunks, throttle)))
    });
    throttled.boxed()
}

fn chunk_messages(
    header: pb::SnapshotHeader,
    chunks: impl Stream<Item = io::Result<Bytes>> + Send + Unpin + 'static,
    local_error: Arc<Mutex<Option<io::Error>>>,
) -> impl Stream<Item = pb::SnapshotChunk> + Send + 'static {
    let first =
        futures::stream::once(async { pb::SnapshotChunk { header: Some(header), ..Default::default() } });
    let rest = futures::stream::unfold(Some(chunks), move |chunks| {
        let local_error = local_error.clone();
        async move {
            let mut chunks = chunks?;
            match chunks.next().await {
                Some(Ok(data)) => {
                    let crc = crc32c::crc32c(&data);
                    Some((pb::SnapshotChunk { data, crc, ..Default::default() }, Some(chunks)))
                }
                // Without the last chunk the receiver installs nothing.
                Some(Err(error)) => {
                    *local_error.lock() = Some(error);
                    None
                }
                None => Some((pb::SnapshotChunk { last: true, ..Default::default() }, None)),
            }
        }
    });
    first.chain(rest)
}
