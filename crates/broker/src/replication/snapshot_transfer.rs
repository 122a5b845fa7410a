//! Snapshots for replicas that were away for longer than the log reaches back.
//!
//! Both ends stream them in bounded chunks, each with its checksum. The last one says that it is the last,
//! since a stream that just ends may have been cut.
//!
//! Only a few are sent to the same broker at once. The leader keeps the log that follows a snapshot for as
//! long as the snapshot is on its way and there is room for that log. A thousand together would each take
//! longer than that, and each be followed by another. A snapshot that waits for its turn holds nothing back,
//! since the state is sent as it is when the turn comes. One that has its turn goes at a pace that leaves
//! clients their processors ([`super::catch_up_pace`]).

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::NodeId;
use evenkeel_protocol::internal::v1 as pb;
use evenkeel_raft_storage::types::raft::Vote;
use evenkeel_raft_storage::{GroupId, Snapshot, TypeConfig};
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use openraft::errors::{NetworkError, StreamingError, Unreachable};
use openraft::raft::SnapshotResponse;
use openraft::type_config::alias::SnapshotOf;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::catch_up_pace::CatchingUp;
use super::peer::Peer;
use super::wire;

/// Snapshots that one broker sends another at once: four arrive together in a cluster of three brokers.
pub const AT_ONCE_MAX: usize = 2;
/// How long to wait after a peer without room has refused one. openraft asks again at once, and each attempt
/// begins with a look at the whole partition.
const FULL_PAUSE_MS: u64 = 5_000;

/// Turns to send a snapshot, shared by all partitions of this broker. Cheap handle.
#[derive(Clone, Default)]
pub struct Turns(Arc<Mutex<HashMap<NodeId, Arc<Semaphore>>>>);

impl Turns {
    /// A permit for each snapshot that may be on its way to this broker.
    pub fn towards(&self, broker: NodeId) -> Arc<Semaphore> {
        let none_taken = || Arc::new(Semaphore::new(AT_ONCE_MAX));
        self.0.lock().entry(broker).or_insert_with(none_taken).clone()
    }
}

/// Sends a snapshot in its turn and waits until the peer has installed it.
pub async fn send(
    peer: &Peer,
    group: GroupId,
    vote: Vote,
    snapshot: SnapshotOf<TypeConfig, Snapshot>,
    turn: OwnedSemaphorePermit,
    catching_up: CatchingUp,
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
    let on_its_way = snapshot.snapshot.on_its_way();
    let local_error: Arc<Mutex<Option<io::Error>>> = Arc::default();
    let chunks = chunk_messages(header, paced(snapshot, catching_up), local_error.clone());
    let sent = peer.client().install_snapshot(chunks).await;
    if let Some(error) = local_error.lock().take() {
        tracing::error!(partition = group, %error, "cannot read the snapshot to send");
        return Err(NetworkError::new(&error).into());
    }
    drop((on_its_way, turn));
    match sent {
        Ok(response) => {
            let vote = response
                .into_inner()
                .vote
                .ok_or_else(|| NetworkError::from_string("snapshot answer without vote"))?;
            Ok(SnapshotResponse::new(wire::vote_from_wire(&vote)))
        }
        Err(status) if status.code() == tonic::Code::ResourceExhausted => {
            tokio::time::sleep(Duration::from_millis(FULL_PAUSE_MS)).await;
            Err(Unreachable::from_string(status.message()).into())
        }
        Err(status) if status.code() == tonic::Code::Unavailable => {
            Err(Unreachable::from_string(status.message()).into())
        }
        Err(status) => Err(NetworkError::from_string(status.message()).into()),
    }
}

/// The chunks of a snapshot, each after the pause that it calls for.
fn paced(
    snapshot: SnapshotOf<TypeConfig, Snapshot>,
    catching_up: CatchingUp,
) -> BoxStream<'static, io::Result<Bytes>> {
    let index = snapshot.meta.last_log_id.map_or(0, |last| last.index);
    let begun = (snapshot.snapshot.stream(), catching_up);
    let paced = futures::stream::unfold(begun, move |(mut chunks, mut catching_up)| async move {
        let chunk = chunks.next().await?;
        if let Ok(data) = &chunk {
            catching_up.pause_after(data.len() as u64, index).await;
        }
        Some((chunk, (chunks, catching_up)))
    });
    paced.boxed()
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
